"""A file in the node's memory (`node_memory`) as a worker has it open: a copy of the state is written there, and read.

    array = file.reserve(size)              what the file held is lost from here on
    file.seal(run=…, step=…, …, rest=…)     from here on this copy exists
    sealed, memory, rest = file.read()      in whichever worker of the node, verified

A worker that is killed while it writes leaves a file that holds nothing, and the other one as it was.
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
from reknit.worker.process.memory import HEAD, Sealed, free_memory, seal, sealed_in

from .snapshot import SnapshotMemory

_PIECE = 4 * 1024 * 1024  # hashed at a time
SHARE = 8
"""At most one part in so many of the memory that is free is taken for a file: a quarter for both."""


class MemoryFile(SnapshotMemory):
    """One of the two files."""

    def __init__(self, path: str) -> None:
        super().__init__()
        self._fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)

    def lock(self, how: int) -> bool:
        """`flock` it, for as long as this process lives; False if another worker's lock forbids that."""
        try:
            fcntl.flock(self._fd, how | fcntl.LOCK_NB)
        except OSError:
            return False
        return True

    def prepare(self, size: int) -> None:
        """Touch memory for so many bytes without a change to what is there; a StateError if too little is free."""
        self._extend(size)
        array = np.frombuffer(self._mapped(), np.uint8)
        np.add(array, 0, out=array)  # without the interpreter's lock

    def reserve(self, size: int) -> npt.NDArray[np.uint8]:
        """Return room for a state of `size` bytes, shape (size,); what the file held is lost.

        A StateError if too little memory is free.
        """
        self.clear()
        self._extend(size)
        return np.frombuffer(self._mapped(), np.uint8)[:size]

    def drop(self) -> None:
        """The copy is in nobody's use; it stays, and so does the memory."""

    def clear(self) -> None:
        """The file holds nothing."""
        seal(self._fd, None)

    def seal(self, *, run: str, step: int, chain: int, generation: int, size: int, rest: bytes) -> None:
        """Say what was written: `size` bytes of state; `rest` goes with them."""
        os.pwrite(self._fd, rest, HEAD + size)
        found = _hash(self._mapped(), size, rest)
        sealed = Sealed(run=run, step=step, chain=chain, generation=generation, size=size, rest=len(rest), hash=found)
        seal(self._fd, sealed)

    def sealed(self) -> Sealed | None:
        """What is there, None if that is nothing."""
        return sealed_in(self._fd)

    def read(self) -> tuple[Sealed, memoryview, bytes]:
        """Return what is there, the flat state and what goes with it; a StateError if it is damaged."""
        sealed = self.sealed()
        if sealed is None:
            raise StateError("there is no copy of the state in the node's memory")
        self._extend(sealed.size)
        rest = os.pread(self._fd, sealed.rest, HEAD + sealed.size)
        if _hash(self._mapped(), sealed.size, rest) != sealed.hash:
            raise StateError(f"the copy of step {sealed.step} in the node's memory is damaged")
        return sealed, memoryview(self._mapped())[: sealed.size], rest

    def _extend(self, size: int) -> None:
        if self._map is not None and self.size >= size:
            return
        wanted = max(HEAD, -(-size // HEAD) * HEAD)
        more = HEAD + wanted - os.fstat(self._fd).st_size
        if more > 0:
            if more > (free := free_memory()) // SHARE:
                raise StateError(f"it takes {more >> 20} MiB, and {free >> 20} MiB are free")
            os.ftruncate(self._fd, HEAD + wanted)
        self._map = mmap.mmap(self._fd, wanted, offset=HEAD)
        self.size = wanted

    def _mapped(self) -> mmap.mmap:
        assert self._map is not None
        return self._map


def opened(paths: Sequence[str]) -> tuple[MemoryFile, ...]:
    """Open the files; none if the agent has none, or they cannot be reached."""
    try:
        return tuple(MemoryFile(path) for path in paths)
    except OSError:
        return ()


def newest(files: Sequence[MemoryFile]) -> MemoryFile | None:
    """The file with the newest copy, None if there is none."""
    known = [(sealed.generation, sealed.step, file) for file in files if (sealed := file.sealed()) is not None]
    return max(known, key=lambda one: one[:2])[2] if known else None


@contextlib.contextmanager
def unchanged(files: Sequence[MemoryFile]) -> Iterator[bool]:
    """While this holds nobody writes to the files; False if somebody does."""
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
