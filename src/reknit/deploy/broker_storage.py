"""Keeps the embedded broker's event log writable while the state directory is full or hangs.

The event log belongs in the broker's *store*, a subdirectory of reknit's state directory. That may
be an NFS home directory with a quota. After one failed write, nats-server accepts no events until
it is restarted, so it works on a local copy if possible. See docs/design/state-directory.md.
"""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import os
import shutil
import tempfile
import time
from pathlib import Path

import xxhash

from reknit._utils import state_files
from reknit._utils.atomic_file import DurableFile, make_directory, own_directory
from reknit._utils.background_writer import BackgroundWriter
from reknit.bus.streams import LEDGER
from reknit.config.home import lock

from ._nats_server_compat import has_known_layout, log_files, newest_blocks
from .broker_files import SERVER_LOG

_POINTER_FILE = "working-directory"
# The size of the reserve file, which is enough for the events of three restarts of 512 ranks.
RESERVE_BYTES = 8 << 20
# Seconds between two attempts to replace a reserve that was used.
_RESERVE_INTERVAL = 300.0
# The free space with which a restart of nats-server is worthwhile.
_MIN_FREE_BYTES = 1 << 20
# The free space that TMPDIR needs in addition to the existing event log.
_MIN_LOCAL_BYTES = 256 << 20
# Seconds for which `close` waits for the last copy.
_FINAL_COPY_TIMEOUT = 15.0


class _ReserveFile:
    """A filler file that is deleted when the disk is full, to free space for further events."""

    def __init__(self, store: Path) -> None:
        self._store = store
        self._path = store / "reserve"
        self._replace_at = time.monotonic()

    def delete(self) -> None:
        """Free the space, and postpone the replacement of the file."""
        self._replace_at = time.monotonic() + _RESERVE_INTERVAL
        with contextlib.suppress(OSError):
            self._path.unlink()

    def replace_if_due(self) -> None:
        """Create the file if it is missing and there is enough space."""
        if time.monotonic() < self._replace_at:
            return
        self._replace_at = time.monotonic() + _RESERVE_INTERVAL
        # The reserve must not itself fill the file system.
        if self._path.exists() or shutil.disk_usage(self._store).free < 2 * RESERVE_BYTES:
            return
        with DurableFile(self._path, 0o600) as file:
            # A file system with compression would not store zeros.
            file.write(os.urandom(RESERVE_BYTES))


class _WorkingDirectory:
    """A locked directory in TMPDIR whose events are copied to `store`."""

    def __init__(self, path: Path, store: Path, *, has_pointer: bool) -> None:
        self.path = path
        self._pointer_file = store / _POINTER_FILE
        self._has_pointer = has_pointer
        self.copy = LogCopy(path, store)
        self._descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        # systemd-tmpfiles does not delete old files in a locked directory.
        with contextlib.suppress(OSError):
            lock(self._descriptor)

    def claim_store(self) -> None:
        """Write the pointer file once. Later, raise `OSError` if another broker has changed it."""
        if not self._has_pointer:
            with DurableFile(self._pointer_file, 0o600) as file:
                file.write(os.fsencode(self.path))
            self._has_pointer = True
        elif self._pointer_file.read_bytes() != os.fsencode(self.path):
            raise OSError(errno.EBUSY, "another broker has taken over the directory")

    def copy_to_store(self) -> None:
        """Copy any new events, or raise `OSError`."""
        if self.copy.is_outdated():
            self.claim_store()
            self.copy.update()

    def unlock(self) -> None:
        """Release the lock, and keep the files."""
        os.close(self._descriptor)


class BrokerStorage:
    """The directory in which nats-server works, and the lasting copy of its event log in `store`.

    Call `open` before nats-server starts, `maintain` periodically while it runs, and `close` after
    it has exited. Each restart of the server calls `open` again, with or without `close`.

    If TMPDIR is a separate file system with enough space, the server works there, and a background
    thread copies new events back to `store`. A pointer file in `store` names the working directory,
    so that the next broker finds any events that were not copied. Otherwise, the server works in
    `store`, and nothing is copied.

    In both cases, `store` has a `_ReserveFile`.

    Attributes:
        copy_error: Why the latest copy to `store` failed, or None if it succeeded.
    """

    def __init__(self, store: Path) -> None:
        self.copy_error: str | None = None
        self._store = store
        self._pointer_file = store / _POINTER_FILE
        self._reserve_file = _ReserveFile(store)
        # A copy of the state directory has the same pointer file. The hash of the store's path
        # keeps that copy from using the same working directory.
        self._prefix = f"reknit-broker-{xxhash.xxh32_hexdigest(os.fsencode(store.resolve()))}-"
        # None unless the server works in TMPDIR.
        self._working: _WorkingDirectory | None = None
        self._writer = BackgroundWriter("event-log-copy")

    @property
    def directory(self) -> Path:
        """Where nats-server works: a directory in TMPDIR, or the store itself."""
        working = self._working  # Other threads read this property while the storage closes.
        return self._store if working is None else working.path

    @property
    def has_lost_files(self) -> bool:
        """Whether TMPDIR was cleaned, so that nats-server must restart from the copy."""
        working = self._working
        return working is not None and (working.copy.has_lost_source or not working.path.exists())

    def open(self) -> None:
        """Select and prepare the directory for nats-server.

        The caller must hold the lock of the store.
        """
        if self._working is not None and self._is_complete(self.directory):
            return

        self._release()
        path = self._find_previous_directory()
        has_pointer = path is not None
        if path is None:
            # The new server will store events that the old working directory lacks, so no later
            # broker may return to that directory.
            self._pointer_file.unlink(missing_ok=True)
            path = self._create_working_directory()
        if path is None:
            return  # The server works in the store.

        self._working = _WorkingDirectory(path, self._store, has_pointer=has_pointer)
        with contextlib.suppress(OSError):  # The next copy tries again, and reports the error.
            self._working.claim_store()

    def maintain(self) -> None:
        """Start to copy new events and to replace a missing reserve, unless that is under way."""
        if self._writer.idle:
            self._writer.submit(self._copy_events)
            self._writer.submit(self._reserve_file.replace_if_due)

    def reclaim_space(self) -> bool:
        """Delete the reserve, and return whether a restarted nats-server would find space."""
        self._reserve_file.delete()
        return _has_space(self.directory) or _has_space(self._store)

    def close(self) -> str | None:
        """Copy the remaining events after nats-server has exited.

        Return a warning if that fails.
        """
        path = self.directory
        works_in_store = self._working is None
        self._writer.submit(self._reserve_file.delete)  # This frees space for the last copy.
        self._writer.submit(self._copy_events)
        has_finished = self._writer.flush(_FINAL_COPY_TIMEOUT)
        has_lost_files = self.has_lost_files
        self._release()
        if works_in_store:
            return None

        cause = self.copy_error if has_finished else "the file system is not responding"
        if not has_lost_files and not has_known_layout(path):
            return (
                f"the event log remains in {path}, because this nats-server uses an unknown "
                "file layout"
            )
        if cause is None:
            shutil.rmtree(path, ignore_errors=True)
            return None
        return (
            f"failed to copy the latest events to {self._store}: {cause}; they remain in "
            f"{path}, and `reknit status` on this machine copies them once the state directory "
            "works"
        )

    def _release(self) -> None:
        working = self._working
        self._working = None
        if working is not None:
            working.unlock()
            self._writer.submit(working.copy.close)  # A copy may still be in progress.

    def _find_previous_directory(self) -> Path | None:
        """Return the working directory of the store's previous broker, if it still exists."""
        with contextlib.suppress(OSError):
            path = Path(os.fsdecode(self._pointer_file.read_bytes()))
            if path.name.startswith(self._prefix) and self._is_complete(path):
                return own_directory(path)
        return None

    def _is_complete(self, path: Path) -> bool:
        """Return False if a cleanup of TMPDIR has deleted a part of the working directory.

        The working directory must have every event log file that the store has. The check also
        fails if nats-server itself has deleted a file since the last copy. The next server then
        starts from the store, which loses the uncopied events instead of risking a gap in the log.
        """
        return path.is_dir() and set(log_files(self._store)) <= set(log_files(path))

    def _create_working_directory(self) -> Path | None:
        """Copy the event log to a new directory in TMPDIR.

        Return None if TMPDIR is no better than the store.
        """
        with contextlib.suppress(OSError), contextlib.ExitStack() as on_failure:
            parent = Path(tempfile.gettempdir())
            if parent.stat().st_dev == self._store.stat().st_dev:
                return None
            path = Path(tempfile.mkdtemp(prefix=self._prefix, dir=parent))
            on_failure.callback(shutil.rmtree, path, ignore_errors=True)
            with contextlib.closing(LogCopy(self._store, path)) as copy:
                copy.update()
            if shutil.disk_usage(path).free >= _MIN_LOCAL_BYTES and _has_space(path):
                on_failure.pop_all()
                return path
        return None

    def _copy_events(self) -> None:
        """Copy new events to the store and update `copy_error`. Runs on the background thread."""
        working = self._working
        if working is None:
            return
        try:
            working.copy_to_store()
            self.copy_error = None
        except OSError as error:
            self.copy_error = error.strerror or str(error)
            if state_files.is_out_of_space(error):
                self._reserve_file.delete()


def _has_space(directory: Path) -> bool:
    try:
        state_files.probe(directory, _MIN_FREE_BYTES)
    except OSError:
        return False
    return True


@dataclasses.dataclass(frozen=True, slots=True)
class _Contents:
    """The size and hash of a copied file, which show whether its source was only appended to."""

    size: int
    digest: int

    @classmethod
    def of(cls, data: bytes) -> _Contents:
        return cls(len(data), xxhash.xxh3_128_intdigest(data))


def _kind_of(log_file: Path) -> tuple[bool, str]:
    """Return a key that also matches the file's counterpart in a recreated stream."""
    # A recreated stream has a new random directory name, so the key only distinguishes the two
    # kinds of stream: the event log and the sample ledger.
    is_ledger = any(part.startswith(LEDGER.prefix) for part in log_file.parts)
    return is_ledger, log_file.suffix


class LogCopy:
    """Copies the event log of a nats-server, which may be running, from one directory to another.

    The server appends to numbered block files. They are copied in order, so an interrupted copy
    resembles the disk of a server that has crashed. The server rebuilds its indexes from the
    blocks, and discards an incomplete last event.

    The newest block of each stream stays open until `close`. If a cleanup of TMPDIR deletes it, the
    events that the server has appended since the last update can therefore still be copied.

    Attributes:
        has_lost_source: Whether the last update found that another program has deleted files.
    """

    def __init__(self, source: Path, destination: Path) -> None:
        self.source = source
        self.has_lost_source = False
        self._destination = destination
        # The size and modification time of each copied file.
        self._versions: dict[Path, tuple[int, int]] = {}
        self._contents: dict[Path, _Contents] = {}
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
        for name in self._versions.keys() - versions.keys():
            self._contents.pop(name, None)
            del self._versions[name]
        for name, version in versions.items():
            if self._versions.get(name) != version:
                self._write(name, (self.source / name).read_bytes())
                self._versions[name] = version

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
        present = self._contents.pop(name, None)  # After a failed write, the contents are unknown.
        if present is None and target.exists():
            present = _Contents.of(target.read_bytes())

        if present is None or present != _Contents.of(data[: present.size]):
            make_directory(target.parent, 0o700)
            with DurableFile(target, 0o600) as replacement:
                replacement.write(data)
        elif len(data) > present.size:
            with target.open("r+b") as file:
                file.seek(present.size)
                file.write(data[present.size :])
                file.flush()
                os.fsync(file.fileno())
        self._contents[name] = _Contents.of(data)
