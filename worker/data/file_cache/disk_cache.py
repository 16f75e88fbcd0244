"""Files on this node's disk, shared by all its processes, bounded; the folder may be deleted at any time.

    <folder>/names/RUN/ab/RUNab12…  ->  ../../../data/cd/cd34…     an address in a run, and the content that it has
    <folder>/data/cd/cd34…                                         a whole file, named by its hash
    <folder>/new/                                                  files that are being written

Whoever opens a file keeps it, also when it is deleted in the next moment. Nothing is synced: after a power cut a file
may be torn, and so each process compares it with its name before it reads it for the first time.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import hashlib
import io
import itertools
import os
import re
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import BinaryIO

import xxhash

_NAME = re.compile("[0-9a-f]{32}")
_FULL = {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}
_PATIENCE = 30.0  # seconds to wait for a process that fetches the same file: it may hang
_ABANDONED = 3600.0  # seconds after which a file that nobody writes any more belongs to a process that was killed
_USED = 60.0  # seconds that a file's last use may be wrong by
_RUNS = 4  # of which all names are kept: a name costs little, but a run may have a million
ANY_RUN = "any run"


class Damaged(ValueError):
    """What came is not what was sent."""


class NoRoom(OSError):
    """The folder cannot be written, or its disk is full."""


def name_of(run: str, address: str) -> str:
    """Return the name that an address has in a run."""
    return digest_of_text(run)[:8] + digest_of_text(address)[:24]


def digest_of_text(text: str) -> str:
    """Hash a text."""
    return xxhash.xxh3_128_hexdigest(text.encode(errors="surrogateescape"))


def digest_of(file: io.BufferedIOBase) -> str:
    """Hash a whole file; it is at its beginning afterwards."""
    file.seek(0)
    found = hashlib.file_digest(file, xxhash.xxh3_128).hexdigest()
    file.seek(0)
    return found


class DiskCache:
    """See the module; `most` bytes, 0: all but a tenth of the disk. Files that were not used for longest go first."""

    def __init__(self, folder: Path, most: int = 0) -> None:
        self._folder, self._most = folder, most
        self._checked: set[tuple[str, int, int]] = set()  # content, inode and size of files that this process compared

    def find(self, name: str) -> tuple[BinaryIO, str] | None:
        """Open a file to read, and say which content it has; None: it is not here."""
        try:
            digest = self._named(name).readlink().name
            file = self._content(digest).open("rb")
        except OSError:
            return None
        about = os.fstat(file.fileno())
        key = digest, about.st_ino, about.st_size
        if key not in self._checked and digest_of(file) != digest:
            file.close()
            _remove(self._content(digest))
            return None
        self._checked.add(key)
        if time.time() - about.st_mtime > _USED:
            with contextlib.suppress(OSError):
                os.utime(file.fileno())
        return file, digest

    def link(self, names: Sequence[str], digest: str) -> bool:
        """Give more names to a content; False: it is not here."""
        if not self._content(digest).exists():
            return False
        for name in names:
            path, new = self._named(name), self._folder / "new" / f"{name}-{os.getpid()}-{time.time_ns()}"
            with contextlib.suppress(OSError):
                path.parent.mkdir(parents=True, exist_ok=True)
                new.parent.mkdir(exist_ok=True)
                new.symlink_to(f"../../../data/{digest[:2]}/{digest}")
                new.replace(path)
                self._forget_names(name[:8])
        return True

    def add(self, names: Sequence[str], write: Callable[[BinaryIO], object], digest: str = "") -> tuple[BinaryIO, str]:
        """Let somebody write a file, keep it under these names, and return it as `find` does.

        Raises:
            Damaged: it has not this digest.
            NoRoom: see there.
        """
        try:
            new = self._folder / "new"
            new.mkdir(parents=True, exist_ok=True)
            descriptor, name = tempfile.mkstemp(dir=new)
        except OSError as error:
            raise NoRoom(*error.args) from error
        path = Path(name)
        try:
            file, found = written(descriptor, write)
            if digest and found != digest:
                file.close()
                raise Damaged(f"{found} in place of {digest}")
            with contextlib.suppress(OSError):  # somebody deletes the folder in this moment: who has it open keeps it
                kept = self._content(found)
                kept.parent.mkdir(parents=True, exist_ok=True)
                path.replace(kept)
                self.link(names, found)
                self._grown(os.fstat(file.fileno()).st_size)
            return file, found
        except OSError as error:
            if error.errno in _FULL:
                raise NoRoom(*error.args) from error
            raise
        finally:
            _remove(path)

    @contextlib.contextmanager
    def once(self, name: str) -> Iterator[None]:
        """While one process of this node fetches a file the others wait; a lock ends with its process."""
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
            file = (self._folder / "lock").open("ab")
        except OSError:
            yield
            return
        with file:
            _lock(file, int(name[:15], 16), 1)  # a byte for each file
            yield

    def _named(self, name: str) -> Path:
        return self._folder / "names" / _checked(name)[:8] / name[8:10] / name

    def _content(self, digest: str) -> Path:
        return self._folder / "data" / _checked(digest)[:2] / digest

    def _forget_names(self, run: str) -> None:
        """For each name that comes in a run, two of old ones go: so there is never a million to delete at once."""
        stay = {run, digest_of_text(ANY_RUN)[:8]}
        runs = [Path(entry) for entry in os.scandir(self._folder / "names") if entry.name not in stay]
        if len(runs) < _RUNS:
            return
        oldest = min(runs, key=lambda run: run.stat().st_mtime)
        about = oldest.stat()
        for part in os.scandir(oldest):
            names = list(itertools.islice(os.scandir(part), 2))
            for name in names:
                Path(name).unlink()
            if names:
                return
            Path(part).rmdir()
            os.utime(oldest, ns=(about.st_atime_ns, about.st_mtime_ns))  # it stays the oldest
        oldest.rmdir()

    def _grown(self, size: int) -> None:
        """Count what was added, and make room if it is too much."""
        with (self._folder / "size").open("a+b") as file:
            _lock(file)
            file.seek(0)
            known = file.read()
            total = int(known) + size if known.isdigit() else self._sweep(None)
            most = self._most
            if not most:
                disk = shutil.disk_usage(self._folder)
                most = total + disk.free - disk.total // 10
            if total > most:
                total = self._sweep(most * 9 // 10)
            file.truncate(0)
            file.write(b"%d" % total)

    def _sweep(self, goal: int | None) -> int:
        """Delete files until so many bytes are left, and what was left behind; returns how many bytes there are."""
        found = []
        for path in self._folder.glob("data/*/*"):
            with contextlib.suppress(OSError):
                about = path.stat()
                found.append((about.st_mtime, about.st_size, path))
        total = sum(size for _, size, _ in found)
        for _, size, path in sorted(found):
            if goal is None or total <= goal:
                break
            _remove(path)
            total -= size
        for path in self._folder.glob("names/*/*/*"):
            if not path.exists():
                _remove(path)
        for path in self._folder.glob("new/*"):
            with contextlib.suppress(OSError):
                if time.time() - path.lstat().st_mtime > _ABANDONED:
                    path.unlink()
        return total


def written(descriptor: int, write: Callable[[BinaryIO], object]) -> tuple[BinaryIO, str]:
    """Let a new file be written; returns it to be read only, and its digest."""
    with open(descriptor, "w+b") as file:
        write(file)
        file.flush()
        digest = digest_of(file)
        return Path(f"/proc/self/fd/{file.fileno()}").open("rb"), digest


def _lock(file: BinaryIO, start: int = 0, length: int = 0) -> None:
    """Wait until no other process holds this part of a file, but not for ever: it may be suspended."""
    give_up = time.monotonic() + _PATIENCE
    while time.monotonic() < give_up:
        try:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, length, start)
        except BlockingIOError:
            time.sleep(0.01)
        except OSError:  # a mount without locks: then a file may be fetched twice
            return
        else:
            return


def _checked(name: str) -> str:
    if not _NAME.fullmatch(name):
        raise ValueError(f"{name!r} is no name of a file")
    return name


def _remove(path: Path) -> None:
    with contextlib.suppress(OSError):
        path.unlink()
