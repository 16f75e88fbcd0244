"""The messages between an agent and one of its rank processes, and the socket that carries them."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from typing import Literal

import msgspec

from reknit.core import msgpack_codec
from reknit.core.events import RankError, Stall

_MAX_MESSAGE_BYTES = 128 * 1024


class Start(msgspec.Struct, frozen=True, tag=True):
    """Agent to rank: run the script."""

    environment: dict[str, str]  # Added to the environment of the process.
    local_rank: int
    streams: tuple[int, ...]  # The standard streams (0, 1, 2) to replace with the descriptors sent with this message.
    stall_after: float  # Seconds without a collective after which the rank reports a stall.
    imports_file: str = ""  # Where to record the script's imports; empty if another rank does that.


class RingConfirmed(msgspec.Struct, frozen=True, tag=True):
    """Agent to rank: the job is in ring mode."""


class Select(msgspec.Struct, frozen=True, tag=True):
    """Rank to agent: the script selected a mode."""

    mode: Literal["restart", "ring"]
    reason: str


class Progress(msgspec.Struct, frozen=True, tag=True):
    """Rank to agent: a periodic report."""

    stack: str  # Python stack of the main thread.
    stall: Stall | None = None


class Raised(msgspec.Struct, frozen=True, tag=True):
    """Rank to agent: the script raised an exception, and the process is about to exit."""

    error: RankError


Message = Start | RingConfirmed | Select | Progress | Raised


def pair() -> tuple[socket.socket, socket.socket]:
    """Return both ends of a channel. Messages are atomic, so a stopped process cannot block the reader."""
    return socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)


def send(channel: socket.socket, message: Message, descriptors: Sequence[int] = ()) -> None:
    """Send a message, with copies of open file descriptors.

    Raises:
        OSError: If the other end is closed.
    """
    socket.send_fds(channel, [msgpack_codec.encode(message)], descriptors)


def receive(channel: socket.socket) -> tuple[Message, list[int]]:
    """Return the next message and the file descriptors that came with it.

    Raises:
        EOFError: If the other end is closed.
        BlockingIOError: If the socket is non-blocking and no message is waiting.
    """
    try:
        data, descriptors, _, _ = socket.recv_fds(channel, _MAX_MESSAGE_BYTES, 3)
    except ConnectionResetError:
        # The peer exited without reading our last message. The messages that it sent can still be read.
        return receive(channel)
    if not data:
        raise EOFError
    return msgpack_codec.decode(data, Message), descriptors
