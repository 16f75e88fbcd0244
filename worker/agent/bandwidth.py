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

# With fewer nodes, every ring order gives the same neighbors.
_MIN_NODES = 4
# A probe stops at whichever of these limits it reaches first.
_PROBE_BYTES = 2 << 20
_PROBE_SECONDS = 0.25
# Chunks are small, because only a complete TLS record is readable.
_CHUNK_BYTES = 32 << 10

_PURPOSE = "bandwidth"


class Bandwidth:
    """Measures the download bandwidth from other nodes, and serves their probes.

    The agent calls `open` first, and publishes the returned address in its `AgentJoined` event.
    It then calls `on_event` for each event, `measure` for each heartbeat, and `close` last. A
    background thread runs the probes and updates `measured`. A failed probe is not retried.
    """

    def __init__(self, context: RunContext) -> None:
        self.measured: dict[str, float] = {}  # Bytes per second by node. Replaced, never mutated.
        self._context = context
        self._tls = MutualTls.of(context)
        self._server = SideServer(_PURPOSE, _send)
        self._listener: Listener | None = None
        self._unmeasured: dict[str, str] = {}  # The probe addresses, by node.
        self._is_suspended = False  # True while the ring is training and must not be disturbed.
        self._is_closed = False
        self._pool = ThreadPoolExecutor(1, thread_name_prefix=_PURPOSE)

    def open(self) -> str:
        """Listen for bandwidth probes.

        Returns `host:port`, or an empty string if the job has too few nodes.
        """
        context = self._context
        if self._listener is None and context.max_nodes >= _MIN_NODES:
            from reknit.network.links.listener import Listener  # noqa: PLC0415 - It imports NumPy.

            with contextlib.suppress(OSError):
                self._listener = Listener(
                    context.job,
                    context.node,
                    context.secret,
                    context.host,
                    self._accept,
                    share_memory=False,
                    tls=self._tls,
                )
        return self._listener.address if self._listener is not None else ""

    def on_event(self, event: Event) -> None:
        """Track the probe addresses of other nodes, and whether the ring is training."""
        match event:
            case AgentJoined(run=self._context.run):
                if event.probe_address and event.host != self._context.host:
                    self._unmeasured[event.node] = event.probe_address
            case WorldChanged(mode="ring", run=self._context.run):
                self._is_suspended = event.status != "paused"

    def measure(self, nodes: Iterable[str]) -> None:
        """Start to measure, in the background, those of the nodes that have not been measured."""
        if self._is_suspended or self._is_closed:
            return
        for node in nodes:
            if node in self._unmeasured:
                address = self._unmeasured.pop(node)
                peer = Member(worker=node, incarnation=0, node=node, pid=0, address=address)
                self._pool.submit(self._probe, peer)

    def close(self) -> None:
        """Cancel pending bandwidth measurements and stop serving bandwidth probes."""
        self._is_closed = True
        self._pool.shutdown(wait=False, cancel_futures=True)
        self._server.close()
        if self._listener is not None:
            self._listener.close()

    def _accept(self) -> None:
        if self._listener is not None:
            self._server.arrived(self._listener)

    def _probe(self, peer: Member) -> None:
        context = self._context
        hello = Hello(
            job=context.job,
            purpose=_PURPOSE,
            generation=0,
            worker=context.node,
            incarnation=0,
            to=peer.node,
        )
        with (
            contextlib.suppress(OSError, ReknitError),
            peer_connection.connect(
                peer,
                hello,
                context.secret,
                cancelled=lambda: self._is_suspended or self._is_closed,
                tls=self._tls,
            ) as sock,
        ):
            self.measured = {**self.measured, peer.node: _measure_rate(sock)}


def _send(sock: socket.socket) -> None:
    for _ in range(_PROBE_BYTES // _CHUNK_BYTES):
        sock.sendall(bytes(_CHUNK_BYTES))


def _measure_rate(sock: socket.socket) -> float:
    chunk = memoryview(bytearray(_CHUNK_BYTES))
    # The first chunk is not timed, because it includes the peer's scheduling delay.
    peer_connection.receive_into(sock, chunk)

    start = time.monotonic()
    timed_bytes = 0
    while timed_bytes < _PROBE_BYTES - _CHUNK_BYTES:
        peer_connection.receive_into(sock, chunk)
        timed_bytes += _CHUNK_BYTES
        if time.monotonic() - start >= _PROBE_SECONDS:
            break
    return timed_bytes / (time.monotonic() - start)
