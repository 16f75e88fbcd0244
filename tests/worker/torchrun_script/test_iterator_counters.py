"""What an iterator of the script's counts is what it counts under torchrun, on each worker."""

from __future__ import annotations

import random
import signal

import pytest

from support import steered_jobs
from support.agents import until
from support.launchers import Place

SCRIPT = steered_jobs.KINDS.with_name("counting.py")
SLOW = [pytest.param(kind, marks=pytest.mark.slow) for kind in ("same1", "same3", "made1")]


@pytest.mark.timeout(280)
@pytest.mark.parametrize("kind", ["made3", *SLOW])
def test_with_several_slots_in_a_replacement_and_after_a_stop(place: Place, kind: str) -> None:
    job = f"{kind}2"
    for kills in (1, 0):
        run = steered_jobs.start(place, kind, epochs=1000, workers=2, pause=0.02, script=SCRIPT)
        until(lambda run=run: "4 processes, as under torchrun" in run.shown, "it trains", steered_jobs.PATIENCE)  # type: ignore[misc]
        if steered_jobs.kill_some(place, job, run, kills=kills, workers=2, chance=random.Random(0)):
            until(lambda run=run: "joined" in run.shown, "the replacement", steered_jobs.PATIENCE)  # type: ignore[misc]
        goal = steered_jobs.committed(place, job) + 30
        until(lambda goal=goal: steered_jobs.committed(place, job) > goal, "steps", steered_jobs.PATIENCE)  # type: ignore[misc]
        run.signal(signal.SIGINT)
        assert run.wait() == 130, run.shown
        assert "MISCOUNTED" not in run.shown
