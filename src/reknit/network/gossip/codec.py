"""Encodes packets as authenticated datagrams of at most 1,400 bytes.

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
import os
import struct
from typing import Final

from reknit._utils import msgpack_codec
from reknit._utils.errors import WireError

from .messages import Packet

MAX_DATAGRAM: Final = 1400  # Maximum datagram size in bytes.
_MAGIC: Final = b"RKG2"
_TWO_TAGS: Final = b"RKGR"
_HEAD: Final = struct.Struct(">4s16sQ")
_TAG: Final = 16
OVERHEAD: Final = _HEAD.size + _TAG  # Bytes added by the header and the authentication tag.
# Size of the replay window, which limits how far datagrams can be reordered.
REPLAY_WINDOW: Final = 1024
# Maximum number of replay windows. The least recently used window is dropped first.
SENDERS: Final = 16384


class ReplayFilter:
    """Detects replayed datagrams with one sliding window per sender."""

    def __init__(self) -> None:
        # Highest counter and bitmap of seen counters, by sender.
        self._windows: dict[bytes, tuple[int, int]] = {}

    def accept(self, sender: bytes, counter: int) -> bool:
        """Record a datagram's sequence number, and return False if the datagram is a replay or too old to check."""
        highest, bits = self._windows.pop(sender, (-1, 0))
        ahead = counter - highest
        if ahead > 0:
            bits = (
                ((bits << ahead) | 1) & ((1 << REPLAY_WINDOW) - 1) if ahead < REPLAY_WINDOW else 1
            )
            self._windows[sender] = counter, bits
        else:
            # Limit the shift, or a very old counter would create a huge integer.
            bit = 1 << min(-ahead, REPLAY_WINDOW)
            self._windows[sender] = highest, bits | bit if -ahead < REPLAY_WINDOW else bits
            if -ahead >= REPLAY_WINDOW or bits & bit:
                return False
        if len(self._windows) > SENDERS:
            del self._windows[next(iter(self._windows))]
        return True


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
        """Set the secret that authenticates gossip packets.

        During a key rotation, pass both secrets to accept either.
        """
        self._keys = [
            hmac.digest(secret.encode(), b"reknit gossip", "sha256") for secret in secrets
        ]

    def close(self, packet: Packet) -> bytes:
        """Encode a packet as an authenticated datagram."""
        magic = _MAGIC if len(self._keys) == 1 else _TWO_TAGS
        body = _HEAD.pack(magic, self._sender, self._counter) + msgpack_codec.encode(packet)
        self._counter += 1
        if len(body) + _TAG > MAX_DATAGRAM:
            raise WireError(
                f"gossip packet of {len(body) + _TAG} bytes exceeds the limit of {MAX_DATAGRAM} "
                "bytes"
            )
        return body + b"".join(self._tags(body))

    def open(self, data: bytes) -> Packet:
        """Verify and decode a datagram.

        Raises:
            Rejected: If the datagram has an unknown format, fails authentication or is a replay.
        """
        more = _TAG if data[:4] == _TWO_TAGS else 0
        if not OVERHEAD <= len(data) - more <= MAX_DATAGRAM or data[:4] not in (_MAGIC, _TWO_TAGS):
            raise InvalidDatagramError("not a gossip datagram of this protocol version")
        body = data[: -_TAG - more]
        given = (data[len(body) : len(body) + _TAG], data[-_TAG:])
        if not any(
            hmac.compare_digest(ours, theirs) for ours in self._tags(body) for theirs in given
        ):
            raise InvalidDatagramError(
                "gossip authentication failed: wrong secret or modified datagram"
            )
        _, sender, counter = _HEAD.unpack_from(body)
        if not self._replay.accept(sender, counter):
            raise InvalidDatagramError("replayed gossip datagram")
        packet: Packet = msgpack_codec.decode(body[_HEAD.size :], Packet)
        return packet

    def _tags(self, body: bytes) -> list[bytes]:
        return [hmac.digest(key, body, "sha256")[:_TAG] for key in self._keys]
