"""The interface of checkpoint storage, and the commit order in object stores.

This module performs I/O only through the paths that it is given.

Code that lists, reads, commits or deletes checkpoints uses only `StoragePath`, which both
`pathlib.Path` and `ObjectPath` implement. On disk, `_utils.atomic_file` makes a file durable. In
an object store, each write is atomic.

An object store has no locks, and its listings may omit recent writes. Before its manifest is
written, each checkpoint therefore claims the next free number with a conditional put:

    <address>/<job>/numbers/00000012      contains the name of the checkpoint's directory

Two services thus never assign the same number, and a reader finds unlisted checkpoints by reading
the next numbers.
"""

from __future__ import annotations

import errno
from collections.abc import Iterable, Iterator
from typing import Protocol

CHECKPOINT_DIR_HINT = (
    "set --checkpoint-dir to a writable directory that supports renaming, or to an object store "
    "URL such as s3://bucket/path"
)
CLAIMS_DIRECTORY = "numbers"
# Number of reserved checkpoint numbers to keep. This is more than a stale listing is expected to
# omit.
KEPT_CLAIMS = 64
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


def is_address(text: str) -> bool:
    """Return whether `text` is an object store URL rather than a local path."""
    return "://" in text


def is_outage(error: BaseException) -> bool:
    """Return whether an error or its cause indicates an unavailable file system, not a bad file."""
    if isinstance(error, OSError):
        return error.errno in _OUTAGE_ERRORS
    return error.__cause__ is not None and is_outage(error.__cause__)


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


class Size(Protocol):
    """The part of a `stat` result that checkpoints need."""

    @property
    def st_size(self) -> int:
        """File size in bytes."""
        ...


class StoragePath(Protocol):
    """A path to a file or directory, on disk or in an object store. The path need not exist."""

    @property
    def name(self) -> str:
        """The last component of the path."""
        ...

    @property
    def parent(self) -> StoragePath:
        """The parent directory."""
        ...

    def __truediv__(self, name: str, /) -> StoragePath:
        """Return the path of the entry `name` in this directory."""
        ...

    def exists(self) -> bool:
        """Return whether the file or directory exists.

        In an object store, empty directories do not exist.
        """
        ...

    def iterdir(self) -> Iterable[StoragePath]:
        """Yield the directory's entries.

        Raise `FileNotFoundError` if the directory does not exist.
        """
        ...

    def stat(self) -> Size:
        """Return the file's status, whose `st_size` attribute is the size in bytes."""
        ...

    def read_bytes(self) -> bytes:
        """Return the contents of the file."""
        ...

    def write_bytes(self, data: bytes, /) -> int:
        """Write the contents of the file. On disk, this does not fsync."""
        ...

    def unlink(self, missing_ok: bool = False) -> None:
        """Remove the file."""
        ...


class Objects(StoragePath, Protocol):
    """A path in an object store that supports conditional writes."""

    def __truediv__(self, name: str, /) -> Objects:
        """Return the path of the entry `name` in this directory."""
        ...

    def create(self, data: bytes) -> bool:
        """Write the file if it does not exist.

        Return False if it exists with different contents.
        """
        ...


def claim(job: Objects, directory: str, first: int) -> int:
    """Reserve a sequence number for a checkpoint in an object store, and return it.

    The first free number from `first` onward is used. A number that `directory` has already
    reserved counts as free.
    """
    number = first
    while not _entry(job, number).create(directory.encode()):
        number += 1
    if number > KEPT_CLAIMS:
        _entry(job, number - KEPT_CLAIMS).unlink(missing_ok=True)
    return number


def find_unlisted(job: StoragePath, latest: int) -> Iterator[str]:
    """Yield the directory names of checkpoints numbered above `latest`, which a listing may omit.

    Some of these checkpoints may not have been committed yet.
    """
    while True:
        latest += 1
        try:
            yield (job / CLAIMS_DIRECTORY / f"{latest:08d}").read_bytes().decode()
        except FileNotFoundError:
            return


def _entry(job: Objects, number: int) -> Objects:
    return job / CLAIMS_DIRECTORY / f"{number:08d}"
