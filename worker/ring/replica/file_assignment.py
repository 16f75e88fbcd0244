"""Divides the files of a checkpoint among workers that all have the whole state."""

from __future__ import annotations

from collections.abc import Sequence

from reknit.checkpoint.chunks import chunk_count, chunk_span
from reknit.checkpoint.manifest import INDEX_NUMBER
from reknit.checkpoint.ring_format import assign, file_numbers
from reknit.worker.state.checkpoints.writer import Writer


def max_writers(storage: Writer, total_bytes: int) -> int:
    """Return the number of writers beyond which further writers would have no file."""
    return chunk_count(total_bytes, storage.min_chunk_bytes)


class FileAssignment:
    """One worker's share of a checkpoint. All workers derive the same division independently.

    Attributes:
        writers: The leading ``candidates``, as many as there are files for.
        chunk_bytes: The size of each data file except the last.
        files: The numbers of the files that ``worker`` writes, which are consecutive.
    """

    def __init__(
        self, storage: Writer, worker: str, candidates: Sequence[str], total_bytes: int
    ) -> None:
        self.writers = list(candidates[: max_writers(storage, total_bytes)])
        self.chunk_bytes = storage.chunk_bytes(total_bytes, len(self.writers))
        numbers = file_numbers(chunk_count(total_bytes, self.chunk_bytes))
        self.files = assign(numbers, self.writers).get(worker, ())
        self._total_bytes = total_bytes

    def byte_range(self) -> range:
        """Return the bytes of the serialized state that the worker's files cover."""
        chunks = [number for number in self.files if number != INDEX_NUMBER]
        if not chunks:
            return range(0)
        start, _ = chunk_span(self._total_bytes, self.chunk_bytes, chunks[0])
        _, end = chunk_span(self._total_bytes, self.chunk_bytes, chunks[-1])
        return range(start, end)
