"""The listening socket of a worker, agent or server, which authenticates and queues clients.

A connection for a future membership generation stays queued, because its client may have received
the membership change first. Connections for past generations are rejected. Each handshake runs on
its own thread, so that a slow or malicious client does not delay other clients.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import socket
import threading
import time
from collections.abc import Callable
from typing import NamedTuple

from reknit._utils import log
from reknit.config.address import join
from reknit.config.address_family import family_of

from . import peer_authentication
from .mutual_tls import MutualTls
from .peer_authentication import Hello, Refused
from .shared_memory import HandoffSocket, Incoming
from .tcp import choose_congestion_control

HELLO_SECONDS = 5.0
_ACCEPT_RETRY_SECONDS = 0.05  # An error can persist, such as a lack of file descriptors.
_MAX_PENDING = 64  # Limits the concurrent handshakes, each of which needs a thread.
_MAX_REFUSALS = 32  # The number of recent rejections that are kept for diagnostics.
_LOG_INTERVAL = 60.0  # Seconds during which the same rejection is not logged again.
_MAX_LOGGED = 16  # The most distinct rejections that are logged in that interval.

_log = log.get("links")


@dataclasses.dataclass(frozen=True, slots=True)
class Accepted:
    """An authenticated connection, with the shared-memory segment of a client on this host."""

    sock: socket.socket
    segment: Incoming | None

    def close(self) -> None:
        """Close the socket and the segment."""
        self.sock.close()
        if self.segment is not None:
            self.segment.close()


class _RingKey(NamedTuple):
    generation: int
    worker: str


class _PeerConnection(NamedTuple):
    hello: Hello
    sock: socket.socket


class Listener:
    """Accepts and authenticates the incoming connections of a worker, agent or server.

    The constructor starts the accepting thread. A connection is in `_pending` during its handshake.
    It then moves to `_ring_links` if it is a ring link, or else to `_peer_connections`. `take` and
    `take_any` transfer its ownership to the caller. `_lock` protects all three collections.
    """

    def __init__(
        self,
        job: str,
        worker: str,
        secret: str,
        host: str,  # The address to bind. The kernel chooses the port.
        # Called on the handshake's thread after each successful handshake.
        on_arrival: Callable[[], None],
        *,
        # Whether to accept shared memory from ring neighbors on this host.
        share_memory: bool = True,
        tls: MutualTls | None = None,
        # Whether to log every failed handshake, and not only rejected TLS credentials.
        log_all: bool = False,
    ) -> None:
        self._sock = socket.socket(family_of(host), socket.SOCK_STREAM)
        self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._sock.bind((host, 0))
        self._sock.listen(128)
        self.address = join(host, self._sock.getsockname()[1])
        self.refusals: list[str] = []
        self._job = job
        self._worker = worker
        self._secret = secret
        self._on_arrival = on_arrival
        self._oldest_generation = 0
        self._handoff = HandoffSocket() if share_memory else None
        self._ring_links: dict[_RingKey, Accepted] = {}
        self._peer_connections: list[_PeerConnection] = []
        self._lock = threading.Lock()
        self._closed = False
        self._tls = tls
        self._log_all = log_all
        # The client's host for each handshake in progress, oldest first.
        self._pending: dict[socket.socket, str] = {}
        # The time at which each recent (host, reason) pair was logged.
        self._logged: dict[tuple[str, str], float] = {}
        self._thread = threading.Thread(target=self._accept, name="ring-listen", daemon=True)
        self._thread.start()

    def _accept(self) -> None:
        while not self._closed:
            try:
                sock, (host, *_) = self._sock.accept()
            except OSError:
                if not self._closed:
                    time.sleep(_ACCEPT_RETRY_SECONDS)
                continue
            with self._lock:
                self._pending[sock] = host
                if len(self._pending) > _MAX_PENDING:
                    self._drop_one()
            try:
                threading.Thread(
                    target=self._handshake, args=(sock, host), name="ring-hello", daemon=True
                ).start()
            except RuntimeError as error:  # The process has reached its thread limit.
                self._log_rejection(host, error)
                with self._lock:
                    self._pending.pop(sock, None)
                sock.close()

    def _drop_one(self) -> None:
        """Abort the oldest handshake of the busiest host, so that it cannot block other hosts."""
        handshakes_by_host = collections.Counter(self._pending.values())
        busiest_host, _count = handshakes_by_host.most_common(1)[0]
        oldest = next(sock for sock, host in self._pending.items() if host == busiest_host)
        del self._pending[oldest]
        with contextlib.suppress(OSError):
            oldest.shutdown(socket.SHUT_RDWR)

    def _authenticate(self, sock: socket.socket, host: str) -> socket.socket:
        """Perform the TLS handshake if the cluster is secured."""
        if self._tls is None:
            return sock
        try:
            return self._tls.accept(sock)
        except Refused as error:
            self._log_rejection(host, error)
            raise

    def _log_rejection(self, host: str, error: Exception) -> None:
        """Log a rejected connection, at a limited rate."""
        now = time.monotonic()
        rejection = (host, str(error))
        with self._lock:
            self._logged = {
                logged: at for logged, at in self._logged.items() if now - at < _LOG_INTERVAL
            }
            if rejection in self._logged or len(self._logged) >= _MAX_LOGGED:
                return
            self._logged[rejection] = now
        _log.warning("connection refused", host=host, reason=str(error))

    def _handshake(self, accepted: socket.socket, host: str) -> None:
        """Authenticate a client on a dedicated thread, and queue or close its connection."""
        sock = accepted
        try:
            choose_congestion_control(sock)
            sock.settimeout(HELLO_SECONDS)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock = self._authenticate(sock, host)
            hello, segment = peer_authentication.accept(
                sock,
                self._job,
                self._worker,
                self._secret,
                self._oldest_generation,
                handoff=self._handoff,
            )
        except (Refused, OSError) as error:
            with self._lock:
                self.refusals = [*self.refusals, str(error)][-_MAX_REFUSALS:]
            if self._log_all:
                self._log_rejection(host, error)
            # `_drop_one` must not shut down a descriptor that was closed and reused.
            with self._lock:
                sock.close()
            return
        finally:
            with self._lock:
                self._pending.pop(accepted, None)
        self._enqueue(hello, Accepted(sock, segment))

    def _enqueue(self, hello: Hello, arrived: Accepted) -> None:
        """Queue a connection unless it is stale. A repeated ring connection replaces the first."""
        with self._lock:
            if self._closed or hello.generation < self._oldest_generation:
                arrived.close()
                return
            replaced = None
            if hello.purpose == "ring":
                key = _RingKey(hello.generation, hello.worker)
                replaced = self._ring_links.pop(key, None)
                self._ring_links[key] = arrived
            else:
                self._peer_connections.append(_PeerConnection(hello, arrived.sock))

        if replaced is not None:
            replaced.close()
        self._on_arrival()

    def take(self, generation: int, worker: str) -> Accepted | None:
        """Return the ring connection from the given worker, or None if it has not connected."""
        with self._lock:
            return self._ring_links.pop(_RingKey(generation, worker), None)

    def take_any(self, purpose: str) -> tuple[Hello, socket.socket] | None:
        """Return the oldest connection for a purpose such as state transfer, or None."""
        with self._lock:
            for connection in self._peer_connections:
                if connection.hello.purpose == purpose:
                    self._peer_connections.remove(connection)
                    return connection
        return None

    def forget_before(self, generation: int) -> None:
        """Close the waiting connections of earlier generations, and reject them from now on."""
        with self._lock:
            self._oldest_generation = max(self._oldest_generation, generation)
            for key in list(self._ring_links):
                if key.generation < self._oldest_generation:
                    self._ring_links.pop(key).close()
            for connection in list(self._peer_connections):
                if connection.hello.generation < self._oldest_generation:
                    self._peer_connections.remove(connection)
                    connection.sock.close()

    def close(self) -> None:
        """Stop listening, and close all accepted connections that are still waiting to be used."""
        self._closed = True
        with contextlib.suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)
        self._sock.close()
        self._thread.join()
        with self._lock:
            for arrived in self._ring_links.values():
                arrived.close()
            for _, sock in self._peer_connections:
                sock.close()
            self._ring_links.clear()
            self._peer_connections.clear()
        if self._handoff is not None:
            self._handoff.close()
