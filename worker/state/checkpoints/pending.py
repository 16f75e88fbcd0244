"""Tracks one rank's files of a checkpoint that is being written."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from reknit.checkpoint.manifest import StoredFile
from reknit.events import CheckpointFailed, CheckpointWritten
from reknit.worker.state.snapshots.buffers import Snapshot
from reknit.worker.state.snapshots.parts import Part


class Outcome(NamedTuple):
    """What one rank contributes to the manifest of a checkpoint."""

    files: list[StoredFile]
    finite: bool
    error: str | None
    seconds: float


class Share(NamedTuple):
    """The files that a rank writes from one piece of memory."""

    snapshot: Snapshot
    chunks: Sequence[int]
    is_finite: Callable[[], bool]


@dataclasses.dataclass(slots=True, eq=False)
class PendingCheckpoint:
    """A checkpoint that has been started."""

    checkpoint: str
    parts: list[Part]
    after_failure: bool = False
    evaluation: Mapping[str, float] | None = None
    file_count: int = 0  # The number of files that this rank writes.
    shares: list[Share] = dataclasses.field(default_factory=list)
    start_time: float = dataclasses.field(default_factory=time.monotonic)
    written: dict[int, StoredFile] = dataclasses.field(default_factory=dict)  # The files on a disk, by number.
    stored: set[int] = dataclasses.field(default_factory=set)  # Those that do not wait for an upload.
    operations: set[str] = dataclasses.field(default_factory=set)  # Those that have counted as progress.
    finite: bool = True
    cpu_seconds: float = 0.0
    seconds: float = 0.0  # The time until the latest file. The commit waits for a step, which may be an evaluation.
    error: str | None = None  # Why this rank has failed to write its files.
    is_committed: bool = False  # Only rank 0 knows this.

    @property
    def step(self) -> int:
        """The number of completed steps in the checkpoint."""
        return self.parts[0].step

    @property
    def is_stored(self) -> bool:
        """Whether all files of this rank are in their final location."""
        return len(self.stored) == self.file_count

    @property
    def needs_memory(self) -> bool:
        """Whether some files have yet to be written from the snapshot."""
        return len(self.written) < self.file_count

    def record(self, result: CheckpointWritten | CheckpointFailed) -> None:
        """Record a report of the writer."""
        if isinstance(result, CheckpointFailed):
            self.error = result.reason
            return
        self.written[result.chunk] = StoredFile(result.chunk, result.file, result.bytes, result.hash, result.worker)
        self.seconds = time.monotonic() - self.start_time
        self.finite &= result.finite
        if not result.waits:
            self.stored.add(result.chunk)
            self.cpu_seconds += result.cost

    def outcome(self) -> Outcome:
        """Return the files that this rank has written."""
        return Outcome(list(self.written.values()), self.finite, self.error, self.seconds)

    def expected_outcome(self, describe: Callable[[Snapshot, str, int], StoredFile]) -> Outcome:
        """Return the outcome that this rank will have if it succeeds. ``describe`` hashes an unwritten file."""
        files = dict(self.written)
        finite = self.finite
        for share in self.shares:
            unwritten = [chunk for chunk in share.chunks if chunk not in files]
            files |= {chunk: describe(share.snapshot, self.checkpoint, chunk) for chunk in unwritten}
            if unwritten:
                finite &= share.is_finite()
        return Outcome(list(files.values()), finite, None, self.seconds)
