"""Implements `reknit.open`, which caches data files on the disks of the job's nodes."""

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

from .disk_cache import ANY_RUN, CachedFile, CacheFullError, cache_key, write_and_hash
from .peer_files import FileClient, disk_of, rank_nodes

_COPIES = 2
"""The number of nodes that cache each file, so that it stays cached when one of them fails."""

_NOT_VERSION_KEYS = {"name", "size", "type", "mimetype", "url", "partial", "islink"}
"""Metadata keys that do not identify a file's version, because they can stay the same when the
content changes.
"""


def open(  # noqa: A001 - the same name as in fsspec and PIL
    address: str | os.PathLike[str], mode: str = "rb", **options: Any
) -> BinaryIO:
    """Open a local or remote data file for binary reading, and cache it on the job's nodes.

    Under ``reknit run``, the file is read from its origin once. It is then stored on two nodes and
    on every node that has used it. A file that is read before the ring has formed is stored only on
    the node that reads it. Without a launcher, the file is always read from its origin.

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
    if files is None:
        return cast("BinaryIO", store.open(path, "rb"))
    return files.open(store, path)


@functools.cache
def _run_files() -> Files | None:
    """Return the file cache of this worker's run, or None if it has none."""
    if not os.environ.get(WORKER):
        return None
    context = from_env(WORKER, WorkerContext)
    return Files(context) if context.data_dir else None


class Files:
    """Opens the data files of one run through the local cache and the caches of other nodes."""

    def __init__(self, context: WorkerContext) -> None:
        self._context = context
        self._disk = disk_of(context)
        self._peers = FileClient(context, self._disk)

    def open(self, store: AbstractFileSystem, path: str) -> BinaryIO:
        """Open ``path`` in the file system ``store``, fetching it first unless it is cached."""
        address = store.unstrip_protocol(path)
        # The same path can name different files in different archives or on different hosts.
        if store.storage_options:
            address += f" {sorted(store.storage_options.items())}"
        # All workers of a run read the same version of a file.
        run_key = cache_key(self._context.run, address)
        cached = self._disk.find(run_key)
        if cached is not None:
            return cached.file

        with self._disk.fetch_lock(run_key):
            cached = self._disk.find(run_key)  # Another process may have fetched the file by now.
            if cached is not None:
                return cached.file
            return self._fetch(store, path, address, run_key)

    def _fetch(self, store: AbstractFileSystem, path: str, address: str, run_key: str) -> BinaryIO:
        """Fetch a file that this node lacks, and offer it to the nodes that should cache it.

        The sources are tried in this order: a peer's copy from this run, a local or a peer's copy
        of the same version from any run, and the origin.
        """
        other_nodes = self._peers.nodes()
        ranking = rank_nodes(address, [*other_nodes, self._context.node])
        # Query one node more than there are copies, because a node that has just joined may have
        # displaced an owner.
        owners = [other_nodes[node] for node in ranking[: _COPIES + 1] if node in other_nodes]
        keys = [run_key]
        cached = self._get_from_peers(owners, run_key)
        if cached is None:
            # This run has not read the file yet. A copy from an earlier run is valid if the
            # origin's version is unchanged.
            metadata = _file_metadata(store, path)
            version_key = _version_key(address, metadata)
            if version_key is not None:
                keys.append(version_key)
                cached = self._disk.find(version_key)
                if cached is None:
                    cached = self._get_from_peers(owners, version_key)

            if cached is None:
                cached = self._get_from_origin(store, path, metadata.get("size"), keys)
            else:
                self._disk.link(keys, cached.digest)

        for node in ranking[:_COPIES]:
            if node in other_nodes:
                self._peers.put(other_nodes[node], keys, cached.file, cached.digest)
        return cached.file

    def _get_from_peers(self, members: Sequence[Member], key: str) -> CachedFile | None:
        for member in members:
            cached = self._peers.get(member, key)
            if cached is not None:
                return cached
        return None

    def _get_from_origin(
        self, store: AbstractFileSystem, path: str, size: int | None, keys: Sequence[str]
    ) -> CachedFile:
        """Download a file into the cache, or into memory if the cache is full."""
        read = functools.partial(_read, store, path, size)
        try:
            return self._disk.add(keys, read)
        except CacheFullError:
            return write_and_hash(memfd.create("reknit-file"), read)


def _version_key(address: str, metadata: dict[str, Any]) -> str | None:
    """Return the cache key of a file's version, or None if its metadata does not identify one."""
    version = {key: metadata[key] for key in metadata.keys() - _NOT_VERSION_KEYS}
    if not version:
        return None
    # The size alone identifies no version, but a different size is always a different version.
    version["size"] = metadata.get("size")
    return cache_key(ANY_RUN, f"{address} {sorted(version.items())}")


def _file_metadata(store: AbstractFileSystem, path: str) -> dict[str, Any]:
    metadata: dict[str, Any] = store.info(path)
    if metadata.get("type") == "directory":
        # Report the path, because the URL may contain a password.
        raise IsADirectoryError(errno.EISDIR, "Is a directory", path)
    return metadata


def _read(store: AbstractFileSystem, path: str, size: int | None, file: BinaryIO) -> None:
    # Most file systems can only write to a path.
    store.get_file(path, f"/proc/self/fd/{file.fileno()}")
    received = os.fstat(file.fileno()).st_size
    if size and received < size:
        raise OSError(errno.EIO, f"received only {received} of {size} bytes", path)
