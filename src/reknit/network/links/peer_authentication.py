"""The hello handshake, in which both ends of a connection prove that they know the job's secret.

The proofs are bound to the job, the generation, both workers and the purpose of the connection:

    client -> {hello: [job, purpose, generation, worker, incarnation, to], nonce}
    server -> {nonce, proof = HMAC(secret, "server" | hello | client nonce), handoff}
           or {refused: reason}
    client -> {proof = HMAC(secret, "client" | hello | server nonce), token}
    server -> {ok: true, shared_memory} or {refused: reason}

`handoff` names the server's `shared_memory.HandoffSocket`. A client on the same host sends a
shared-memory segment to that socket, along with `token`. `shared_memory` confirms that the server
has mapped the segment, so that either both ends use it or neither does.

Each message is a u32 length (at most 4 KiB) followed by msgpack. In a secured cluster, this
handshake follows the TLS handshake and is encrypted.
"""

from __future__ import annotations

import dataclasses
import hashlib
import hmac
import secrets
import struct
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NoReturn, Protocol

from reknit._utils import msgpack_codec
from reknit._utils.errors import ReknitError, WireError

if TYPE_CHECKING:  # Agents import this module and must not load NumPy.
    from .shared_memory import HandoffSocket, Incoming

_LENGTH = struct.Struct("<I")
_MAX_MESSAGE = 4096
_MAX_REASON = 300
# "authority" belongs to the TLS handshake, which also uses `receive_message`.
_TEXT_FIELDS = ("refused", "handoff", "authority")


class HandshakeTransport(Protocol):
    """The socket methods that a handshake uses."""

    def sendall(self, data: bytes, /) -> None:
        """Send all bytes."""

    def recv(self, count: int, /) -> bytes:
        """Receive at most `count` bytes. The result is empty at the end of the stream."""


class Refused(ReknitError):
    """One end rejected the connection during a handshake. The message gives the reason."""

    def __init__(self, reason: str) -> None:
        # An unauthenticated peer controls part of this text, which is written to logs and
        # terminals.
        super().__init__("".join(map(_printable, reason[:_MAX_REASON])))


def _printable(character: str) -> str:
    return character if character.isprintable() else "?"


@dataclasses.dataclass(frozen=True, slots=True)
class Hello:
    """The identity that a client claims, and the purpose of its connection."""

    job: str
    purpose: str  # For example "ring", "state" or "feed".
    generation: int
    worker: str  # The client's name.
    incarnation: int  # The client's incarnation.
    to: str  # The server's name.

    def bytes(self) -> bytes:
        """Serialize the greeting to the bytes that both sides authenticate with an HMAC."""
        return msgpack_codec.pack(list(dataclasses.astuple(self)))


def initiate(
    sock: HandshakeTransport,
    hello: Hello,
    secret: str,
    offer: Callable[[str], bytes] = lambda _name: b"",
) -> bool:
    """Authenticate with the job's secret, and return whether the peer accepts shared memory.

    The caller sets the timeout. `offer` sends a shared-memory segment to the named Unix socket and
    returns the token that identifies it, which is empty if that socket is unreachable.

    Raises:
        Refused: The server rejected the client, or does not know the secret.
    """
    client_nonce = secrets.token_bytes(16)
    send_message(sock, {"hello": list(dataclasses.astuple(hello)), "nonce": client_nonce})

    reply = receive_message(sock)
    if "refused" in reply:
        raise Refused(str(reply["refused"]))
    if not _has_proof(reply, _proof(secret, b"server", hello, client_nonce)):
        raise Refused(f"{hello.to} does not know the secret of job {hello.job!r}")

    token = offer(str(reply.get("handoff", "")))
    server_nonce = _bytes(reply.get("nonce"))
    send_message(sock, {"proof": _proof(secret, b"client", hello, server_nonce), "token": token})

    verdict = receive_message(sock)
    if not verdict.get("ok"):
        raise Refused(str(verdict.get("refused", "refused without a reason")))
    return bool(token) and verdict.get("shared_memory") is True


def accept(
    sock: HandshakeTransport,
    job: str,
    worker: str,
    secret: str,
    oldest_generation: int,
    *,
    handoff: HandoffSocket | None = None,
) -> tuple[Hello, Incoming | None]:
    """Authenticate a client, and return its identity and its shared-memory segment, if any.

    The caller sets the timeout.

    Raises:
        Refused: The job, worker or secret is wrong, the generation is stale, or the client uses a
            different protocol.
    """
    greeting = receive_message(sock)
    try:
        hello = Hello(*msgpack_codec.typed(greeting["hello"], tuple[str, str, int, str, int, str]))
        client_nonce = _bytes(greeting["nonce"])
    except (KeyError, WireError) as error:
        raise Refused(f"invalid hello: {error}") from error

    if hello.job != job:
        _refuse(sock, f"this worker belongs to job {job!r}, not {hello.job!r}")
    if hello.to != worker:
        _refuse(sock, f"the connection was meant for {hello.to!r}, but reached {worker!r}")
    if hello.generation < oldest_generation:
        _refuse(
            sock,
            f"generation {hello.generation} is stale; "
            f"the current generation is {oldest_generation}",
        )

    handoff_name = ""
    if handoff is not None and hello.purpose == "ring":
        handoff_name = handoff.name
    server_nonce = secrets.token_bytes(16)
    proof = _proof(secret, b"server", hello, client_nonce)
    send_message(sock, {"nonce": server_nonce, "proof": proof, "handoff": handoff_name})

    reply = receive_message(sock)
    if not _has_proof(reply, _proof(secret, b"client", hello, server_nonce)):
        _refuse(sock, f"{hello.worker!r} does not know the secret of job {job!r}")

    segment = None
    if handoff is not None and handoff_name:
        segment = handoff.take(_bytes(reply.get("token")))
    try:
        send_message(sock, {"ok": True, "shared_memory": segment is not None})
    except OSError:
        if segment is not None:
            segment.close()
        raise
    return hello, segment


def _refuse(sock: HandshakeTransport, reason: str) -> NoReturn:
    send_message(sock, {"refused": reason})
    raise Refused(reason)


def _has_proof(message: dict[str, Any], expected: bytes) -> bool:
    return hmac.compare_digest(_bytes(message.get("proof")), expected)


def _proof(secret: str, side: bytes, hello: Hello, nonce: bytes) -> bytes:
    signed = b"|".join((side, hello.bytes(), nonce))
    return hmac.new(secret.encode(), signed, hashlib.sha256).digest()


def _bytes(value: object) -> bytes:
    return value if isinstance(value, bytes) else b""


def send_message(sock: HandshakeTransport, message: dict[str, Any]) -> None:
    """Send one length-prefixed message."""
    data = msgpack_codec.pack(message)
    sock.sendall(_LENGTH.pack(len(data)) + data)


def receive_message(sock: HandshakeTransport) -> dict[str, Any]:
    """Receive one handshake message. Raises `Refused` if it is malformed."""
    (length,) = _LENGTH.unpack(_receive_exactly(sock, _LENGTH.size))
    if length > _MAX_MESSAGE:
        raise Refused("received a message that is not a reknit handshake")
    try:
        message = msgpack_codec.unpack(_receive_exactly(sock, length))
    except WireError as error:
        raise Refused(str(error)) from error
    if not isinstance(message, dict) or not _has_valid_text_fields(message):
        raise Refused("received a message that is not a reknit handshake")
    return message


def _has_valid_text_fields(message: dict[str, Any]) -> bool:
    return all(isinstance(message.get(name, ""), str) for name in _TEXT_FIELDS)


def _receive_exactly(sock: HandshakeTransport, count: int) -> bytes:
    data = bytearray()
    while len(data) < count:
        part = sock.recv(count - len(data))
        if not part:
            raise ConnectionResetError("the connection was closed during the handshake")
        data += part
    return bytes(data)
