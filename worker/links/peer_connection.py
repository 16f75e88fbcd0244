"""Side connections: what travels between two workers beside the ring (state, feed). Blocking sockets, one thread each.

A message is a u32 length and msgpack (a dict); raw bytes may follow it, whose number the message says. Every wait ends:
with the peer's silence, with `shutdown` from another thread, or with the end of the connection.
"""

from __future__ import annotations

import contextlib
import select
import socket
import struct
import zlib
from collections.abc import Callable, Sequence
from typing import Any

from reknit.events import Member
from reknit.runtime import msgpack_codec
from reknit.runtime.errors import ReknitError, WireError

from . import peer_authentication
from .connect import connect, ready
from .encrypted_socket import EncryptedSocket
from .mutual_tls import MutualTls
from .peer_authentication import Hello

SILENCE = 5.0
"""Seconds without a byte (or without room for one) until a peer is given up. Peers that wait say so more often."""
ALIVE = 0.5
"""Seconds between two words of a peer that has nothing else to say."""
SLICE = 1 << 20
"""Bytes for each system call."""
_LENGTH = struct.Struct("<I")
_MAX_MESSAGE = 64 << 20
send = peer_authentication.send_message  # framed as in the handshake


class Broken(ReknitError):
    """A side connection ended, or what came over it does not fit."""


def spread(members: Sequence[Member], worker: str, turn: int = 0) -> list[Member]:
    """Order members so that workers of different names begin with different ones; `turn` moves one further."""
    first = (zlib.crc32(worker.encode()) + turn) % max(1, len(members))
    return [*members[first:], *members[:first]]


def dial(
    peer: Member,
    greeting: Hello,
    secret: str,
    *,
    given_up: Callable[[], bool],  # looked at while connecting; True ends it
    made: Callable[[socket.socket], object],  # gets the socket at once, so that another thread can shut it down
    tls: MutualTls | None = None,
) -> socket.socket:
    """Connect to a peer's listener and prove who we are.

    Raises:
        Broken: nobody is there, or `given_up`.
        Refused: the peer does not accept us.
        OSError: the connection failed or timed out.
    """

    def still_wanted() -> None:
        if given_up():
            raise Broken("not needed any more")

    sock = connect(peer.address, SILENCE, still_wanted, made)
    try:
        still_wanted()
        sock.settimeout(SILENCE)
        if tls is not None:
            sock = tls.dial(sock, sock)
            made(sock)
            still_wanted()
        peer_authentication.dial(sock, greeting, secret)
    except BaseException:
        sock.close()
        raise
    return sock


def send_bytes(sock: socket.socket, view: memoryview, cut: Callable[[], bool] = lambda: False) -> None:
    """Send raw bytes; each slice must find room within the socket's timeout.

    Raises:
        OSError: the peer is gone, or reads nothing.
        Broken: `cut` said so between two slices.
    """
    while view.nbytes:
        if cut():
            raise Broken("cut off")
        view = view[sock.send(view[:SLICE]) :]


def receive(sock: socket.socket, most: int = _MAX_MESSAGE) -> dict[str, Any]:
    """Receive a message of at most `most` bytes.

    Raises:
        Broken: closed, or not a message of this protocol.
        OSError: the connection failed or was silent for too long.
    """
    head = bytearray(_LENGTH.size)
    receive_into(sock, memoryview(head))
    (length,) = _LENGTH.unpack(head)
    if length > most:
        raise Broken(f"a message of {length} bytes, at most {most} were due")
    data = bytearray(length)
    receive_into(sock, memoryview(data))
    try:
        message = msgpack_codec.unpack(bytes(data))
    except WireError as error:
        raise Broken(str(error)) from error
    if not isinstance(message, dict):
        raise Broken("not a message of this protocol")
    return message


def receive_into(sock: socket.socket, view: memoryview, each: Callable[[memoryview], object] | None = None) -> None:
    """Fill `view`; `each` sees every run of bytes as it arrives (to hash it).

    Raises:
        Broken: closed before all bytes were there.
        OSError: the connection failed or was silent for too long.
    """
    while view.nbytes:
        count = sock.recv_into(view[:SLICE])
        if not count:
            raise Broken("closed by the peer")
        if each is not None:
            each(view[:count])
        view = view[count:]


def pending(sock: socket.socket) -> bool:
    """True if the peer has sent something, or has closed: whoever waits for something else should look at it."""
    if isinstance(sock, EncryptedSocket) and sock.unread:
        return True
    return ready(sock, select.POLLIN, 0)  # `recv` with MSG_DONTWAIT would wait all the same: for the socket's timeout


def shutdown(sock: socket.socket | None) -> None:
    """Free whoever is blocked on the connection; safe from any thread."""
    if sock is not None:
        with contextlib.suppress(OSError):
            sock.shutdown(socket.SHUT_RDWR)
