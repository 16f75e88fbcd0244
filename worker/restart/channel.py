"""The messages between an agent and one of its rank processes, and the socket that carries them."""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Sequence
from typing import Literal

import msgspec

from reknit.events import CheckpointCommitted, CheckpointFailed, RankError, Stall
from reknit.runtime import msgpack_codec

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


class Attach(msgspec.Struct, frozen=True, tag=True):
    """Rank to agent: the script uses ``reknit.State``. The agent answers with ``Attached``."""


class Attached(msgspec.Struct, frozen=True, tag=True):
    """Agent to rank: what ``State`` needs to know."""

    generation: int  # Of this attempt.
    files: dict[str, str]  # The path of each snapshot file on this node, by name.
    address: str  # Where the agent serves these files.
    checkpoint_steps: int
    checkpoint_seconds: float


class HoldFile(msgspec.Struct, frozen=True, tag=True):
    """Rank to agent: keep the snapshot file whose descriptor is sent with this message."""

    name: str


class ReleaseFile(msgspec.Struct, frozen=True, tag=True):
    """Rank to agent: a snapshot file is no longer needed."""

    name: str


class CheckpointEnded(msgspec.Struct, frozen=True, tag=True):
    """Rank to agent: publish this event."""

    event: CheckpointCommitted | CheckpointFailed


class Looping(msgspec.Struct, frozen=True, tag=True):
    """Rank to agent: whether the script is in ``state.loop()``, where it answers ``StopRequested``."""

    looping: bool


class StopRequested(msgspec.Struct, frozen=True, tag=True):
    """Agent to rank: save at a step boundary with all other ranks, then answer with ``ReadyToStop``."""

    leaving: bool  # This node leaves the job.


class ReadyToStop(msgspec.Struct, frozen=True, tag=True):
    """Rank to agent: the state is saved, and the rank waits for its stop signal."""


class SignalSent(msgspec.Struct, frozen=True, tag=True):
    """Agent to rank: the stop signal has been sent."""


Message = (
    Start | RingConfirmed | Select | Progress | Raised
    | Attach | Attached | HoldFile | ReleaseFile | CheckpointEnded | Looping | StopRequested | ReadyToStop | SignalSent
)  # fmt: skip

_to_agent: dict[int, socket.socket] = {}  # By process ID, because forked children must not use the channel.

planned_stop = threading.Event()
"""Set in a rank that answers ``StopRequested`` at a step boundary, and therefore expects the stop signal."""


def set_agent(channel: socket.socket | None) -> None:
    """Remember or forget this rank's end of its channel."""
    _to_agent.clear()
    if channel is not None:
        _to_agent[os.getpid()] = channel


def to_agent() -> socket.socket | None:
    """Return the channel to the agent, or ``None`` if this process is not a rank in restart mode."""
    return _to_agent.get(os.getpid())


def pair() -> tuple[socket.socket, socket.socket]:
    """Return both ends of a channel. Messages are atomic, so a stopped process cannot block the reader."""
    return socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)


def send(channel: socket.socket, message: Message, descriptors: Sequence[int] = ()) -> None:
    """Send a message, with copies of open file descriptors.

    Raises:
        OSError: If the other end is closed.
    """
    socket.send_fds(channel, [msgpack_codec.encode(message)], descriptors)


def receive(channel: socket.socket, *, wait: bool = True) -> tuple[Message, list[int]]:
    """Return the next message and the file descriptors that came with it.

    Raises:
        EOFError: If the other end is closed.
        BlockingIOError: If no message is waiting, and the socket is non-blocking or ``wait`` is false.
    """
    if not wait:
        channel.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
    try:
        data, descriptors, _, _ = socket.recv_fds(channel, _MAX_MESSAGE_BYTES, 3)
    except ConnectionResetError:
        # The peer exited without reading our last message. The messages that it sent can still be read.
        return receive(channel)
    if not data:
        raise EOFError
    return msgpack_codec.decode(data, Message), descriptors
