"""Encodes packets as authenticated datagrams of at most 1,400 bytes.

    4  magic number and version
   16  sender ID, which each process chooses at random
    8  the sender's datagram counter
    …  msgpack
   16  truncated HMAC-SHA256 of the preceding bytes, keyed with the job's secret
   16  only during a key rotation: the same with the second secret; the magic number then differs

The receiver drops datagrams that fail authentication. It detects replays with a sliding window over the counters of
each sender.
"""

from __future__ import annotations

import hmac
import os
import struct
from typing import Final

from reknit.runtime import msgpack_codec
from reknit.runtime.errors import WireError

from .messages import Packet

MOST: Final = 1400  # bytes of a datagram
_MAGIC: Final = b"RKG2"
_TWO_TAGS: Final = b"RKGR"
_HEAD: Final = struct.Struct(">4s16sQ")
_TAG: Final = 16
SEAL: Final = _HEAD.size + _TAG  # bytes that sealing adds
WIDTH: Final = 1024  # datagrams that may overtake one another
SENDERS: Final = 16384  # processes remembered; the one that was silent longest is forgotten first


class Replay:
    """Windows of all senders."""

    def __init__(self) -> None:
        self._windows: dict[bytes, tuple[int, int]] = {}  # sender -> (highest counter, bits of those below it)

    def fresh(self, sender: bytes, counter: int) -> bool:
        """Return True if this datagram was not opened before, and remember it; False too if it is too old to tell."""
        highest, bits = self._windows.pop(sender, (-1, 0))
        ahead = counter - highest
        if ahead > 0:
            bits = ((bits << ahead) | 1) & ((1 << WIDTH) - 1) if ahead < WIDTH else 1
            self._windows[sender] = counter, bits
        else:
            bit = 1 << min(-ahead, WIDTH)  # a datagram of last month must not make a number of gigabytes
            self._windows[sender] = highest, bits | bit if -ahead < WIDTH else bits
            if -ahead >= WIDTH or bits & bit:
                return False
        if len(self._windows) > SENDERS:
            del self._windows[next(iter(self._windows))]
        return True


class Rejected(WireError):
    """A datagram that is not for us, or not what it was."""


class Seal:
    """Seals the packets of one process, and opens those of others."""

    def __init__(self, secret: str) -> None:
        self.use(secret)
        self._sender = os.urandom(16)
        self._counter = 0
        self._replay = Replay()

    def use(self, *secrets: str) -> None:
        """Seal with one secret or two from now on, and open what was sealed with either."""
        self._keys = [hmac.digest(secret.encode(), b"reknit gossip", "sha256") for secret in secrets]

    def close(self, packet: Packet) -> bytes:
        """Return the datagram."""
        magic = _MAGIC if len(self._keys) == 1 else _TWO_TAGS
        said = _HEAD.pack(magic, self._sender, self._counter) + msgpack_codec.encode(packet)
        self._counter += 1
        if len(said) + _TAG > MOST:
            raise WireError(f"a gossip packet of {len(said) + _TAG} bytes, at most {MOST} are sent")
        return said + b"".join(self._tags(said))

    def open(self, data: bytes) -> Packet:
        """Return the packet; Rejected if it is no datagram of ours, was changed, or was opened before."""
        more = _TAG if data[:4] == _TWO_TAGS else 0
        if not SEAL <= len(data) - more <= MOST or data[:4] not in (_MAGIC, _TWO_TAGS):
            raise Rejected("no gossip of this version")
        said = data[: -_TAG - more]
        given = (data[len(said) : len(said) + _TAG], data[-_TAG:])
        if not any(hmac.compare_digest(ours, theirs) for ours in self._tags(said) for theirs in given):
            raise Rejected("sealed with another secret, or changed")
        _, sender, counter = _HEAD.unpack_from(said)
        if not self._replay.fresh(sender, counter):
            raise Rejected("opened before")
        packet: Packet = msgpack_codec.decode(said[_HEAD.size :], Packet)
        return packet

    def _tags(self, said: bytes) -> list[bytes]:
        return [hmac.digest(key, said, "sha256")[:_TAG] for key in self._keys]
