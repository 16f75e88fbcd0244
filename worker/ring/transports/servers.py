"""Adds the gradients on reduction servers. See docs/design/ring.md.

Background threads connect to the servers, so a step never waits for that. The members then
*negotiate*: they all-gather their connections, from which each of them selects the same servers.
The negotiation and the trailer use the ring's own links, so a failed server never breaks the ring.
The members add its chunks again in the same sum.

Neighbors on one node combine their terms and share one download. With A and B on one node:

    upload      A -> B -> servers
    download    servers -> A -> B
"""

from __future__ import annotations

import collections
import contextlib
import itertools
import queue
import socket
import threading
import time
from collections.abc import Callable, Sequence, Set
from typing import NamedTuple

import numpy as np

from reknit import telemetry
from reknit._utils import log, msgpack_codec
from reknit._utils.backoff import pauses
from reknit._utils.errors import WireError
from reknit._utils.formatting import format_count
from reknit.config.child_process_env import WorkerContext
from reknit.events import (
    Event,
    ReductionSelected,
    ReductionServerJoined,
    ReductionServerLeft,
)
from reknit.network.links import peer_connection
from reknit.network.links.listener import Identity, connect
from reknit.network.links.peer_connection import Broken, Refused
from reknit.network.links.ring_links import RingLinks
from reknit.network.reduction import protocol
from reknit.network.reduction.block_sum import Blocks
from reknit.network.reduction.protocol import Round
from reknit.worker.ring.gradients.layout import Section, Sum

from . import tcp
from .digests import Digest

# Seconds without any data after which a server is considered frozen or unreachable.
SILENCE_TIMEOUT = 2.0
_POLL_INTERVAL = 0.05  # Seconds between checks whether the ring has broken.
# Seconds between attempts to connect. The pause doubles after each failure.
_MIN_PAUSE = 0.02
_MAX_PAUSE = 10.0
# The first sum returns only after the first chunk was uploaded, so a share needs many chunks.
_CHUNKS_PER_SERVER = 32
# Smaller chunks cost too much CPU time. With a larger minimum, the chunks in flight fill the queues
# of a slow link.
_MIN_CHUNK = 32 << 10
# The *window* limits the chunks in flight to as many as the server has returned in this time.
# Without a limit, the connections fill the queues of the network and advance at different speeds.
_WINDOW_SECONDS = 0.01
_MIN_WINDOW = 2  # One chunk is uploaded while the sum of the previous one returns.
_log = log.get("reduction")


class Offer(NamedTuple):
    """A member's part in a negotiation."""

    node: str
    servers: dict[str, int]  # The ID of its connection to each server.
    has_seen_servers: bool = False


class Role(NamedTuple):
    """A member's part in a transfer. Each range is a term."""

    incoming: Sequence[range]  # It receives these from the previous member on its node.
    uploads: Sequence[range]
    outgoing: Sequence[range]  # It sends these to the next member on its node.
    downloads: bool  # Whether the sums come from the servers, and not from the previous member.
    forwards: bool  # Whether the next member receives the sums from this one.


def choose(offers: Sequence[Offer]) -> tuple[tuple[str, ...], str]:
    """Select the common servers if they number more than half of the nodes, and give the reason.

    A link of the ring carries the gradients twice, and that of a server `nodes / servers` times.
    """
    servers = tuple(sorted(set.intersection(*(set(offer.servers) for offer in offers))))
    if not servers:
        return (), "no reduction server is connected to all workers"
    if len(offers) == 1:
        return (), "a single worker exchanges no gradients"
    nodes = len({offer.node for offer in offers})
    needed = nodes // 2 + 1
    reason = (
        f"a job on {format_count(nodes, 'node')} needs at least {format_count(needed, 'server')}, "
        f"and this one has {len(servers)}"
    )
    return servers if len(servers) >= needed else (), reason


def assign_roles(offers: Sequence[Offer], ranges: Sequence[range], blocks: Blocks) -> list[Role]:
    """Combine the slots of each node into the fewest terms, which their last owners upload."""
    bounds = [0, *itertools.accumulate(map(len, ranges))]
    roles = []
    incoming: Sequence[range] = ()
    for _, group in itertools.groupby(range(len(offers)), lambda rank: offers[rank].node):
        ranks = list(group)
        terms = blocks.split(range(bounds[ranks[0]], bounds[ranks[-1] + 1]))
        for rank in ranks:
            end = bounds[rank + 1]
            uploads = [term for term in terms if bounds[rank] < term.stop <= end]
            unfinished_from = next((term.start for term in terms if end in term), end)
            outgoing = blocks.split(range(unfinished_from, end))
            roles.append(Role(incoming, uploads, outgoing, rank == ranks[0], rank != ranks[-1]))
            incoming = outgoing
    return roles


class Connection:
    """A connection to a server, with one thread that sends and one that receives.

    A round can start only after all sums of the previous round have arrived.
    """

    def __init__(self, server: str, sock: socket.socket) -> None:
        self.server = server
        self.id = protocol.receive_header(sock).number
        self.received = 0  # The number of sums of the latest round that are in their destinations.
        self.is_draining = False
        # The kind, chunk and payload of each frame to send. None ends the sending thread.
        self.outgoing: queue.SimpleQueue[tuple[bytes, int, bytes | memoryview] | None] = (
            queue.SimpleQueue()
        )
        self._sock = sock
        self._closed = threading.Event()
        self._destinations: collections.deque[memoryview] = collections.deque()
        self.recent_arrivals: collections.deque[float] = collections.deque()
        self._advanced = threading.Condition()

    def start(self, described: Round, destinations: Sequence[memoryview]) -> None:
        """Start a round. The destinations are empty if this worker is not one of its receivers."""
        self.received = 0
        self._destinations.extend(destinations)
        self.outgoing.put((protocol.ROUND, 0, msgpack_codec.encode(described)))

    def wait_for_sums(self, count: int, timeout: float | None = None) -> bool:
        """Wait until `count` sums have arrived or the connection ends. A timeout returns False."""
        with self._advanced:
            return self._advanced.wait_for(
                lambda: self.received >= count or self._closed.is_set(), timeout
            )

    def close(self) -> None:
        """End `run`, and wait until it no longer writes to any destination."""
        peer_connection.shutdown(self._sock)
        self._closed.wait()

    def run(self, on_draining: Callable[[], None]) -> None:
        """Exchange frames until the connection fails, and raise that error."""
        sender = threading.Thread(target=self._send, name="reduction-send", daemon=True)
        try:
            sender.start()
            while True:
                header = protocol.receive_header(self._sock)
                if header.kind == protocol.BYE:
                    self.is_draining = True
                    on_draining()
                elif header.kind != protocol.ALIVE:
                    self._receive_sum(header)
        finally:
            peer_connection.shutdown(self._sock)
            self.outgoing.put(None)
            with self._advanced:
                self._closed.set()
                self._advanced.notify_all()
            sender.join()

    def _receive_sum(self, header: protocol.Header) -> None:
        if not self._destinations:
            raise WireError(f"received {header} outside of a round")
        into = self._destinations.popleft()
        protocol.receive_payload(self._sock, header, protocol.SUM, self.received, into)
        now = time.monotonic()
        self.recent_arrivals.append(now)
        while self.recent_arrivals[0] < now - _WINDOW_SECONDS:
            self.recent_arrivals.popleft()
        with self._advanced:
            self.received += 1
            self._advanced.notify_all()

    def _send(self) -> None:
        # A path with high latency needs more data in flight than the window allows.
        has_window = not peer_connection.has_high_latency(self._sock)
        try:
            for kind, chunk, payload in iter(self.outgoing.get, None):
                if has_window:
                    window = max(_MIN_WINDOW, len(self.recent_arrivals))
                    self.wait_for_sums(chunk + 1 - window)
                protocol.send(self._sock, kind, chunk, payload)
                del payload  # It would keep a whole buffer allocated while the connection is idle.
        except OSError:
            peer_connection.shutdown(self._sock)


class ServerTransport:
    """A worker's connections to the servers of its run, and the ring's selection among them.

    Attributes:
        needs_negotiation: Whether the connections have changed since the latest negotiation.
        selected: The connections to the servers that all members use, in the same order.
    """

    def __init__(self, context: WorkerContext, post: Callable[[ReductionSelected], None]) -> None:
        self.needs_negotiation = False
        self.selected: list[Connection] = []
        self.connections: list[Connection] = []  # Oldest first. Iterate only over a copy.
        self._context = context
        self._post = post
        self._offers: list[Offer] = []
        self._choice: tuple[tuple[str, ...], str] | None = None
        # The address of each server, and the event that ends the attempts to connect to it.
        self._known: dict[str, tuple[str, threading.Event]] = {}
        self._is_closed = False
        self._lock = threading.Lock()  # It ensures that no connection is added after `close`.

    def negotiate(self, links: RingLinks, failed: Set[str] = frozenset()) -> None:
        """Select the servers together with all members, except for those that have `failed`."""
        self.needs_negotiation = False
        usable = {}
        # The preceding vote or fold proves that no member is still receiving sums, so closing a
        # connection cannot abort a round.
        for connection in self.connections.copy():
            if connection.is_draining or connection.server in failed:
                connection.close()
            else:
                usable[connection.server] = connection
        ids = {server: connection.id for server, connection in usable.items()}
        self._offers = links.all_gather(
            Offer, Offer(self._context.node, ids, bool(ids or self._choice))
        )
        servers, reason = choose(self._offers)
        self.selected = [usable[server] for server in servers]
        if (servers, reason) != self._choice and any(
            offer.has_seen_servers for offer in self._offers
        ):
            self._choice = servers, reason
            if links.rank == 0:
                self._post(ReductionSelected(run=self._context.run, servers=servers, reason=reason))
                attributes = {"servers": ",".join(servers), "reason": reason}
                telemetry.Root("reduction.selected", attributes=attributes).end()

    def ordered_sum(self, links: RingLinks, work: Sum, digest: Digest) -> int:
        """Fill the total through the `selected` servers, or over the links if too few remain."""
        share = work.shape.gradient_bytes // len(self.selected)
        multiple = max(1, share // (_CHUNKS_PER_SERVER * _MIN_CHUNK))
        size = min(multiple * _MIN_CHUNK, protocol.MAX_CHUNK)
        missing = [chunk for chunk in tcp.chunks(work.shape, size) if chunk.gradients]
        failed = frozenset[str]()
        try:
            while self.selected and (lost := self._transfer(links, work, missing)):
                assigned = zip(missing, itertools.cycle(self.selected))
                missing = [chunk for chunk, connection in assigned if connection.server in lost]
                failed |= lost  # A server that fails and reconnects must not delay the sum forever.
                self.negotiate(links, failed)
        except BaseException:
            for connection in self.selected:  # Otherwise a server could still write to the total.
                connection.close()
            raise
        done = work.shape.gradient_bytes if self.selected else 0
        digest.update(work.total.buffer.data[:done])
        return tcp.ordered_sum(links, work, digest, done)

    @np.errstate(invalid="ignore", over="ignore")  # Nonfinite values are added like others.
    def _transfer(self, links: RingLinks, work: Sum, chunks: Sequence[Section]) -> frozenset[str]:
        """Assign the chunks to the servers in turn, and return those that failed for any member."""
        roles = assign_roles(self._offers, work.ranges, work.blocks)
        role = roles[links.rank]
        connections = self.selected[: len(chunks)]
        sums = [work.total.buffer[chunk.start : chunk.end].data for chunk in chunks]
        expected: dict[Connection, int] = {}
        if role.uploads or role.downloads:
            for first, connection in enumerate(connections):
                share = slice(first, None, len(connections))
                destinations = [view if role.downloads else view[:0] for view in sums[share]]
                connection.start(
                    self._describe(connection.server, work, roles, chunks[share]), destinations
                )
                expected[connection] = len(destinations)

        for index, chunk in enumerate(chunks):
            number, turn = divmod(index, len(connections))
            terms = [(slots, np.frombuffer(links.receive(), np.uint8)) for slots in role.incoming]
            terms += [(term.slots, term.read(chunk.start, chunk.end)) for term in work.terms]
            for slots in (*role.uploads, *role.outgoing):
                parts = [(part, values) for part, values in terms if part.start in slots]
                combined = work.blocks.sum_bytes(chunk.dtype, parts).data
                if slots in role.uploads:
                    connections[turn].outgoing.put((protocol.TERM, number, combined))
                else:
                    links.send(combined)
                    links.flush()

        # For a missing sum, the node passes on stale bytes, which the next attempt replaces.
        for index, view in enumerate(sums):
            number, turn = divmod(index, len(connections))
            if not role.downloads:
                view[:] = links.receive()
            elif role.forwards:
                _has_delivered(links, connections[turn], number + 1)
            if role.forwards:
                links.send(view)
                links.flush()

        lost = frozenset(
            connection.server
            for connection, count in expected.items()
            if not _has_delivered(links, connection, count)
        )
        return links.fold(frozenset[str], lambda earlier: lost.union(earlier or ()))

    def _describe(
        self, server: str, work: Sum, roles: Sequence[Role], chunks: Sequence[Section]
    ) -> Round:
        members = {
            offer.servers[server]: role for offer, role in zip(self._offers, roles, strict=True)
        }
        return Round(
            work.step,
            work.blocks.size,
            terms=[(key, len(slots)) for key, role in members.items() for slots in role.uploads],
            receivers=[key for key, role in members.items() if role.downloads],
            chunks=[(chunk.dtype, chunk.end - chunk.start) for chunk in chunks],
        )

    def on_event(self, event: Event) -> None:
        """Connect to a server that has joined, or stop reconnecting to one that has left."""
        if not isinstance(event, ReductionServerJoined | ReductionServerLeft):
            return
        with self._lock:
            if event.run != self._context.run or self._is_closed:
                return
            address, withdrawn = self._known.get(event.server, ("", threading.Event()))
            if isinstance(event, ReductionServerLeft):
                if event.address == address:
                    withdrawn.set()
            elif event.address != address or withdrawn.is_set():
                withdrawn.set()
                withdrawn = threading.Event()
                self._known[event.server] = event.address, withdrawn
                threading.Thread(
                    target=self._maintain,
                    args=(event, withdrawn),
                    name="reduction-receive",
                    daemon=True,
                ).start()

    def close(self) -> None:
        """Close all connections permanently."""
        with self._lock:
            self._is_closed = True
            for _, withdrawn in self._known.values():
                withdrawn.set()
        for connection in self.connections.copy():
            connection.close()

    def _maintain(self, joined: ReductionServerJoined, withdrawn: threading.Event) -> None:
        """Keep reconnecting to a server until it has left or was replaced."""
        identity = Identity.of(self._context, self._context.worker)
        server = joined.server
        backoff = pauses(2 * _MIN_PAUSE, _MAX_PAUSE)
        has_warned = False
        while not withdrawn.is_set():
            try:
                with connect(identity, server, joined.address, protocol.PURPOSE) as sock:
                    sock.settimeout(SILENCE_TIMEOUT)
                    if self._serve(Connection(server, sock)):
                        backoff = pauses(_MIN_PAUSE, _MAX_PAUSE)
            except WireError as error:
                _log.warning(
                    "rejected a frame from a reduction server", server=server, reason=str(error)
                )
            except (Refused, TimeoutError) as error:
                if not has_warned:
                    _log.warning(
                        "failed to connect to a reduction server", server=server, reason=str(error)
                    )
                has_warned = True
            except (OSError, Broken):
                pass  # The server has exited, which the members report together.
            withdrawn.wait(next(backoff))

    def _serve(self, connection: Connection) -> bool:
        """Offer a connection until it ends. Return whether it delivered a sum or lasted long."""
        start = time.monotonic()
        with self._lock:
            if self._is_closed:
                return False
            self.connections.append(connection)
        self._on_change()
        try:
            with contextlib.suppress(OSError, Broken):
                connection.run(self._on_change)
        finally:
            self.connections.remove(connection)
            self._on_change()
        return bool(connection.recent_arrivals) or time.monotonic() - start > _MAX_PAUSE

    def _on_change(self) -> None:
        self.needs_negotiation = True


def _has_delivered(links: RingLinks, connection: Connection, count: int) -> bool:
    """Wait for the first sums of a round, unless the server fails or the ring breaks."""
    while not connection.wait_for_sums(count, _POLL_INTERVAL):
        links.check()
    return connection.received >= count
