"""The interface of checkpoint storage, and the commit order in object stores. This module does no I/O of its own.

Code that lists, reads, commits or deletes checkpoints uses only `Folder`, which both `pathlib.Path` and `ObjectPath`
implement. On disk, `runtime.atomic_file` makes a file durable. In an object store, each write is atomic.

An object store has no locks, and its listings may omit recent writes. Before its manifest is written, each checkpoint
therefore claims the next free number with a conditional put:

    <address>/<job>/numbers/00000012      contains the name of the checkpoint's directory

Two services thus never assign the same number, and a reader finds unlisted checkpoints by reading the next numbers.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Protocol

NUMBERS = "numbers"
REMEMBERED = 64  # numbers that are kept: no listing is so late that it misses more


def is_address(text: str) -> bool:
    """True for the address of an object store, False for a folder."""
    return "://" in text


class Size(Protocol):
    """What `stat` tells."""

    @property
    def st_size(self) -> int:
        """Bytes of the file."""
        ...


class Folder(Protocol):
    """A folder or a file, or where one may be."""

    @property
    def name(self) -> str:
        """The last part of the path."""
        ...

    @property
    def parent(self) -> Folder:
        """The folder that it lies in."""
        ...

    def __truediv__(self, name: str, /) -> Folder:
        """What lies in this folder under a name."""
        ...

    def exists(self) -> bool:
        """True if there is a file, or a folder with anything in it."""
        ...

    def iterdir(self) -> Iterable[Folder]:
        """What lies in this folder; a FileNotFoundError if there is none."""
        ...

    def stat(self) -> Size:
        """How long the file is."""
        ...

    def read_bytes(self) -> bytes:
        """The whole file."""
        ...

    def write_bytes(self, data: bytes, /) -> int:
        """Write the whole file; on disk it is not durable by that."""
        ...

    def unlink(self, missing_ok: bool = False) -> None:
        """Remove the file."""
        ...


class Objects(Folder, Protocol):
    """A folder in an object store: the store decides between two that write one name at once."""

    def __truediv__(self, name: str, /) -> Objects:
        """What lies in this folder under a name."""
        ...

    def create(self, data: bytes) -> bool:
        """Write the file, unless there is one with other content: False then."""
        ...


def claim(job: Objects, directory: str, first: int) -> int:
    """Take the first free number from `first` on for a checkpoint, or find the one that it has; return it."""
    number = first
    while not _entry(job, number).create(directory.encode()):
        number += 1
    if number > REMEMBERED:
        _entry(job, number - REMEMBERED).unlink(missing_ok=True)
    return number


def missed(job: Folder, newest: int) -> Iterator[str]:
    """Return the directories of checkpoints after number `newest`; some may never have got a manifest."""
    while True:
        newest += 1
        try:
            yield (job / NUMBERS / f"{newest:08d}").read_bytes().decode()
        except FileNotFoundError:
            return


def _entry(job: Objects, number: int) -> Objects:
    return job / NUMBERS / f"{number:08d}"
