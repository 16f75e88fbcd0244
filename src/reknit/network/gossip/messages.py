"""The messages of the gossip protocol, and the packet that carries them."""

from __future__ import annotations

from typing import TypeAlias

import msgspec

from .members import MemberUpdate

# Upper bounds on sizes in msgpack.
_INTEGER_BYTES = 9
# A `Sync` without its checksums.
_SYNC_BYTES = 8
# Any other message or an empty packet, without the characters of its strings.
_FIXED_BYTES = 24


class Ping(msgspec.Struct, frozen=True, array_like=True, tag=0, gc=False):
    """A gossip message that checks whether a node is alive. The receiver replies with an `Ack`.

    `view` is the hash of the sender's member list, or 0.
    """

    seq: int
    view: int = 0


class Ack(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """The reply to the `Ping` with the same `seq`.

    A node that probed indirectly also forwards it to the requester.
    """

    seq: int
    view: int = 0


class PingReq(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """SWIM's ping-req: the receiver pings a member, and replies with an `Ack` or a `Nack`."""

    seq: int
    name: str
    host: str
    port: int


class Nack(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    """A gossip reply that reports that a ping on behalf of another node was not answered.

    It shows the requester that the relaying node itself is reachable.
    """

    seq: int


class Sync(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """A gossip message with checksums of the sender's member list.

    The receiver sends back the entries that differ.

    `answer` is True for the reply to a `Sync`, which does not trigger another `Sync`.
    """

    sums: tuple[int, ...]
    answer: bool = False


Message: TypeAlias = Ping | Ack | PingReq | Nack | Sync


class Packet(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The content of one gossip datagram."""

    sender: str
    # The epoch of the sender's process.
    epoch: int
    # The receiver's name, or empty if only its address is known. Other nodes ignore the packet.
    to: str
    parts: tuple[Message, ...] = ()
    # Piggybacked membership updates.
    updates: tuple[MemberUpdate, ...] = ()

    @property
    def size(self) -> int:
        """An upper bound on the encoded size in bytes, excluding authentication."""
        return (
            header_size(self.sender, self.to)
            + sum(map(size_of, self.parts))
            + sum(update.size for update in self.updates)
        )


def header_size(sender: str, receiver: str) -> int:
    """Return an upper bound on the size of a gossip packet without any messages, in bytes."""
    return len(sender) + len(receiver) + _FIXED_BYTES


def size_of(message: Message) -> int:
    """Return an upper bound on the encoded size of a gossip message, in bytes."""
    if isinstance(message, Sync):
        return _SYNC_BYTES + _INTEGER_BYTES * len(message.sums)
    if isinstance(message, PingReq):
        return _FIXED_BYTES + len(message.name) + len(message.host)
    return _FIXED_BYTES
