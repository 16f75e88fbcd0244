"""`reknit.open`: a file of the training data, read once from where it is kept, and then from the nodes' disks."""

from __future__ import annotations

import errno
import functools
import os
from collections.abc import Sequence
from typing import Any, BinaryIO, cast

from fsspec import AbstractFileSystem
from fsspec.core import url_to_fs

from reknit.config.child_process_env import WORKER, WorkerContext, from_env
from reknit.events import Member
from reknit.runtime.errors import UsageError

from .disk_cache import ANY_RUN, NoRoom, name_of, written
from .peer_files import Peers, disk_of, ranked

_NO_MARKS = {"name", "size", "type", "mimetype", "url", "partial", "islink"}
"""What a store tells of a file that may be the same when its content is another one."""


def open(  # noqa: A001 - as fsspec and PIL have it
    address: str | os.PathLike[str], mode: str = "rb", **options: Any
) -> BinaryIO:
    """Open a file of the training data to read, as `open(address, "rb")` does, wherever it is kept.

    Under `reknit run` it is read from there once: then copies are on the disks of `--data-copies` nodes, and of those
    that have used it. Without a launcher it is read from where it is.

    Args:
        address: a path, on a slow network mount say, or an address that fsspec knows: `s3://…`, `https://…`.
        mode: there is only this one.
        options: for the file system of that address, as `fsspec.open` takes them.

    Raises:
        UsageError: another mode.
        FileNotFoundError: there is no such file. Where it is on no disk here and cannot be read, the store says why.
        ImportError: the package for such addresses is not installed; the text names it.
    """
    if mode != "rb":
        raise UsageError(
            f"reknit.open reads bytes, and mode is {mode!r}",
            hint="for text: io.TextIOWrapper(reknit.open(path)); files are written with the open that is built in",
        )
    store, path = url_to_fs(os.fspath(address), **options)
    here = _here()
    return cast("BinaryIO", store.open(path, "rb")) if here is None else here.open(store, path)


@functools.cache
def _here() -> Files | None:
    context = from_env(WORKER, WorkerContext) if os.environ.get(WORKER) else None
    return Files(context) if context is not None and context.data_dir else None


class Files:
    """The files of one run, as a process of a node opens them."""

    def __init__(self, context: WorkerContext) -> None:
        self._context = context
        self._disk = disk_of(context)
        self._peers = Peers(context, self._disk)

    def open(self, store: AbstractFileSystem, path: str) -> BinaryIO:
        """Open a file of a store."""
        address = store.unstrip_protocol(path)
        if store.storage_options:  # which archive, host or endpoint: the path alone may be that of several files
            address += f" {sorted(store.storage_options.items())}"
        name = name_of(self._context.run, address)  # all of a run read the same content
        found = self._disk.find(name)
        if found is not None:
            return found[0]
        with self._disk.once(name):
            found = self._disk.find(name)
            return found[0] if found is not None else self._fetch(store, path, address, name)

    def _fetch(self, store: AbstractFileSystem, path: str, address: str, name: str) -> BinaryIO:
        nodes, copies = self._peers.nodes(), self._context.data_copies
        order = ranked(address, [*nodes, self._context.node])
        # one more than there are owners: where a node has come, the last of them is another one
        asked = [nodes[node] for node in order[: copies + 1] if node in nodes]
        names = [name]
        found = self._ask(asked, name)
        if found is None:
            # this run has not read it yet; what earlier runs have read counts if the store's file is still the same
            about = store.info(path)
            if about.get("type") == "directory":
                raise IsADirectoryError(errno.EISDIR, "is a folder", path)  # the address may hold a password
            marks = {key: value for key, value in about.items() if key not in _NO_MARKS}
            if marks:
                names.append(name_of(ANY_RUN, f"{address} {sorted(marks.items())}"))
                found = self._disk.find(names[1]) or self._ask(asked, names[1])
            if found is None:
                read = functools.partial(_read, store, path, about.get("size"))
                try:
                    found = self._disk.add(names, read)
                except NoRoom:
                    found = written(os.memfd_create("reknit-file"), read)
            else:
                self._disk.link(names, found[1])
        for node in order[:copies]:
            if node in nodes:
                self._peers.give(nodes[node], names, *found)
        return found[0]

    def _ask(self, members: Sequence[Member], name: str) -> tuple[BinaryIO, str] | None:
        return next(filter(None, (self._peers.get(member, name) for member in members)), None)


def _read(store: AbstractFileSystem, path: str, size: int | None, file: BinaryIO) -> None:
    store.get_file(path, f"/proc/self/fd/{file.fileno()}")  # most stores write to a path only
    came = os.fstat(file.fileno()).st_size
    if size and came < size:
        raise OSError(errno.EIO, f"only {came} of {size} bytes came", path)
