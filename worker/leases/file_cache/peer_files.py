"""Transfers cached files between nodes, over connections that are separate from the ring.

    client -> {get: name}            server -> {digest, size} and the content, or {} if not cached
    client -> {names, digest, size}  server -> {wanted}; if true, the client sends the content

The owners of a file are chosen by rendezvous hashing. All nodes agree on them without
communication, and the loss of a node changes the owners of only the files that it stored.
"""

from __future__ import annotations

import functools
import os
import socket
import tempfile
import threading
import time
import zlib
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, BinaryIO

import msgspec

from reknit._utils.atomic_file import own_directory
from reknit._utils.background_writer import BackgroundWriter
from reknit._utils.errors import ReknitError
from reknit.config.child_process_env import WorkerContext
from reknit.events import Member
from reknit.network.links import peer_connection
from reknit.network.links.listener import Identity, Listener, connect

from .disk_cache import CachedFile, DiskCache, digest_of_text

_PURPOSE = "file"
_CLOSE_TIMEOUT = 2.0
_MAX_MESSAGE_BYTES = 4096
_RETRY_AFTER = 10.0  # Seconds for which an unreachable worker is not contacted again.


def rank_nodes(file_url: str, nodes: Iterable[str]) -> list[str]:
    """Sort nodes by their rendezvous hash for a file.

    The first nodes in the result are responsible for caching it.
    """
    return sorted(nodes, key=lambda node: digest_of_text(f"{node} {file_url}"))


def disk_of(context: WorkerContext) -> DiskCache:
    """Return the disk cache of this worker's node."""
    return DiskCache(Path(context.data_dir), context.data_size << 30)


class FileServer:
    """Serves this node's cached files to other nodes, and stores the files that they send."""

    def __init__(self, context: WorkerContext, listener: Listener) -> None:
        self._disk = disk_of(context)
        self._members_file = _members_path(context)
        # Memberships arrive on the thread that sends heartbeats.
        self.writer = BackgroundWriter("member-list")
        listener.serve(_PURPOSE, self._handle_requests)

    def publish_members(self, members: Sequence[Member]) -> None:
        """Write the job's workers to a file, so that data loader processes can find peers.

        Without the file, those processes read data from its origin.
        """
        self.writer.offer(lambda: self._write_list(members))

    def close(self) -> None:
        """Delete the file that lists the job's workers. The listener closes the connections."""
        self.writer.submit(self._members_file.unlink)
        self.writer.flush(_CLOSE_TIMEOUT)

    def _write_list(self, members: Sequence[Member]) -> None:
        own_directory(self._members_file.parent)
        new = self._members_file.with_suffix(".new")
        new.write_bytes(msgspec.json.encode(members))
        new.replace(self._members_file)

    def _handle_requests(self, sock: socket.socket) -> None:
        while True:
            request = peer_connection.receive(sock, _MAX_MESSAGE_BYTES)
            if "get" in request:
                self._send_file(sock, request["get"])
            else:
                self._store_file(sock, request["names"], request["digest"], request["size"])

    def _send_file(self, sock: socket.socket, name: str) -> None:
        cached = self._disk.find(name)
        if cached is None:
            peer_connection.send(sock, {})
            return

        with cached.file as file:
            size = os.fstat(file.fileno()).st_size
            peer_connection.send(sock, {"digest": cached.digest, "size": size})
            sock.sendfile(file)

    def _store_file(
        self, sock: socket.socket, names: Sequence[str], digest: str, size: int
    ) -> None:
        is_cached = self._disk.link(names, digest)
        peer_connection.send(sock, {"wanted": not is_cached})
        if not is_cached:
            cached = self._disk.add(names, functools.partial(_receive, sock, size), digest)
            cached.file.close()


class FileClient:
    """The client that exchanges cached data files with other nodes.

    Safe to use from any thread and after a fork.
    """

    def __init__(self, context: WorkerContext, disk: DiskCache) -> None:
        self._context = context
        self._disk = disk
        self._members_file = _members_path(context)
        # The connections of the current thread.
        self._local = threading.local()
        # Maps an unreachable address to the time at which it is tried again.
        self._retry_at: dict[str, float] = {}

    def nodes(self) -> dict[str, Member]:
        """Return the worker to contact on each of the job's other nodes, by node name."""
        try:
            own_directory(self._members_file.parent)
            members = msgspec.json.decode(self._members_file.read_bytes(), type=list[Member])
        except (OSError, msgspec.MsgspecError):
            return {}

        # Each worker has its own order, which spreads the load across the workers of a node.
        first = zlib.crc32(self._context.worker.encode()) % max(1, len(members))
        members = members[first:] + members[:first]
        return {member.node: member for member in members if member.node != self._context.node}

    def get(self, member: Member, name: str) -> CachedFile | None:
        """Copy a file from a peer into the local cache.

        Return None if the peer lacks it or the transfer fails.
        """
        reply = self._request(member, {"get": name})
        if reply is None or not reply.get("digest"):
            return None

        sock = self._sockets()[member.address]
        size = reply["size"]
        try:
            return self._disk.add([name], functools.partial(_receive, sock, size), reply["digest"])
        except (OSError, ReknitError, ValueError):
            self._disconnect(member)
            return None

    def put(self, member: Member, names: Sequence[str], file: BinaryIO, digest: str) -> None:
        """Send a file to a peer for caching. Failures are ignored."""
        size = os.fstat(file.fileno()).st_size
        reply = self._request(member, {"names": list(names), "digest": digest, "size": size})
        if reply is not None and reply.get("wanted"):
            try:
                self._sockets()[member.address].sendfile(file)
            except OSError:
                self._disconnect(member)
            file.seek(0)

    def _request(self, member: Member, message: dict[str, Any]) -> dict[str, Any] | None:
        """Send a request and return the reply, or None if the peer is unreachable."""
        if self._retry_at.get(member.address, 0.0) > time.monotonic():
            return None

        for _ in range(2):  # Retry once, because the peer closes idle connections.
            sockets = self._sockets()
            is_reused = member.address in sockets
            try:
                sock = sockets[member.address] if is_reused else self._connect(member)
                sockets[member.address] = sock
                peer_connection.send(sock, message)
                return peer_connection.receive(sock, _MAX_MESSAGE_BYTES)
            except (OSError, ReknitError):
                self._disconnect(member)
                if not is_reused:
                    break
        self._retry_at[member.address] = time.monotonic() + _RETRY_AFTER
        return None

    def _connect(self, member: Member) -> socket.socket:
        identity = Identity.of(self._context, self._context.worker)
        return connect(identity, member.worker, member.address, _PURPOSE)

    def _disconnect(self, member: Member) -> None:
        sock = self._sockets().pop(member.address, None)
        if sock is not None:
            sock.close()

    def _sockets(self) -> dict[str, socket.socket]:
        # A forked process must not use its parent's connections.
        if getattr(self._local, "pid", None) != os.getpid():
            self._local.pid = os.getpid()
            self._local.sockets = {}
        sockets: dict[str, socket.socket] = self._local.sockets
        return sockets


def _receive(sock: socket.socket, size: int, file: BinaryIO) -> None:
    buffer = memoryview(bytearray(min(size, peer_connection.SLICE_BYTES)))
    while size:
        chunk = buffer[:size]
        peer_connection.receive_into(sock, chunk)
        file.write(chunk)
        size -= len(chunk)


def _members_path(context: WorkerContext) -> Path:
    return Path(
        tempfile.gettempdir(),
        f"reknit-members-{os.getuid()}",
        digest_of_text(f"{context.run} {context.worker}"),
    )
