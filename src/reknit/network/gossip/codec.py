"""Encodes packets as authenticated datagrams of at most 1,400 bytes (1,416 during a key rotation).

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
from typing import Final

from reknit._utils import msgpack_codec
from reknit._utils.errors import WireError

from .messages import Packet

# Maximum datagram size in bytes.
MAX_DATAGRAM: Final = 1400
_MAGIC: Final = b"RKG2"
_ROTATION_MAGIC: Final = b"RKGR"
_HEADER: Final = struct.Struct(">4s16sQ")
_TAG_SIZE: Final = 16
# Bytes added by the header and the authentication tag.
OVERHEAD: Final = _HEADER.size + _TAG_SIZE
# Size of the replay window, which limits how far datagrams can be reordered.
REPLAY_WINDOW: Final = 1024
_WINDOW_MASK: Final = (1 << REPLAY_WINDOW) - 1
# Maximum number of replay windows. The least recently used window is dropped first.
MAX_SENDERS: Final = 16384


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

    def use(self, secret: str, rotation_secret: str | None = None) -> None:
        """Set the secret that authenticates gossip packets.

        During a key rotation, pass both secrets to accept either.
        """
        secrets = [secret] if rotation_secret is None else [secret, rotation_secret]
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
        """Verify and decode a datagram.

        Raises:
            InvalidDatagramError: If the datagram is malformed, forged or replayed.
        """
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
