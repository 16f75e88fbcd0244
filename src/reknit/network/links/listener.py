"""Opens and accepts connections, on which both ends prove that they know the job's secret.

The proofs are bound to the job, the generation, both names and the purpose of the connection:

    client -> {hello, nonce}
    server -> {nonce, proof = HMAC(secret, "server" | hello | client nonce)}  or {refused: reason}
    client -> {proof = HMAC(secret, "client" | hello | server nonce)}
    server -> {}                                                              or {refused: reason}

These messages follow the TLS handshake, where `MutualTls` requires one.
"""

from __future__ import annotations

import contextlib
import hmac
import secrets
import socket
import statistics
import threading
import time
from collections.abc import Callable
from typing import NamedTuple

from reknit._utils import log, msgpack_codec
from reknit.config.child_process_env import RunContext, WorkerContext
from reknit.config.hosts import join, split
from reknit.config.sockets import family_of

from .mutual_tls import MutualTls
from .peer_connection import (
    IDLE_TIMEOUT,
    Broken,
    Hello,
    Refused,
    configure,
    greet,
    receive_greeting,
    send,
    shutdown,
)

RING = "ring"  # The purpose of a link between ring neighbors.

# Each end fills a jumbo frame, so a path that loses large packets (a wrong MTU) fails to connect.
_PADDING = bytes(9000)
_ACCEPT_RETRY_SECONDS = 0.05  # An error can persist, such as a lack of file descriptors.
_MAX_PENDING = 64  # Limits the clients that are authenticating, each of which needs a thread.
_LOG_INTERVAL = 60.0  # Seconds during which the same rejection is not logged again.
_MAX_LOGGED = 16  # The most distinct rejections that are logged in that interval.


class Identity(NamedTuple):
    """The name and the credentials of a worker, an agent or a reduction server."""

    job: str
    name: str
    secret: str
    host: str = "127.0.0.1"  # The address that its listener binds.
    tls: MutualTls | None = None

    @classmethod
    def of(cls, context: RunContext, name: str) -> Identity:
        """Return the identity of one of a run's workers or nodes."""
        return cls(context.job, name, context.secret, context.host, MutualTls.of(context))


def connect(identity: Identity, to: str, address: str, purpose: str) -> socket.socket:
    """Connect to the listener of `to`, and authenticate. Raises `OSError` or `Refused`."""
    sock = socket.create_connection(split(address), IDLE_TIMEOUT)
    hello = Hello(identity.job, purpose, 0, identity.name, 0, to)
    return authenticate(sock, identity, hello, IDLE_TIMEOUT)


def authenticate(
    sock: socket.socket, identity: Identity, hello: Hello, timeout: float
) -> socket.socket:
    """Authenticate as a client, and return the socket that replaces `sock`. A failure closes it."""
    try:
        configure(sock, timeout)
        if identity.tls and identity.tls.is_required(sock.getpeername()):
            sock = identity.tls.connect(sock)
        nonce = secrets.token_bytes()
        reply = greet(sock, hello=hello, nonce=nonce, padding=_PADDING)
        if not hmac.compare_digest(reply.proof, _proof(identity.secret, "server", hello, nonce)):
            raise Refused(f"{hello.to} does not know the secret of job {hello.job!r}")
        greet(sock, proof=_proof(identity.secret, "client", hello, reply.nonce))
    except BaseException:
        sock.close()
        raise
    return sock


def verify(sock: socket.socket, identity: Identity, generation: int) -> Hello:
    """Perform the server's side of `authenticate`, and return the client's proven claim."""
    job, name, secret, *_ = identity
    greeting = receive_greeting(sock)
    hello = greeting.hello
    if hello is None:
        raise Refused("invalid hello: the client did not identify itself")
    if hello.job != job:
        raise Refused(f"this worker belongs to job {job!r}, not {hello.job!r}")
    if hello.to != name:
        raise Refused(f"the connection was meant for {hello.to!r}, but reached {name!r}")
    if hello.purpose == RING and hello.generation < generation:
        raise Refused(
            f"generation {hello.generation} is stale; the current generation is {generation}"
        )
    nonce = secrets.token_bytes()
    proof = _proof(secret, "server", hello, greeting.nonce)
    send(sock, {"nonce": nonce, "proof": proof, "padding": _PADDING})
    proof = receive_greeting(sock).proof
    if not hmac.compare_digest(proof, _proof(secret, "client", hello, nonce)):
        raise Refused(f"{hello.worker!r} does not know the secret of job {job!r}")
    send(sock, {})
    return hello


def _proof(secret: str, side: str, hello: Hello, nonce: bytes) -> bytes:
    return hmac.digest(secret.encode(), msgpack_codec.pack([side, hello, nonce]), "sha256")


class Listener:
    """Accepts connections on a free port. Each has a thread, so a slow client delays no other.

    Args:
        log_all: Whether to log every rejected client, and not only rejected TLS credentials.
    """

    def __init__(self, owner: WorkerContext | Identity, *, log_all: bool = False) -> None:
        self.identity = owner if isinstance(owner, Identity) else Identity.of(owner, owner.worker)
        host = self.identity.host
        self._sock = socket.create_server((host, 0), family=family_of(host))
        self.address = join(host, self._sock.getsockname()[1])
        tls = self.identity.tls
        self._tls = tls if tls and tls.is_required(self._sock.getsockname()) else None
        if self._tls:
            self._tls.credentials()  # The first call is slow, and a handshake has a timeout.
        self._log_all = log_all
        self._handlers: dict[str, tuple[Callable[[socket.socket], None], int]] = {}

        # A connection is in one of the next three fields. It leaves them before it is closed, so
        # that no thread shuts down a descriptor that was reused.
        self._changed = threading.Condition()
        self._pending: dict[socket.socket, str] = {}  # The hosts of unknown clients, oldest first.
        self._served: set[socket.socket] = set()
        # A link of a future generation waits here, because its client may have learned of it first.
        self._ring_links: dict[Hello, socket.socket] = {}
        self._generation = 0
        self._is_closed = False
        self._logged: dict[tuple[str, str], float] = {}
        self._thread = threading.Thread(target=self._accept, name="ring-listen", daemon=True)
        self._thread.start()

    def serve(
        self, purpose: str, handler: Callable[[socket.socket], None], limit: int = 256
    ) -> None:
        """Call `handler` with each connection for `purpose`, while fewer than `limit` are served.

        A network error or a malformed request only closes its connection.
        """
        self._handlers[purpose] = handler, limit

    def take_link(self, hello: Hello, timeout: float) -> socket.socket | None:
        """Wait for a ring link, and reject those of earlier generations from now on."""
        with self._changed:
            self._generation = hello.generation
            for waiting in list(self._ring_links):
                if waiting.generation < hello.generation:
                    self._ring_links.pop(waiting).close()
            self._changed.wait_for(lambda: hello in self._ring_links, timeout)
            return self._ring_links.pop(hello, None)

    def close(self) -> None:
        """Close all connections but the links that were taken, and wait for the handlers."""
        self._is_closed = True
        shutdown(self._sock)
        self._thread.join()
        self._sock.close()
        with self._changed:
            for sock in (*self._pending, *self._served):
                shutdown(sock)
            for sock in self._ring_links.values():
                sock.close()
            self._changed.wait_for(lambda: not self._served)

    def _accept(self) -> None:
        while not self._is_closed:
            try:
                sock, (host, *_) = self._sock.accept()
            except OSError:
                if not self._is_closed:
                    time.sleep(_ACCEPT_RETRY_SECONDS)
                continue
            with self._changed:
                self._pending[sock] = host
                if len(self._pending) > _MAX_PENDING:
                    # The busiest host loses a connection, so that it cannot block other hosts.
                    busiest = statistics.mode(self._pending.values())
                    oldest = next(old for old in self._pending if self._pending[old] == busiest)
                    del self._pending[oldest]
                    shutdown(oldest)
            try:
                threading.Thread(
                    target=self._run, args=(sock, host), name="ring-peer", daemon=True
                ).start()
            except RuntimeError as error:  # The process has reached its thread limit.
                self._log_rejection(host, error)
                self._release(sock)

    def _run(self, accepted: socket.socket, host: str) -> None:
        sock = accepted
        has_credentials = self._tls is None
        try:
            configure(sock, IDLE_TIMEOUT)
            if self._tls:
                sock = self._tls.accept(sock)
                has_credentials = True
            hello = verify(sock, self.identity, self._generation)
        except (Refused, OSError) as error:
            is_refused = isinstance(error, Refused)
            if self._log_all or (is_refused and not has_credentials):
                self._log_rejection(host, error)
            if is_refused:
                with contextlib.suppress(OSError):
                    send(sock, {"refused": str(error)})
            self._release(sock)
            return
        finally:
            with self._changed:
                self._pending.pop(accepted, None)
        self._dispatch(hello, sock)

    def _dispatch(self, hello: Hello, sock: socket.socket) -> None:
        handler, limit = self._handlers.get(hello.purpose, (None, 0))
        with self._changed:
            is_current = hello.generation >= self._generation
            if hello.purpose == RING and is_current and not self._is_closed:
                if hello in self._ring_links:  # The client has abandoned its earlier attempt.
                    self._ring_links[hello].close()
                self._ring_links[hello] = sock
                self._changed.notify_all()
                return
            if self._is_closed or handler is None or len(self._served) >= limit:
                sock.close()
                return
            self._served.add(sock)
        try:
            with contextlib.suppress(OSError, Broken, KeyError, TypeError, ValueError):
                handler(sock)
        finally:
            self._release(sock)

    def _release(self, sock: socket.socket) -> None:
        with self._changed:
            self._pending.pop(sock, None)
            self._served.discard(sock)
            sock.close()
            self._changed.notify_all()

    def _log_rejection(self, host: str, error: Exception) -> None:
        now = time.monotonic()
        reason = str(error)
        with self._changed:
            self._logged = {key: at for key, at in self._logged.items() if now - at < _LOG_INTERVAL}
            if (host, reason) in self._logged or len(self._logged) >= _MAX_LOGGED:
                return
            self._logged[host, reason] = now
        log.get("links").warning("connection refused", host=host, reason=reason)
