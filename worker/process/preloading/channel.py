"""The messages about imports between an agent and a worker or standby process of either mode.

The socket preserves message boundaries (``SOCK_SEQPACKET``), so the messages need no framing.
"""

from __future__ import annotations

import socket

import msgspec

from reknit._utils import msgpack_codec

from .record import Import

_MAX_MESSAGE_BYTES = 128 * 1024


class _Tagged(msgspec.Struct, frozen=True, tag=True):
    """Base class of the messages, whose encoding includes the name of their class."""


class ModulesInherited(_Tagged, frozen=True):
    """The script starts, and these modules of ``SHARED`` were loaded before any of its code."""

    modules: tuple[str, ...]


class ImportingTorch(_Tagged, frozen=True):
    """The script has started to import torch, so the node will need a forkserver with torch."""


class Imported(_Tagged, frozen=True):
    """The script has completed an import that a standby can repeat."""

    recorded: Import


class StartedUp(_Tagged, frozen=True):
    """The script's imports have paused or ended. This is sent again after further imports."""


class Ready(_Tagged, frozen=True):
    """A standby has completed its imports."""


class ImportFailed(_Tagged, frozen=True):
    """An import has failed in a standby, which exits."""

    module: str
    error: str


class Activate(_Tagged, frozen=True):
    """Message from the agent that turns a standby into a worker."""

    context: str  # The `WorkerContext` as JSON.
    low_priority: bool


Message = ModulesInherited | ImportingTorch | Imported | StartedUp | Ready | ImportFailed | Activate


def send(channel: socket.socket, message: Message) -> bool:
    """Send a message, and return whether that was possible.

    A lost message only makes restarts slower.
    """
    data = msgpack_codec.encode(message)
    if len(data) > _MAX_MESSAGE_BYTES:
        return False
    try:
        channel.send(data, socket.MSG_NOSIGNAL)
    except OSError:
        return False
    return True


def receive(channel: socket.socket) -> Message | None:
    """Return the next message, or ``None`` if the other end is closed.

    Raises:
        BlockingIOError: If no message is waiting, and the socket is non-blocking.
    """
    try:
        data = channel.recv(_MAX_MESSAGE_BYTES)
    except ConnectionResetError:
        # The peer has exited without reading a message. Those that it sent can still be read.
        return receive(channel)
    if not data:
        return None
    message: Message = msgpack_codec.decode(data, Message)
    return message
