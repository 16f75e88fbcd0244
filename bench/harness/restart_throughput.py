"""Measures the failure-free throughput of restart mode and torchrun, which alternate on the machine (in_turns.py)."""

from __future__ import annotations

import tempfile
import time
from pathlib import Path

from harness.in_turns import Contender, take_turns
from harness.offspring import ProcessTracker
from harness.shock import until_whole
from harness.steplog import StepRecord
from harness.system_reknit import Restarted
from harness.system_torchrun import Torchrun

SECONDS = 25.0
"""Seconds of training that are measured for each launcher."""


def steps_per_second(workers: int) -> dict[str, float]:
    """Train with the same script under both launchers, and return the throughput of each."""
    with (
        tempfile.TemporaryDirectory(prefix="bench-") as path,
        ProcessTracker() as ours,
        ProcessTracker() as theirs,
    ):
        systems = {
            "reknit-restart": Restarted(ours, Path(path, "reknit"), "kill-worker", workers),
            "torchrun": Torchrun(theirs, Path(path, "torchrun"), "kill-worker", workers),
        }
        for system in systems.values():
            system.start()
        for system in systems.values():
            until_whole(system, system.offspring, workers, 0.0)
        since = time.time() + len(systems) * Torchrun.warmup_seconds
        until = since + len(systems) * SECONDS
        runs = {
            name: Contender(system.offspring, lambda: time.time() > until)
            for name, system in systems.items()
        }
        take_turns(list(runs.values()), float("inf"))
        return {
            name: rate(systems[name].reader.look(), run, since, until) for name, run in runs.items()
        }


def rate(done: list[StepRecord], run: Contender, since: float, until: float) -> float:
    """Return the steps per second between `since` and `until`, excluding the time in which the run was paused."""
    steps = {record.step for record in done if since <= record.time <= until}
    return round(len(steps) / (run.own_time(until) - run.own_time(since)), 2)
