"""What a folder of checkpoints can do, on disk (`pathlib.Path`) or in an object store (`ObjectPath`). Pure.

Whoever lists, reads, commits or deletes checkpoints uses these names only, so one code serves both. On disk a file is
made durable by `runtime.atomic_file`; an object is whole or not there.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Protocol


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
