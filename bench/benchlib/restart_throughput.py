"""Measures the failure-free throughput of restart mode and torchrun with time slicing."""

from __future__ import annotations

import time

from benchlib.fault_injection import until_whole
from benchlib.job import workspace
from benchlib.system_reknit import Restarted
from benchlib.system_torchrun import Torchrun
from benchlib.time_slicing import Contender, take_turns
from harness.step_log import Step

SECONDS = 25.0
"""Seconds of training that are measured for each launcher."""


def steps_per_second(workers: int) -> dict[str, float]:
    """Train with the same script under both launchers, and return the throughput of each."""
    with workspace() as ours, workspace() as theirs:
        systems = {
            "reknit-restart": Restarted(ours, "kill-worker", workers),
            "torchrun": Torchrun(theirs, "kill-worker", workers),
        }
        for system in systems.values():
            system.start()
        for system in systems.values():
            until_whole(system, system.sandbox, workers, 0.0)
        since = time.time() + len(systems) * Torchrun.warmup_seconds
        until = since + len(systems) * SECONDS
        runs = {
            name: Contender(system.sandbox, lambda: time.time() > until)
            for name, system in systems.items()
        }
        take_turns(list(runs.values()), float("inf"))
        return {
            name: rate(systems[name].reader.read(), run, since, until) for name, run in runs.items()
        }


def rate(done: list[Step], run: Contender, since: float, until: float) -> float:
    """Return the steps per second between `since` and `until`, excluding the run's pauses."""
    steps = {record.step for record in done if since <= record.time <= until}
    return round(len(steps) / (run.own_time(until) - run.own_time(since)), 2)
