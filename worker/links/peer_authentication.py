"""Who may connect: a mutual proof of the job's secret, bound to job, generation, both members and the purpose.

    dialer  -> {job, purpose, generation, worker, incarnation, to, nonce}
    listener-> {nonce, proof = HMAC(secret, "listener" | hello | nonce), door}  or {refused: why}
    dialer  -> {proof = HMAC(secret, "dialer" | hello | nonce), token}
    listener-> {ok: true, lane}                                                 or {refused: why}

A dialer that can reach the listener's door (see `door`) has sent a lane there with this token; `lane` says whether the
listener has it, so that both use it or neither does.

A message is a u32 length (at most 4 KiB) and msgpack. Nothing is believed before the proof; a stale generation is
refused by number.
"""

from __future__ import annotations

import dataclasses
import hashlib
import hmac
import secrets
import struct
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol

from reknit.runtime import msgpack_codec
from reknit.runtime.errors import ReknitError, WireError

if TYPE_CHECKING:  # agents use this file too, and do without numpy
    from .shared_memory import Incoming
    from .shared_memory_setup import Door

_LENGTH = struct.Struct("<I")
_MAX = 4096
_TEXTS = ("refused", "door", "authority")


class Connection(Protocol):
    """What a hello needs of a socket."""

    def sendall(self, data: bytes, /) -> None:
        """Send all bytes."""

    def recv(self, count: int, /) -> bytes:
        """Receive at most `count` bytes; none at the end."""


class Refused(ReknitError):
    """The other side does not accept this connection; the text says why."""

    def __init__(self, reason: str) -> None:
        # strangers have a hand in it, and it goes to logs and terminals
        super().__init__("".join(c if c.isprintable() else "?" for c in reason[:300]))


@dataclasses.dataclass(frozen=True, slots=True)
class Hello:
    """What a dialer claims to be."""

    job: str  # job name
    purpose: str  # "ring", "state" or "feed"
    generation: int  # the world it belongs to
    # worker, incarnation: the dialer.
    worker: str
    incarnation: int
    to: str  # the worker it wants to reach

    def bytes(self) -> bytes:
        """Canonical bytes, covered by both proofs."""
        return msgpack_codec.pack(list(dataclasses.astuple(self)))


def dial(sock: Connection, hello: Hello, secret: str, offer: Callable[[str], bytes] = lambda _door: b"") -> bool:
    """Introduce ourselves on a fresh connection and check the listener's proof; the caller sees to the patience.

    `offer` sends a lane to the listener's door and returns its token, empty if it cannot be reached. Returns True if
    the listener has taken it. `Refused`: it does not accept us, or does not know the secret.
    """
    ours = secrets.token_bytes(16)
    send_message(sock, {"hello": list(dataclasses.astuple(hello)), "nonce": ours})
    answer = receive_message(sock)
    if "refused" in answer:
        raise Refused(str(answer["refused"]))
    theirs = answer.get("nonce", b"")
    if not hmac.compare_digest(_bytes(answer.get("proof")), _proof(secret, b"listener", hello, ours)):
        raise Refused(f"{hello.to} does not know the secret of job {hello.job!r}")
    token = offer(str(answer.get("door", "")))
    send_message(sock, {"proof": _proof(secret, b"dialer", hello, _bytes(theirs)), "token": token})
    last = receive_message(sock)
    if not last.get("ok"):
        raise Refused(str(last.get("refused", "refused without a reason")))
    return bool(token) and last.get("lane") is True


def accept(
    sock: Connection, job: str, worker: str, secret: str, oldest_generation: int, *, door: Door | None = None
) -> tuple[Hello, Incoming | None]:
    """Answer a dialer; returns who it is, and the lane that it shares with us. The caller sees to the patience.

    `Refused`: wrong job, wrong secret, stale generation, or not this protocol; the dialer has been told.
    """
    first = receive_message(sock)
    try:
        hello = Hello(*msgpack_codec.typed(first["hello"], tuple[str, str, int, str, int, str]))
        nonce = _bytes(first["nonce"])
    except (KeyError, WireError) as error:
        raise Refused(f"hello does not fit: {error}") from error
    reason = ""
    if hello.job != job:
        reason = f"this worker belongs to job {job!r}, not {hello.job!r}"
    elif hello.to != worker:
        reason = f"this is {worker!r}, not {hello.to!r}"
    elif hello.generation < oldest_generation:
        reason = f"generation {hello.generation} is over, this is {oldest_generation}"
    if reason:
        send_message(sock, {"refused": reason})
        raise Refused(reason)
    ours = secrets.token_bytes(16)
    name = door.name if door is not None and hello.purpose == "ring" else ""
    send_message(sock, {"nonce": ours, "proof": _proof(secret, b"listener", hello, nonce), "door": name})
    answer = receive_message(sock)
    if not hmac.compare_digest(_bytes(answer.get("proof")), _proof(secret, b"dialer", hello, ours)):
        reason = f"{hello.worker!r} does not know the secret of job {job!r}"
        send_message(sock, {"refused": reason})
        raise Refused(reason)
    lane = door.take(_bytes(answer.get("token"))) if door is not None and name else None
    try:
        send_message(sock, {"ok": True, "lane": lane is not None})
    except OSError:
        if lane is not None:
            lane.close()
        raise
    return hello, lane


def _proof(secret: str, side: bytes, hello: Hello, nonce: bytes) -> bytes:
    return hmac.new(secret.encode(), side + b"|" + hello.bytes() + b"|" + nonce, hashlib.sha256).digest()


def _bytes(value: object) -> bytes:
    return value if isinstance(value, bytes) else b""


def send_message(sock: Connection, message: dict[str, Any]) -> None:
    """Send one message of a handshake."""
    data = msgpack_codec.pack(message)
    sock.sendall(_LENGTH.pack(len(data)) + data)


def receive_message(sock: Connection) -> dict[str, Any]:
    """Receive one message of a handshake; `Refused` if it is none."""
    (length,) = _LENGTH.unpack(_exactly(sock, _LENGTH.size))
    if length > _MAX:
        raise Refused("not a reknit hello")
    try:
        message = msgpack_codec.unpack(_exactly(sock, length))
    except WireError as error:
        raise Refused(str(error)) from error
    if not isinstance(message, dict) or not all(isinstance(message.get(name, ""), str) for name in _TEXTS):
        raise Refused("not a reknit hello")
    return message


def _exactly(sock: Connection, count: int) -> bytes:
    data = bytearray()
    while len(data) < count:
        part = sock.recv(count - len(data))
        if not part:
            raise ConnectionResetError("closed during the hello")
        data += part
    return bytes(data)
