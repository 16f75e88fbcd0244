"""The worker's one listening socket: accepts, checks the hello, keeps the connection until somebody asks for it.

A connection of a *later* generation than we know of is kept: its dialer heard of the new world first. Connections of
past generations are refused and closed. Each hello has a short thread of its own: garbage on the port delays nobody.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import socket
import threading
import time
from collections.abc import Callable

from reknit.config.discovery.address import join
from reknit.config.discovery.address_family import family_of
from reknit.runtime import log

from . import peer_authentication
from .long_path import choose_congestion_control
from .mutual_tls import MutualTls
from .peer_authentication import Hello, Refused
from .shared_memory import Incoming
from .shared_memory_setup import Door

HELLO_SECONDS = 5.0
_MAX_PENDING = 64
_SAY_AGAIN = 60.0  # seconds in which a refusal is not logged again
_SAY_MOST = 16  # different ones in that time

_log = log.get("links")


@dataclasses.dataclass(frozen=True, slots=True)
class Accepted:
    """A connection after its hello, and the lane that came with it if its dialer is on this host."""

    sock: socket.socket
    lane: Incoming | None

    def close(self) -> None:
        """Free both."""
        self.sock.close()
        if self.lane is not None:
            self.lane.close()


class Listener:
    """Accepts ring, state and feed connections for one worker."""

    def __init__(
        self,
        job: str,
        worker: str,
        secret: str,
        host: str,  # address to bind; the port is the kernel's choice
        on_arrival: Callable[[], None],  # called (on a hello thread) whenever a connection has been accepted
        *,
        lanes: bool = True,  # take lanes from ring neighbours on this host
        tls: MutualTls | None = None,
    ) -> None:
        self._sock = socket.socket(family_of(host), socket.SOCK_STREAM)
        self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._sock.bind((host, 0))
        self._sock.listen(128)
        self.address = join(host, self._sock.getsockname()[1])
        self.refusals: list[str] = []
        self._identity = (job, worker, secret)
        self._on_arrival = on_arrival
        self._oldest = 0
        self.lanes = lanes
        self._door = Door() if lanes else None
        self._waiting: dict[tuple[str, int, str], Accepted] = {}
        self._calls: list[tuple[Hello, socket.socket]] = []
        self._lock = threading.Lock()
        self._closed = False
        self._tls = tls
        self._pending: dict[socket.socket, str] = {}  # connections in their hello -> their host, the oldest first
        self._said: dict[tuple[str, str], float] = {}
        self._thread = threading.Thread(target=self._accept, name="ring-listen", daemon=True)
        self._thread.start()

    def _accept(self) -> None:
        while not self._closed:
            try:
                sock, (host, *_) = self._sock.accept()
            except OSError:
                continue
            with self._lock:
                self._pending[sock] = host
                if len(self._pending) > _MAX_PENDING:
                    self._drop_one()
            threading.Thread(target=self._greet, args=(sock, host), name="ring-hello", daemon=True).start()

    def _drop_one(self) -> None:
        """End the oldest hello of the host that has most: who holds connections open must not keep peers out."""
        ((most, _),) = collections.Counter(self._pending.values()).most_common(1)
        oldest = next(sock for sock, host in self._pending.items() if host == most)
        del self._pending[oldest]
        with contextlib.suppress(OSError):
            oldest.shutdown(socket.SHUT_RDWR)

    def _authenticate(self, sock: socket.socket, host: str) -> socket.socket:
        """Have the dialer show its key, where there are keys."""
        try:
            return sock if self._tls is None else self._tls.accept(sock)
        except Refused as error:
            now, what = time.monotonic(), (host, str(error))
            with self._lock:
                self._said = {said: at for said, at in self._said.items() if now - at < _SAY_AGAIN}
                if what in self._said or len(self._said) >= _SAY_MOST:
                    raise
                self._said[what] = now
            _log.warning("connection refused", host=host, reason=str(error))
            raise

    def _greet(self, accepted: socket.socket, host: str) -> None:
        sock = accepted
        job, worker, secret = self._identity
        try:
            choose_congestion_control(sock)
            sock.settimeout(HELLO_SECONDS)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock = self._authenticate(sock, host)
            claim, lane = peer_authentication.accept(sock, job, worker, secret, self._oldest, door=self._door)
        except (Refused, OSError) as error:
            self.refusals = [*self.refusals[-31:], str(error)]
            with self._lock:  # not while it is being shut down: its number may be another's by then
                sock.close()
            return
        finally:
            with self._lock:
                self._pending.pop(accepted, None)
        arrived = Accepted(sock, lane)
        with self._lock:
            if self._closed or claim.generation < self._oldest:
                arrived.close()
                return
            old = None
            if claim.purpose == "ring":
                old = self._waiting.pop((claim.purpose, claim.generation, claim.worker), None)
                self._waiting[claim.purpose, claim.generation, claim.worker] = arrived
            else:
                self._calls.append((claim, sock))
        if old is not None:
            old.close()
        self._on_arrival()

    def take(self, purpose: str, generation: int, worker: str) -> Accepted | None:
        """Take an accepted connection, or None if it is not there (yet)."""
        with self._lock:
            return self._waiting.pop((purpose, generation, worker), None)

    def take_any(self, purpose: str) -> tuple[Hello, socket.socket] | None:
        """Take the oldest accepted connection of a purpose beside the ring."""
        with self._lock:
            for call in self._calls:
                if call[0].purpose == purpose:
                    self._calls.remove(call)
                    return call
        return None

    def forget_before(self, generation: int) -> None:
        """From now on refuse generations older than this and close what waits of them."""
        with self._lock:
            self._oldest = max(self._oldest, generation)
            for key in [k for k in self._waiting if k[1] < self._oldest]:
                self._waiting.pop(key).close()
            for call in [c for c in self._calls if c[0].generation < self._oldest]:
                self._calls.remove(call)
                call[1].close()

    def close(self) -> None:
        """Stop listening and close everything that waits."""
        self._closed = True
        with contextlib.suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)
        self._sock.close()
        self._thread.join()
        with self._lock:
            for arrived in self._waiting.values():
                arrived.close()
            for _, sock in self._calls:
                sock.close()
            self._waiting.clear()
            self._calls.clear()
        if self._door is not None:
            self._door.close()
