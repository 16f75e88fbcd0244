"""Reads the records that training scripts write with `workloads/soak_records.py`."""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path
from typing import Any

from benchlib.resize_checks import Attempt, Execution
from harness.step_log import JsonLines
from workloads.soak_records import RECORDS_FILE


class Records:
    """The records of all workers of a run, including those of steps that were repeated.

    Attributes:
        digests: The distinct digests of the weights after each step.
        batches: The distinct micro-batches of each step, as tuples of dataset indices.
        steps: The highest number of steps that any worker has completed.
        snapshots: The number of snapshots that workers have started. In ring mode, only checkpoints
            count.
        computed_at: The time at which each node last started a micro-batch.
        pids: The worker processes of each node.
        executions: In restart mode, the records of each step at each world size.
        attempts: In restart mode, the attempts in which rank 0 has completed a step.
        rank_pids: In restart mode, the latest process of each rank that has completed a step.
        training_seconds: The time from the first to the latest completed step of each process.
    """

    def __init__(self, directory: Path) -> None:
        (directory / RECORDS_FILE).touch()
        self._lines = JsonLines(directory, RECORDS_FILE)
        self.digests: dict[int, set[str]] = defaultdict(set)
        self.batches: dict[int, set[tuple[int, ...]]] = defaultdict(set)
        self.steps = self.snapshots = 0
        self.computed_at: dict[str, float] = defaultdict(float)
        self.pids: dict[str, set[int]] = defaultdict(set)
        self.executions: dict[int, dict[int, Execution]] = defaultdict(
            lambda: defaultdict(Execution)
        )
        self.attempts: list[Attempt] = []
        self.rank_pids: dict[int, int] = {}
        self.training_seconds: dict[int, float] = {}
        self._first_step_at: dict[int, float] = {}

    def samples(self) -> dict[int, set[int]]:
        """Return the samples of each step."""
        return {step: set().union(*batches) for step, batches in self.batches.items()}

    def update(self) -> None:
        """Read the complete lines that have been appended since the previous call."""
        for record in self._lines.read_new():
            self.pids[record["node"]].add(record["pid"])
            if record["kind"] == "samples":
                self.batches[record["step"]].add(tuple(record["samples"]))
                self.executions[record["step"]][record["size"]].batches.add(
                    tuple(record["samples"])
                )
                self.computed_at[record["node"]] = record["time"]
            elif record["kind"] == "weights":
                self._add_completed_step(record)
            else:
                self.snapshots += 1

    def _add_completed_step(self, record: dict[str, Any]) -> None:
        step = record["step"]
        self.steps = max(self.steps, step + 1)
        self.executions[step][record["size"]].is_complete = True
        if record["digest"] is not None:
            self.digests[step].add(record["digest"])
        if record["rank"] == 0:
            if record["pid"] != self.rank_pids.get(0):
                self.attempts.append(Attempt(record["size"]))
            self.attempts[-1].steps.append(step)
        self.rank_pids[record["rank"]] = record["pid"]
        first_step_at = self._first_step_at.setdefault(record["pid"], record["time"])
        self.training_seconds[record["pid"]] = record["time"] - first_step_at
