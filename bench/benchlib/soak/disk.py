"""A simulated disk that can become full. It is a tmpfs in this process's own mount namespace."""

from __future__ import annotations

import contextlib
import errno
import shutil
from collections.abc import Iterator
from pathlib import Path

from benchlib.soak.commands import run

_FILLER = "filler"
_SIZE = 16 << 30  # A tmpfs takes only the memory that its files use.
_MARGIN = 4 << 20  # A tmpfs cannot shrink below its usage, which may grow during the remount.


class Disk:
    """A file system that is mounted on a new directory."""

    def __init__(self, path: Path) -> None:
        self.path = path
        path.mkdir(parents=True)
        run("mount", "-t", "tmpfs", "-o", f"size={_SIZE},mode=700", "soak", path)
        self._mounted = True

    @property
    def is_full(self) -> bool:
        """Whether the disk is inside the context of `full`."""
        return (self.path / _FILLER).exists()

    @contextlib.contextmanager
    def full(self) -> Iterator[None]:
        """Use up all free space for the duration of the context."""
        filler = self.path / _FILLER
        self._resize(shutil.disk_usage(self.path).used + _MARGIN)
        try:
            _fill(filler)
            yield
        finally:
            filler.unlink(missing_ok=True)
            if self._mounted:
                self._resize(_SIZE)

    def unmount(self) -> None:
        """Replace the file system with an ordinary directory that has the same files."""
        if not self._mounted:
            return
        self._mounted = False
        copy = self.path.with_suffix(".copy")
        with contextlib.suppress(shutil.Error):  # Sockets cannot be copied.
            shutil.copytree(self.path, copy, symlinks=True, ignore=shutil.ignore_patterns(_FILLER))
        run("umount", "--lazy", self.path)
        shutil.copytree(copy, self.path, symlinks=True, dirs_exist_ok=True)
        shutil.rmtree(copy)

    def _resize(self, size: int) -> None:
        run("mount", "-o", f"remount,size={size}", self.path)


def _fill(file: Path) -> None:
    try:
        with file.open("wb", buffering=0) as out:
            while True:
                out.write(bytes(1 << 16))
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
