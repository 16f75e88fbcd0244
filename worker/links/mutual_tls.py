"""In a secured cluster, what comes before the hello: TLS 1.3 with both certificates, and inside it the link's keys.

    dialer  -> {tls: {authority: ClientHello}}         one for each authority that it has a certificate of
    listener-> {authority, tls}                        the newest that both know         or {refused: why}
    dialer  -> {tls: Finished, whether to encrypt}
    listener-> {tls: whether to encrypt, two keys}                                       or {refused: why}

All that follows goes through an `EncryptedSocket`, unless both trust their network.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import secrets
import socket
import ssl
from typing import Any

from reknit.config.child_process_env import RunContext
from reknit.security.key_file import ALL_JOBS, NODE_NAME, Credentials, read_key, tls_context

from .encrypted_socket import KEY, EncryptedSocket
from .peer_authentication import Connection, Refused, receive_message, send_message

_PLAIN, _ENCRYPTED = b"p", b"e"


@dataclasses.dataclass(frozen=True, slots=True)
class MutualTls:
    """One worker's side. Both ways return the socket to go on with, or raise `Refused` or `OSError`."""

    key_file: str
    job: str
    encrypt: bool = True

    @classmethod
    def of(cls, context: RunContext) -> MutualTls | None:
        """None where the cluster is not secured."""
        return cls(context.endpoint.key, context.job, context.encrypt_links) if context.endpoint.key else None

    def dial(self, sock: socket.socket, through: Connection) -> socket.socket:
        """Begin on a fresh connection; `through` is the same one with the caller's patience."""
        offers = {name: _Session(mine, server=False) for name, mine in self._credentials().items()}
        answer = _ask(through, {name: session.step(b"") for name, session in offers.items()})
        session = offers.get(str(answer.get("authority")))
        if session is None:
            raise Refused("the peer's key is of another cluster")
        finished = session.step(answer.get("tls"))
        session.check_peer(self.job)
        said = session.read(_ask(through, finished + session.write(_ENCRYPTED if self.encrypt else _PLAIN)).get("tls"))
        if said == _PLAIN and not self.encrypt:
            return sock
        if len(said) != 2 * KEY:
            raise Refused("the peer has sent no keys for the link")
        return EncryptedSocket(sock, said[:KEY], said[KEY:])

    def accept(self, sock: socket.socket) -> socket.socket:
        """Answer a dialer; one that is refused is told why."""
        try:
            offers, mine = receive_message(sock).get("tls"), self._credentials()
            if not isinstance(offers, dict):
                raise Refused("no key was shown, and this cluster is secured")
            name = next((name for name in reversed(mine) if name in offers), None)
            if name is None:
                raise Refused("the key is of another cluster, or was replaced by a rotation")
            session = _Session(mine[name], server=True)
            send_message(sock, {"authority": name, "tls": session.step(offers[name])})
            session.step(receive_message(sock).get("tls"))
            session.check_peer(self.job)
            plain = session.read(b"") == _PLAIN and not self.encrypt
        except Refused as error:
            with contextlib.suppress(OSError):
                send_message(sock, {"refused": str(error)})
            raise
        keys = secrets.token_bytes(2 * KEY)
        send_message(sock, {"tls": session.write(_PLAIN if plain else keys)})
        return sock if plain else EncryptedSocket(sock, keys[KEY:], keys[:KEY])

    def _credentials(self) -> dict[str, Credentials]:
        return {hashlib.sha256(c.authority.encode()).hexdigest()[:16]: c for c in read_key(self.key_file).credentials}


class _Session:
    """TLS in memory: bytes of the peer go in, bytes for it come out."""

    def __init__(self, mine: Credentials, *, server: bool) -> None:
        self._in, self._out = ssl.MemoryBIO(), ssl.MemoryBIO()
        context = tls_context(mine.identity, mine.authority, server=server)
        self._tls = context.wrap_bio(self._in, self._out, server, None if server else NODE_NAME)
        self._done = False

    def step(self, data: object) -> bytes:
        self._in.write(data if isinstance(data, bytes) else b"")
        try:
            self._tls.do_handshake()
            self._done = True
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLCertVerificationError as error:
            raise Refused(f"the key is not valid: {error.verify_message}") from None
        except ssl.SSLError:
            raise _forged() from None
        return self._out.read()

    def check_peer(self, job: str) -> None:
        if not self._done:
            raise _forged()
        certificate: Any = self._tls.getpeercert()
        subject = dict(part[0] for part in certificate["subject"])
        name, theirs = subject["commonName"], subject["organizationalUnitName"]
        if ("DNS", NODE_NAME) not in certificate["subjectAltName"]:
            raise Refused(f"the key {name!r} is not one of a node")
        if theirs not in (ALL_JOBS, job):
            raise Refused(f"the key {name!r} is for another job, {theirs!r}")

    def write(self, data: bytes) -> bytes:
        self._tls.write(data)
        return self._out.read()

    def read(self, data: object) -> bytes:
        self._in.write(data if isinstance(data, bytes) else b"")
        try:
            return self._tls.read()
        except ssl.SSLError:
            raise _forged() from None


def _forged() -> Refused:
    return Refused("the handshake does not belong to this connection: it is recorded, or was changed")


def _ask(through: Connection, tls: object) -> dict[str, Any]:
    send_message(through, {"tls": tls})
    message = receive_message(through)
    if "refused" in message:
        raise Refused(str(message["refused"]))
    return message
