"""Messages and buffers on a blocking socket, for authentication, files, snapshots and servers.

A message is a u32 length followed by a msgpack dict. A call raises `OSError` if the connection
fails or makes no progress within the socket's timeout, and `Broken` if the peer closes it.
"""

from __future__ import annotations

import contextlib
import functools
import socket
import struct
from typing import Any, NamedTuple

import msgspec

from reknit._utils import log, msgpack_codec
from reknit._utils.errors import ReknitError, WireError

IDLE_TIMEOUT = 5.0  # Seconds after which a send or receive without progress fails.
SLICE_BYTES = 1 << 20  # The most that one socket call sends or receives.
HIGH_LATENCY = 0.002  # Round trips within a data center take fewer seconds than this.

_LENGTH = struct.Struct("<I")
_MAX_MESSAGE = 64 << 20
_MAX_GREETING = 16384
_MAX_REASON = 300
_MIN_RTT = struct.Struct("=148xI")  # The field tcpi_min_rtt of Linux's tcp_info, in microseconds.
_UNKNOWN_RTT = 0xFFFFFFFF


class Broken(ReknitError):
    """The peer closed the connection, or one end rejected it."""


class Refused(Broken):
    """One end rejected the other's identity or message."""

    def __init__(self, reason: str) -> None:
        # An unauthenticated peer controls part of this text, which reaches logs and terminals.
        shown = (char if char.isprintable() else "?" for char in reason[:_MAX_REASON])
        super().__init__("".join(shown))


class Hello(NamedTuple):
    """The identity that a client claims, and the purpose of its connection."""

    job: str
    purpose: str
    generation: int  # Only ring links depend on the generation and the incarnation.
    worker: str  # The client's name.
    incarnation: int
    to: str  # The server's name.


class Greeting(msgspec.Struct):
    """A message from a peer that is not authenticated yet. See `listener` and `mutual_tls`."""

    offers: dict[str, bytes] = {}
    authority: str = ""
    tls: bytes = b""
    hello: Hello | None = None
    nonce: bytes = b""
    proof: bytes = b""
    refused: str = ""


def send(sock: socket.socket, message: dict[str, Any]) -> None:
    """Send one message."""
    data = msgpack_codec.pack(message)
    sock.sendall(_LENGTH.pack(len(data)) + data)


def send_bytes(sock: socket.socket, view: memoryview) -> None:
    """Like `sendall`, whose timeout would limit the whole transfer."""
    while view:
        view = view[sock.send(view[:SLICE_BYTES]) :]


def receive(sock: socket.socket, max_size: int = _MAX_MESSAGE) -> dict[str, Any]:
    """Receive one message, or raise `Refused` if it is invalid or too large."""
    head = memoryview(bytearray(_LENGTH.size))
    receive_into(sock, head)
    (length,) = _LENGTH.unpack(head)
    if length > max_size:
        raise Refused(f"received a message of {length} bytes, but the limit is {max_size}")
    data = memoryview(bytearray(length))
    receive_into(sock, data)
    try:
        return msgpack_codec.typed(msgpack_codec.unpack(data), dict)
    except WireError as error:
        raise Refused(f"received an invalid message: {error}") from error


def receive_into(sock: socket.socket, view: memoryview) -> None:
    """Fill all of `view`."""
    while view:
        count = sock.recv_into(view[:SLICE_BYTES])
        if not count:
            raise Broken("closed by the peer")
        view = view[count:]


def receive_greeting(sock: socket.socket) -> Greeting:
    """Receive a message whose size and types are checked."""
    try:
        return msgpack_codec.typed(receive(sock, _MAX_GREETING), Greeting)
    except (Refused, WireError) as error:
        raise Refused("received a message that is not a reknit handshake") from error
    except Broken as error:  # The peer is overloaded or has died, so a client may try again.
        raise ConnectionResetError("the connection was closed during the handshake") from error


def greet(sock: socket.socket, **fields: object) -> Greeting:
    """Send a client's `Greeting`, and return the reply unless it is a rejection."""
    send(sock, fields)
    reply = receive_greeting(sock)
    if reply.refused:
        raise Refused(reply.refused)
    return reply


def shutdown(sock: socket.socket) -> None:
    """Interrupt all calls that are blocked on the connection. Any thread may call this."""
    with contextlib.suppress(OSError):
        sock.shutdown(socket.SHUT_RDWR)


def has_high_latency(sock: socket.socket) -> bool:
    """Return whether even the shortest measured round trip took `HIGH_LATENCY`."""
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _MIN_RTT.size)
        (min_rtt,) = _MIN_RTT.unpack(info)
    except (OSError, struct.error):
        return False
    return bool(HIGH_LATENCY * 1e6 <= min_rtt < _UNKNOWN_RTT)


def configure(sock: socket.socket, timeout: float) -> None:
    """Set the options of a new connection."""
    # The kernel tunes the buffer sizes. Setting them would disable that, and most hosts would then
    # limit them to 208 KiB (net.core.rmem_max and wmem_max).
    sock.settimeout(timeout)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if has_high_latency(sock):
        # CUBIC treats every lost packet as congestion. With round trips of 30 ms and 1% loss, it
        # reaches about 5 Mbit/s on any link. BBR sends at the measured bandwidth.
        try:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")
        except OSError:
            _warn_once()


@functools.cache
def _warn_once() -> None:
    log.get("links").warning(
        "failed to enable BBR on a high-latency connection: packet loss will slow down the ring",
        hint=(
            "as root: modprobe tcp_bbr; sysctl net.ipv4.tcp_allowed_congestion_control='reno "
            "cubic bbr'"
        ),
    )
