"""A worker's connections to the reduction servers of its run.

Background threads open the connections and reopen them after a failure, so a training step never
waits for a server to respond to a handshake. A server counts as failed if its connection closes or
delivers no data for `SILENCE_TIMEOUT` seconds. Each worker detects that by itself.

A *round* is one server's share of an all-reduce: the workers upload chunks, and the server returns
the sum of each chunk. An *offer* is the event with which a server announces its address to the run.
"""

from __future__ import annotations

import collections
import contextlib
import queue
import socket
import threading
import time
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from reknit.network.links.frames import Kind
from reknit.network.links.peer_authentication import Hello, Refused

from reknit._utils import log, msgpack_codec
from reknit._utils.errors import WireError
from reknit.config.child_process_env import WorkerContext
from reknit.events import Event, Member, ReductionServerJoined, ReductionServerLeft
from reknit.network.links import peer_connection, tcp
from reknit.network.links.mutual_tls import MutualTls
from reknit.network.links.peer_connection import Broken
from reknit.network.reduction import frame_io
from reknit.network.reduction.rounds import PURPOSE, Round

from .link_monitor import LinkMonitor

# Seconds without any data after which a server is considered frozen or unreachable. An idle server
# sends a keepalive frame every `rounds.KEEPALIVE` seconds.
SILENCE_TIMEOUT = 2.0
# Seconds between attempts to connect. The pause doubles after each failure.
_MIN_PAUSE = 0.02
_MAX_PAUSE = 10.0
# A connection that lasts this many seconds resets the pause, even if it has delivered no sum.
_STABLE_AFTER = _MAX_PAUSE
# The size limit of the server's first message, in bytes.
_MAX_WELCOME = 256
# The *window* limits the chunks in flight to as many as the server has returned in this time.
# Without a limit, the connections fill the queues of the network and advance at different speeds.
_WINDOW_SECONDS = 0.01
# One chunk is uploaded while the sum of the previous one returns.
_MIN_WINDOW = 2

_log = log.get("reduction")


class _Frame(NamedTuple):
    kind: Kind
    round_number: int
    chunk: int
    payload: bytes | memoryview
    preceding_sums: int = 0  # The number of sums that precede the sum of this chunk.


class ServerConnection:
    """An authenticated connection to one reduction server.

    Three threads use it. The thread of the all-reduce calls :meth:`start` and :meth:`upload`, which
    only queue frames. A sender thread writes these frames. The pool's thread receives the sums in
    :meth:`run`, and is the only writer of ``received``, ``draining`` and ``closed``.

    The threads rely on the order of their writes instead of a common lock:

    * :meth:`start` records the destinations before it queues the round, so each sum finds its own.
    * ``received`` is incremented only after the sum is in its destination.
    * :meth:`wait_for_sums` sets its target before it reads ``received``, so no wakeup is lost.

    Args:
        sock: The authenticated socket, which the caller owns.
        wake: Wakes the `LinkMonitor` that is passed to :meth:`wait_for_sums`.

    Attributes:
        id: The ID that the server has assigned to the connection.
        received: The number of sums that have been received.
        draining: Whether the server has asked its workers to disconnect.
        closed: Set when the connection has ended. After that, it writes to no buffer.
    """

    def __init__(self, sock: socket.socket, wake: Callable[[], None]) -> None:
        welcome = peer_connection.receive(sock, _MAX_WELCOME)
        self.id: int = msgpack_codec.typed(welcome.get("connection"), int)
        self.received = 0
        self._wake_at_sum_count = 0  # The value of `received` from which each sum calls `wake`.
        self.draining = False
        self.closed = threading.Event()
        self._sock = sock
        self._wake = wake
        self._sums_requested = 0  # The value of `received` once all started rounds are complete.
        # The round, the chunk and the destination of each sum that has not arrived yet.
        self._pending_sums: collections.deque[tuple[int, int, memoryview]] = collections.deque()
        # The frames for the sender thread. `None` ends that thread.
        self._outgoing: queue.SimpleQueue[_Frame | None] = queue.SimpleQueue()
        self._window_advanced = threading.Condition()
        self._recent_arrivals: collections.deque[float] = collections.deque()
        self._has_window = not tcp.has_high_latency(sock)

    def start(self, round_spec: Round, into: Sequence[memoryview]) -> int:
        """Start a round, and return the number of sums that precede it.

        `into` has one view for the sum of each chunk. If this worker is not a receiver of the
        round, each view has a length of zero.
        """
        before = self._sums_requested
        self._sums_requested += len(into)
        self._pending_sums.extend(
            (round_spec.number, chunk, view) for chunk, view in enumerate(into)
        )
        self._outgoing.put(
            _Frame(Kind.ROUND, round_spec.number, 0, msgpack_codec.encode(round_spec))
        )
        return before

    def upload(
        self, round_number: int, chunk: int, term: memoryview, *, preceding_sums: int
    ) -> None:
        """Queue a term, which is one operand of the sum of the chunk with the index `chunk`.

        The term must not change until the round has ended. It is sent once so many of the
        connection's `preceding_sums` have arrived that its chunk fits into the window.
        """
        # A path with high latency needs more data in flight than the window allows.
        if not self._has_window:
            preceding_sums = 0
        self._outgoing.put(_Frame(Kind.REDUCE, round_number, chunk, term, preceding_sums))

    def wait_for_sums(self, count: int, monitor: LinkMonitor) -> bool:
        """Wait until `count` sums have arrived in total. Return False if the connection ends."""
        self._wake_at_sum_count = count
        monitor.wait_until(lambda: self.received >= count or self.closed.is_set())
        return self.received >= count

    def close(self) -> None:
        """End the connection, and wait until it no longer writes to any buffer.

        This waits for :meth:`run`, so it must be called from a different thread.
        """
        peer_connection.shutdown(self._sock)
        self.closed.wait()

    def run(self) -> None:
        """Exchange frames until the connection fails, and raise that error."""
        sender = threading.Thread(target=self._send, name="reduction-send", daemon=True)
        try:
            sender.start()
            self._sock.settimeout(SILENCE_TIMEOUT)
            while True:
                self._receive()
        finally:
            peer_connection.shutdown(self._sock)
            self._outgoing.put(None)
            self.closed.set()
            self._notify()
            sender.join()

    def _receive(self) -> None:
        header = frame_io.receive_header(self._sock)
        if header.kind in (Kind.ALIVE, Kind.BYE):
            self.draining |= header.kind is Kind.BYE
            return
        if not self._pending_sums:
            raise WireError(f"received {header.kind.name} outside of a round")

        round_number, chunk, view = self._pending_sums.popleft()
        frame_io.receive_payload(self._sock, header, (Kind.FINAL, round_number, chunk), view)
        now = time.monotonic()
        self._recent_arrivals.append(now)
        while self._recent_arrivals[0] < now - _WINDOW_SECONDS:
            self._recent_arrivals.popleft()
        self.received += 1
        self._notify()

    def _fits_window(self, frame: _Frame) -> bool:
        window = max(_MIN_WINDOW, len(self._recent_arrivals))
        return frame.preceding_sums - self.received < window

    def _notify(self) -> None:
        with self._window_advanced:
            self._window_advanced.notify()
        if self.received >= self._wake_at_sum_count or self.closed.is_set():
            self._wake()

    def _send(self) -> None:
        try:
            while (frame := self._outgoing.get()) is not None:
                with self._window_advanced:
                    while not self._fits_window(frame) and not self.closed.is_set():
                        self._window_advanced.wait()
                frame_io.send(
                    self._sock, frame.kind, frame.round_number, frame.chunk, frame.payload
                )
                # Its payload would keep a whole buffer allocated while the connection is idle.
                del frame
        except OSError:
            peer_connection.shutdown(self._sock)


class ServerPool:
    """Keeps a connection to each reduction server that has been offered to the run.

    `on_event` starts one thread for each server that joins. That thread owns the socket, and
    reconnects until the server leaves or `close` is called. The all-reduce borrows the open
    connections from `usable`. All methods are thread-safe.
    """

    def __init__(self, context: WorkerContext) -> None:
        self._wake: Callable[[], None] = lambda: None
        self._context = context
        self._changed = threading.Condition()
        self._closed = False
        self._offers: dict[str, ReductionServerJoined] = {}
        # The name of each connection's server, oldest first.
        self._connections: dict[ServerConnection, str] = {}

    def set_wake_callback(self, wake: Callable[[], None]) -> None:
        """Call `wake` on a background thread when an awaited sum arrives or a connection ends."""
        self._wake = wake

    def on_event(self, event: Event) -> None:
        """Connect to a server that has joined, or stop reconnecting to one that has left.

        This does not block.
        """
        if not isinstance(event, ReductionServerJoined | ReductionServerLeft):
            return
        if event.run != self._context.run:
            return

        with self._changed:
            offer = self._offers.get(event.server)
            is_known = offer is not None and offer.address == event.address
            if isinstance(event, ReductionServerLeft):
                if is_known:
                    del self._offers[event.server]
            elif not is_known and not self._closed:
                self._offers[event.server] = event
                threading.Thread(
                    target=self._maintain, args=(event,), name="reduction-receive", daemon=True
                ).start()
            self._changed.notify_all()

    def usable(self) -> dict[str, ServerConnection]:
        """Return the open connection to each server that is not draining."""
        with self._changed:
            return {
                name: connection
                for connection, name in self._connections.items()
                if not (connection.draining or connection.closed.is_set())
            }

    def draining(self) -> list[ServerConnection]:
        """Return the connections whose servers wait for them to be closed."""
        with self._changed:
            return [connection for connection in self._connections if connection.draining]

    def disconnect(self, servers: Collection[str] | None = None) -> None:
        """Close the connections to the given servers, or to all of them.

        They are reopened in the background.
        """
        with self._changed:
            connections = [
                connection
                for connection, name in self._connections.items()
                if servers is None or name in servers
            ]
        for connection in connections:
            connection.close()

    def close(self) -> None:
        """Close all connections permanently."""
        with self._changed:
            self._closed = True
            self._offers.clear()
            self._changed.notify_all()
        self.disconnect()

    def _maintain(self, offer: ReductionServerJoined) -> None:
        """Keep reconnecting to a server until it has left or was replaced."""

        def is_withdrawn() -> bool:
            # Each thread serves one event object. A server that leaves and joins again gets a new
            # thread, even if the two events are equal.
            return self._offers.get(offer.server) is not offer

        pause = _MIN_PAUSE
        has_warned = False
        while not is_withdrawn():
            start = time.monotonic()
            try:
                has_delivered = self._connect_and_run(offer, is_withdrawn)
                was_useful = has_delivered or time.monotonic() - start > _STABLE_AFTER
            except (OSError, Broken, Refused, WireError) as error:
                was_useful = False
                # `Refused` is a rejected handshake. A `ConnectionRefusedError` needs no warning: it
                # means that the server has exited, which the workers report together.
                if isinstance(error, Refused | TimeoutError) and not has_warned:
                    has_warned = True
                    _log.warning(
                        "failed to connect to a reduction server",
                        server=offer.server,
                        reason=str(error),
                    )
            pause = _MIN_PAUSE if was_useful else min(2 * pause, _MAX_PAUSE)
            with self._changed:
                self._changed.wait_for(is_withdrawn, pause)

    def _connect_and_run(
        self, offer: ReductionServerJoined, is_withdrawn: Callable[[], bool]
    ) -> bool:
        """Open a connection, serve it until it ends, and return whether it delivered any sum."""
        with _connect(self._context, offer, is_withdrawn) as sock:
            # The lambda is needed because `wake` can be replaced while the connection is open.
            connection = ServerConnection(sock, lambda: self._wake())  # noqa: PLW0108
            with self._changed:
                if is_withdrawn():
                    return False
                self._connections[connection] = offer.server
            try:
                with contextlib.suppress(OSError, Broken):
                    connection.run()
            except WireError as error:
                _log.warning(
                    "rejected a frame from a reduction server",
                    server=offer.server,
                    reason=str(error),
                )
            finally:
                with self._changed:
                    del self._connections[connection]
        return connection.received > 0


def _connect(
    context: WorkerContext, offer: ReductionServerJoined, cancelled: Callable[[], bool]
) -> socket.socket:
    """Open an authenticated socket to a server."""
    peer = Member(
        worker=offer.server, incarnation=0, node=offer.server, pid=offer.pid, address=offer.address
    )
    hello = Hello(context.job, PURPOSE, 0, context.worker, context.incarnation, offer.server)
    tls = MutualTls.of(context)
    return peer_connection.connect(peer, hello, context.secret, cancelled=cancelled, tls=tls)
