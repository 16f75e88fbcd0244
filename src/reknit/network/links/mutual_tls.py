"""Mutual TLS 1.3 for the connections of a secured cluster, using the `ssl` module.

During a key rotation, a node has certificates from two authorities and does not know which ones its
peer trusts. The TLS handshake is therefore wrapped in messages that select the authority, and that
report the reason for a rejection:

    client -> {tls: {authority: ClientHello}}   for each authority of the client
    server -> {authority, tls}                  the latest common authority, or {refused: reason}
    client -> {tls: Finished, whether to encrypt}
    server -> {tls: whether to encrypt}         or {refused: reason}

The same TLS session then carries all further bytes as ordinary TLS records (`TlsSocket`). The
connection continues unencrypted only if both sides were started with `--no-encrypt-links`.
"""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import hashlib
import os
import socket
import ssl
import threading
from collections.abc import Iterable
from typing import Any

from reknit.config.child_process_env import RunContext
from reknit.security.key_file import ALL_JOBS, NODE_NAME, Credentials, read_key, tls_context

from .peer_authentication import HandshakeTransport, Refused, receive_message, send_message

# Maximum number of plaintext bytes that one send call encrypts. The largest all-reduce chunk fits
# in one call.
MAX_SEND = 1 << 20
_RECEIVE_BUFFER = 256 << 10
# TLS limits a record to this many plaintext bytes.
_MAX_RECORD = 16 << 10
_PLAIN = b"p"
_ENCRYPTED = b"e"


@dataclasses.dataclass(frozen=True, slots=True)
class MutualTls:
    """The TLS configuration of a worker or an agent.

    `connect` and `accept` return the socket to use from then on. They raise `Refused` if either
    side rejects the other, and `OSError` if the connection fails.
    """

    key_file: str
    job: str
    encrypt: bool = True

    @classmethod
    def of(cls, context: RunContext) -> MutualTls | None:
        """Return the TLS configuration for a run, or None if the cluster is not secured."""
        if not context.endpoint.key:
            return None
        return cls(context.endpoint.key, context.job, context.encrypt_links)

    def connect(self, sock: socket.socket, transport: HandshakeTransport) -> socket.socket:
        """Perform the client side of the TLS handshake.

        `transport` is `sock` or a wrapper that adds a timeout.
        """
        offers = {
            name: _Handshake(credentials, server=False)
            for name, credentials in self._credentials().items()
        }
        client_hellos = {name: handshake.step(b"") for name, handshake in offers.items()}
        reply = _request(transport, client_hellos)
        handshake = offers.get(str(reply.get("authority")))
        if handshake is None:
            raise Refused("the peer's credentials belong to a different cluster")

        finished = handshake.step(reply.get("tls"))
        handshake.check_peer(self.job)
        mode = _ENCRYPTED if self.encrypt else _PLAIN
        reply = _request(transport, finished + handshake.write(mode))
        plain = handshake.read(reply.get("tls")) == _PLAIN and not self.encrypt
        return sock if plain else handshake.wrap(sock)

    def accept(self, sock: socket.socket) -> socket.socket:
        """Perform the server side of the TLS handshake.

        A client that is rejected receives the reason.
        """
        try:
            offers = receive_message(sock).get("tls")
            credentials = self._credentials()
            if not isinstance(offers, dict):
                raise Refused("no credentials were presented, but this cluster is secured")
            common_authorities = [name for name in credentials if name in offers]
            if not common_authorities:
                raise Refused(
                    "the credentials belong to a different cluster, or were replaced by a rotation"
                )

            name = common_authorities[-1]
            handshake = _Handshake(credentials[name], server=True)
            send_message(sock, {"authority": name, "tls": handshake.step(offers[name])})
            handshake.step(receive_message(sock).get("tls"))
            handshake.check_peer(self.job)
            plain = handshake.read(b"") == _PLAIN and not self.encrypt
        except Refused as error:
            with contextlib.suppress(OSError):
                send_message(sock, {"refused": str(error)})
            raise

        mode = _PLAIN if plain else _ENCRYPTED
        send_message(sock, {"tls": handshake.write(mode)})
        return sock if plain else handshake.wrap(sock)

    def _credentials(self) -> dict[str, Credentials]:
        """Return the current credentials by a hash of their authority, oldest first."""
        return {
            hashlib.sha256(credentials.authority.encode()).hexdigest()[:16]: credentials
            for credentials in read_key(self.key_file).credentials
        }


class _Handshake:
    """One side of a TLS handshake without I/O.

    Its methods take bytes from the peer and return bytes for the peer.

    Call `step` with each message until the handshake is complete, and then `check_peer`. `write`
    and `read` then negotiate encryption, and `wrap` passes the session to a socket.
    """

    def __init__(self, credentials: Credentials, *, server: bool) -> None:
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        context = tls_context(credentials.identity, credentials.authority, server=server)
        hostname = None if server else NODE_NAME
        self._tls = context.wrap_bio(
            self._incoming, self._outgoing, server_side=server, server_hostname=hostname
        )
        self._done = False

    def _feed(self, data: object) -> None:
        # An unauthenticated peer can send a value of any type.
        if isinstance(data, bytes):
            self._incoming.write(data)

    def step(self, data: object) -> bytes:
        self._feed(data)
        try:
            self._tls.do_handshake()
            self._done = True
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLCertVerificationError as error:
            raise Refused(f"the credentials are not valid: {error.verify_message}") from None
        except ssl.SSLError:
            raise _invalid_handshake() from None
        return self._outgoing.read()

    def check_peer(self, job: str) -> None:
        """Raise `Refused` unless the peer has presented a node certificate valid for `job`."""
        if not self._done:
            raise _invalid_handshake()
        certificate: Any = self._tls.getpeercert()
        subject = dict(part[0] for part in certificate["subject"])
        name = subject["commonName"]
        peer_job = subject["organizationalUnitName"]
        if ("DNS", NODE_NAME) not in certificate["subjectAltName"]:
            raise Refused(f"the credentials {name!r} are not node credentials")
        if peer_job not in (ALL_JOBS, job):
            raise Refused(f"the credentials {name!r} are for a different job, {peer_job!r}")

    def write(self, data: bytes) -> bytes:
        self._tls.write(data)
        return self._outgoing.read()

    def read(self, data: object) -> bytes:
        self._feed(data)
        try:
            return self._tls.read()
        except ssl.SSLError:
            raise _invalid_handshake() from None

    def wrap(self, sock: socket.socket) -> TlsSocket:
        return TlsSocket(sock, self._tls, self._incoming, self._outgoing)


def _invalid_handshake() -> Refused:
    return Refused("the handshake does not belong to this connection: it was replayed or modified")


def _request(transport: HandshakeTransport, tls: object) -> dict[str, Any]:
    send_message(transport, {"tls": tls})
    reply = receive_message(transport)
    if "refused" in reply:
        raise Refused(str(reply["refused"]))
    return reply


class TlsSocket(socket.socket):
    """A socket that sends and receives through an established TLS session.

    It takes over the descriptor of `plain`.

    Unlike with `ssl.SSLSocket`, one thread may send while another receives, and any thread may call
    `shutdown` to interrupt both. A lock protects the session, and no thread holds that lock while
    it waits for the network.

    - A send that raises `BlockingIOError` or `TimeoutError` must be repeated with the same data.
    - `poll` does not see data that this object has already read from the kernel. Check
      `has_buffered_input` first.
    - Closing sends no `close_notify`, so a forked child can close its copy without affecting the
      parent. All protocols on top of this class detect truncation, because their messages have
      known lengths.
    """

    def __init__(
        self,
        plain: socket.socket,
        session: ssl.SSLObject,
        incoming: ssl.MemoryBIO,
        outgoing: ssl.MemoryBIO,
    ) -> None:
        timeout = plain.gettimeout()
        super().__init__(plain.family, plain.type, plain.proto, plain.detach())
        self.settimeout(timeout)
        self._session = session
        self._incoming = incoming
        self._outgoing = outgoing
        self._lock = threading.Lock()
        self._pid = os.getpid()
        self._unsent = memoryview(b"")  # Ciphertext that the kernel has not accepted yet.
        self._plaintext_size = 0  # The number of plaintext bytes in the send that is in progress.
        self._receive_buffer = memoryview(bytearray(_RECEIVE_BUFFER))
        self._failure: ssl.SSLError | None = None

    @property
    def has_buffered_input(self) -> bool:
        """Whether there is buffered data or a pending error, which `poll` would not report."""
        with self._lock:
            return bool(self._failure or self._incoming.pending or self._session.pending())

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
        view = memoryview(data).cast("B")
        while view:
            view = view[self.send(view, flags) :]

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
        """Receive plaintext, and return the number of bytes, or 0 at the end of the stream.

        Ignores `MSG_WAITALL`.

        Raises:
            OSError: The connection failed. If a record was invalid, this and all later calls fail
                with `EBADMSG`.
        """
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
        """Receive and return at most `count` bytes of plaintext."""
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
