"""Files from and for other nodes, over connections beside the ring.

    asker -> {get: name}                  member -> {digest, size}, the bytes     or {}: it is not here
    giver -> {names, digest, size}        member -> {wanted}                      then the bytes, if they are

Each file has its owners, the nodes that rank first for it (rendezvous hashing): all agree on them without a word, and
when a node is lost only its own files get another one.
"""

from __future__ import annotations

import contextlib
import functools
import os
import socket
import tempfile
import threading
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, BinaryIO

import msgspec

from reknit.config.child_process_env import WorkerContext
from reknit.events import Member
from reknit.runtime.atomic_file import own_directory
from reknit.runtime.errors import ReknitError
from reknit.worker.links import peer_connection
from reknit.worker.links.mutual_tls import MutualTls
from reknit.worker.links.peer_authentication import Hello
from reknit.worker.links.peer_connection import SideServer

from .disk_cache import DiskCache, digest_of_text

_ANY_WORLD = 1 << 62  # generation of a hello: a file is the same in every world
_PURPOSE = "file"
_AWAY = 10.0  # seconds in which a member that could not be reached is not asked


def ranked(address: str, nodes: Iterable[str]) -> list[str]:
    """Order nodes for a file: the first ones are to have it, whoever asks."""
    return sorted(nodes, key=lambda node: digest_of_text(f"{node} {address}"))


def disk_of(context: WorkerContext) -> DiskCache:
    """The files on this node's disk."""
    return DiskCache(Path(context.data_dir), context.data_size << 30)


class FileServer(SideServer):
    """Gives other nodes what is on this one's disk, and keeps what they give it."""

    def __init__(self, context: WorkerContext) -> None:
        super().__init__(_PURPOSE, self._answer)
        self._disk = disk_of(context)
        self._list = _list_of(context)

    def serving(self, members: Sequence[Member]) -> None:
        """Tell the processes that the script has forked who is there now: by a file, since they hear nothing else."""
        with contextlib.suppress(OSError):  # then they read what others have from where it is kept
            own_directory(self._list.parent)
            new = self._list.with_suffix(".new")
            new.write_bytes(msgspec.json.encode(members))
            new.replace(self._list)

    def close(self) -> None:
        """End all connections."""
        super().close()
        with contextlib.suppress(OSError):
            self._list.unlink()

    def _answer(self, sock: socket.socket) -> None:
        while True:
            asked = peer_connection.receive(sock, 4096)
            if "get" in asked:
                found = self._disk.find(asked["get"])
                if found is None:
                    peer_connection.send(sock, {})
                    continue
                with found[0] as file:
                    peer_connection.send(sock, {"digest": found[1], "size": os.fstat(file.fileno()).st_size})
                    sock.sendfile(file)
            else:
                names, digest, size = asked["names"], asked["digest"], asked["size"]
                wanted = not self._disk.link(names, digest)
                peer_connection.send(sock, {"wanted": wanted})
                if wanted:
                    self._disk.add(names, functools.partial(_receive, sock, size), digest)[0].close()


class Peers:
    """Asks the other nodes for files; safe in any thread, and in a process that was forked."""

    def __init__(self, context: WorkerContext, disk: DiskCache) -> None:
        self._context, self._disk = context, disk
        self._list = _list_of(context)
        self._mine = threading.local()  # connections of this thread
        self._away: dict[str, float] = {}  # address -> until when it is not asked again

    def nodes(self) -> dict[str, Member]:
        """The other nodes that take part now, each with the worker that we ask there."""
        try:
            own_directory(self._list.parent)
            members = msgspec.json.decode(self._list.read_bytes(), type=list[Member])
        except (OSError, msgspec.MsgspecError):
            return {}
        here = self._context
        return {m.node: m for m in peer_connection.spread(members, here.worker) if m.node != here.node}

    def get(self, member: Member, name: str) -> tuple[BinaryIO, str] | None:
        """Fetch a file to our disk; None: it is not there, or does not come as it was."""
        answer = self._ask(member, {"get": name})
        if not answer.get("digest"):
            return None
        sock, size = self._sockets()[member.address], answer["size"]
        try:
            return self._disk.add([name], functools.partial(_receive, sock, size), answer["digest"])
        except (OSError, ReknitError, ValueError):
            self._hang_up(member)
            return None

    def give(self, member: Member, names: Sequence[str], file: BinaryIO, digest: str) -> None:
        """Let a node keep a file; if it cannot, it has none."""
        size = os.fstat(file.fileno()).st_size
        if self._ask(member, {"names": list(names), "digest": digest, "size": size}).get("wanted"):
            try:
                self._sockets()[member.address].sendfile(file)
            except OSError:
                self._hang_up(member)
            file.seek(0)

    def _ask(self, member: Member, message: dict[str, Any]) -> dict[str, Any]:
        """Ask a member; what it answers is empty if it cannot be reached."""
        if self._away.get(member.address, 0.0) > time.monotonic():
            return {}
        for _ in range(2):  # it closes what was not used for a while
            sockets = self._sockets()
            known = member.address in sockets
            try:
                sock = sockets[member.address] if known else self._dial(member)
                sockets[member.address] = sock
                peer_connection.send(sock, message)
                return peer_connection.receive(sock, 4096)
            except (OSError, ReknitError):
                self._hang_up(member)
                if not known:
                    break
        self._away[member.address] = time.monotonic() + _AWAY
        return {}

    def _dial(self, member: Member) -> socket.socket:
        here = self._context
        greeting = Hello(here.job, _PURPOSE, _ANY_WORLD, here.worker, here.incarnation, member.worker)
        return peer_connection.connect(
            member, greeting, here.secret, given_up=lambda: False, made=lambda _sock: None, tls=MutualTls.of(here)
        )

    def _hang_up(self, member: Member) -> None:
        sock = self._sockets().pop(member.address, None)
        if sock is not None:
            sock.close()

    def _sockets(self) -> dict[str, socket.socket]:
        mine = self._mine.__dict__
        if mine.get("pid") != os.getpid():  # a process that was forked has those of the one before
            mine |= {"pid": os.getpid(), "sockets": {}}
        sockets: dict[str, socket.socket] = mine["sockets"]
        return sockets


def _receive(sock: socket.socket, size: int, file: BinaryIO) -> None:
    room = memoryview(bytearray(min(size, peer_connection.SLICE)))
    while size:
        piece = room[:size]
        peer_connection.receive_into(sock, piece)
        file.write(piece)
        size -= len(piece)


def _list_of(context: WorkerContext) -> Path:
    return Path(
        tempfile.gettempdir(), f"reknit-members-{os.getuid()}", digest_of_text(f"{context.run} {context.worker}")
    )
