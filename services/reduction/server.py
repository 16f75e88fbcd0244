"""Accepts the workers' connections, and adds the chunks that they upload.

A *round* is one all-reduce. The *terms* of a chunk are the workers' contributions to its sum. They
are added in a fixed, *canonical* order, so that the sum does not depend on when they arrive.

Each connection has a thread that waits for the description of a round and sends keepalive frames.
When all workers of a round have sent it, one more thread computes the round. That thread reads the
terms of each chunk in the canonical order, so terms that arrive early wait in the kernel's socket
buffers. The server therefore holds only a few chunks per round, and TCP's flow control slows down a
worker that is ahead of its peers.
"""

from __future__ import annotations

import dataclasses
import secrets
import select
import socket
import threading
import time
from collections.abc import Callable, Iterator

import numpy as np
from reknit.network.links.frames import Kind

from reknit._utils import log, msgpack_codec
from reknit._utils.errors import WireError
from reknit._utils.large_buffers import Buffer
from reknit.network.links import peer_connection, tcp
from reknit.network.links.listener import Listener
from reknit.network.links.mutual_tls import MutualTls
from reknit.network.links.peer_connection import Broken, SideServer
from reknit.network.reduction import frame_io
from reknit.network.reduction.block_sum import Dtype, add
from reknit.network.reduction.rounds import KEEPALIVE, MAX_ROUND, PURPOSE, Round

_MAX_WORKERS = 4096
# The time after which the kernel closes a connection whose worker is unreachable or has stopped
# reading.
_UNACKNOWLEDGED_MILLISECONDS = 4000

_log = log.get("reduction")


@dataclasses.dataclass(slots=True)
class Counters:
    """The totals of a server since it started.

    Attributes:
        rejected: The number of connections that were closed because of an invalid or stale frame.
    """

    rounds: int = 0
    chunks: int = 0
    received_bytes: int = 0
    failed_rounds: int = 0
    rejected: int = 0


@dataclasses.dataclass(frozen=True, slots=True)
class RoundReport:
    """The outcome of a round. The times are Unix times in nanoseconds."""

    round: Round
    start: int
    end: int
    error: str  # Empty if the round has succeeded, as in a span.


class _Client:
    """The connection of one worker."""

    def __init__(self, sock: socket.socket) -> None:
        # Random, so that it also differs from the IDs of earlier server processes.
        self.id = secrets.randbits(63)
        self.sock = sock
        self.host: str = sock.getpeername()[0]
        self._lock = threading.Lock()  # Serializes sends by the connection's and a round's thread.
        self._sent_at = time.monotonic()
        self._last_keepalive = Kind.ALIVE

    def wait_for_data(self, timeout: float) -> bool:
        """Return whether data can be read within the timeout."""
        if peer_connection.pending(self.sock):
            return True
        return bool(tcp.ready(self.sock, select.POLLIN, timeout))

    def send_sum(self, number: int, chunk: int, values: Buffer) -> None:
        with self._lock:
            frame_io.send(self.sock, Kind.FINAL, number, chunk, values.data)
            self._sent_at = time.monotonic()

    def keep_alive(self, kind: Kind) -> None:
        """Send a keepalive frame if the connection is idle, or the server has started to drain."""
        is_due = kind is not self._last_keepalive or time.monotonic() - self._sent_at >= KEEPALIVE
        if is_due and self._lock.acquire(blocking=False):  # Otherwise a sum is being sent.
            try:
                frame_io.send(self.sock, kind)
                self._sent_at = time.monotonic()
                self._last_keepalive = kind
            finally:
                self._lock.release()


@dataclasses.dataclass(slots=True, eq=False)
class _ActiveRound:
    """A round from its first description until it has ended.

    The round is incomplete until all of `clients` have sent its description, which `arrived`
    counts. The round's thread then has the sole right to read from their sockets. Setting
    `finished`, after a success or an abort, returns the sockets to their connections' threads.
    """

    round: Round
    clients: dict[int, _Client]
    arrived: int = 0
    finished: threading.Event = dataclasses.field(default_factory=threading.Event)

    def disconnect_workers(self) -> None:
        """Close the connections of all workers, so that none of them waits for this round."""
        for client in self.clients.values():
            peer_connection.shutdown(client.sock)


class _Rendezvous:
    """Tracks the connected workers, and collects the workers of each round. It is thread-safe.

    Either the last `arrive` or one `cancel` removes a round, and that caller becomes responsible
    for finishing it.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()  # Also guards each round's `arrived`.
        self._clients: dict[int, _Client] = {}
        # The rounds that some of their workers have not sent yet.
        self._incomplete: list[_ActiveRound] = []

    @property
    def workers(self) -> int:
        return len(self._clients)

    def add(self, client: _Client) -> None:
        with self._lock:
            self._clients[client.id] = client

    def remove(self, client: _Client) -> list[_ActiveRound]:
        """Remove a worker, and return the incomplete rounds that include it."""
        with self._lock:
            del self._clients[client.id]
            return [active for active in self._incomplete if client.id in active.clients]

    def arrive(self, client: _Client, described: Round) -> tuple[_ActiveRound, bool]:
        """Count a worker as arrived. Return its round, and whether it was the last worker."""
        with self._lock:
            active = self._find_or_create_round(client, described)
            if active.round != described:
                raise WireError(
                    f"round {described.number} differs from the round that the other workers have "
                    "sent"
                )
            active.arrived += 1
            is_last = active.arrived == len(active.clients)
            if is_last:
                self._incomplete.remove(active)
            return active, is_last

    def cancel(self, active: _ActiveRound) -> bool:
        """Remove an incomplete round. Return False if it is already complete or cancelled."""
        with self._lock:
            if active not in self._incomplete:
                return False
            self._incomplete.remove(active)
            return True

    def _find_or_create_round(self, client: _Client, described: Round) -> _ActiveRound:
        """Return the incomplete round that includes a worker. The caller must hold the lock."""
        for active in self._incomplete:
            if client.id in active.clients:
                return active

        clients = {key: self._clients[key] for key in described.connections if key in self._clients}
        # The connections of the remaining workers are closed when they send the round.
        if len(clients) < len(described.connections):
            raise WireError(
                f"round {described.number} is stale: one of its workers has disconnected"
            )
        active = _ActiveRound(described, clients)
        self._incomplete.append(active)
        return active


class ReductionServer:
    """A TCP server that adds the workers' gradients and returns the sums.

    The constructor starts listening at `address`, and all work runs on background threads. The
    owner publishes that address, and must call `close`. For a graceful shutdown, it first sets
    `draining` and waits until `workers` is 0.

    On each connection, the server first sends a connection ID. Each round then has these frames::

        worker -> server   ROUND    The description, which lists the connection IDs of all workers.
        worker -> server   REDUCE   The worker's terms of each chunk.
        server -> worker   FINAL    The sum of each chunk; empty if the worker is not a receiver.

    If a round fails, the server closes the connections of all its workers.

    Args:
        job: The name of the job.
        name: The name by which workers address this server.
        secret: The job's secret, which workers must prove to know.
        host: The address to listen on. The kernel chooses the port.
        tls: The configuration of mutual TLS, if the job uses it.
        on_round: Called on the thread of each round when that has ended.
    """

    def __init__(
        self,
        job: str,
        name: str,
        secret: str,
        host: str,
        *,
        tls: MutualTls | None = None,
        on_round: Callable[[RoundReport], None] = lambda _report: None,
    ) -> None:
        self.counters = Counters()
        # Once this is set, the server asks the workers to disconnect after their current round.
        self.draining = False
        self._on_round = on_round
        self._counters_lock = threading.Lock()
        self._rendezvous = _Rendezvous()
        self._connections = SideServer(PURPOSE, self._serve, limit=_MAX_WORKERS)
        self._listener = Listener(
            job, name, secret, host, self._on_connection, share_memory=False, tls=tls, log_all=True
        )
        self.address = self._listener.address

    @property
    def workers(self) -> int:
        """The number of connected workers."""
        return self._rendezvous.workers

    def close(self) -> None:
        """Close all connections, and wait for their threads."""
        self._listener.close()
        self._connections.close()

    def _on_connection(self) -> None:
        self._connections.arrived(self._listener)

    # ------------------------------------------------------------------- The thread of a connection

    def _serve(self, sock: socket.socket) -> None:
        """Send a worker its connection ID, and handle its rounds until the connection closes."""
        if self.draining:
            return
        # A worker may still be computing the gradients of a round that it has started.
        sock.settimeout(None)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, _UNACKNOWLEDGED_MILLISECONDS)
        client = _Client(sock)
        self._rendezvous.add(client)

        try:
            peer_connection.send(sock, {"connection": client.id})
            while True:
                self._take_part(client, self._next_round(client))
        except WireError as error:
            self._reject(client, error)
        finally:
            for active in self._rendezvous.remove(client):
                self._abort(active)

    def _keep_alive(self, client: _Client) -> None:
        kind = Kind.BYE if self.draining else Kind.ALIVE
        client.keep_alive(kind)

    def _next_round(self, client: _Client) -> Round:
        """Wait for a worker's description of its next round, and validate it."""
        self._keep_alive(client)
        while not client.wait_for_data(KEEPALIVE):
            self._keep_alive(client)

        header = frame_io.receive_header(client.sock)
        if header.kind is not Kind.ROUND:
            raise WireError(
                f"received {header.kind.name} for round {header.step}, which has not been started"
            )
        if header.length > MAX_ROUND:
            raise WireError(
                f"the description of a round has {header.length} bytes; the limit is {MAX_ROUND}"
            )

        data = memoryview(bytearray(header.length))
        frame_io.receive_payload(client.sock, header, (Kind.ROUND, header.step, 0), data)
        described: Round = msgpack_codec.decode(data, Round)
        described.check()
        if client.id not in described.connections:
            raise WireError(
                f"round {described.number} is stale: it does not include the connection that sent "
                "it"
            )
        return described

    def _take_part(self, client: _Client, described: Round) -> None:
        """Add a worker to a round, and keep its connection alive until the round has ended."""
        active, is_last = self._rendezvous.arrive(client, described)
        if is_last:
            self._start(active)
        try:
            while not active.finished.wait(KEEPALIVE):
                self._keep_alive(client)
        except OSError:
            self._abort(active)
            # The socket must stay open while the thread of the round uses it.
            active.finished.wait()
            raise

    def _start(self, active: _ActiveRound) -> None:
        try:
            threading.Thread(target=self._run, args=(active,), name="round", daemon=True).start()
        except RuntimeError as error:  # The process has reached its thread limit.
            _log.warning("failed to start a round", round=active.round.number, reason=str(error))
            active.disconnect_workers()
            self._finish(active, failed=True)

    def _abort(self, active: _ActiveRound) -> None:
        """Make a round fail. If the round has started, its thread then finishes it."""
        active.disconnect_workers()
        if self._rendezvous.cancel(active):
            self._finish(active, failed=True)

    def _reject(self, client: _Client, error: WireError) -> None:
        with self._counters_lock:
            self.counters.rejected += 1
        _log.warning(
            "rejected a frame and closed its connection", host=client.host, reason=str(error)
        )

    # ------------------------------------------------------------------------ The thread of a round

    def _run(self, active: _ActiveRound) -> None:
        """Compute a round, abort it on any error, and release the threads of its connections."""
        start = time.time_ns()
        failure = "an unexpected error occurred"
        try:
            self._reduce(active)
            failure = ""
        except (WireError, Broken, OSError) as error:
            failure = str(error)
            _log.info(
                "a round has failed; the workers will repeat it",
                round=active.round.number,
                reason=failure,
            )
        finally:
            if failure:
                active.disconnect_workers()
            self._finish(active, failed=bool(failure))
        self._on_round(RoundReport(active.round, start, time.time_ns(), failure))

    @np.errstate(invalid="ignore", over="ignore")  # Nonfinite values are reduced like others.
    def _reduce(self, active: _ActiveRound) -> None:
        described = active.round
        receivers = set(active.round.receivers)
        for chunk, (dtype, size) in enumerate(described.chunks):
            total = described.blocks.sum(
                self._receive_terms(active, chunk, size), _add_in_place(dtype)
            )
            for key, client in active.clients.items():
                if key in receivers:
                    client.send_sum(described.number, chunk, total)
                else:
                    client.send_sum(described.number, chunk, total[:0])  # Only an acknowledgment.

    def _receive_terms(
        self, active: _ActiveRound, chunk: int, size: int
    ) -> Iterator[tuple[range, Buffer]]:
        for term in active.round.terms:
            client = active.clients[term.connection]
            values = np.empty(size, np.uint8)
            try:
                header = frame_io.receive_header(client.sock)
                frame_io.receive_payload(
                    client.sock, header, (Kind.REDUCE, active.round.number, chunk), values.data
                )
            except WireError as error:
                self._reject(client, error)
                raise
            yield term.slots, values

    def _finish(self, active: _ActiveRound, *, failed: bool) -> None:
        """Count a round, and return its sockets to the threads of their connections."""
        self._count(active.round, failed=failed)
        active.finished.set()

    def _count(self, described: Round, *, failed: bool) -> None:
        size = sum(size for _, size in described.chunks)
        counters = self.counters
        with self._counters_lock:
            if failed:
                counters.failed_rounds += 1
            else:
                counters.rounds += 1
                counters.chunks += len(described.chunks)
                counters.received_bytes += size * len(described.terms)


def _add_in_place(dtype: Dtype) -> Callable[[Buffer, Buffer, object], Buffer]:
    return lambda left, right, _target: add(dtype, left, right, left)
