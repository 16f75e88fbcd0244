"""Mutual TLS 1.3 for the connections between peers, using the `ssl` module.

A secured cluster takes the certificates from its credentials files. Any other job derives one from
its secret, and uses it on all connections except those to a loopback address.

During a key rotation, a node has certificates from two authorities and does not know which ones its
peer trusts. The TLS handshake is therefore wrapped in messages that select the authority, and that
report the reason for a rejection:

    client -> {offers: {authority: ClientHello}} for each authority of the client
    server -> {authority, tls}                   the latest common authority, or {refused: reason}
    client -> {tls: Finished, whether to encrypt}
    server -> {tls: whether to encrypt}          or {refused: reason}

The same TLS session then carries all further bytes as ordinary TLS records (`TlsSocket`). The
connection continues unencrypted only if both sides were started with `--no-encrypt-links`.
"""

from __future__ import annotations

import dataclasses
import errno
import hashlib
import ipaddress
import os
import socket
import ssl
import threading
from collections.abc import Iterable
from typing import Any

from reknit.config.child_process_env import RunContext, ServerContext
from reknit.security.key_file import ALL_JOBS, NODE_NAME, Credentials, read_key, tls_context
from reknit.security.shared_secret import Certificate, derive_certificate

from .peer_connection import Refused, greet, receive_greeting, send, send_bytes

# Maximum number of plaintext bytes that one send call encrypts. The largest all-reduce chunk fits
# in one call.
MAX_SEND = 1 << 20
_RECEIVE_BUFFER = 256 << 10
# TLS limits a record to this many plaintext bytes.
_MAX_RECORD = 16 << 10
_PLAIN = b"p"
_ENCRYPTED = b"e"
_INVALID = "the handshake does not belong to this connection: it was replayed or modified"


@dataclasses.dataclass(frozen=True, slots=True)
class MutualTls:
    """The TLS configuration of a worker or an agent.

    `connect` and `accept` return the socket to use from then on. They raise `Refused` if either
    side rejects the other, and `OSError` if the connection fails.
    """

    key_file: str  # Empty unless the cluster is secured.
    job: str
    encrypt: bool = True
    secret: str = dataclasses.field(default="", repr=False)

    @classmethod
    def of(cls, context: RunContext | ServerContext) -> MutualTls:
        """Return the TLS configuration of a process."""
        return cls(context.endpoint.key, context.job, context.encrypt_links, context.secret)

    def is_required(self, listener: tuple[Any, ...]) -> bool:
        """Return whether the connections to a listener's socket address use TLS."""
        return bool(self.key_file) or not ipaddress.ip_address(listener[0]).is_loopback

    def connect(self, sock: socket.socket) -> socket.socket:
        """Perform the client side of the handshake."""
        sessions = {name: _Session(own, server=False) for name, own in self.credentials().items()}
        reply = greet(sock, offers={name: session.step(b"") for name, session in sessions.items()})
        session = sessions.get(reply.authority)
        if session is None:
            raise Refused("the peer's credentials belong to a different cluster")
        finished = session.step(reply.tls)
        session.check_peer(self.job)
        reply = greet(sock, tls=finished + session.write(_ENCRYPTED if self.encrypt else _PLAIN))
        is_plain = session.read(reply.tls) == _PLAIN and not self.encrypt
        return sock if is_plain else TlsSocket(sock, session)

    def accept(self, sock: socket.socket) -> socket.socket:
        """Perform the server side of the handshake."""
        offers = receive_greeting(sock).offers
        if not offers:
            raise Refused("no credentials were presented, but this connection requires TLS")
        credentials = self.credentials()
        name = next((name for name in reversed(credentials) if name in offers), None)
        if name is None and not self.key_file:
            raise Refused(f"the client does not know the secret of job {self.job!r}")
        if name is None:
            raise Refused(
                "the credentials belong to a different cluster, or were replaced by a rotation"
            )
        session = _Session(credentials[name], server=True)
        send(sock, {"authority": name, "tls": session.step(offers[name])})
        session.step(receive_greeting(sock).tls)
        session.check_peer(self.job)
        is_plain = session.read(b"") == _PLAIN and not self.encrypt
        send(sock, {"tls": session.write(_PLAIN if is_plain else _ENCRYPTED)})
        return sock if is_plain else TlsSocket(sock, session)

    def credentials(self) -> dict[str, Credentials | Certificate]:
        """Return the current credentials by a hash of their authority, oldest first."""
        current: Iterable[Credentials | Certificate]
        if self.key_file:
            current = read_key(self.key_file).credentials
        else:
            current = [derive_certificate(self.secret, NODE_NAME)]
        return {hashlib.sha256(each.authority.encode()).hexdigest()[:16]: each for each in current}


class _Session:
    """One side of a TLS session without I/O. It takes the peer's bytes, and returns its own."""

    def __init__(self, credentials: Credentials | Certificate, *, server: bool) -> None:
        self.incoming = ssl.MemoryBIO()
        self.outgoing = ssl.MemoryBIO()
        context = tls_context(credentials.identity, credentials.authority, server=server)
        hostname = None if server else NODE_NAME
        self.tls = context.wrap_bio(self.incoming, self.outgoing, server, hostname)

    def step(self, data: bytes) -> bytes:
        """Continue the handshake."""
        self.incoming.write(data)
        try:
            self.tls.do_handshake()
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLCertVerificationError as error:
            raise Refused(f"the credentials are not valid: {error.verify_message}") from None
        except ssl.SSLError:
            raise Refused(_INVALID) from None
        return self.outgoing.read()

    def check_peer(self, job: str) -> None:
        """Raise `Refused` unless the peer has presented a node certificate valid for `job`."""
        try:
            certificate: Any = self.tls.getpeercert()
        except ValueError:  # The handshake is incomplete.
            raise Refused(_INVALID) from None
        subject = dict(part[0] for part in certificate["subject"])
        name = subject["commonName"]
        peer_job = subject["organizationalUnitName"]
        if ("DNS", NODE_NAME) not in certificate["subjectAltName"]:
            raise Refused(f"the credentials {name!r} are not node credentials")
        if peer_job not in (ALL_JOBS, job):
            raise Refused(f"the credentials {name!r} are for a different job, {peer_job!r}")

    def write(self, data: bytes) -> bytes:
        self.tls.write(data)
        return self.outgoing.read()

    def read(self, data: bytes) -> bytes:
        self.incoming.write(data)
        try:
            return self.tls.read()
        except ssl.SSLError:
            raise Refused(_INVALID) from None


class TlsSocket(socket.socket):
    """A socket that sends and receives through an established TLS session.

    It takes over the descriptor of `plain`.

    Unlike with `ssl.SSLSocket`, one thread may send while another receives, and any thread may call
    `shutdown` to interrupt both. A lock protects the session, and no thread holds that lock while
    it waits for the network.

    - A send that raises `BlockingIOError` or `TimeoutError` must be repeated with the same data.
    - `poll` does not see data that this object has already read from the kernel, so call it only
      after a receive has raised `BlockingIOError`.
    - Closing sends no `close_notify`, so a forked child can close its copy without affecting the
      parent. All protocols on top of this class detect truncation, because their messages have
      known lengths.
    """

    def __init__(self, plain: socket.socket, session: _Session) -> None:
        timeout = plain.gettimeout()
        super().__init__(fileno=plain.detach())
        self.settimeout(timeout)
        self._session = session.tls
        self._incoming = session.incoming
        self._outgoing = session.outgoing
        self._lock = threading.Lock()
        self._pid = os.getpid()
        self._unsent = memoryview(b"")  # Ciphertext that the kernel has not accepted yet.
        self._plaintext_size = 0  # The number of plaintext bytes in the send that is in progress.
        self._receive_buffer = memoryview(bytearray(_RECEIVE_BUFFER))
        self._failure: ssl.SSLError | None = None

    def sendmsg(
        self, buffers: Iterable[Any], _ancillary: Any = (), flags: int = 0, _address: Any = None, /
    ) -> int:
        """Encrypt and send up to `MAX_SEND` bytes, and return the plaintext size."""
        # Parent and child would encrypt different data with the same nonce.
        if os.getpid() != self._pid:
            raise OSError(
                errno.EBADF, "a forked process cannot send on its parent's TLS connection"
            )
        if not self._unsent:
            self._encrypt(buffers)
        while self._unsent:
            self._unsent = self._unsent[super().send(self._unsent, flags) :]
        return self._plaintext_size

    def send(self, data: Any, flags: int = 0, /) -> int:
        """Like `sendmsg`, but for a single buffer."""
        return self.sendmsg([data], (), flags)

    def sendall(self, data: Any, flags: int = 0, /) -> None:
        """Encrypt and send all of `data`."""
        assert not flags
        send_bytes(self, memoryview(data).cast("B"))

    def sendfile(self, file: Any, offset: int = 0, count: int | None = None) -> int:
        """Send a file from `offset` to its end.

        The inherited method would bypass the encryption.
        """
        assert count is None
        file.seek(offset)
        while data := file.read(MAX_SEND):
            self.sendall(data)
        return int(file.tell()) - offset

    def recv_into(self, buffer: Any, nbytes: int = 0, flags: int = 0) -> int:
        """After an invalid record, this and all later calls fail with `EBADMSG`."""
        view = memoryview(buffer).cast("B")
        if nbytes:
            view = view[:nbytes]

        while view:
            if count := self._decrypt_into(view):
                return count
            if self._failure is not None:
                raise OSError(
                    errno.EBADMSG, "a TLS record was modified, replayed or forged"
                ) from self._failure
            received = super().recv_into(self._receive_buffer, 0, flags & ~socket.MSG_WAITALL)
            if not received:
                break
            with self._lock:
                self._incoming.write(self._receive_buffer[:received])
        return 0

    def recv(self, count: int, flags: int = 0, /) -> bytes:
        """Return at most `count` bytes of plaintext."""
        data = bytearray(count)
        return bytes(data[: self.recv_into(data, count, flags)])

    def _encrypt(self, buffers: Iterable[Any]) -> None:
        size = 0
        with self._lock:
            for buffer in buffers:
                view = memoryview(buffer).cast("B")[: MAX_SEND - size]
                size += len(view)
                while view:
                    view = view[self._session.write(view) :]
            self._unsent = memoryview(self._outgoing.read())
            self._plaintext_size = size

    def _decrypt_into(self, view: memoryview) -> int:
        """Decrypt the complete records that have been received, until `view` is full.

        Return the number of bytes.
        """
        filled = 0
        # With a buffer it returns a count, which its type stub does not express.
        read: Any = self._session.read
        with self._lock:
            try:
                while filled < len(view) and self._failure is None:
                    count = read(min(_MAX_RECORD, len(view) - filled), view[filled:])
                    if not count:
                        raise ssl.SSLZeroReturnError(
                            "the peer sent close_notify, which this protocol does not use"
                        )
                    filled += count
            except ssl.SSLWantReadError:
                pass
            except ssl.SSLError as error:
                # The traceback would keep the caller's buffer alive.
                self._failure = error.with_traceback(None)
        return filled
