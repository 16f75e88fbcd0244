"""A size-limited file cache on the local disk that all processes of a node share.

    <directory>/data/cd/cd34…          A complete file, named after its hash.
    <directory>/names/RUN/ab/RUNab12…  A symbolic link from a file's URL in a run to its content.
    <directory>/new/                   The files that are being written.
    <directory>/lock                   The byte-range locks of the files that are being fetched.
    <directory>/size                   The total size of the complete files.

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
import math
import os
import re
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import BinaryIO, NamedTuple

import xxhash

from reknit._utils.atomic_file import own_directory
from reknit._utils.backoff import polls

_KEY_PATTERN = re.compile("[0-9a-f]{32}")
_DISK_FULL_ERRNOS = {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}
# Seconds to wait for another process that is fetching the same file, and may hang.
_LOCK_TIMEOUT = 30.0
# Seconds after which an unfinished file is assumed to belong to a killed process.
_ABANDONED_AFTER_SECONDS = 3600.0
# Resolution of a file's last-used time, in seconds.
_LAST_USE_RESOLUTION_SECONDS = 60.0
# Number of earlier runs whose links are kept. Links are small, but a run can have a million.
_MAX_EARLIER_RUNS = 3
# Old links that are deleted for each new link. With more than one, the total number shrinks.
_DELETIONS_PER_LINK = 2
# The part of the disk that a cache without a size limit leaves free.
_FREE_DISK_PERCENT = 10
# An eviction shrinks the cache to this part of its limit, so that evictions remain rare.
_EVICTION_TARGET_PERCENT = 90
# A cache key consists of a hash of the run, followed by a hash of the URL.
_RUN_DIGITS = 8
_ADDRESS_DIGITS = 24
# The run ID of keys that remain valid across runs, because they also hash the file's version, such
# as its ETag.
ANY_RUN = "any run"


class CachedFile(NamedTuple):
    """A file that is open for reading, and the hash of its content."""

    file: BinaryIO
    digest: str


class CacheFullError(OSError):
    """Raised if the file cache directory is not writable or its disk is full."""


def cache_key(run: str, address: str) -> str:
    """Return the cache key of a file's URL within a run."""
    return digest_of_text(run)[:_RUN_DIGITS] + digest_of_text(address)[:_ADDRESS_DIGITS]


def digest_of_text(text: str) -> str:
    """Return the 128-bit hash of a string in hexadecimal."""
    return xxhash.xxh3_128_hexdigest(text.encode(errors="surrogateescape"))


def digest_of(file: io.BufferedIOBase) -> str:
    """Return the hash of a whole file in hexadecimal, and rewind the file."""
    file.seek(0)
    digest = hashlib.file_digest(file, xxhash.xxh3_128).hexdigest()
    file.seek(0)
    return digest


class DiskCache:
    """A content-addressed cache that evicts the least recently used files.

    Args:
        directory: A directory for the cache alone, which may delete any file in it.
        max_bytes: The size limit. With 0, the cache leaves 10% of the disk free.
    """

    def __init__(self, directory: Path, max_bytes: int = 0) -> None:
        self._directory = directory
        self._max_bytes = max_bytes
        # (digest, inode, size) of each file that this process has verified.
        self._verified_files: set[tuple[str, int, int]] = set()

    def find(self, key: str) -> CachedFile | None:
        """Open a cached file, or return None if it is missing or corrupted."""
        try:
            self._check_directory()
            digest = self._link_path(key).readlink().name
            file = self._content_path(digest).open("rb")
        except OSError:
            return None

        stat_result = os.fstat(file.fileno())
        identity = digest, stat_result.st_ino, stat_result.st_size
        if identity not in self._verified_files and digest_of(file) != digest:
            file.close()
            _remove(self._content_path(digest))
            return None

        self._verified_files.add(identity)
        # The modification time records the last use, by which `_sweep` evicts files.
        if time.time() - stat_result.st_mtime > _LAST_USE_RESOLUTION_SECONDS:
            with contextlib.suppress(OSError):
                os.utime(file.fileno())
        return CachedFile(file, digest)

    def link(self, keys: Sequence[str], digest: str) -> bool:
        """Add cache keys for a file that is already cached under ``digest``.

        Return False if it is not cached. Each new key also deletes some keys of the oldest run, if
        too many runs have keys.
        """
        if not self._content_path(digest).exists():
            return False

        for key in keys:
            path = self._link_path(key)
            with contextlib.suppress(OSError):
                self._check_directory()
                path.parent.mkdir(parents=True, exist_ok=True)
                _remove(path)  # A concurrent reader at worst fetches the file again.
                path.symlink_to(f"../../../data/{digest[:2]}/{digest}")
                self._delete_old_links(key[:_RUN_DIGITS])
        return True

    def add(
        self, keys: Sequence[str], write: Callable[[BinaryIO], object], digest: str | None = None
    ) -> CachedFile:
        """Call ``write`` to fill a new file, cache it under ``keys``, and open it for reading.

        Raises:
            ValueError: If ``digest`` is given and the content does not match it.
            CacheFullError: If the cache directory is not writable or its disk is full.
        """
        try:
            self._check_directory()
            staging = self._directory / "new"
            staging.mkdir(exist_ok=True)
            descriptor, staging_file = tempfile.mkstemp(dir=staging)
        except OSError as error:
            raise CacheFullError(*error.args) from error

        path = Path(staging_file)
        try:
            file, actual = write_and_hash(descriptor, write)
            if digest and actual != digest:
                file.close()
                raise ValueError(f"the file has digest {actual}, expected {digest}")
            # If the directory is being deleted, the open file is still readable.
            with contextlib.suppress(OSError):
                self._check_directory()
                destination = self._content_path(actual)
                destination.parent.mkdir(parents=True, exist_ok=True)
                path.replace(destination)
                self.link(keys, actual)
                self._add_size_and_evict(os.fstat(file.fileno()).st_size)
            return CachedFile(file, actual)
        except OSError as error:
            if error.errno in _DISK_FULL_ERRNOS:
                raise CacheFullError(*error.args) from error
            raise
        finally:
            _remove(path)

    @contextlib.contextmanager
    def fetch_lock(self, key: str) -> Iterator[None]:
        """Hold a lock so that only one process of this node fetches a file.

        The lock is released if the process dies. It belongs to the process, so a thread that leaves
        this context also releases the locks of other threads. If locking fails or times out, the
        body runs without the lock. Both cases can only cause a duplicate download, because
        :meth:`add` is atomic.
        """
        with contextlib.ExitStack() as stack:
            with contextlib.suppress(OSError):
                self._check_directory()
                file = stack.enter_context((self._directory / "lock").open("ab"))
                _lock(file, int(key[:15], 16))  # An offset of 15 digits fits into `off_t`.
            yield

    def _check_directory(self) -> None:
        """Create the directory, and raise `OSError` if another user could change its contents.

        Each operation repeats this check, because a cleanup of /tmp frees the name for other users.
        """
        self._directory.parent.mkdir(parents=True, exist_ok=True)
        own_directory(self._directory)

    def _link_path(self, key: str) -> Path:
        run, address = _validate_key(key)[:_RUN_DIGITS], key[_RUN_DIGITS:]
        return self._directory / "names" / run / address[:2] / key

    def _content_path(self, digest: str) -> Path:
        return self._directory / "data" / _validate_key(digest)[:2] / digest

    def _delete_old_links(self, current_run_hash: str) -> None:
        """Delete a few links of the oldest run, if too many earlier runs have links.

        Deleting a whole run would stall the caller, so the work is spread over many calls.
        """
        protected = {current_run_hash, digest_of_text(ANY_RUN)[:_RUN_DIGITS]}
        earlier_runs = [run for run in self._directory.glob("names/*") if run.name not in protected]
        if len(earlier_runs) <= _MAX_EARLIER_RUNS:
            return

        oldest = min(earlier_runs, key=lambda directory: directory.stat().st_mtime)
        stat_result = oldest.stat()
        for subdirectory in os.scandir(oldest):
            links = list(itertools.islice(os.scandir(subdirectory), _DELETIONS_PER_LINK))
            if links:
                for link in links:
                    Path(link).unlink()
                return
            Path(subdirectory).rmdir()  # Earlier calls have emptied it.
            # Preserve the time, so that this run remains the oldest.
            os.utime(oldest, ns=(stat_result.st_atime_ns, stat_result.st_mtime_ns))
        oldest.rmdir()  # The run has no links left.

    def _add_size_and_evict(self, size: int) -> None:
        """Add ``size`` bytes to the recorded cache size, and evict files if it is too large."""
        with (self._directory / "size").open("a+b") as file:
            _lock(file, 0)
            file.seek(0)
            recorded = file.read()
            # If the record is missing or damaged, a sweep without a target measures the cache.
            total = int(recorded) + size if recorded.isdigit() else self._sweep(math.inf)

            max_bytes = self._max_bytes
            if not max_bytes:
                disk = shutil.disk_usage(self._directory)
                max_bytes = total + disk.free - disk.total * _FREE_DISK_PERCENT // 100
            if total > max_bytes:
                total = self._sweep(max_bytes * _EVICTION_TARGET_PERCENT // 100)
            file.truncate(0)
            file.write(b"%d" % total)

    def _sweep(self, target_bytes: float) -> int:
        """Evict files until at most ``target_bytes`` remain, and return the cache size.

        This also deletes dangling links and abandoned files.
        """
        files = []
        for path in self._directory.glob("data/*/*"):
            with contextlib.suppress(OSError):
                stat_result = path.stat()
                files.append((stat_result.st_mtime, stat_result.st_size, path))

        total = sum(size for _, size, _ in files)
        for _, size, path in sorted(files):
            if total <= target_bytes:
                break
            _remove(path)
            total -= size

        for path in self._directory.glob("names/*/*/*"):
            if not path.exists():
                _remove(path)
        for path in self._directory.glob("new/*"):
            with contextlib.suppress(OSError):
                if time.time() - path.lstat().st_mtime > _ABANDONED_AFTER_SECONDS:
                    path.unlink()
        return total


def write_and_hash(descriptor: int, write: Callable[[BinaryIO], object]) -> CachedFile:
    """Call ``write`` to fill the file at ``descriptor``, then hash it and reopen it read-only."""
    with open(descriptor, "w+b") as file:
        write(file)
        file.flush()
        digest = digest_of(file)
        return CachedFile(Path(f"/proc/self/fd/{file.fileno()}").open("rb"), digest)


def _lock(file: BinaryIO, offset: int) -> None:
    """Lock one byte of a file.

    Continue without the lock after a timeout, because its holder may be suspended.
    """
    with contextlib.suppress(OSError):  # Without locks, a file may be fetched twice.
        for _ in polls(_LOCK_TIMEOUT, 0.01):
            with contextlib.suppress(BlockingIOError):
                fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, offset)
                return


def _validate_key(key: str) -> str:
    if not _KEY_PATTERN.fullmatch(key):
        raise ValueError(f"invalid cache key {key!r}")
    return key


def _remove(path: Path) -> None:
    with contextlib.suppress(OSError):
        path.unlink()
