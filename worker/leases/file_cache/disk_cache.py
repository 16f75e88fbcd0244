"""A size-limited file cache on the local disk that all processes of a node share.

    <directory>/names/RUN/ab/RUNab12…  ->  ../../../data/cd/cd34…     links a file's URL in a run to its content
    <directory>/data/cd/cd34…                                         a complete file, named after its hash
    <directory>/new/                                                  files that are being written

The directory can be deleted at any time, because an open file remains readable. Writes are not
synced, so a power failure can corrupt a file. Each process therefore verifies a file's hash before
reading it for the first time.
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
# Seconds to wait for another process that is fetching the same file, and may hang.
_LOCK_TIMEOUT = 30.0
# Seconds after which an unfinished file is assumed to belong to a killed process.
_ABANDONED = 3600.0
_USED = 60.0  # Resolution of a file's last-used time, in seconds.
_RUNS = 4  # Number of runs whose links are kept. Links are small, but a run can have a million.
ANY_RUN = "any run"


class CorruptedFileError(ValueError):
    """Raised if the content of a received file does not match its expected hash."""


class CacheFullError(OSError):
    """Raised if the file cache directory is not writable or its disk is full."""


def name_of(run: str, address: str) -> str:
    """Return the cache key of a file's URL within a run."""
    return digest_of_text(run)[:8] + digest_of_text(address)[:24]


def digest_of_text(text: str) -> str:
    """Return the 128-bit hash of a string in hexadecimal."""
    return xxhash.xxh3_128_hexdigest(text.encode(errors="surrogateescape"))


def digest_of(file: io.BufferedIOBase) -> str:
    """Return the hash of a whole file in hexadecimal, and rewind the file."""
    file.seek(0)
    found = hashlib.file_digest(file, xxhash.xxh3_128).hexdigest()
    file.seek(0)
    return found


class DiskCache:
    """A content-addressed cache that evicts the least recently used files.

    Args:
        directory: The directory in which the files are stored.
        max_bytes: The size limit. With 0, the cache leaves 10% of the disk free.
    """

    def __init__(self, directory: Path, max_bytes: int = 0) -> None:
        self._directory = directory
        self._max_bytes = max_bytes
        # (digest, inode, size) of each file that this process has verified.
        self._checked: set[tuple[str, int, int]] = set()

    def find(self, name: str) -> tuple[BinaryIO, str] | None:
        """Open a cached file and return it with its hash, or return None if it is not cached or is corrupted."""
        try:
            digest = self._named(name).readlink().name
            file = self._content(digest).open("rb")
        except OSError:
            return None
        stat_result = os.fstat(file.fileno())
        key = digest, stat_result.st_ino, stat_result.st_size
        if key not in self._checked and digest_of(file) != digest:
            file.close()
            _remove(self._content(digest))
            return None
        self._checked.add(key)
        if time.time() - stat_result.st_mtime > _USED:
            with contextlib.suppress(OSError):
                os.utime(file.fileno())
        return file, digest

    def link(self, names: Sequence[str], digest: str) -> bool:
        """Add cache keys for a file that is already cached under ``digest``.

        Return False if it is not cached.
        """
        if not self._content(digest).exists():
            return False
        for name in names:
            path = self._named(name)
            new = self._directory / "new" / f"{name}-{os.getpid()}-{time.time_ns()}"
            with contextlib.suppress(OSError):
                path.parent.mkdir(parents=True, exist_ok=True)
                new.parent.mkdir(exist_ok=True)
                new.symlink_to(f"../../../data/{digest[:2]}/{digest}")
                new.replace(path)
                self._forget_names(name[:8])
        return True

    def add(
        self, names: Sequence[str], write: Callable[[BinaryIO], object], digest: str = ""
    ) -> tuple[BinaryIO, str]:
        """Call ``write`` to fill a new file, cache it under ``names``, and return the opened file and its digest.

        Raises:
            CorruptedFileError: If ``digest`` is given and the content does not match it.
            CacheFullError: If the cache directory is not writable or its disk is full.
        """
        try:
            new = self._directory / "new"
            new.mkdir(parents=True, exist_ok=True)
            descriptor, name = tempfile.mkstemp(dir=new)
        except OSError as error:
            raise CacheFullError(*error.args) from error
        path = Path(name)
        try:
            file, found = write_and_hash(descriptor, write)
            if digest and found != digest:
                file.close()
                raise CorruptedFileError(f"the file has digest {found}, expected {digest}")
            # If the directory is being deleted, the open file is still readable.
            with contextlib.suppress(OSError):
                kept = self._content(found)
                kept.parent.mkdir(parents=True, exist_ok=True)
                path.replace(kept)
                self.link(names, found)
                self._record_growth(os.fstat(file.fileno()).st_size)
            return file, found
        except OSError as error:
            if error.errno in _FULL:
                raise CacheFullError(*error.args) from error
            raise
        finally:
            _remove(path)

    @contextlib.contextmanager
    def once(self, name: str) -> Iterator[None]:
        """Hold a lock so that only one process of this node fetches a file.

        The lock is released if the process dies.
        """
        try:
            self._directory.mkdir(parents=True, exist_ok=True)
            file = (self._directory / "lock").open("ab")
        except OSError:
            yield
            return
        with file:
            _lock(file, int(name[:15], 16), 1)  # Each name locks its own byte of the lock file.
            yield

    def _named(self, name: str) -> Path:
        return self._directory / "names" / _validate_key(name)[:8] / name[8:10] / name

    def _content(self, digest: str) -> Path:
        return self._directory / "data" / _validate_key(digest)[:2] / digest

    def _forget_names(self, run: str) -> None:
        """Delete up to two cache keys of the oldest run, so that old runs are cleaned up incrementally."""
        stay = {run, digest_of_text(ANY_RUN)[:8]}
        runs = [
            Path(entry) for entry in os.scandir(self._directory / "names") if entry.name not in stay
        ]
        if len(runs) < _RUNS:
            return
        oldest = min(runs, key=lambda run: run.stat().st_mtime)
        stat_result = oldest.stat()
        for part in os.scandir(oldest):
            names = list(itertools.islice(os.scandir(part), 2))
            for name in names:
                Path(name).unlink()
            if names:
                return
            Path(part).rmdir()
            # Preserve the time, so that this run remains the oldest.
            os.utime(oldest, ns=(stat_result.st_atime_ns, stat_result.st_mtime_ns))
        oldest.rmdir()

    def _record_growth(self, size: int) -> None:
        """Add ``size`` bytes to the recorded cache size, and evict files if it exceeds the limit."""
        with (self._directory / "size").open("a+b") as file:
            _lock(file)
            file.seek(0)
            known = file.read()
            total = int(known) + size if known.isdigit() else self._sweep(None)
            max_bytes = self._max_bytes
            if not max_bytes:
                disk = shutil.disk_usage(self._directory)
                max_bytes = total + disk.free - disk.total // 10
            if total > max_bytes:
                total = self._sweep(max_bytes * 9 // 10)
            file.truncate(0)
            file.write(b"%d" % total)

    def _sweep(self, goal: int | None) -> int:
        """Evict files until at most ``goal`` bytes remain, delete stale links and files, and return the cache size."""
        found = []
        for path in self._directory.glob("data/*/*"):
            with contextlib.suppress(OSError):
                stat_result = path.stat()
                found.append((stat_result.st_mtime, stat_result.st_size, path))
        total = sum(size for _, size, _ in found)
        for _, size, path in sorted(found):
            if goal is None or total <= goal:
                break
            _remove(path)
            total -= size
        for path in self._directory.glob("names/*/*/*"):
            if not path.exists():
                _remove(path)
        for path in self._directory.glob("new/*"):
            with contextlib.suppress(OSError):
                if time.time() - path.lstat().st_mtime > _ABANDONED:
                    path.unlink()
        return total


def write_and_hash(descriptor: int, write: Callable[[BinaryIO], object]) -> tuple[BinaryIO, str]:
    """Call ``write`` to fill the file at ``descriptor``, and return a read-only handle to it and its digest."""
    with open(descriptor, "w+b") as file:
        write(file)
        file.flush()
        digest = digest_of(file)
        return Path(f"/proc/self/fd/{file.fileno()}").open("rb"), digest


def _lock(file: BinaryIO, start: int = 0, length: int = 0) -> None:
    """Lock a byte range of a file.

    Continue without the lock after a timeout, because its holder may be suspended.
    """
    deadline = time.monotonic() + _LOCK_TIMEOUT
    while time.monotonic() < deadline:
        try:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, length, start)
        except BlockingIOError:
            time.sleep(0.01)
        except OSError:  # The file system has no locks, so a file may be fetched twice.
            return
        else:
            return


def _validate_key(name: str) -> str:
    if not _NAME.fullmatch(name):
        raise ValueError(f"invalid cache key {name!r}")
    return name


def _remove(path: Path) -> None:
    with contextlib.suppress(OSError):
        path.unlink()
