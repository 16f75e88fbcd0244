"""The two snapshot files between which a writer of either mode alternates, and their budget."""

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

    Args:
        paths: The existing files to open. Without them, the caller adds files with :meth:`put`.

    Attributes:
        files: The files that exist so far, by number.
    """

    def __init__(self, paths: Sequence[str] = ()) -> None:
        self.files: dict[int, SnapshotFile] = {}
        with contextlib.suppress(OSError):  # The agent that held the files has exited.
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
        """Return the number of the file for the next snapshot, which never holds the latest one."""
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
        """Free the pages of both files, and stop using them."""
        files = self.files
        self.files = {}
        for file in files.values():
            with contextlib.suppress(OSError):
                file.release()

    def lock_for_writing(self) -> bool:
        """Become the only writer until this process exits.

        Return False if another process reads or writes.
        """
        return self._lock(fcntl.LOCK_EX)

    @contextlib.contextmanager
    def locked_for_reading(self) -> Iterator[bool]:
        """Exclude writers inside the block, or yield False if there is one.

        The writer itself must not call this.
        """
        try:
            yield self._lock(fcntl.LOCK_SH)
        finally:
            self._lock(fcntl.LOCK_UN)

    def _lock(self, operation: int) -> bool:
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
        setting_mib: The value of ``--snapshot-memory``.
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
