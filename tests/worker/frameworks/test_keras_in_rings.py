"""An unchanged Keras script whose workers die, or that is stopped and resumed, leaves what one worker leaves."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from support import steered_jobs
from support.agents import until
from support.launchers import Command, Place
from support.steered_jobs import PATIENCE, committed

SCRIPT = Path(steered_jobs.__file__).parent / "frameworks" / "keras_script.py"
EPOCHS = 60

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


def start(place: Place, job: str, kind: str, workers: int, *, slow: bool = False, epochs: int = EPOCHS) -> Command:
    folder = place.folder / job
    folder.mkdir(exist_ok=True)
    if slow:
        (folder / "slow").touch()
    flags = ("--job", job, "--node", "n", "--nproc-per-node", str(workers))
    return place.start("run", *flags, str(SCRIPT), str(folder), str(epochs), kind)


def assert_ends_as(place: Place, job: str, run: Command, other: str) -> None:
    (place.folder / job / "slow").unlink(missing_ok=True)
    assert run.wait(PATIENCE) == 0, run.shown
    assert "Traceback" not in run.shown, run.shown
    assert place.json("ledger", "verify", "--job", job)["ok"]
    steered_jobs.assert_same(*(torch.load(place.folder / one / "end") for one in (job, other)))
    assert (place.folder / job / "log.csv").read_text() == (place.folder / other / "log.csv").read_text()


def kill(place: Place, job: str, worker: str) -> None:
    """Kill a worker, and wait until its replacement has caught up and computed slots."""

    def caught_up() -> int:
        return place.call("events", "--job", job, "--json").shown.count("worker.caught_up")

    before = caught_up()
    pid = min(place.pids(f"reknit worker {job}/{worker}"))  # its loader's process has the same name
    os.kill(pid, signal.SIGKILL)
    until(lambda: caught_up() > before, "a replacement", PATIENCE)
    since = committed(place, job)
    until(lambda: _has_computed(place, job, worker, since), "a slot of the replacement's", PATIENCE)


def _has_computed(place: Place, job: str, worker: str, since: int) -> bool:
    stretches = map(json.loads, place.call("ledger", "show", "--job", job, "--jsonl").out)
    return any(one["last"] >= since and worker in {own["worker"] for own in one["ranges"]} for one in stretches)


@pytest.mark.parametrize("kind", ["arrays", "loader", "dataset"])
def test_kills_and_a_resume_change_no_bit(place: Place, kind: str) -> None:
    calm = start(place, "calm", kind, 1)
    assert calm.wait(PATIENCE) == 0, calm.shown
    assert "a batch of 48 is one step of all workers together, cut into 3 slots of 16" in calm.shown
    assert len(torch.load(place.folder / "calm" / "end")["history"]["loss"]) < EPOCHS, "it shall stop early"

    run = start(place, "kills", kind, 3, slow=True)
    run.until("Epoch 2/", PATIENCE)
    for worker in ("n-0", "n-1", "n-2"):  # in the end nobody is left who has seen the first step
        kill(place, "kills", worker)
    assert_ends_as(place, "kills", run, "calm")

    run = start(place, "resumed", kind, 2, slow=True)
    run.until("Epoch 3/", PATIENCE)
    run.signal(signal.SIGINT)
    assert run.wait(PATIENCE) == 130, run.shown
    assert not (place.folder / "resumed" / "end").exists()
    run = start(place, "resumed", kind, 1)
    assert_ends_as(place, "resumed", run, "calm")
    assert "Epoch 1/" not in run.shown


def test_a_lead_that_dies_before_it_saves_loses_no_file_and_alone_it_is_the_same(place: Place) -> None:
    script = SCRIPT.with_name("keras_odd_script.py")
    for name in ("alone", "dies"):
        (place.folder / name).mkdir()
    command = [sys.executable, str(script), str(place.folder / "alone"), "4"]
    subprocess.run(command, env=place.env | {"OMP_NUM_THREADS": "1"}, check=True, timeout=PATIENCE)
    (place.folder / "dies" / "die").touch()
    flags = ("--job", "dies", "--nproc-per-node", "2", str(script), str(place.folder / "dies"))
    run = place.call("run", *flags, "2", within=PATIENCE)
    assert not (place.folder / "dies" / "die").exists()
    # a run that is complete goes on with more epochs
    assert_ends_as(place, "dies", place.start("run", "--resume", *flags, "4"), "alone")
    assert "Traceback" not in run.shown
