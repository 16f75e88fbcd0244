"""The messages, and their encoding in datagrams of at most 1,400 bytes (1,416 in a key rotation).

    4  magic number and version
   16  sender ID, which each process chooses at random
    8  the sender's datagram counter
    …  msgpack
   16  truncated HMAC-SHA256 of the preceding bytes, keyed with the job's secret
   16  only during a key rotation: the same with the second secret; the magic number then differs

The receiver drops datagrams that fail authentication. It detects replays with a sliding window over
the counters of each sender.
"""

from __future__ import annotations

import hmac
import itertools
import os
import struct

import msgspec

from reknit._utils import msgpack_codec
from reknit._utils.errors import WireError

from .members import MemberUpdate

_MAGIC = b"RKG2"
_ROTATION_MAGIC = b"RKGR"
_HEADER = struct.Struct(">4s16sQ")
_TAG_SIZE = 16
OVERHEAD = _HEADER.size + _TAG_SIZE
MAX_DATAGRAM = 1400
MAX_PACKET = MAX_DATAGRAM - 64  # The rest is reserved for authentication.

# Upper bounds on sizes in msgpack.
_INTEGER_BYTES = 9
_SYNC_BYTES = 8  # A `Sync` without its digests.
_FIXED_BYTES = 24  # Any other message or an empty packet, without the characters of its strings.

REPLAY_WINDOW = 1024  # How far datagrams can be reordered.
_WINDOW_MASK = (1 << REPLAY_WINDOW) - 1
MAX_SENDERS = 16384  # Beyond this, the least recently used window is dropped.


class _Array(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A record that is encoded without its field names."""


class Ping(_Array, frozen=True, tag=0):
    """A request for an `Ack` with the same `seq`."""

    seq: int
    view: int = 0  # The digest of the sender's view, if the views are to be compared.


class Ack(_Array, frozen=True, tag=1):
    """The reply to a `Ping`, or to a `PingReq` whose target has replied."""

    seq: int
    view: int = 0


class PingReq(_Array, frozen=True, tag=2):
    """An indirect probe: the receiver pings a member, and replies with an `Ack` or a `Nack`."""

    seq: int
    name: str
    host: str
    port: int


class Nack(_Array, frozen=True, tag=3):
    """The reply to a failed `PingReq`, which shows that the relaying node itself is reachable."""

    seq: int


class Sync(_Array, frozen=True, tag=4):
    """The digests of the sender's buckets. The receiver sends back those that differ."""

    sums: tuple[int, ...]
    answer: bool = False  # It replies to a `Sync`, and does not cause a further reply.


Message = Ping | Ack | PingReq | Nack | Sync


class Packet(_Array, frozen=True):
    """The content of one datagram."""

    sender: str
    epoch: int
    to: str  # Other nodes ignore the packet. It is empty if only the address is known.
    parts: tuple[Message, ...] = ()
    updates: tuple[MemberUpdate, ...] = ()

    @property
    def size(self) -> int:
        """An upper bound on the encoded size in bytes, excluding authentication."""
        header = _FIXED_BYTES + len(self.sender) + len(self.to)
        return header + sum(map(_size_of, self.parts)) + sum(update.size for update in self.updates)


def _size_of(message: Message) -> int:
    if isinstance(message, Sync):
        return _SYNC_BYTES + _INTEGER_BYTES * len(message.sums)
    if isinstance(message, PingReq):
        return _FIXED_BYTES + len(message.name) + len(message.host)
    return _FIXED_BYTES


class ReplayFilter:
    """Detects replayed datagrams with one sliding window per sender."""

    def __init__(self) -> None:
        # Highest counter and bitmap of seen counters, by sender.
        self._windows: dict[bytes, tuple[int, int]] = {}

    def accept(self, sender: bytes, counter: int) -> bool:
        """Record a datagram's counter, and return False if it is a replay or too old to check."""
        # Reinserting the window marks it as the most recently used.
        highest, seen = self._windows.pop(sender, (counter, 0))
        if counter > highest:
            # Limit the shift, or a large jump would create a huge integer.
            seen = (seen << min(counter - highest, REPLAY_WINDOW)) & _WINDOW_MASK
            highest = counter

        age = highest - counter
        is_new = age < REPLAY_WINDOW and not seen & (1 << age)
        if is_new:
            seen |= 1 << age

        self._windows[sender] = highest, seen
        if len(self._windows) > MAX_SENDERS:
            del self._windows[next(iter(self._windows))]
        return is_new


class InvalidDatagramError(WireError):
    """Raised for a datagram that is malformed, fails authentication or is a replay."""


class PacketCodec:
    """Encodes and authenticates outgoing packets, and verifies and decodes incoming datagrams."""

    def __init__(self, secret: str) -> None:
        self.use(secret)
        self._sender = os.urandom(16)
        self._counter = 0
        self._replay = ReplayFilter()

    def use(self, *secrets: str) -> None:
        """Set the secret. During a key rotation, pass both secrets to accept either."""
        self._keys = [hmac.digest(each.encode(), b"reknit gossip", "sha256") for each in secrets]

    def encode(self, packet: Packet) -> bytes:
        """Encode a packet as an authenticated datagram."""
        magic = _MAGIC if len(self._keys) == 1 else _ROTATION_MAGIC
        body = _HEADER.pack(magic, self._sender, self._counter) + msgpack_codec.encode(packet)
        self._counter += 1
        size = len(body) + _TAG_SIZE
        if size > MAX_DATAGRAM:
            raise WireError(
                f"gossip packet of {size} bytes exceeds the limit of {MAX_DATAGRAM} bytes"
            )
        return body + b"".join(self._tags(body))

    def decode(self, data: bytes) -> Packet:
        """Verify and decode a datagram, or raise `InvalidDatagramError`."""
        body, received_tags = _split_datagram(data)
        pairs = itertools.product(self._tags(body), received_tags)
        if not any(hmac.compare_digest(expected, received) for expected, received in pairs):
            raise InvalidDatagramError(
                "gossip authentication failed: wrong secret or modified datagram"
            )

        _, sender, counter = _HEADER.unpack_from(body)
        if not self._replay.accept(sender, counter):
            raise InvalidDatagramError("replayed gossip datagram")
        packet: Packet = msgpack_codec.decode(body[_HEADER.size :], Packet)
        return packet

    def _tags(self, body: bytes) -> list[bytes]:
        return [hmac.digest(key, body, "sha256")[:_TAG_SIZE] for key in self._keys]


def _split_datagram(data: bytes) -> tuple[bytes, list[bytes]]:
    """Return the authenticated part of a datagram, and its one or two tags."""
    size = len(data)
    if data.startswith(_ROTATION_MAGIC):
        size -= _TAG_SIZE  # The second tag does not count toward the limit.
    if not data.startswith((_MAGIC, _ROTATION_MAGIC)) or not OVERHEAD <= size <= MAX_DATAGRAM:
        raise InvalidDatagramError("not a gossip datagram of this protocol version")

    body = data[: size - _TAG_SIZE]
    tags = [data[start : start + _TAG_SIZE] for start in range(len(body), len(data), _TAG_SIZE)]
    return body, tags
