"""Reads the JSON lines that training scripts write while they run."""

from __future__ import annotations

import dataclasses
import json
from pathlib import Path
from typing import Any


class JsonLines:
    """Incrementally reads the files in a directory whose names match a pattern."""

    def __init__(self, directory: Path, pattern: str) -> None:
        self._directory = directory
        self._pattern = pattern
        self._offsets: dict[Path, int] = {}

    def read_new(self) -> list[dict[str, Any]]:
        """Return the complete lines that have been appended since the previous call."""
        records: list[dict[str, Any]] = []
        for file in sorted(self._directory.glob(self._pattern)):
            offset = self._offsets.get(file, 0)
            with file.open("rb") as stream:
                stream.seek(offset)
                complete, newline, _ = stream.read().rpartition(b"\n")
            self._offsets[file] = offset + len(complete) + len(newline)
            records += map(json.loads, complete.splitlines())
        return records


@dataclasses.dataclass(frozen=True)
class Step:
    """A step that one process has completed.

    Attributes:
        generation: The generation (reknit) or the restart count (torchrun).
        time: The wall-clock time of the completion.
        slots: The number of micro-batches that this process computed.
        digest: A hash of the training state after the step, if the script logs it.
    """

    step: int
    generation: int
    time: float
    pid: int
    worker: str
    slots: int
    digest: str | None = None


class StepLog:
    """The steps that the workers of a job log in a directory."""

    def __init__(self, directory: Path) -> None:
        self._lines = JsonLines(directory, "*.jsonl")
        self._steps: list[Step] = []

    def read(self) -> list[Step]:
        """Return all steps so far. The steps of different processes are not ordered."""
        self._steps += [Step(**record) for record in self._lines.read_new()]
        return self._steps

    def latest_by_worker(self) -> dict[str, Step]:
        """Return the latest step of each worker, whichever of its processes completed it."""
        return {step.worker: step for step in sorted(self.read(), key=lambda step: step.time)}

    def forget(self, before: float) -> None:
        """Drop old steps, except for the latest step of each process, to keep long runs fast."""
        latest = {step.pid: step for step in self._steps}
        self._steps = [
            step for step in self._steps if step.time >= before or step is latest[step.pid]
        ]
