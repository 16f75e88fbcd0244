"""Atomic, durable file writes.

The data goes to a temporary file, which is fsynced and renamed. The directory is then fsynced too.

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
import itertools
import os
import threading
from pathlib import Path
from types import TracebackType

# The errors with which a file system reports that it has no hard links.
NO_LINK_ERRORS = frozenset({errno.EPERM, errno.ENOSYS, errno.EOPNOTSUPP})
TEMP_SUFFIX = ".tmp"
PAGE = 4096  # Alignment in bytes that direct I/O requires.
_MAX_WRITE = 8 * 1024 * 1024
_TAG = os.urandom(4).hex()  # Processes on nodes that share a directory can have the same PID.


class DurableFile:
    """A context manager that writes a file atomically, or discards it on an exception.

    The constructor opens a temporary file, and only leaving the ``with`` block closes it.

    A large write can be resumed. Suppose that the caller writes 100 MB, calls `sync`, and later
    gets an `OSError`. Because of the `sync`, the temporary file is kept. This process can create
    a new `DurableFile` with the synced size as `resume_at`. It must continue at the offset
    `written`, which is `resume_at`, or 0 if the temporary file was lost.

    Args:
        path: The final path of the file.
        mode: The permissions of the file, before the umask is applied.
        direct: Whether whole pages bypass the page cache (`O_DIRECT`) where possible. This uses
            less CPU time and evicts no cached data, but reading the file soon afterward is slower.
        resume_at: The number of bytes to keep from an earlier attempt.
        writer: The ID of the thread, if other threads of this process may write the same file.
    """

    def __init__(
        self,
        path: Path,
        mode: int = 0o666,
        *,
        direct: bool = False,
        resume_at: int | None = None,
        writer: int = 0,
    ) -> None:
        self.path = path  # The final path.
        self.temp = temporary_path(path, writer)
        self.written = 0  # Number of bytes written so far.
        self._direct = direct
        self._is_resumable = resume_at is not None
        truncate = 0 if self._is_resumable else os.O_TRUNC
        # The name is predictable, so another user of the directory could have made it a link.
        flags = os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW
        self._fd = os.open(self.temp, flags | truncate, mode)
        if resume_at is not None:
            self._resume(resume_at)

    def _resume(self, size: int) -> None:
        """Continue after the first `size` bytes, or start over if the file is shorter."""
        try:
            if os.fstat(self._fd).st_size >= size:
                self.written = os.lseek(self._fd, size, os.SEEK_SET)
            os.ftruncate(self._fd, self.written)
        except OSError:
            os.close(self._fd)
            raise

    def sync(self) -> None:
        """Make the bytes that have been written so far durable."""
        os.fsync(self._fd)
        self._is_resumable = True

    def write(self, data: memoryview | bytes) -> None:
        """Append bytes to the file."""
        view = memoryview(data).cast("B")
        if self._direct:
            aligned_size = len(view) // PAGE * PAGE
            count = self._write_direct(view[:aligned_size])
            view = view[count:]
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
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            try:
                if kind is None:
                    os.fsync(self._fd)
            finally:
                os.close(self._fd)
            if kind is None:
                self.temp.rename(self.path)
        except BaseException as failure:
            self._discard(failure)
            raise
        if error is not None:
            self._discard(error)
            return
        sync_directory(self.path.parent)

    def _discard(self, error: BaseException) -> None:
        """Delete the temporary file, unless a retry can resume it after this error."""
        if self._is_resumable and isinstance(error, OSError):
            return
        with contextlib.suppress(OSError):  # Do not mask the original error.
            self.temp.unlink()


def write_file(path: Path, data: bytes, mode: int = 0o666) -> None:
    """Write a whole `DurableFile`. Several threads may write the same file at once."""
    with DurableFile(path, mode, writer=threading.get_native_id()) as file:
        file.write(data)


def rename_unless_exists(draft: Path, path: Path, *, require_links: bool = False) -> None:
    """Rename a file, or delete it if `path` exists.

    On a file system without hard links, such as a mounted bucket, two concurrent calls can both
    create `path`, unless `require_links` makes them fail.
    """
    try:
        path.hardlink_to(draft)
    except FileExistsError:
        pass  # Another process created the file first.
    except OSError as error:
        if require_links or error.errno not in NO_LINK_ERRORS:
            raise
        try:
            path.stat()  # `Path.exists` can return False during an outage.
        except FileNotFoundError:
            draft.replace(path)
    finally:
        draft.unlink(missing_ok=True)


def temporary_path(path: Path, writer: int = 0) -> Path:
    """Return the name under which this process writes a `DurableFile`."""
    return path.with_name(f".{path.name}.{writer or os.getpid()}-{_TAG}{TEMP_SUFFIX}")


def sync_directory(directory: Path) -> None:
    """Fsync a directory, which makes the creation, renaming and removal of its entries durable."""
    sync_path(directory, os.O_DIRECTORY)


def sync_path(path: Path, flags: int = 0) -> None:
    """Fsync a file or a directory that is not open."""
    fd = os.open(path, os.O_RDONLY | flags)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def make_directory(directory: Path, mode: int = 0o777) -> None:
    """Create a directory and its missing parents, and fsync the parent of each."""
    missing = itertools.takewhile(lambda path: not path.is_dir(), (directory, *directory.parents))
    for path in reversed(list(missing)):
        path.mkdir(mode, exist_ok=True)
        sync_directory(path.parent)


def own_directory(directory: Path, forbidden: int = 0o022) -> Path:
    """Create a private directory in a shared location such as /tmp.

    Raises:
        OSError: If the path already exists, and another user owns it or it has one of the
            `forbidden` permissions. By default, those let other users write to it.
    """
    directory.mkdir(0o700, exist_ok=True)
    status = directory.lstat()
    # This also rejects symbolic links.
    if status.st_uid != os.geteuid() or status.st_mode & forbidden:
        raise PermissionError(
            errno.EPERM, "the directory is writable by other users", str(directory)
        )
    return directory
