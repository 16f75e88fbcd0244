"""Files that are whole and on disk under their name, or not there: temp name, write, fsync, rename, fsync directory.

    with DurableFile(path) as file:      # an exception inside removes the temp file and leaves `path` as it was
        file.write(header)
        file.write(body)

Writes go straight to the descriptor. A buffered file that is fsynced before it is flushed is durable at size 0, which
is how several checkpoint writers lose their metadata in a power cut.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
from pathlib import Path
from types import TracebackType

TEMP_SUFFIX = ".tmp"
PAGE = 4096  # what goes past the kernel's cache begins and ends at multiples of so many bytes
_PIECE = 8 * 1024 * 1024


class DurableFile:
    """One file being written; under `path` when the block ends, without a trace if that is by an exception.

    `direct`: whole pages go past the kernel's cache, where file system and memory allow it. That takes a third of the
    processor time, and pushes out nothing that others read; whoever reads the file soon is better served without.
    """

    def __init__(self, path: Path, mode: int = 0o644, *, direct: bool = False) -> None:
        self.path = path  # the final name
        # the name until then
        self.temp = path.with_name(f".{path.name}.{os.getpid()}{TEMP_SUFFIX}")
        self.written = 0  # bytes so far
        self._direct = direct
        self._fd = os.open(self.temp, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, mode)

    def write(self, data: memoryview | bytes) -> None:
        """Append bytes."""
        view = memoryview(data).cast("B")
        if self._direct:
            view = view[self._write_past_cache(view[: len(view) // PAGE * PAGE]) :]
        while view:
            count = os.write(self._fd, view[:_PIECE])
            if count == 0:
                raise OSError(errno.EIO, "nothing was written", str(self.temp))
            view = view[count:]
            self.written += count

    def _write_past_cache(self, pages: memoryview) -> int:
        """Return how many bytes could be written so: none, if they lie otherwise than the disk wants them."""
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
        with contextlib.suppress(OSError):  # the first error is the one to tell
            self.temp.unlink()


def sync_directory(directory: Path) -> None:
    """Make the names in a directory durable: files renamed into it, created or removed."""
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def make_directory(directory: Path, mode: int = 0o777) -> None:
    """Create a directory and its missing parents, each durable in its own parent."""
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
    """Make a directory for this user alone, in a place like /tmp; an OSError if somebody else was there first."""
    directory.mkdir(0o700, exist_ok=True)
    found = directory.lstat()
    if found.st_uid != os.geteuid() or found.st_mode & 0o022:  # a link has all of these bits
        raise PermissionError(errno.EPERM, "others can write to it", str(directory))
    return directory
