"""Reads the records that the soak test's training scripts write (see `workloads/soak_records.py`)."""

from __future__ import annotations

import json
from collections import defaultdict
from pathlib import Path

from workloads.soak_records import RECORDS_FILE


class Records:
    """The records of all workers of a run, including those of steps that were repeated.

    Attributes:
        digests: The distinct digests of the weights after each step.
        batches: The distinct micro-batches of each step, as tuples of dataset indices.
        steps: The highest number of steps that any worker has completed.
        snapshots: The number of snapshots that workers have started. In ring mode, only checkpoints count.
        computed_at: The time at which each node last started a micro-batch.
        pids: The worker processes of each node.
    """

    def __init__(self, directory: Path) -> None:
        self._file = directory / RECORDS_FILE
        self._file.touch()
        self._offset = 0
        self.digests: dict[int, set[str]] = defaultdict(set)
        self.batches: dict[int, set[tuple[int, ...]]] = defaultdict(set)
        self.steps = self.snapshots = 0
        self.computed_at: dict[str, float] = defaultdict(float)
        self.pids: dict[str, set[int]] = defaultdict(set)

    def update(self) -> None:
        """Read the complete lines that have been appended since the previous call."""
        with self._file.open("rb") as file:
            file.seek(self._offset)
            data = file.read()
        complete = data[: data.rfind(b"\n") + 1]
        self._offset += len(complete)
        for record in map(json.loads, complete.splitlines()):
            self.pids[record["node"]].add(record["pid"])
            if record["kind"] == "samples":
                self.batches[record["step"]].add(tuple(record["samples"]))
                self.computed_at[record["node"]] = record["time"]
            elif record["kind"] == "weights":
                self.digests[record["step"]].add(record["digest"])
                self.steps = max(self.steps, record["step"] + 1)
            else:
                self.snapshots += 1
