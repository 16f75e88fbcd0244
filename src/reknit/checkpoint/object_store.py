"""Access to checkpoints in an object store that fsspec supports, such as S3 or GCS.

Credentials, endpoint and region come from the store's own library (environment variables,
configuration files or the machine's role) and from fsspec's configuration
(`FSSPEC_S3_ENDPOINT_URL`, `~/.config/fsspec`).

A missing object raises `FileNotFoundError`. Every other failure raises `StoreUnreachable`, which is
deliberately not an `OSError`: callers treat an unreadable file as damaged and fall back to an older
checkpoint, which must not happen because of a network outage. Transient errors are retried with
exponential backoff until a timeout expires.
"""

from __future__ import annotations

import errno
import random
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from reknit._utils import log
from reknit._utils.errors import StoreUnreachable, UsageError

from .storage import StoragePath, is_address

# Seconds for which an object store operation is retried before it fails.
RETRY_TIMEOUT = 120.0
# Seconds of failed attempts before a warning is logged.
_WARN_AFTER = 5.0
# Seconds before the first retry. Each further pause is twice as long.
_FIRST_PAUSE = 0.2
_MAX_PAUSE = 10.0
_EXTRAS = {"s3": "s3", "s3a": "s3", "gs": "gcs", "gcs": "gcs"}
_S3_CONFIG = {"connect_timeout": 10, "read_timeout": 60, "retries": {"max_attempts": 1}}
_log = log.get("checkpoint")


def storage_path(text: str, *, timeout: float = RETRY_TIMEOUT) -> StoragePath:
    """Return an `ObjectPath` for a URL, or an absolute `Path` otherwise.

    Raises:
        UsageError: If the library for the URL's scheme is not installed.
    """
    if is_address(text):
        return ObjectPath.at(text, timeout)
    return Path(text).expanduser().absolute()


class _TransientError(Exception):
    """An object store error that may not recur on a retry."""


class ObjectStat(NamedTuple):
    """The part of `os.stat_result` that is known for an object."""

    st_size: int


class ObjectPath:
    """A path in an object store, with the methods of `pathlib.Path` that checkpoints need."""

    def __init__(self, address: str, filesystem: Any, path: str, timeout: float) -> None:
        self._address = address
        self._filesystem = filesystem  # The fsspec file system.
        self._path = path  # The URL without its scheme, as fsspec expects it.
        self._timeout = timeout
        self._size: int | None = None  # Cached from a listing or from `stat`.
        self.name = path.rpartition("/")[2]

    @classmethod
    def at(cls, address: str, timeout: float = RETRY_TIMEOUT) -> ObjectPath:
        """Create a path from a URL such as `s3://bucket/prefix`, without contacting the store."""
        import fsspec  # noqa: PLC0415 - slow import that only object stores need

        address = address.rstrip("/")
        scheme = address.partition("://")[0]
        options = {}
        if scheme in ("s3", "s3a"):
            # An explicit argument replaces the user's configured value, so merge the two.
            configured = fsspec.config.conf.get("s3", {}).get("config_kwargs")
            inherited = configured if isinstance(configured, dict) else {}
            options["config_kwargs"] = {**inherited, **_S3_CONFIG}
        try:
            filesystem, path = fsspec.url_to_fs(address, use_listings_cache=False, **options)
        except ImportError as error:
            if scheme in _EXTRAS:
                hint = f"pip install 'reknit[{_EXTRAS[scheme]}]'"
            else:
                hint = f"install the package that fsspec requires: {error}"
            raise UsageError(
                f"storing checkpoints in {address} requires a library that is not installed",
                hint=hint,
            ) from error
        except ValueError as error:
            raise UsageError(
                f"invalid object store URL {address}: {error}",
                hint="use a local directory or an s3:// or gs:// URL",
            ) from error
        # This class retries. Nested retries would hide an outage for minutes.
        filesystem.retries = 1
        return cls(address, filesystem, path, timeout)

    def __str__(self) -> str:
        """Return the URL."""
        return self._address

    def __repr__(self) -> str:
        return f"ObjectPath({self._address!r})"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ObjectPath) and other._address == self._address

    def __hash__(self) -> int:
        return hash(self._address)

    def __truediv__(self, name: str, /) -> ObjectPath:
        return ObjectPath(
            f"{self._address}/{name}", self._filesystem, f"{self._path}/{name}", self._timeout
        )

    @property
    def parent(self) -> ObjectPath:
        """The path without its last component."""
        address = self._address.rpartition("/")[0]
        path = self._path.rpartition("/")[0]
        return ObjectPath(address, self._filesystem, path, self._timeout)

    def stat(self) -> ObjectStat:
        """Return the object's size. It is cached until this instance changes the object."""
        if self._size is None:
            self._size = int(self._call("info", self._path).get("size") or 0)
        return ObjectStat(self._size)

    def exists(self) -> bool:
        """Return whether an object exists at this path or under this prefix."""
        try:
            self._call("info", self._path)
        except FileNotFoundError:
            return False
        return True

    def iterdir(self) -> Iterator[ObjectPath]:
        """Yield the paths under this prefix in the object store.

        The listing may not reflect recent changes.
        """
        for entry in self._call("ls", self._path, detail=True):
            path = str(entry["name"]).rstrip("/")
            if path != self._path:
                child = self / path.rpartition("/")[2]
                if entry["type"] == "file":
                    child._size = int(entry.get("size") or 0)  # noqa: SLF001 - same class
                yield child

    def read_bytes(self) -> bytes:
        """Download the object at this path and return its contents."""
        return bytes(self._call("cat_file", self._path))

    def read_range(self, start: int, size: int) -> bytes:
        """Download a byte range of the object. The result is shorter if the object ends earlier."""
        # Clamp the range, because the store's error for an invalid one would be retried.
        end = min(start + size, self.stat().st_size)
        if start >= end:
            return b""
        return bytes(self._call("cat_file", self._path, start=start, end=end))

    def write_bytes(self, data: bytes, /) -> int:
        """Upload `data` to this path atomically. The object is durable when this method returns."""
        self._size = None
        self._call("pipe_file", self._path, data)
        return len(data)

    def create(self, data: bytes) -> bool:
        """Upload `data` to this path unless an object exists there.

        Return False if one exists with different contents.

        A conditional write (`If-None-Match`) ensures that only one concurrent writer succeeds. With
        object stores that lack conditional writes, the method only checks for the object before
        writing.
        """
        self._size = None
        if not self.exists():
            try:
                self._call("pipe_file", self._path, data, mode="create", is_conditional=True)
                return True
            except FileExistsError:
                pass
            except NotImplementedError:  # The library or store has no conditional put.
                self.write_bytes(data)
                return True
        # Equal if our own earlier attempt succeeded but its reply was lost.
        return self.read_bytes() == data

    def unlink(self, missing_ok: bool = False) -> None:
        """Delete the object at this path from the object store."""
        self._size = None
        try:
            self._call("rm_file", self._path)
        except FileNotFoundError:
            if not missing_ok:
                raise

    def _call(self, method: str, *args: Any, is_conditional: bool = False, **kwargs: Any) -> Any:
        """Call an fsspec method, and retry transient errors with backoff until the timeout.

        Only a conditional write can raise `FileExistsError` or `NotImplementedError`.
        """
        started = time.monotonic()
        pause = _FIRST_PAUSE
        warned = False
        while True:
            try:
                return self._call_once(method, *args, is_conditional=is_conditional, **kwargs)
            except _TransientError as error:
                elapsed = time.monotonic() - started
                if elapsed >= self._timeout:
                    hint = (
                        "check that the store is available and that its address and region are "
                        "correct"
                    )
                    raise StoreUnreachable(
                        f"{self._address} cannot be reached: {error}", hint=hint
                    ) from error
                if elapsed > _WARN_AFTER and not warned:
                    warned = True
                    _log.warning(
                        "the object store is not responding; retrying",
                        address=self._address,
                        error=str(error),
                    )
            time.sleep(min(pause * random.uniform(0.5, 1.5), self._timeout))
            pause = min(2 * pause, _MAX_PAUSE)

    def _call_once(self, method: str, *args: Any, is_conditional: bool, **kwargs: Any) -> Any:
        """Call an fsspec method once, and convert the store's exceptions to common types."""
        try:
            return getattr(self._filesystem, method)(*args, **kwargs)
        except Exception as error:
            text = " ".join(str(error).split()) or type(error).__name__
            is_unsupported = isinstance(error, TypeError | NotImplementedError)
            if is_unsupported or getattr(error, "errno", None) == errno.ENOSYS:
                if is_conditional:
                    raise NotImplementedError(text) from error
                raise StoreUnreachable(
                    f"the object store at {self._address} does not support a required operation: "
                    f"{text}",
                    hint="use a local directory or an s3:// or gs:// URL",
                ) from error
            if isinstance(error, FileNotFoundError) and not _is_missing_bucket(error):
                raise FileNotFoundError(errno.ENOENT, "no such object", self._address) from error
            if hint := _configuration_hint(error):
                raise StoreUnreachable(
                    f"failed to access {self._address}: {text}", hint=hint
                ) from error
            is_conflict = isinstance(error, FileExistsError) or "precondition" in text.lower()
            if is_conditional and is_conflict:
                raise FileExistsError(errno.EEXIST, text, self._address) from error
            raise _TransientError(text) from error


def _is_missing_bucket(error: Exception) -> bool:
    # Only the message distinguishes a missing bucket from a missing object.
    text = " ".join(str(error).lower().split())
    return isinstance(error, FileNotFoundError) and "bucket does not exist" in text


def _configuration_hint(error: Exception) -> str | None:
    """Return how to correct the configuration that caused an error, or None for other errors."""
    if _is_missing_bucket(error):
        return "create the bucket or correct its name"
    # For example, NoCredentialsError or DefaultCredentialsError.
    if "Credential" in type(error).__name__:
        return (
            "provide credentials as for the store's own tools: environment variables "
            "such as AWS_ACCESS_KEY_ID, a configuration file, or a role"
        )
    if isinstance(error, PermissionError):
        return (
            "the credentials need permission to list, read, write and delete objects at "
            "this address"
        )
    return None
