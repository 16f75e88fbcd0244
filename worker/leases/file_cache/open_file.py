"""Implements `reknit.open`, which reads a data file from its origin once and then from the disks of the nodes."""

from __future__ import annotations

import errno
import functools
import os
from collections.abc import Sequence
from typing import Any, BinaryIO, cast

from fsspec import AbstractFileSystem
from fsspec.core import url_to_fs

from reknit._utils import memfd
from reknit._utils.errors import UsageError
from reknit.config.child_process_env import WORKER, WorkerContext, from_env
from reknit.events import Member

from .disk_cache import ANY_RUN, CacheFullError, name_of, write_and_hash
from .peer_files import Peers, disk_of, rank_nodes

_NOT_VERSION_KEYS = {"name", "size", "type", "mimetype", "url", "partial", "islink"}
"""Metadata keys that do not identify a file's version, because they can stay the same when the
content changes.
"""


def open(  # noqa: A001 - the same name as in fsspec and PIL
    address: str | os.PathLike[str], mode: str = "rb", **options: Any
) -> BinaryIO:
    """Open a local or remote data file for reading, like ``open(address, "rb")``, and cache it on the job's nodes.

    Under ``reknit run``, the file is read from its origin once. It is then stored on
    ``--data-copies`` nodes and on every node that has used it. Without a launcher, the file is
    always read from its origin.

    Args:
        address: A path, for example on a slow network mount, or a URL that fsspec supports, such as
            ``s3://…``.
        mode: Must be ``"rb"``.
        options: Options for the file system, as for ``fsspec.open``.

    Raises:
        UsageError: If ``mode`` is not ``"rb"``.
        FileNotFoundError: If the file does not exist. Other errors of the file system are raised
            unchanged.
        ImportError: If the fsspec package for the URL's protocol is not installed.

    Example:
        ```python
        with reknit.open("s3://bucket/images/0001.jpg") as file:
            image = PIL.Image.open(file).convert("RGB")
        ```
    """
    if mode != "rb":
        raise UsageError(
            f"reknit.open supports only mode 'rb', got {mode!r}",
            hint=(
                "to read text, use io.TextIOWrapper(reknit.open(path)); to write a file, use the "
                "built-in open"
            ),
        )
    store, path = url_to_fs(os.fspath(address), **options)
    files = _run_files()
    return cast("BinaryIO", store.open(path, "rb")) if files is None else files.open(store, path)


@functools.cache
def _run_files() -> Files | None:
    context = from_env(WORKER, WorkerContext) if os.environ.get(WORKER) else None
    return Files(context) if context is not None and context.data_dir else None


class Files:
    """Opens the data files of one run through the local cache and the caches of other nodes."""

    def __init__(self, context: WorkerContext) -> None:
        self._context = context
        self._disk = disk_of(context)
        self._peers = Peers(context, self._disk)

    def open(self, store: AbstractFileSystem, path: str) -> BinaryIO:
        """Open ``path`` in the file system ``store``, fetching it first if it is not in the local cache."""
        address = store.unstrip_protocol(path)
        # The same path can name different files in different archives or on different hosts.
        if store.storage_options:
            address += f" {sorted(store.storage_options.items())}"
        # All workers of a run read the same version of a file.
        name = name_of(self._context.run, address)
        found = self._disk.find(name)
        if found is not None:
            return found[0]
        with self._disk.once(name):
            found = self._disk.find(name)
            return found[0] if found is not None else self._fetch(store, path, address, name)

    def _fetch(self, store: AbstractFileSystem, path: str, address: str, name: str) -> BinaryIO:
        nodes = self._peers.nodes()
        copies = self._context.data_copies
        order = rank_nodes(address, [*nodes, self._context.node])
        # Query one node more than there are copies, because a node that has just joined may have
        # displaced an owner.
        owners = [nodes[node] for node in order[: copies + 1] if node in nodes]
        names = [name]
        found = self._get_from_peers(owners, name)
        if found is None:
            # This run has not read the file yet. A copy from an earlier run is valid if the
            # origin's version is unchanged.
            info_dict = store.info(path)
            if info_dict.get("type") == "directory":
                # Report the path, because the URL may contain a password.
                raise IsADirectoryError(errno.EISDIR, "Is a directory", path)
            version = {
                key: value for key, value in info_dict.items() if key not in _NOT_VERSION_KEYS
            }
            if version:
                names.append(name_of(ANY_RUN, f"{address} {sorted(version.items())}"))
                found = self._disk.find(names[1]) or self._get_from_peers(owners, names[1])
            if found is None:
                read = functools.partial(_read, store, path, info_dict.get("size"))
                try:
                    found = self._disk.add(names, read)
                except CacheFullError:
                    found = write_and_hash(memfd.create("reknit-file"), read)
            else:
                self._disk.link(names, found[1])
        for node in order[:copies]:
            if node in nodes:
                self._peers.give(nodes[node], names, *found)
        return found[0]

    def _get_from_peers(self, members: Sequence[Member], name: str) -> tuple[BinaryIO, str] | None:
        return next(filter(None, (self._peers.get(member, name) for member in members)), None)


def _read(store: AbstractFileSystem, path: str, size: int | None, file: BinaryIO) -> None:
    # Most file systems can only write to a path.
    store.get_file(path, f"/proc/self/fd/{file.fileno()}")
    received = os.fstat(file.fileno()).st_size
    if size and received < size:
        raise OSError(errno.EIO, f"received only {received} of {size} bytes", path)
