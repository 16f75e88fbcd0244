"""Shares a node's snapshot files among its ring workers, of which one writes them at a time.

    array = file.reserve(size)              invalidates the file's previous snapshot
    file.seal(run=…, step=…, …, rest=…)     makes the new snapshot valid
    sealed, memory, rest = file.read()      verifies and returns it, in any worker of the node

A node has two such files. If a worker is killed while it writes one of them, the other remains valid.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from collections.abc import Callable, Iterator, Sequence

import numpy as np
import numpy.typing as npt
import torch
import xxhash

from reknit.runtime.errors import StateError
from reknit.worker.process.memory import free_memory
from reknit.worker.state.snapshots import header
from reknit.worker.state.snapshots.buffers import SnapshotMemory
from reknit.worker.state.snapshots.file import DATA, SnapshotFile
from reknit.worker.state.snapshots.header import RingHeader

_PIECE = 4 * 1024 * 1024  # Bytes that are hashed per call.


class MemoryFile(SnapshotMemory):
    """A shared memory file that holds a snapshot of the training state. Each node alternates between two of them."""

    def __init__(self, path: str, pin_for: torch.device | None) -> None:
        super().__init__()
        self._pin_for = pin_for
        self._file = SnapshotFile(os.open(path, os.O_RDWR | os.O_CLOEXEC))
        self._fd = self._file.descriptor

    def lock(self, how: int) -> bool:
        """Lock the file with ``flock`` until this process exits.

        Return False if another worker holds a conflicting lock.
        """
        try:
            fcntl.flock(self._fd, how | fcntl.LOCK_NB)
        except OSError:
            return False
        return True

    def prepare(self, size: int) -> None:
        """Fault in the pages for ``size`` bytes without changing them.

        Raise `StateError` if too little memory is free.
        """
        self._data(size)

    def reserve(self, size: int) -> npt.NDArray[np.uint8]:
        """Invalidate the file's snapshot and return a writable array of shape (size,).

        Raises:
            StateError: If too little memory is free.
        """
        self.clear()
        return self._data(size)

    def drop(self) -> None:
        """Do nothing, because a snapshot in shared memory must remain available to the node's other workers."""

    def release(self) -> None:
        """Invalidate the file's snapshot and free its pages. The file keeps its size, so mappings remain valid."""
        self._file.release()

    def clear(self) -> None:
        """Mark the shared memory file as holding no valid snapshot."""
        self._file.invalidate()

    def seal(self, *, run: str, step: int, chain: int, generation: int, size: int, rest: bytes) -> None:
        """Mark the first ``size`` bytes as a complete snapshot, and store the metadata ``rest`` after them."""
        os.pwrite(self._fd, rest, DATA + size)
        found = _hash(self._file.allocate(size), rest)
        self._file.seal(
            RingHeader(run=run, step=step, chain=chain, generation=generation, size=size, rest=len(rest), hash=found),
            step,
        )

    def sealed(self) -> RingHeader | None:
        """Return the header of the file's snapshot, or None if the file is empty."""
        return header.read(self._fd, RingHeader)

    def read(self) -> tuple[RingHeader, memoryview, bytes]:
        """Verify the snapshot in shared memory, and return its header, serialized state and metadata.

        Raises:
            StateError: If the snapshot is missing or corrupted.
        """
        return self._read(self._file.allocate)

    def read_copy(self) -> tuple[RingHeader, memoryview, bytes]:
        """Like `read`, but without modifying the file, and safe while a worker is taking snapshots."""
        return self._read(lambda size: np.fromfile(f"/proc/self/fd/{self._fd}", np.uint8, size, offset=DATA))

    def _read(self, load: Callable[[int], npt.NDArray[np.uint8]]) -> tuple[RingHeader, memoryview, bytes]:
        sealed = self.sealed()
        if sealed is None:
            raise StateError("the node's memory contains no snapshot")
        data = load(sealed.size)
        rest = os.pread(self._fd, sealed.rest, DATA + sealed.size)
        if _hash(data, rest) != sealed.hash:
            raise StateError(f"the snapshot of step {sealed.step} in the node's memory is corrupted")
        return sealed, data.data, rest

    def _data(self, size: int) -> npt.NDArray[np.uint8]:
        more = DATA + size - os.fstat(self._fd).st_size
        if more > 0 and more > (free := free_memory()) // 2:  # The node has two files.
            raise StateError(f"the snapshot needs {more >> 20} MiB, but only {free >> 20} MiB are free")
        self.size = size
        return self._file.allocate(size, pin_for=self._pin_for)


def open_files(paths: Sequence[str], pin_for: torch.device | None = None) -> tuple[MemoryFile, ...]:
    """Open the snapshot files. Return an empty tuple if the agent provides none or they are inaccessible."""
    try:
        return tuple(MemoryFile(path, pin_for) for path in paths)
    except OSError:
        return ()


def latest(files: Sequence[MemoryFile]) -> MemoryFile | None:
    """Return the file with the latest snapshot, or None if all files are empty."""
    known = [(sealed.generation, sealed.step, file) for file in files if (sealed := file.sealed()) is not None]
    return max(known, key=lambda one: one[:2])[2] if known else None


@contextlib.contextmanager
def read_lock(files: Sequence[MemoryFile]) -> Iterator[bool]:
    """Lock the snapshot files against writes inside the block. Yields False if a worker holds the write lock."""
    held = bool(files) and files[0].lock(fcntl.LOCK_SH)
    try:
        yield held
    finally:
        if held:
            files[0].lock(fcntl.LOCK_UN)


def _hash(data: npt.NDArray[np.uint8], rest: bytes) -> bytes:
    hasher = xxhash.xxh3_128(rest)
    for at in range(0, len(data), _PIECE):
        hasher.update(data[at : at + _PIECE].data)
    return hasher.digest()
