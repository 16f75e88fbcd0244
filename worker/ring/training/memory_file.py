"""A worker's access to a snapshot file in its node's shared memory.

    array = file.reserve(size)              invalidates the file's previous snapshot
    file.seal(run=…, step=…, …, rest=…)     makes the new snapshot valid
    sealed, memory, rest = file.read()      verifies and returns it, in any worker of the node

A node has two such files. If a worker is killed while it writes one of them, the other remains valid.
"""

from __future__ import annotations

import contextlib
import fcntl
import mmap
import os
from collections.abc import Iterator, Sequence

import numpy as np
import numpy.typing as npt
import xxhash

from reknit.runtime.errors import StateError
from reknit.worker.process.memory import HEAD, Sealed, free_memory, read_header, seal
from reknit.worker.state.snapshots.buffers import SnapshotMemory

_PIECE = 4 * 1024 * 1024  # Bytes that are hashed per call.


class MemoryFile(SnapshotMemory):
    """A shared memory file that holds a snapshot of the training state. Each node alternates between two of them."""

    def __init__(self, path: str) -> None:
        super().__init__()
        self._fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)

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
        self._extend(size)
        array = np.frombuffer(self._mapped(), np.uint8)
        np.add(array, 0, out=array)  # NumPy releases the GIL for this.

    def reserve(self, size: int) -> npt.NDArray[np.uint8]:
        """Invalidate the file's snapshot and return a writable array of shape (size,).

        Raises:
            StateError: If too little memory is free.
        """
        self.clear()
        self._extend(size)
        return np.frombuffer(self._mapped(), np.uint8)[:size]

    def drop(self) -> None:
        """Do nothing, because a snapshot in shared memory must remain available to the node's other workers."""

    def release(self) -> None:
        """Invalidate the file's snapshot and free its pages. The file keeps its size, so mappings remain valid."""
        self.clear()
        if self._map is not None:
            self._map.madvise(mmap.MADV_REMOVE)

    def clear(self) -> None:
        """Mark the shared memory file as holding no valid snapshot."""
        seal(self._fd, None)

    def seal(self, *, run: str, step: int, chain: int, generation: int, size: int, rest: bytes) -> None:
        """Mark the first ``size`` bytes as a complete snapshot, and store the metadata ``rest`` after them."""
        os.pwrite(self._fd, rest, HEAD + size)
        found = _hash(self._mapped(), size, rest)
        sealed = Sealed(run=run, step=step, chain=chain, generation=generation, size=size, rest=len(rest), hash=found)
        seal(self._fd, sealed)

    def sealed(self) -> Sealed | None:
        """Return the header of the file's snapshot, or None if the file is empty."""
        return read_header(self._fd)

    def read(self) -> tuple[Sealed, memoryview, bytes]:
        """Verify the snapshot in shared memory, and return its header, serialized state and metadata.

        Raises:
            StateError: If the snapshot is missing or corrupted.
        """
        sealed = self.sealed()
        if sealed is None:
            raise StateError("the node's memory contains no snapshot")
        self._extend(sealed.size)
        rest = os.pread(self._fd, sealed.rest, HEAD + sealed.size)
        if _hash(self._mapped(), sealed.size, rest) != sealed.hash:
            raise StateError(f"the snapshot of step {sealed.step} in the node's memory is corrupted")
        return sealed, memoryview(self._mapped())[: sealed.size], rest

    def _extend(self, size: int) -> None:
        if self._map is not None and self.size >= size:
            return
        wanted = max(HEAD, -(-size // HEAD) * HEAD)
        more = HEAD + wanted - os.fstat(self._fd).st_size
        if more > 0:
            if more > (free := free_memory()) // 2:  # The node has two files.
                raise StateError(f"the snapshot needs {more >> 20} MiB, but only {free >> 20} MiB are free")
            os.ftruncate(self._fd, HEAD + wanted)
        self._map = mmap.mmap(self._fd, wanted, offset=HEAD)
        self.size = wanted

    def _mapped(self) -> mmap.mmap:
        assert self._map is not None
        return self._map


def open_files(paths: Sequence[str]) -> tuple[MemoryFile, ...]:
    """Open the snapshot files. Return an empty tuple if the agent provides none or they are inaccessible."""
    try:
        return tuple(MemoryFile(path) for path in paths)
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


def _hash(memory: mmap.mmap, size: int, rest: bytes) -> bytes:
    hasher = xxhash.xxh3_128(rest)
    with memoryview(memory) as view:
        for at in range(0, size, _PIECE):
            hasher.update(view[at : min(at + _PIECE, size)])
    return hasher.digest()
