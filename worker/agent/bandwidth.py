"""How fast bytes come from other nodes, for the order of the ring: round trips say nothing of a thin line.

While the workers still start, an agent reads from each node that it watches by gossip, one after the other and once.
"""

from __future__ import annotations

import contextlib
import socket
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING

from reknit.config.child_process_env import RunContext
from reknit.events import AgentJoined, Event, Member, WorldChanged
from reknit.runtime.errors import ReknitError
from reknit.worker.links import peer_connection
from reknit.worker.links.mutual_tls import MutualTls
from reknit.worker.links.peer_authentication import Hello
from reknit.worker.links.peer_connection import SideServer

if TYPE_CHECKING:
    from reknit.worker.links.listener import Listener

FEWEST = 4  # nodes; a ring of three has the same neighbours in any order
BYTES, SECONDS = 2 << 20, 0.25  # a probe ends after either
_PURPOSE = "bandwidth"


class Bandwidth:
    """Serves the probes of others and makes this node's own."""

    def __init__(self, context: RunContext) -> None:
        self.measured: dict[str, float] = {}  # node -> bytes a second; replaced, never changed
        self._context = context
        self._tls = MutualTls.of(context)
        self._server = SideServer(_PURPOSE, _send)
        self._listener: Listener | None = None
        self._due: dict[str, str] = {}  # node -> where it serves probes
        self._quiet = False  # the line belongs to the ring
        self._pool = ThreadPoolExecutor(1, thread_name_prefix=_PURPOSE)

    def open(self) -> str:
        """Listen, if the job can have enough nodes; returns `host:port`, or nothing."""
        own = self._context
        if self._listener is None and own.max_nodes >= FEWEST:
            from reknit.worker.links.listener import Listener  # noqa: PLC0415 - it brings numpy

            with contextlib.suppress(OSError):
                self._listener = Listener(
                    own.job, own.node, own.secret, own.host, self._arrived, share_memory=False, tls=self._tls
                )
        return self._listener.address if self._listener is not None else ""

    def heard(self, event: Event) -> None:
        """Take in an event of the log."""
        match event:
            case AgentJoined(run=self._context.run) if event.probe and event.host != self._context.host:
                self._due[event.node] = event.probe
            case WorldChanged(mode="ring", run=self._context.run):
                self._quiet = event.status != "paused"

    def measure(self, nodes: Iterable[str]) -> None:
        """Have those of these nodes measured that were not yet; does not wait."""
        for node in nodes:
            if not self._quiet and (address := self._due.pop(node, "")):
                self._pool.submit(self._probe, Member(worker=node, incarnation=0, node=node, pid=0, address=address))

    def close(self) -> None:
        """End both sides."""
        self._quiet = True
        self._pool.shutdown(wait=False, cancel_futures=True)
        self._server.close()
        if self._listener is not None:
            self._listener.close()

    def _arrived(self) -> None:
        if self._listener is not None:
            self._server.arrived(self._listener)

    def _probe(self, peer: Member) -> None:
        own = self._context
        hello = Hello(own.job, _PURPOSE, 0, own.node, 0, peer.node)
        with (
            contextlib.suppress(OSError, ReknitError),
            peer_connection.connect(
                peer, hello, own.secret, given_up=lambda: self._quiet, made=id, tls=self._tls
            ) as sock,
        ):
            self.measured = {**self.measured, peer.node: _rate(sock)}


def _send(sock: socket.socket) -> None:
    for _ in range(64):  # of an encrypted record nothing can be read until all of it has come
        sock.sendall(bytes(BYTES // 64))


def _rate(sock: socket.socket) -> float:
    piece = memoryview(bytearray(BYTES // 64))
    peer_connection.receive_into(sock, piece)  # how soon the peer's thread runs is not the line's doing
    began, count = time.monotonic(), 0
    while not count or (count + len(piece) < BYTES and time.monotonic() - began < SECONDS):
        peer_connection.receive_into(sock, piece)
        count += len(piece)
    return count / (time.monotonic() - began)
