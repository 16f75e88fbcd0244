"""The constants and files that the soak test shares with its training scripts.

This module does not import torch.
"""

from __future__ import annotations

import json
import os
import time
from pathlib import Path

NODES = 3
SLOTS = 8
GLOBAL_BATCH = 48
MICRO_BATCH = 8  # In restart mode.
STEPS_PER_EPOCH = 20
SAMPLES = GLOBAL_BATCH * STEPS_PER_EPOCH
EPOCHS = 1_000_000
"""More epochs than any run reaches. The file `LENGTH_FILE` ends the run."""
SEED = 3
CHECKPOINT_INTERVAL = 25  # In steps.

RECORDS_FILE = "records.jsonl"
LENGTH_FILE = "length"
"""Contains the number of steps of the run, which is a multiple of an epoch.

The soak test writes it near the end.
"""
HISTORY_FILE = "history.json"
"""Lists the world sizes and the digests of each step of a run in restart mode, for its
reference.
"""
NODE_VARIABLE = "SOAK_NODE"


class Recorder:
    """Appends one JSON line per record to a file that all workers share."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._descriptor = os.open(
            directory / RECORDS_FILE, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644
        )

    def samples(self, step: int, samples: list[int]) -> None:
        """Record the dataset indices of a micro-batch that this worker is about to compute."""
        self._write("samples", step=step, samples=samples)

    def weights(self, step: int, digest: str | None) -> None:
        """Record a completed step, with the weights' digest if they are compared bitwise."""
        self._write("weights", step=step, digest=digest)

    def snapshot(self) -> None:
        """Record that this worker is taking a snapshot."""
        self._write("snapshot")

    def is_finished(self, steps: int) -> bool:
        """Return whether the run ends after this number of steps."""
        file = self._directory / LENGTH_FILE
        return file.exists() and steps >= int(file.read_text())

    def _write(self, kind: str, **fields: object) -> None:
        origin = {
            "node": os.environ.get(NODE_VARIABLE, ""),
            "pid": os.getpid(),
            "time": time.time(),
        }
        origin |= {
            "rank": int(os.environ.get("RANK", "0")),
            "size": int(os.environ.get("WORLD_SIZE", "1")),
        }
        # A single write keeps the lines of different workers apart.
        os.write(self._descriptor, json.dumps({"kind": kind, **origin, **fields}).encode() + b"\n")


def broken_device_file(directory: Path, node: str) -> Path:
    """Return the file whose existence makes each step on a node raise a device error."""
    return directory / f"broken-{node}"


def write_length(directory: Path, steps: int) -> None:
    """Atomically set the number of steps after which the run ends."""
    new = directory / f"{LENGTH_FILE}.new"
    new.write_text(str(steps))
    new.rename(directory / LENGTH_FILE)
