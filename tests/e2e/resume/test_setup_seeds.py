"""A resume repeats the random numbers of an unseeded setup, and nothing else repeats them."""

from __future__ import annotations

import json
import signal

from harness.job import reknit_run
from harness.sandbox import Command, Sandbox
from harness.waiting import until
from support.launcher_comparison import start

STANDBYS = "ready for fast restarts"


def launch(sandbox: Sandbox, endings: str, *flags: str, **variables: str) -> Command:
    launcher = reknit_run(2, "--job=j", "--max-restarts=3", *flags)
    return start(sandbox, launcher, "unseeded_setup", "", ENDINGS=endings, **variables)


def drawn(sandbox: Sandbox, rank: int) -> list[list[float]]:
    """Return the numbers of Python, NumPy and torch for each start."""
    lines = (sandbox.directory / f"drawn-{rank}").read_text().splitlines()
    return [json.loads(line) for line in lines]


def are_all_different(*draws: list[float]) -> bool:
    numbers = [number for draw in draws for number in draw]
    return len(set(numbers)) == len(numbers)


def test_resume_repeats_the_numbers_after_a_kill_and_in_a_later_run(sandbox: Sandbox) -> None:
    """The first start imports everything itself, and the second one is a standby."""
    endings = "kill,stop,,"
    job = launch(sandbox, endings)
    job.until(STANDBYS)
    sandbox.open("end-0")
    job.until("resuming after")
    job.signal(signal.SIGTERM)
    assert job.wait() == 143, job.shown
    sandbox.open("end-2")
    sandbox.open("end-3")
    assert launch(sandbox, endings).wait() == 0
    new = launch(sandbox, endings, "--resume=never")
    assert new.wait() == 0
    assert "starting a new run" in new.shown

    for rank in 0, 1:
        first, restarted, requeued, _ = drawn(sandbox, rank)
        assert first == restarted == requeued
    assert are_all_different(*drawn(sandbox, 0)[2:], *drawn(sandbox, 1)[2:])


def test_resume_repeats_the_start_that_has_trained_when_an_earlier_one_has_failed(
    sandbox: Sandbox,
) -> None:
    sandbox.open("end-1")
    sandbox.open("end-2")
    job = launch(sandbox, "setup,kill")
    assert job.wait() == 0, job.shown
    _, trained, resumed = drawn(sandbox, 0)
    assert trained == resumed


def test_script_with_its_own_checkpoints_gets_new_numbers_at_each_start(sandbox: Sandbox) -> None:
    job = launch(sandbox, "kill", OWN_CHECKPOINTS="1")
    job.until(STANDBYS)
    until((sandbox.directory / "training-0").exists, "the first step")
    sandbox.open("end-0")
    sandbox.open("end-1")
    assert job.wait() == 0, job.shown
    assert are_all_different(*drawn(sandbox, 0), *drawn(sandbox, 1))
