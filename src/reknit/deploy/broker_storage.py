"""Keeps a broker's event log writable while the state directory is full or hangs.

The store may be in an NFS home directory with a quota. If TMPDIR is a separate file system with
enough space, nats-server therefore runs in a *working directory* there, and a thread copies new
events back to the store. A *pointer file* in the store names that directory, so that the next
broker finds any events that were not copied. The store also has a *reserve*, a filler file that is
deleted when the disk is full. See docs/design/event-log.md.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
import time
from pathlib import Path

import xxhash

from reknit._utils import state_files
from reknit._utils.atomic_file import make_directory, own_directory, write_file
from reknit._utils.background_writer import BackgroundWriter
from reknit._utils.file_locks import lock
from reknit.bus.streams import LEDGER

from ._nats_server_compat import has_known_layout, log_files, newest_blocks

SERVER_LOG = "nats.log"

_RESERVE_BYTES = 8 << 20  # This is enough for the events of three restarts of 512 ranks.
_RESERVE_INTERVAL = 300.0  # Seconds between attempts to replace a reserve that was used.
_MIN_FREE_BYTES = 1 << 20  # The free space with which a restart of nats-server is worthwhile.
_MIN_LOCAL_BYTES = 256 << 20  # The free space that TMPDIR needs in addition to the event log.
_FINAL_COPY_TIMEOUT = 15.0


class BrokerStorage:
    """The directory in which nats-server works, and the lasting copy of its event log.

    Call `open` before each start of the server, `maintain` periodically while it runs, and `close`
    after a graceful stop.
    """

    def __init__(self, store: Path) -> None:
        self.copy_error: str | None = None  # Why the latest copy to the store has failed.
        self._store = store
        self._pointer_file = store / "working-directory"
        self._reserve = store / "reserve"
        self._reserve_due_at = 0.0
        # A copy of the state directory has the same pointer file. The hash of the store's path
        # keeps that copy from using the same working directory.
        self._prefix = f"reknit-broker-{xxhash.xxh32_hexdigest(os.fsencode(store.resolve()))}-"
        self._claimed: set[Path] = set()  # The directories that the pointer file has named.
        # None unless the server has a working directory. Other threads read this field only once.
        self._copy: LogCopy | None = None
        self._directory_lock = -1
        self._writer = BackgroundWriter("event-log-copy")

    @property
    def directory(self) -> Path:
        """The working directory, or else the store."""
        copy = self._copy
        return copy.source if copy else self._store

    @property
    def has_lost_files(self) -> bool:
        """Whether TMPDIR was cleaned, so that nats-server must restart from the copy."""
        copy = self._copy
        return copy is not None and (copy.has_lost_source or not copy.source.exists())

    def open(self) -> None:
        """Select and prepare the directory. The caller must hold the lock of the store."""
        if self._copy and self._is_complete(self.directory):
            return
        self._release()
        path = self._find_previous_directory() or self._create_working_directory()
        if path is None:
            return
        self._directory_lock = os.open(path, os.O_RDONLY)
        self._copy = LogCopy(path, self._store)
        with contextlib.suppress(OSError):
            lock(self._directory_lock)  # systemd-tmpfiles does not clean a locked directory.
        with contextlib.suppress(OSError):  # The next copy tries again, and reports the error.
            self._claim_store(path)

    def maintain(self) -> None:
        """Start to copy new events and to replace a missing reserve, unless that is under way."""
        has_work = self._copy or self.copy_error or time.monotonic() >= self._reserve_due_at
        if has_work and self._writer.idle:
            self._writer.submit(self._copy_events)
            self._writer.submit(self._replace_reserve)

    def reclaim_space(self) -> bool:
        """Delete the reserve, and return whether a restarted nats-server would find space."""
        self._delete_reserve()
        return _has_space(self.directory) or _has_space(self._store)

    def close(self) -> str | None:
        """Copy the remaining events, and return a warning if that fails."""
        self._writer.submit(self._delete_reserve)  # This frees space for the last copy.
        self._writer.submit(self._copy_events)
        has_finished = self._writer.flush(_FINAL_COPY_TIMEOUT)
        if self._copy is None:
            return None
        path = self.directory
        has_lost_files = self.has_lost_files
        self._release()

        if not has_lost_files and not has_known_layout(path):
            return (
                f"the event log remains in {path}, because this nats-server uses an unknown "
                "file layout"
            )
        cause = self.copy_error if has_finished else "the file system is not responding"
        if cause:
            return (
                f"failed to copy the latest events to {self._store}: {cause}; they remain in "
                f"{path}, and `reknit status` on this machine copies them once the state directory "
                "works"
            )
        shutil.rmtree(path, ignore_errors=True)
        return None

    def _release(self) -> None:
        if copy := self._copy:
            self._copy = None
            os.close(self._directory_lock)
            self._writer.submit(copy.close)  # A copy may still be in progress.

    def _find_previous_directory(self) -> Path | None:
        with contextlib.suppress(OSError):
            path = Path(os.fsdecode(self._pointer_file.read_bytes()))
            if path.name.startswith(self._prefix) and self._is_complete(path):
                self._claimed.add(path)
                return own_directory(path)
        return None

    def _is_complete(self, path: Path) -> bool:
        """Return False if a cleanup of TMPDIR has deleted a part of the working directory."""
        # This also fails if nats-server itself has deleted a file since the last copy. The next
        # server then loses the uncopied events, instead of risking a gap in the log.
        return path.is_dir() and set(log_files(self._store)) <= set(log_files(path))

    def _create_working_directory(self) -> Path | None:
        """Copy the event log to TMPDIR. Return None if TMPDIR is no better than the store."""
        # The new server will store events that the old working directory lacks, so no later broker
        # may return to that directory.
        self._pointer_file.unlink(missing_ok=True)
        with contextlib.suppress(OSError), contextlib.ExitStack() as on_failure:
            if Path(tempfile.gettempdir()).stat().st_dev == self._store.stat().st_dev:
                return None
            path = Path(tempfile.mkdtemp(prefix=self._prefix))
            on_failure.callback(shutil.rmtree, path, ignore_errors=True)
            with contextlib.closing(LogCopy(self._store, path)) as copy:
                copy.update()
            if shutil.disk_usage(path).free >= _MIN_LOCAL_BYTES and _has_space(path):
                on_failure.pop_all()
                return path
        return None

    def _claim_store(self, path: Path) -> None:
        """Write the pointer file once. Later, raise `OSError` if another broker has changed it."""
        if path not in self._claimed:
            write_file(self._pointer_file, bytes(path), 0o600)
            self._claimed.add(path)
        elif self._pointer_file.read_bytes() != bytes(path):
            raise OSError("another broker has taken over the directory")

    def _copy_events(self) -> None:
        copy = self._copy
        try:
            if copy and copy.is_outdated():
                self._claim_store(copy.source)
                copy.update()
            self.copy_error = None
        except OSError as error:
            self.copy_error = error.strerror or str(error)
            if state_files.is_out_of_space(error):
                self._delete_reserve()

    def _delete_reserve(self) -> None:
        self._reserve_due_at = time.monotonic() + _RESERVE_INTERVAL
        with contextlib.suppress(OSError):
            self._reserve.unlink()

    def _replace_reserve(self) -> None:
        if time.monotonic() < self._reserve_due_at:
            return
        self._reserve_due_at = time.monotonic() + _RESERVE_INTERVAL
        # The reserve must not itself fill the file system, which may compress zeros.
        if not self._reserve.exists() and shutil.disk_usage(self._store).free >= 2 * _RESERVE_BYTES:
            write_file(self._reserve, os.urandom(_RESERVE_BYTES), 0o600)


class LogCopy:
    """Copies the event log of a nats-server, which may be running, from one directory to another.

    The server appends to numbered block files. They are copied in order, so an interrupted copy
    resembles the disk of a server that has crashed. The server rebuilds its indexes from the
    blocks, and discards an incomplete last event.
    """

    def __init__(self, source: Path, destination: Path) -> None:
        self.source = source
        self.has_lost_source = False  # Whether another program has deleted files.
        self._destination = destination
        self._versions: dict[Path, tuple[int, int]] = {}  # The size and time of each copied file.
        self._digests: dict[Path, int] = {}  # These avoid reading the destination repeatedly.
        # The latest blocks stay open, so that their last events survive a cleanup of TMPDIR.
        self._open_blocks: dict[Path, int] = {}

    def is_outdated(self) -> bool:
        """Return whether the source has changed since the last update. Reads only the source."""
        return self._current_versions() != self._versions

    def update(self) -> None:
        """Copy what has changed since the last update. Raise `OSError` at the first failure."""
        versions = self._current_versions()
        # The server may have replaced a stream before the first update, so `_versions` does not
        # name all the files that the destination has.
        removed = set(log_files(self._destination)) - versions.keys()
        # The server replaces the streams and blocks that it deletes. A file that disappears without
        # a replacement indicates a cleanup, which must not be propagated to the lasting copy.
        remaining = {_kind_of(name) for name in versions}
        if any(_kind_of(name) not in remaining for name in removed):
            self._copy_open_blocks()
            self.has_lost_source = True
            return
        self.has_lost_source = False

        for name in removed:
            (self._destination / name).unlink(missing_ok=True)
            self._versions.pop(name, None)
            self._digests.pop(name, None)
        for name, version in versions.items():
            if self._versions.get(name) != version:
                self._write(name, (self.source / name).read_bytes())
                self._versions[name] = version
        self._versions = versions

        self.close()
        for name in newest_blocks(versions):
            self._open_blocks[name] = os.open(self.source / name, os.O_RDONLY)

    def close(self) -> None:
        """Close the blocks that the last update has opened."""
        for descriptor in self._open_blocks.values():
            os.close(descriptor)
        self._open_blocks.clear()

    def _copy_open_blocks(self) -> None:
        for name, descriptor in self._open_blocks.items():
            data = os.pread(descriptor, os.fstat(descriptor).st_size, 0)
            target = self._destination / name
            # Only append, in case the server has truncated the block after a failed write.
            if target.exists() and data.startswith(target.read_bytes()):
                self._write(name, data)

    def _current_versions(self) -> dict[Path, tuple[int, int]]:
        versions = {}
        for name in (*log_files(self.source), Path(SERVER_LOG)):
            with contextlib.suppress(FileNotFoundError):
                status = (self.source / name).stat()
                versions[name] = (status.st_size, status.st_mtime_ns)
        return versions

    def _write(self, name: Path, data: bytes) -> None:
        """Append to the copy if it is a prefix of the source, and replace it atomically if not."""
        target = self._destination / name
        digest = self._digests.pop(name, None)  # After a failed write, the contents are unknown.
        size = 0
        if target.exists():
            size = target.stat().st_size
            digest = digest or xxhash.xxh3_128_intdigest(target.read_bytes())

        if digest != xxhash.xxh3_128_intdigest(data[:size]):
            make_directory(target.parent, 0o700)
            write_file(target, data, 0o600)
        elif len(data) > size:
            with target.open("ab") as file:
                file.write(data[size:])
                file.flush()
                os.fsync(file)
        self._digests[name] = xxhash.xxh3_128_intdigest(data)


def _kind_of(log_file: Path) -> tuple[bool, str]:
    """Return a key that also matches the file's counterpart in a recreated stream."""
    # A recreated stream has a new random directory name, so the key only distinguishes the two
    # kinds of stream: the event log and the sample ledger.
    is_ledger = any(part.startswith(LEDGER.prefix) for part in log_file.parts)
    return is_ledger, log_file.suffix


def _has_space(directory: Path) -> bool:
    try:
        state_files.probe(directory, _MIN_FREE_BYTES)
    except OSError:
        return False
    return True
