"""Access to a directory or an object store that may fail or hang.

Callers treat an unreadable file as damaged and fall back to an older checkpoint, which must not
happen because of an outage. An outage therefore ends in `StoreUnreachable`, which is deliberately
not an `OSError`.

A call to a file system that hangs cannot be interrupted. It runs on a daemon thread, which the
caller abandons at its deadline. The threads of a pool would be joined when the process exits.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import dataclasses
import errno
import functools
import os
import secrets
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias, TypeVar

from reknit._utils import log
from reknit._utils.atomic_file import (
    NO_LINK_ERRORS,
    make_directory,
    rename_unless_exists,
    sync_directory,
    write_file,
)
from reknit._utils.background_writer import resolve
from reknit._utils.backoff import pauses
from reknit._utils.errors import CheckpointError, StoreUnreachable, UsageError
from reknit.checkpoint.store_clients import Failure, classify, client_for, discard_clients

T = TypeVar("T")

LISTING_TIMEOUT = 5.0  # Seconds to wait for storage if the caller can continue without it.
RETRY_TIMEOUT = 120.0  # Seconds for which an operation is retried otherwise.
RETRY_PAUSE = 1.0  # Seconds between two attempts to use a directory that returns errors.
_FIRST_PAUSE = 0.2  # The pauses between requests to an object store double up to the maximum.
_MAX_PAUSE = 10.0
_WARN_AFTER = 5.0
_URGENT_TIMEOUT = 15.0  # The records and the leases of a run have such a limit.
_CONCURRENT_READS = 32

CHECKPOINT_FAULT_HINT = (
    "set --checkpoint-dir to an object store, or to a lasting directory that all nodes can write; "
    "to train without checkpoints, add --no-checkpoints"
)
CHECKPOINT_DIR_HINT = (
    "set --checkpoint-dir to a writable directory that supports renaming, or to an object store "
    "URL such as s3://bucket/path"
)
OUTAGE_HINT = "check that the checkpoint storage is available on this node"
_URL_HINT = "use a local directory or an s3:// or gs:// URL"
# Unlike `OUTAGE_HINT`, these apply only to object stores.
_STORE_HINTS = {
    Failure.NO_BUCKET: "create the bucket or correct its name",
    Failure.UNSUPPORTED: "use a local directory, or a store that supports this operation",
    Failure.CREDENTIALS: "provide or renew the credentials as for the store's own tools, with a "
    "role, a configuration file or environment variables, and check the region",
    Failure.DENIED: "the credentials need permission to list, read, write and delete objects at "
    "this address, and must not have expired",
    Failure.OUTAGE: "check that the store is available and that its address and region are correct",
}

# The errors with which NFS, Lustre and FUSE report that their server is unavailable.
_OUTAGE_ERRORS = frozenset(
    {
        errno.EIO,
        errno.ESTALE,
        errno.ETIMEDOUT,
        errno.ENOTCONN,
        errno.ECONNABORTED,
        errno.EHOSTDOWN,
        errno.ESHUTDOWN,
    }
)
# The permitted URL schemes, each with the extra that installs its library.
_EXTRAS = {"s3": "s3", "s3a": "s3", "gs": "gcs", "gcs": "gcs"}
_log = log.get("checkpoint")


class ObjectStat(NamedTuple):
    """The part of `os.stat_result` that is known for an object."""

    st_size: int


@dataclasses.dataclass(unsafe_hash=True)
class ObjectPath:
    """A path in an object store, with the methods of `pathlib.Path` that checkpoints need.

    A missing object raises `FileNotFoundError`, and every other failure `StoreUnreachable`.
    Credentials, endpoint and region come from the store's library and fsspec's configuration.
    """

    address: str
    connect: Callable[[], Any] = dataclasses.field(compare=False)
    key: str  # The URL without its scheme, as fsspec expects it.
    timeout: float = dataclasses.field(compare=False)
    cached_size: int | None = dataclasses.field(default=None, compare=False)

    @classmethod
    def at(cls, address: str, timeout: float = RETRY_TIMEOUT) -> ObjectPath:
        """Create a path from a URL such as `s3://bucket/prefix`, without contacting the store."""
        import fsspec  # noqa: PLC0415 - slow import that only object stores need

        check_url(address)
        scheme = address.partition("://")[0]
        address = address.rstrip("/")
        try:
            key = fsspec.core.strip_protocol(address)
        except ImportError as error:
            raise UsageError(
                f"storing checkpoints in {address} requires a library that is not installed",
                hint=f"pip install 'reknit[{_EXTRAS[scheme]}]'",
            ) from error
        connect = functools.partial(client_for, address, is_impatient=timeout <= _URGENT_TIMEOUT)
        return cls(address, connect, key, timeout)

    def __str__(self) -> str:
        return self.address

    def __truediv__(self, name: str, /) -> ObjectPath:
        return ObjectPath(f"{self}/{name}", self.connect, f"{self.key}/{name}", self.timeout)

    @property
    def filesystem(self) -> Any:
        """The store's current client, which is replaced if its credentials are rejected."""
        return self.connect()

    @property
    def name(self) -> str:
        """The last component of the path."""
        return self.key.rpartition("/")[2]

    @property
    def parent(self) -> ObjectPath:
        """The path without its last component."""
        address = self.address.rpartition("/")[0]
        return ObjectPath(address, self.connect, self.key.rpartition("/")[0], self.timeout)

    def stat(self) -> ObjectStat:
        """Return the object's size. It is cached until this instance changes the object."""
        if self.cached_size is None:
            self.cached_size = int(self._call("info").get("size") or 0)
        return ObjectStat(self.cached_size)

    def exists(self) -> bool:
        """Return whether an object exists at this path or under this prefix."""
        self.cached_size = None
        return exists(self)

    def iterdir(self) -> Iterator[ObjectPath]:
        """Yield the paths under this prefix. The listing may not reflect recent changes."""
        for entry in self._call("ls", detail=True):
            key = entry["name"].rstrip("/")
            if key != self.key:
                child = self / key.rpartition("/")[2]
                if entry["type"] == "file":
                    child.cached_size = int(entry.get("size") or 0)
                yield child

    def read_bytes(self) -> bytes:
        """Download the object."""
        return bytes(self._call("cat_file"))

    def read_range(self, start: int, size: int) -> bytes:
        """Download a byte range of the object. The result is shorter if the object ends earlier."""
        # Clamp the range, because the store's error for an invalid one would be retried.
        end = min(start + size, self.stat().st_size)
        return bytes(self._call("cat_file", start=start, end=end)) if start < end else b""

    def write_bytes(self, data: bytes, /) -> None:
        """Upload the object atomically and durably."""
        self.cached_size = None
        self._call("pipe_file", data)

    def create(self, data: bytes) -> bool:
        """Upload the object unless it exists, and return whether it now has these contents.

        Only one concurrent writer succeeds, provided that the store has conditional writes.
        """
        if not self.exists():
            with contextlib.suppress(FileExistsError):
                try:
                    self._call("pipe_file", data, mode="create")
                except NotImplementedError:
                    self.write_bytes(data)
                return True
        # Equal if our own earlier attempt succeeded but its reply was lost.
        return self.read_bytes() == data

    def refuses_overwrite(self) -> bool:
        """Return whether the store rejects a conditional write of this existing object."""
        try:
            self._call("pipe_file", b"", mode="create")
        except FileExistsError:
            return True
        except NotImplementedError:
            return False
        return False  # Some stores ignore the condition.

    def unlink(self, missing_ok: bool = False) -> None:
        """Delete the object."""
        self.cached_size = None
        try:
            self._call("rm_file")
        except FileNotFoundError:
            if not missing_ok:
                raise

    def _call(self, method: str, *args: Any, **kwargs: Any) -> Any:
        """Call an fsspec method on this path, and retry transient errors until the timeout."""
        started = time.monotonic()
        backoff = pauses(_FIRST_PAUSE, _MAX_PAUSE, spread=0.5)
        has_warned = has_reconnected = False
        while True:
            try:
                return getattr(self.filesystem, method)(self.key, *args, **kwargs)
            except Exception as error:
                text = " ".join(str(error).split()) or type(error).__name__
                failure = classify(error, bucket=self.key.partition("/")[0])
                # In the reply to a HEAD request, expired keys can look like a missing permission.
                if failure in (Failure.CREDENTIALS, Failure.DENIED):
                    discard_clients(self.address)
                    if not has_reconnected:
                        has_reconnected = True
                        continue
                if permanent := self._permanent_error(failure, text, method, "mode" in kwargs):
                    raise permanent from error
                elapsed = time.monotonic() - started
                if elapsed >= self.timeout:
                    raise StoreUnreachable(
                        f"{self} cannot be reached: {text}",
                        hint=_STORE_HINTS.get(failure, _STORE_HINTS[Failure.OUTAGE]),
                    ) from error
            if elapsed > _WARN_AFTER and not has_warned:
                has_warned = True
                _log.warning(
                    "the object store is not responding; retrying", address=self.address, error=text
                )
            time.sleep(min(next(backoff), self.timeout))

    def _permanent_error(
        self, failure: Failure, text: str, method: str, is_conditional: bool
    ) -> Exception | None:
        """Return the exception for a failure, or None if a retry may succeed."""
        match failure:
            case Failure.CONFLICT if is_conditional:
                return FileExistsError(text)
            case Failure.UNSUPPORTED if is_conditional:
                return NotImplementedError(text)
            # A write reports this if the store has lost an unfinished upload.
            case Failure.NO_OBJECT if method != "pipe_file":
                return FileNotFoundError(errno.ENOENT, "no such object", self.address)
            case Failure.NO_BUCKET:
                text = "the bucket does not exist"
            case Failure.UNSUPPORTED | Failure.DENIED:
                pass
            case _:
                return None
        return StoreUnreachable(f"failed to access {self}: {text}", hint=_STORE_HINTS[failure])


StoragePath: TypeAlias = Path | ObjectPath


def is_address(text: str) -> bool:
    """Return whether `text` is an object store URL rather than a local path."""
    return "://" in text


def check_url(url: str, trusted: Iterable[str] = ()) -> None:
    """Raise `UsageError` unless fsspec may receive this path or URL from an event or a checkpoint.

    Some of fsspec's file systems run code, such as `reference://` before version 2026.6, and `::`
    chains them. This permits only local paths, the supported object stores, and the file systems of
    the `trusted` URLs, which the user's script has chosen.
    """
    # With the last separator, the scheme includes all earlier links of a chain.
    scheme, separator, path = url.rpartition("://")
    is_trusted = any(other.startswith(f"{scheme}://") for other in trusted)
    if "::" in path or (separator and scheme not in _EXTRAS and not is_trusted):
        raise UsageError(f"unsupported checkpoint URL {url}", hint=f"{_URL_HINT} without '::'")


def storage_path(text: str, *, timeout: float = RETRY_TIMEOUT) -> StoragePath:
    """Return an `ObjectPath` for a URL, or an absolute `Path` otherwise."""
    return ObjectPath.at(text, timeout) if is_address(text) else Path(text).expanduser().absolute()


def exists(path: StoragePath) -> bool:
    """Return whether a file exists, and raise `OSError` if that is unknown.

    From Python 3.14 on, `Path.exists` returns False after any error, so an outage would hide a
    checkpoint.
    """
    try:
        path.stat()
    except (FileNotFoundError, NotADirectoryError):
        return False
    return True


def children(directory: StoragePath) -> list[StoragePath]:
    """Return the entries of a directory. A missing directory has none."""
    try:
        return [*directory.iterdir()]
    except FileNotFoundError:
        return []


def is_link(path: StoragePath) -> bool:
    """Return whether a path is a symbolic link, which may lead to an archive or another job."""
    return isinstance(path, Path) and path.is_symlink()


def is_real_directory(path: StoragePath) -> bool:
    """Return False for a file, and for a symbolic link, which may lead to another job."""
    return not isinstance(path, Path) or (path.is_dir() and not path.is_symlink())


def real_entries(directory: StoragePath) -> list[StoragePath]:
    """Like `children`, but a file or a symbolic link has none."""
    return children(directory) if is_real_directory(directory) else []


def read_if_exists(path: StoragePath) -> bytes | None:
    """Return the contents of a file, or None if it is missing."""
    try:
        return path.read_bytes()
    except (FileNotFoundError, NotADirectoryError):
        return None


def read_all(paths: Sequence[StoragePath]) -> Iterator[bytes | None]:
    """Call `read_if_exists` for many small files, whose latencies overlap."""
    for start in range(0, len(paths), _CONCURRENT_READS):
        batch = paths[start : start + _CONCURRENT_READS]
        reads = [in_background(functools.partial(read_if_exists, path)) for path in batch]
        yield from (read.result() for read in reads)


def write_record(
    path: StoragePath, data: bytes, *, overwrite: bool, require_links: bool = False
) -> None:
    """Atomically and durably write a file that several machines may write at the same time.

    Without `overwrite`, an existing file is left unchanged. `rename_unless_exists` describes
    `require_links`.
    """
    if isinstance(path, ObjectPath):
        write = path.write_bytes if overwrite else path.create
        write(data)
        return
    make_directory(path.parent)
    # The name is random, because launchers in different containers can have the same PID.
    draft = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    write_file(draft, data)
    if overwrite:
        draft.replace(path)
    else:
        rename_unless_exists(draft, path, require_links=require_links)
    sync_directory(path.parent)


def creates_exclusively(probe: StoragePath) -> bool:
    """Test with an unused path whether `write_record` lets only one of several writers succeed."""
    try:
        write_record(probe, b"", overwrite=isinstance(probe, ObjectPath), require_links=True)
        return not isinstance(probe, ObjectPath) or probe.refuses_overwrite()
    except OSError as error:
        if error.errno in NO_LINK_ERRORS:
            return False
        raise
    finally:
        probe.unlink(missing_ok=True)


def overwrite_in_place(path: StoragePath, data: bytes) -> None:
    """Write a file in place, which on a disk is not atomic.

    NFS shows new contents at the next `open`, whereas it may cache the target of a renamed file for
    a minute. A renewed lease would then appear to have expired.
    """
    if not isinstance(path, Path):
        path.write_bytes(data)
        return
    make_directory(path.parent)
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT, 0o666), "wb") as file:
        # Truncating first would lose the file's block on a full disk, and a mounted bucket cannot
        # truncate afterward. JSON permits trailing spaces.
        file.write(data.ljust(os.fstat(file.fileno()).st_size))


@contextlib.contextmanager
def trying_to(action: str, hint: str = "") -> Iterator[None]:
    """Convert an `OSError` to a `CheckpointError` that names the action."""
    try:
        yield
    except OSError as error:
        raise CheckpointError(
            f"failed to {action}: {error.strerror or error}", hint=hint
        ) from error


def is_outage(error: BaseException) -> bool:
    """Return whether an error or its cause indicates an unavailable file system, not a bad file."""
    if isinstance(error, OSError):
        return error.errno in _OUTAGE_ERRORS
    return error.__cause__ is not None and is_outage(error.__cause__)


def in_background(work: Callable[[], T]) -> concurrent.futures.Future[T]:
    """Start `work` on a thread that does not keep the process from exiting."""
    future: concurrent.futures.Future[T] = concurrent.futures.Future()
    future.set_running_or_notify_cancel()
    threading.Thread(
        target=resolve, args=(future, work), name="checkpoint-storage", daemon=True
    ).start()
    return future


async def in_thread(work: Callable[..., T], *args: object, **kwargs: object) -> T:
    """Like `asyncio.to_thread`, but a call that hangs does not keep the process from exiting."""
    return await asyncio.wrap_future(in_background(lambda: work(*args, **kwargs)))


def call_within(work: Callable[[], T], where: object, timeout: float = LISTING_TIMEOUT) -> T:
    """Return the result of `work`, or leave it running and raise `StoreUnreachable`."""
    future = in_background(work)
    if not concurrent.futures.wait([future], timeout).done:
        raise StoreUnreachable(f"{where} did not respond within {timeout:g} s", hint=OUTAGE_HINT)
    return future.result()


def call_with_retries(work: Callable[[], T], where: object, timeout: float = RETRY_TIMEOUT) -> T:
    """Like `call_within`, but retry while the file system at `where` has an outage."""
    if is_address(str(where)):
        return work()  # `ObjectPath` has its own timeouts and retries.
    deadline = time.monotonic() + timeout
    has_warned = False
    while True:
        try:
            return call_within(work, where, timeout)
        except (CheckpointError, OSError) as error:
            if not is_outage(error):
                raise
            if time.monotonic() >= deadline:
                raise StoreUnreachable(
                    f"failed to access {where} for {timeout:g} s: {error}",
                    hint=f"{OUTAGE_HINT}; if only one checkpoint is unreadable, move its "
                    "directory away",
                ) from error
            if not has_warned:
                _log.warning(
                    "failed to access the checkpoint directory; retrying", error=str(error)
                )
            has_warned = True
        time.sleep(min(RETRY_PAUSE, timeout))
