"""Checkpoints in an object store: `s3://bucket/prefix`, `gs://…`, whatever fsspec has a library for.

    folder = folder_at("s3://bucket/runs")      # an `ObjectPath`; of a folder's name it is a `pathlib.Path`
    (folder / "job" / "file").read_bytes()

Credentials, endpoint and region come from where the library of the store looks for them: its environment variables, its
files, the machine's role, and fsspec's own (`FSSPEC_S3_ENDPOINT_URL`, `~/.config/fsspec`).

An object that is not there is a FileNotFoundError. All else that goes wrong is `StoreUnreachable`, and no OSError:
whoever takes a file that cannot be read for a damaged one, and an older checkpoint in its place, must not do so because
the line is down. What may pass (a store that is away or busy) is tried again, after growing pauses, for `patience`
seconds.
"""

from __future__ import annotations

import errno
import random
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from reknit.runtime import log
from reknit.runtime.errors import StoreUnreachable, UsageError

from .storage import Folder, is_address

PATIENCE = 120.0
"""Seconds for which a store may be away before an operation on it fails."""
_SAY_AFTER = 5.0  # seconds without an answer
_EXTRAS = {"s3": "s3", "s3a": "s3", "gs": "gcs", "gcs": "gcs"}
_OPTIONS = {"s3": {"config_kwargs": {"connect_timeout": 10, "read_timeout": 60, "retries": {"max_attempts": 1}}}}
_log = log.get("checkpoint")


def folder_at(text: str, *, patience: float = PATIENCE) -> Folder:
    """Return the folder that a setting names; a UsageError if there is no library for such addresses here."""
    return ObjectPath.at(text, patience) if is_address(text) else Path(text).expanduser().absolute()


class _Passing(Exception):
    """It may be gone at the next try."""


class ObjectPath:
    """The part of `pathlib.Path` that checkpoints need, in an object store; a folder is only how names begin there."""

    def __init__(self, address: str, files: Any, path: str, patience: float) -> None:
        self._address = address
        self._files = files  # fsspec's file system
        self._path = path  # the address without its scheme, as that wants it
        self._patience = patience
        self.st_size = -1  # bytes of the object, once a listing or `stat` has told
        self.name = path.rpartition("/")[2]

    @classmethod
    def at(cls, address: str, patience: float = PATIENCE) -> ObjectPath:
        """Open an address; nothing is asked of the store yet."""
        import fsspec  # noqa: PLC0415 - only who has such an address waits for it

        address = address.rstrip("/")
        scheme = address.partition("://")[0]
        options = _OPTIONS.get(scheme.removesuffix("a"), {})
        try:
            files, path = fsspec.url_to_fs(address, use_listings_cache=False, **options)
        except ImportError as error:
            extra = _EXTRAS.get(scheme)
            hint = f"pip install 'reknit[{extra}]'" if extra else f"install what fsspec needs for it: {error}"
            raise UsageError(
                f"checkpoints in {address} need a library that is not installed here", hint=hint
            ) from error
        except ValueError as error:
            raise UsageError(f"{address}: {error}", hint="give a folder, s3://… or gs://…") from error
        files.retries = 1  # tried again here: tries within tries would hide for minutes that a store is away
        return cls(address, files, path, patience)

    def __str__(self) -> str:
        """The address."""
        return self._address

    def __repr__(self) -> str:
        return f"ObjectPath({self._address!r})"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ObjectPath) and other._address == self._address

    def __hash__(self) -> int:
        return hash(self._address)

    def __truediv__(self, name: str, /) -> ObjectPath:
        return ObjectPath(f"{self._address}/{name}", self._files, f"{self._path}/{name}", self._patience)

    @property
    def parent(self) -> ObjectPath:
        """What is left of the address without its last part."""
        address, path = self._address.rpartition("/")[0], self._path.rpartition("/")[0]
        return ObjectPath(address, self._files, path, self._patience)

    def stat(self) -> ObjectPath:
        """Look how long the object is, unless the listing that it comes from has said so."""
        if self.st_size < 0:
            self.st_size = int(self._do("info", self._path).get("size") or 0)
        return self

    def exists(self) -> bool:
        """True if there is such an object, or others in a folder of that name."""
        try:
            self._do("info", self._path)
        except FileNotFoundError:
            return False
        return True

    def iterdir(self) -> Iterator[ObjectPath]:
        """What the store lists; it may be late, and miss what was just written or still name what is gone."""
        for entry in self._do("ls", self._path, detail=True):
            path = str(entry["name"]).rstrip("/")
            if path != self._path:
                child = self / path.rpartition("/")[2]
                child.st_size = int(entry.get("size") or 0) if entry["type"] == "file" else -1
                yield child

    def read_bytes(self) -> bytes:
        """The whole object."""
        return bytes(self._do("cat_file", self._path))

    def write_bytes(self, data: bytes, /) -> int:
        """Write the whole object: when this returns, the store has it."""
        self._do("pipe_file", self._path, data)
        return len(data)

    def create(self, data: bytes) -> bool:
        """Write the object unless there is one with other content: False then.

        The store decides between two that write at once (If-None-Match); one that cannot do that has only our look.
        """
        if not self.exists():
            try:
                self._do("pipe_file", self._path, data, mode="create")
                return True
            except FileExistsError:
                pass
            except (TypeError, NotImplementedError):  # a library or a store that does not know the word
                self.write_bytes(data)
                return True
        return self.read_bytes() == data  # our own, if the answer to a first try was lost

    def unlink(self, missing_ok: bool = False) -> None:
        """Remove the object."""
        try:
            self._do("rm_file", self._path)
        except FileNotFoundError:
            if not missing_ok:
                raise

    def _do(self, what: str, *args: Any, **how: Any) -> Any:
        began, pause, said = time.monotonic(), 0.2, False
        while True:
            try:
                return self._try(what, *args, **how)
            except _Passing as error:
                away = time.monotonic() - began
                if away >= self._patience:
                    hint = "see that the store is up, and that its address and region are right"
                    raise StoreUnreachable(f"{self._address} cannot be reached: {error}", hint=hint) from error
                if away > _SAY_AFTER and not said:
                    said = True
                    _log.warning("the object store does not answer: trying on", address=self._address, error=str(error))
            time.sleep(min(pause * random.uniform(0.5, 1.5), self._patience))
            pause = min(2 * pause, 10.0)

    def _try(self, what: str, *args: Any, **how: Any) -> Any:
        """Do it once; each library raises its own kinds of errors."""
        try:
            return getattr(self._files, what)(*args, **how)
        except FileExistsError:
            raise
        except Exception as error:
            text = " ".join(str(error).split()) or type(error).__name__
            if isinstance(error, TypeError | NotImplementedError):
                if "mode" in how:
                    raise
                raise StoreUnreachable(f"{self._address}: {text}", hint="give a folder, s3://… or gs://…") from error
            if isinstance(error, FileNotFoundError) and "bucket does not exist" not in text.lower():
                raise FileNotFoundError(errno.ENOENT, "no such object", self._address) from error
            if isinstance(error, FileNotFoundError):
                hint = "make the bucket, or mend its name"
            elif "Credential" in type(error).__name__:  # NoCredentialsError, DefaultCredentialsError, …
                hint = "log in as for the store's own tools: its variables (AWS_ACCESS_KEY_ID, …), its files, or a role"
            elif isinstance(error, PermissionError):
                hint = "these credentials need to list, read, write and delete there"
            elif getattr(error, "errno", None) == errno.ENOSYS:
                raise NotImplementedError(text) from error
            elif "precondition" in text.lower():
                raise FileExistsError(errno.EEXIST, text, self._address) from error
            else:
                raise _Passing(text) from error
            raise StoreUnreachable(f"{self._address}: {text}", hint=hint) from error
