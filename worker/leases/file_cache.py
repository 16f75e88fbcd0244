"""Implements `reknit.open`, which caches data files on the disks of the job's nodes.

The owners of a file are chosen by rendezvous hashing. All nodes agree on them without
communication, and the loss of a node changes the owners of only the files that it stored.

Files are sent over connections that are separate from the ring, in the same way in both directions:
the sender offers `{keys, digest, size}`, the receiver replies `{wanted}`, and the content follows.
A client requests an offer with `{get: key}`, and receives `{}` if the server lacks the file.
"""

from __future__ import annotations

import errno
import functools
import os
import socket
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, cast

import msgspec

from reknit._utils import memfd, output
from reknit._utils.atomic_file import own_directory
from reknit._utils.background_writer import BackgroundWriter
from reknit._utils.errors import ReknitError, UsageError
from reknit.config.child_process_env import WorkerContext, find_worker_context
from reknit.events import Member
from reknit.network.links.listener import Identity, Listener, connect
from reknit.network.links.peer_connection import SLICE_BYTES, receive, receive_into, send

from .disk_cache import (
    ANY_RUN,
    CachedFile,
    CacheFullError,
    DiskCache,
    cache_key,
    digest_of_text,
    write_and_hash,
)

if TYPE_CHECKING:
    from fsspec import AbstractFileSystem

_COPIES = 2  # A file stays cached when one of its owners fails.
# This metadata can stay the same when the content changes.
_NOT_VERSION_KEYS = {"name", "size", "type", "mimetype", "url", "partial", "islink"}
_PURPOSE = "file"
_CLOSE_TIMEOUT = 2.0
_MAX_MESSAGE_BYTES = 4096
_RETRY_AFTER = 10.0  # Seconds for which an unreachable worker is not contacted again.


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
        **options: Options for the file system, as for ``fsspec.open``.

    Raises:
        UsageError: If ``mode`` is not ``"rb"``.
        FileNotFoundError: If the file does not exist. Other errors of the file system are raised
            unchanged.
        ImportError: If the fsspec package for the URL's protocol is not installed.

    Example::

        with reknit.open("s3://bucket/images/0001.jpg") as file:
            image = PIL.Image.open(file).convert("RGB")
    """
    if mode != "rb":
        raise UsageError(
            f"reknit.open supports only mode 'rb', got {mode!r}",
            hint=(
                "to read text, use io.TextIOWrapper(reknit.open(path)); to write a file, use the "
                "built-in open"
            ),
        )

    from fsspec.core import url_to_fs  # noqa: PLC0415 - a worker that only serves does not need it

    store, path = url_to_fs(os.fspath(address), **options)
    files = _run_files()
    if files is None:
        return cast("BinaryIO", store.open(path, "rb"))
    return files.open(store, path)


@functools.cache
def _run_files() -> Files | None:
    """Return the file cache of this worker's run, or None if it has none."""
    context = find_worker_context()
    return Files(context) if context and context.data_dir else None


def rank_nodes(address: str, nodes: Iterable[str]) -> list[str]:
    """Sort nodes by their rendezvous hash for a file. The first ones are its owners."""
    return sorted(nodes, key=lambda node: digest_of_text(f"{node} {address}"))


class Files:
    """Opens the files of one run through the caches. Any thread or forked process can use it."""

    def __init__(self, context: WorkerContext) -> None:
        self._context = context
        # `--data-dir` may also hold the user's own files, or be shared with other users.
        directory = Path(context.data_dir, f"reknit-data-{os.geteuid()}")
        self._disk = DiskCache(directory, context.data_size << 30)
        self._has_warned = False
        self._members_file = Path(
            tempfile.gettempdir(),
            f"reknit-members-{os.getuid()}",
            digest_of_text(f"{context.run} {context.worker}"),
        )
        self._per_thread = threading.local()
        self._retry_at: dict[str, float] = {}  # By unreachable address.

    def open(self, store: AbstractFileSystem, path: str) -> BinaryIO:
        """Open a file, and fetch it first unless it is cached."""
        address = store.unstrip_protocol(path)
        # The same path can name different files in different archives or on different hosts.
        if store.storage_options:
            address += f" {sorted(store.storage_options.items())}"
        key = cache_key(self._context.run, address)  # All workers of a run read the same version.
        if cached := self._disk.find(key):
            return cached.file
        with self._disk.fetch_lock(key):  # Another process may fetch the file in the meantime.
            return (self._disk.find(key) or self._fetch(store, path, address, key)).file

    def _fetch(self, store: AbstractFileSystem, path: str, address: str, key: str) -> CachedFile:
        """Fetch a file from a peer, an earlier run or its origin, and offer it to its owners."""
        peers = self._peers()
        ranking = [peers.get(node) for node in rank_nodes(address, [*peers, self._context.node])]

        def ask_owners(key: str) -> CachedFile | None:
            # A node that has just joined may have displaced an owner, so one more is queried.
            for peer in filter(None, ranking[: _COPIES + 1]):
                if cached := self._exchange(peer, lambda sock: self._request(sock, key)):
                    return cached
            return None

        keys = [key]
        cached = ask_owners(key)
        if cached is None:
            metadata = store.info(path)
            if metadata.get("type") == "directory":
                # Report the path, because the URL may contain a password.
                raise IsADirectoryError(errno.EISDIR, "Is a directory", path)
            if version_key := _version_key(address, metadata):
                keys.append(version_key)
                cached = self._disk.find(version_key) or ask_owners(version_key)
            if cached:
                self._disk.link(keys, cached.digest)
            else:
                download = functools.partial(_download, store, path, metadata.get("size"))
                try:
                    cached = self._disk.add(keys, download)
                except CacheFullError as error:
                    if not self._has_warned:
                        self._has_warned = True
                        output.warn(
                            f"reknit.open failed to use its cache in {self._context.data_dir}: "
                            f"{error.strerror}; to cache files, set --data-dir to another directory"
                        )
                    cached = write_and_hash(memfd.create("reknit-file"), download)
        for peer in filter(None, ranking[:_COPIES]):
            self._exchange(peer, lambda sock: _offer(sock, keys, cached))
        return cached

    def _peers(self) -> dict[str, Member]:
        """Return the worker to contact on each other node."""
        try:
            own_directory(self._members_file.parent)
            members = msgspec.json.decode(self._members_file.read_bytes(), type=list[Member])
        except (OSError, msgspec.MsgspecError):
            return {}
        # Each worker has its own order, which spreads the load across the workers of a node.
        members.sort(key=lambda member: hash((self._context.worker, member.worker)))
        return {member.node: member for member in members if member.node != self._context.node}

    def _exchange(
        self, peer: Member, talk: Callable[[socket.socket], CachedFile | None]
    ) -> CachedFile | None:
        """Call `talk` with a connection to a peer, and return None if that fails."""
        # A forked process must not use its parent's connections.
        idle = vars(self._per_thread).setdefault(str(os.getpid()), {})
        while self._retry_at.get(peer.address, 0.0) <= time.monotonic():
            sock = reused = idle.pop(peer.address, None)
            try:
                if sock is None:
                    identity = Identity.of(self._context, self._context.worker)
                    sock = connect(identity, peer.worker, peer.address, _PURPOSE)
                result = talk(sock)
            except (OSError, ReknitError, ValueError) as error:
                if sock:
                    sock.close()
                if isinstance(error, CacheFullError | ValueError):  # Only this file has failed.
                    break
                if not reused:  # Otherwise, the peer may only have closed an idle connection.
                    self._retry_at[peer.address] = time.monotonic() + _RETRY_AFTER
            else:
                idle[peer.address] = sock
                return result
        return None

    def _request(self, sock: socket.socket, key: str) -> CachedFile | None:
        send(sock, {"get": key})
        offer = receive(sock, _MAX_MESSAGE_BYTES)
        return (self._accept(sock, **offer) or self._disk.find(key)) if offer else None

    def _accept(
        self, sock: socket.socket, keys: Sequence[str], digest: str, size: int
    ) -> CachedFile | None:
        """Store an offered file, and return it unless this node already had its content."""

        def write(file: BinaryIO) -> None:
            buffer = memoryview(bytearray(min(size, SLICE_BYTES)))
            for remaining in range(size, 0, -SLICE_BYTES):
                receive_into(sock, buffer[:remaining])
                file.write(buffer[:remaining])

        is_wanted = not self._disk.link(keys, digest)
        send(sock, {"wanted": is_wanted})
        return self._disk.add(keys, write, digest) if is_wanted else None


class FileServer(Files):
    """Also serves this node's files to other nodes, and stores the files that they offer."""

    def __init__(self, context: WorkerContext, listener: Listener) -> None:
        super().__init__(context)
        # Memberships arrive on the thread that sends heartbeats.
        self.writer = BackgroundWriter("member-list")
        listener.serve(_PURPOSE, self._serve)

    def publish_members(self, members: Sequence[Member]) -> None:
        """Write the job's workers to a file, so that data loader processes can find peers."""

        def write() -> None:
            own_directory(self._members_file.parent)
            new = self._members_file.with_suffix(".new")
            new.write_bytes(msgspec.json.encode(members))
            new.replace(self._members_file)

        self.writer.offer(write)

    def close(self) -> None:
        """Delete the list of workers. The listener closes the connections."""
        self.writer.submit(lambda: self._members_file.unlink(missing_ok=True))
        self.writer.flush(_CLOSE_TIMEOUT)

    def _serve(self, sock: socket.socket) -> None:
        while True:
            request = receive(sock, _MAX_MESSAGE_BYTES)
            if "get" not in request:
                if cached := self._accept(sock, **request):
                    cached.file.close()
            elif cached := self._disk.find(request["get"]):
                with cached.file:
                    _offer(sock, [request["get"]], cached)
            else:
                send(sock, {})


def _offer(sock: socket.socket, keys: Sequence[str], cached: CachedFile) -> None:
    file, digest = cached
    send(sock, {"keys": keys, "digest": digest, "size": os.fstat(file.fileno()).st_size})
    if receive(sock, _MAX_MESSAGE_BYTES).get("wanted"):
        try:
            sock.sendfile(file)
        except OSError as error:  # A peer whose disk is full can still serve its files.
            raise CacheFullError(*error.args) from error
        finally:
            file.seek(0)


def _version_key(address: str, metadata: dict[str, Any]) -> str | None:
    """Return the cache key of a file's version, or None if its metadata does not identify one."""
    version = [(key, metadata[key]) for key in sorted(metadata.keys() - _NOT_VERSION_KEYS)]
    # The size alone identifies no version, but a different size is always a different version.
    return cache_key(ANY_RUN, f"{address} {version} {metadata.get('size')}") if version else None


def _download(store: AbstractFileSystem, path: str, size: int | None, file: BinaryIO) -> None:
    store.get_file(path, f"/proc/self/fd/{file.fileno()}")  # Most file systems need a path.
    received = os.fstat(file.fileno()).st_size
    if size and received < size:
        raise OSError(errno.EIO, f"received only {received} of {size} bytes", path)
