"""The two snapshot files that the workers of a node share."""

from __future__ import annotations

import contextlib
import fcntl
import mmap
import os
from collections.abc import Iterator, Sequence

from reknit.worker.state.snapshots.memory import SnapshotFile
from reknit.worker.state.snapshots.parts import Part
from reknit.worker.state.snapshots.protocol import FILE_NUMBERS, read_header


class FilePair:
    """Two snapshot files.

    If their writer is killed while it overwrites the older snapshot, the latest one remains.

    The headers alone determine the rotation, so any process can continue it.

    The lock is an advisory ``flock`` on file 0 that covers both files. No method takes it
    implicitly, and it does not exclude threads that use the same instance.

    Args:
        paths: The existing files to open.
            If any path cannot be opened, as after the agent has exited, the pair is empty. It then
            has no snapshots and cannot be locked, so training continues without snapshots.

    Attributes:
        files: The files, by number (0 or 1). A file closes its descriptor when
            its last reference is dropped.
    """

    def __init__(self, paths: Sequence[str]) -> None:
        self.files: dict[int, SnapshotFile] = {}
        with contextlib.suppress(OSError):  # The pair remains empty; see `paths` above.
            files = [SnapshotFile(os.open(path, os.O_RDWR | os.O_CLOEXEC)) for path in paths]
            self.files = dict(enumerate(files))

    def headers(self) -> dict[int, Part]:
        """Return the header of each file that holds a valid snapshot, by number."""
        parts = {number: read_header(file.descriptor) for number, file in self.files.items()}
        return {number: part for number, part in parts.items() if part is not None}

    def next_number(self) -> int:
        """Return the number of the file for the next snapshot.

        This is a missing or invalid file if there is one, and otherwise the older snapshot's file.
        """
        headers = self.headers()
        for number in FILE_NUMBERS:
            if number not in headers:
                return number
        return min(headers, key=lambda number: headers[number].snapshot)

    def find(self, part: Part) -> SnapshotFile | None:
        """Return the file that holds a snapshot, or None if the snapshot has been overwritten."""
        for file in self.files.values():
            if read_header(file.descriptor) == part:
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
                file.invalidate()
                file.mapping.madvise(mmap.MADV_REMOVE)  # Other mappings remain valid.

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
