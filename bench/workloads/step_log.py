"""Writes one JSON line per completed step to a per-process file, which the benchmarks read."""

from __future__ import annotations

import json
import os
import time
from pathlib import Path


class StepLog:
    """A worker's log of completed steps.

    It is line buffered, so that a SIGKILL loses no complete line.
    """

    def __init__(self, directory: str, worker: str) -> None:
        self._worker = worker
        self._pid = os.getpid()
        self._file = (Path(directory) / f"{worker}.{self._pid}.jsonl").open("a", buffering=1)

    def completed(self, step: int, generation: int, slots: int) -> None:
        """Log a completed step, and the number of micro-batches that this worker computed."""
        line = {
            "step": step,
            "generation": generation,
            "time": time.time(),
            "pid": self._pid,
            "worker": self._worker,
            "slots": slots,
        }
        self._file.write(json.dumps(line) + "\n")
