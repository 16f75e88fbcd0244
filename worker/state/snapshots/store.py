"""The two memory files between which a writer of snapshots alternates, and their memory budget.

A snapshot is a copy of the training state. The node's *agent*, which supervises the training
processes, keeps the files open so that they outlive their writer.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from collections.abc import Iterable, Iterator, Sequence

from reknit.worker.process.memory import free_memory

from . import header
from .file import SnapshotFile
from .parts import Part

# The fraction of the free memory that snapshots may take, unless --snapshot-memory is set.
_USABLE_MEMORY = 0.8


class FilePair:
    """Two snapshot files.

    If their writer is killed while it overwrites the older snapshot, the latest one remains.

    The headers alone determine the rotation, so any process can continue it. In restart mode, each
    rank creates its own pair. In ring mode, the workers of a node share one, and the holder of its
    lock writes.

    The lock is an advisory ``flock`` on file 0 that covers both files, so a shared pair must not
    replace or remove that file. No method takes the lock implicitly, and the lock does not exclude
    threads that use the same instance.

    Args:
        paths: The existing files to open. Without them, the caller adds files with :meth:`put`.
            If any path cannot be opened, as after the agent has exited, the pair is empty. It then
            has no snapshots and cannot be locked, so training continues without snapshots.

    Attributes:
        files: The files that exist so far, by number (0 or 1). A file closes its descriptor when
            its last reference is dropped.
    """

    def __init__(self, paths: Sequence[str] = ()) -> None:
        self.files: dict[int, SnapshotFile] = {}
        with contextlib.suppress(OSError):  # The pair remains empty; see `paths` above.
            files = [SnapshotFile(os.open(path, os.O_RDWR | os.O_CLOEXEC)) for path in paths]
            self.files = dict(enumerate(files))

    def put(self, number: int, file: SnapshotFile) -> None:
        """Add a file, or replace the one that has this number."""
        self.files[number] = file

    def remove(self, number: int) -> bool:
        """Stop using a file without freeing its pages, and return whether it existed."""
        return self.files.pop(number, None) is not None

    def headers(self) -> dict[int, Part]:
        """Return the header of each file that holds a valid snapshot, by number."""
        parts = {number: header.read(file.descriptor) for number, file in self.files.items()}
        return {number: part for number, part in parts.items() if part is not None}

    def next_number(self) -> int:
        """Return the number of the file for the next snapshot.

        This is a missing or invalid file if there is one, and otherwise the older snapshot's file.
        """
        headers = self.headers()
        for number in header.FILE_NUMBERS:
            if number not in headers:
                return number
        return min(headers, key=lambda number: headers[number].snapshot)

    def find(self, part: Part) -> SnapshotFile | None:
        """Return the file that holds a snapshot, or None if the snapshot has been overwritten."""
        for file in self.files.values():
            if header.read(file.descriptor) == part:
                return file
        return None

    def invalidate(self) -> None:
        """Mark both files as holding no valid snapshot."""
        for file in self.files.values():
            file.invalidate()

    def release(self) -> None:
        """Destroy both snapshots for all processes, free their pages, and empty the pair."""
        files = self.files
        self.files = {}
        for file in files.values():
            # After a failure, the pages are freed when the last process closes the file.
            with contextlib.suppress(OSError):
                file.release()

    def lock_for_writing(self) -> bool:
        """Try to become the only writer until the files are closed, without blocking.

        Returns:
            False if another process holds the lock, or if the pair is empty.
        """
        return self._lock(fcntl.LOCK_EX)

    @contextlib.contextmanager
    def locked_for_reading(self) -> Iterator[bool]:
        """Try to exclude writers inside the block, without blocking.

        Do not nest this, or call it after :meth:`lock_for_writing` has succeeded. A descriptor has
        only one lock, so the end of the block would release the earlier lock too.

        Yields:
            False if another process is the writer, or if the pair is empty.
        """
        try:
            yield self._lock(fcntl.LOCK_SH)
        finally:
            self._lock(fcntl.LOCK_UN)

    def _lock(self, operation: int) -> bool:
        """Apply a nonblocking ``flock`` operation to file 0, and return whether it succeeded."""
        if (file := self.files.get(0)) is None:
            return False
        try:
            fcntl.flock(file.descriptor, operation | fcntl.LOCK_NB)
        except OSError:
            return False
        return True


def memory_budget(setting_mib: int, descriptors: Iterable[int] = ()) -> int:
    """Return the bytes that this node's snapshots may take.

    Args:
        setting_mib: The value of ``--snapshot-memory``. 0 selects a fraction of the free memory.
        descriptors: The node's existing snapshot files, whose memory counts as free.
    """
    if setting_mib:
        return setting_mib * 2**20
    return int(_USABLE_MEMORY * (free_memory() + header.allocated_bytes(descriptors)))


def describe_shortage(node: str, needed: int, budget: int) -> str:
    """Return the explanation for a node whose snapshots exceed its :func:`memory_budget`."""
    return (
        f"snapshots need {needed >> 20} MiB of memory on node {node}, but only {budget >> 20} MiB "
        "are available (see --snapshot-memory)"
    )
