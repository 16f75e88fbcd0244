"""Atomic, durable file writes: write a temporary file, fsync it, rename it, and fsync the directory.

Example::

    with DurableFile(path) as file:  # On an exception, `path` is left unchanged.
        file.write(header)
        file.write(body)

Writes are unbuffered, because fsync does not persist data that is still in a user-space buffer.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
from pathlib import Path
from types import TracebackType

TEMP_SUFFIX = ".tmp"
PAGE = 4096  # Alignment in bytes that direct I/O requires.
_MAX_WRITE = 8 * 1024 * 1024


class DurableFile:
    """A context manager that writes a file atomically and durably, and removes its temporary file on an exception.

    With `direct`, whole pages bypass the page cache (`O_DIRECT`) where possible. This uses less CPU time and
    evicts no cached data, but reading the file soon afterward is slower.
    """

    def __init__(self, path: Path, mode: int = 0o644, *, direct: bool = False) -> None:
        self.path = path  # The final path.
        # The temporary path that is written first.
        self.temp = path.with_name(f".{path.name}.{os.getpid()}{TEMP_SUFFIX}")
        self.written = 0  # Number of bytes written so far.
        self._direct = direct
        self._fd = os.open(self.temp, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, mode)

    def write(self, data: memoryview | bytes) -> None:
        """Append bytes to the file."""
        view = memoryview(data).cast("B")
        if self._direct:
            view = view[self._write_direct(view[: len(view) // PAGE * PAGE]) :]
        while view:
            count = os.write(self._fd, view[:_MAX_WRITE])
            if count == 0:
                raise OSError(errno.EIO, "write() returned 0 bytes", str(self.temp))
            view = view[count:]
            self.written += count

    def _write_direct(self, pages: memoryview) -> int:
        """Write whole pages to the file with `O_DIRECT`.

        Return the number of bytes written, or 0 if they are unaligned.
        """
        if not pages or self.written % PAGE:
            return 0
        try:
            fcntl.fcntl(self._fd, fcntl.F_SETFL, os.O_DIRECT)
            count = os.write(self._fd, pages)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            count = 0
        finally:
            fcntl.fcntl(self._fd, fcntl.F_SETFL, 0)
        self.written += count
        return count

    def __enter__(self) -> DurableFile:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            try:
                if kind is None:
                    os.fsync(self._fd)
            finally:
                os.close(self._fd)
            if kind is None:
                self.temp.rename(self.path)
        except BaseException:
            self._discard()
            raise
        if kind is not None:
            self._discard()
            return
        sync_directory(self.path.parent)

    def _discard(self) -> None:
        with contextlib.suppress(OSError):  # Do not mask the original error.
            self.temp.unlink()


def sync_directory(directory: Path) -> None:
    """Fsync a directory, which makes the creation, renaming and removal of its entries durable."""
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def make_directory(directory: Path, mode: int = 0o777) -> None:
    """Create a directory and its missing parents, and fsync the parent of each."""
    missing = []
    while not directory.is_dir():
        missing.append(directory)
        if directory.parent == directory:
            break
        directory = directory.parent
    for path in reversed(missing):
        path.mkdir(mode, exist_ok=True)
        sync_directory(path.parent)


def own_directory(directory: Path) -> Path:
    """Create a private directory in a shared location such as /tmp.

    Raises:
        OSError: If the path already exists and another user owns it or can write to it.
    """
    directory.mkdir(0o700, exist_ok=True)
    found = directory.lstat()
    if found.st_uid != os.geteuid() or found.st_mode & 0o022:  # This also rejects symbolic links.
        raise PermissionError(errno.EPERM, "the directory is writable by other users", str(directory))
    return directory
