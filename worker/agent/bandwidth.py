"""Measures the bandwidth between nodes, which the membership service uses to order the ring.

Round-trip times do not reveal a slow link. While the workers start, the agent therefore downloads a
probe once from each of its gossip peers, one peer at a time.
"""

from __future__ import annotations

import contextlib
import socket
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING

from reknit._utils.errors import ReknitError
from reknit.config.child_process_env import RunContext
from reknit.events import AgentJoined, Event, Member, WorldChanged
from reknit.network.links import peer_connection
from reknit.network.links.mutual_tls import MutualTls
from reknit.network.links.peer_authentication import Hello
from reknit.network.links.peer_connection import SideServer

if TYPE_CHECKING:
    from reknit.network.links.listener import Listener

_MIN_NODES = 4  # With fewer nodes, every ring order gives the same neighbors.
BYTES, SECONDS = 2 << 20, 0.25  # A probe stops at whichever limit it reaches first.
_PURPOSE = "bandwidth"


class Bandwidth:
    """Measures the download bandwidth from other nodes, and serves the test data for their measurements."""

    def __init__(self, context: RunContext) -> None:
        self.measured: dict[str, float] = {}  # Bytes per second by node. Replaced, never mutated.
        self._context = context
        self._tls = MutualTls.of(context)
        self._server = SideServer(_PURPOSE, _send)
        self._listener: Listener | None = None
        self._due: dict[str, str] = {}  # Probe address of each node that has not been measured yet.
        self._quiet = False  # True while the ring is training and must not be disturbed.
        self._pool = ThreadPoolExecutor(1, thread_name_prefix=_PURPOSE)

    def open(self) -> str:
        """Listen for bandwidth probes and return `host:port`, or an empty string if the job has too few nodes."""
        own = self._context
        if self._listener is None and own.max_nodes >= _MIN_NODES:
            from reknit.network.links.listener import Listener  # noqa: PLC0415 - It imports NumPy.

            with contextlib.suppress(OSError):
                self._listener = Listener(
                    own.job,
                    own.node,
                    own.secret,
                    own.host,
                    self._arrived,
                    share_memory=False,
                    tls=self._tls,
                )
        return self._listener.address if self._listener is not None else ""

    def on_event(self, event: Event) -> None:
        """Track the probe addresses of other nodes, and whether the ring is training."""
        match event:
            case AgentJoined(run=self._context.run) if (
                event.probe and event.host != self._context.host
            ):
                self._due[event.node] = event.probe
            case WorldChanged(mode="ring", run=self._context.run):
                self._quiet = event.status != "paused"

    def measure(self, nodes: Iterable[str]) -> None:
        """Start measuring the bandwidth in the background for each given node that has not been measured yet."""
        for node in nodes:
            if not self._quiet and (address := self._due.pop(node, "")):
                self._pool.submit(
                    self._probe,
                    Member(worker=node, incarnation=0, node=node, pid=0, address=address),
                )

    def close(self) -> None:
        """Cancel pending bandwidth measurements and stop serving bandwidth probes."""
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
                peer, hello, own.secret, cancelled=lambda: self._quiet, made=id, tls=self._tls
            ) as sock,
        ):
            self.measured = {**self.measured, peer.node: _measure_rate(sock)}


def _send(sock: socket.socket) -> None:
    # Send small pieces, because a TLS record is only readable once it is complete.
    for _ in range(64):
        sock.sendall(bytes(BYTES // 64))


def _measure_rate(sock: socket.socket) -> float:
    piece = memoryview(bytearray(BYTES // 64))
    # Exclude the peer's scheduling delay from the measurement.
    peer_connection.receive_into(sock, piece)
    start = time.monotonic()
    count = 0
    while not count or (count + len(piece) < BYTES and time.monotonic() - start < SECONDS):
        peer_connection.receive_into(sock, piece)
        count += len(piece)
    return count / (time.monotonic() - start)
