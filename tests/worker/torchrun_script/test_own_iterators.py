"""What a script counts, in its own iterators too, is what it counts under torchrun, on each worker."""

from __future__ import annotations

import signal

import pytest

from support import steered_jobs
from support.agents import until
from support.launchers import Command, Place

SCRIPT = steered_jobs.KINDS.with_name("counting.py")
SLOW = [pytest.param(kind, marks=pytest.mark.slow) for kind in ("same1", "same3", "made1", "spans1", "spans2", "asks1")]


def _goes_on(place: Place, job: str, run: Command, said: str) -> None:
    """Wait until it has said that, and has trained for some epochs since."""
    until(lambda: said in run.shown or run.process.poll() is not None, said, steered_jobs.PATIENCE)
    goal = steered_jobs.committed(place, job) + 30
    until(
        lambda: run.process.poll() is not None or steered_jobs.committed(place, job) > goal,
        "steps",
        steered_jobs.PATIENCE,
    )


@pytest.mark.timeout(280)
@pytest.mark.parametrize("kind", ["made3", *SLOW])
def test_with_several_slots_after_the_death_of_process_0_and_after_a_stop(place: Place, kind: str) -> None:
    job = f"{kind}2"
    for kill in (True, False):
        run = steered_jobs.start(place, kind, epochs=10_000, workers=2, pause=0.05, script=SCRIPT)
        _goes_on(place, job, run, "4 processes, as under torchrun")
        if kill:
            assert run.process.poll() is None, run.shown
            steered_jobs.kill_first_once(place, job, lambda: True, "now")
            _goes_on(place, job, run, "joined")
        run.signal(signal.SIGINT)
        assert run.wait() == 130, run.shown
        assert "MISCOUNTED" not in run.shown, run.shown
        assert "Traceback" not in run.shown, run.shown


@pytest.mark.slow
def test_a_count_that_cannot_be_put_back_is_refused(place: Place) -> None:
    run = steered_jobs.start(place, "refused1", epochs=1, workers=1, script=SCRIPT)
    assert run.wait() != 0
    assert "counts batches that are changed on their way from the loader" in run.shown
