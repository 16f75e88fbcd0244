"""The messages between workers and a reduction server. See docs/design/ring.md.

A *round* is one server's share of a sum. The server gives each connection a random ID. The workers
exchange these IDs, and all that take part in a round then send the same description of it:

    server -> ALIVE    immediately and then periodically, with the connection's ID as its number
    worker -> ROUND    the `Round`
    worker -> TERM     for each chunk, one frame per term of this worker
    server -> SUM      for each chunk, its sum for a receiver, or else an empty acknowledgment
    server -> BYE      in place of ALIVE, once the server is draining

There is no error message. If anything fails, the server closes the connections of all workers in
the round. The workers still have their gradients, and add the missing chunks elsewhere.
"""

from __future__ import annotations

import contextlib
import socket
import struct
from typing import NamedTuple

import msgspec
import xxhash

from reknit._utils.errors import WireError
from reknit.network.links import peer_connection

from .block_sum import ITEM_SIZES, Blocks, Dtype

PURPOSE = "reduction"
ALIVE, ROUND, TERM, SUM, BYE = b"A", b"R", b"T", b"S", b"B"
# The size limits of a chunk and of an encoded `Round`, in bytes.
MAX_CHUNK = 256 << 10
MAX_ROUND = 4 << 20

_FIELDS = struct.Struct("<cQIQ")
_CHECKSUM_BYTES = 4


class Round(msgspec.Struct, frozen=True):
    """The chunks that a server adds, and the connections that take part."""

    step: int
    block_size: int
    terms: list[tuple[int, int]]  # The connection and the number of slots of each term, in order.
    receivers: list[int]
    chunks: list[tuple[Dtype, int]]  # The dtype and the size in bytes of each chunk.

    def parse(self) -> tuple[Blocks, list[tuple[int, range]]]:
        """Return the order of the sum and the slots of each term, or raise `WireError`."""
        if self.block_size < 0 or not self.terms:
            raise WireError("a round needs a valid block size and a term")
        for dtype, size in self.chunks:
            if not 0 < size <= MAX_CHUNK or size % ITEM_SIZES[dtype]:
                raise WireError(f"a chunk of {dtype} cannot have {size} bytes")
        blocks = Blocks(self.block_size, sum(count for _, count in self.terms))
        terms = []
        slots = range(0)
        for connection, count in self.terms:
            slots = range(slots.stop, slots.stop + count)
            if not slots or blocks.first_term(slots) != slots:
                raise WireError(f"the sum of the slots in {slots} is not part of the canonical sum")
            terms.append((connection, slots))
        return blocks, terms


class Header(NamedTuple):
    """The start of a frame."""

    kind: bytes
    number: int  # The index of the chunk, or the ID of the connection.
    length: int
    checksum: int  # The vote cannot detect a corrupted term, because all workers get the same sum.

    def pack(self) -> bytes:
        """Encode the header with a checksum, because a wrong length could block the receiver."""
        fields = _FIELDS.pack(*self)
        return fields + xxhash.xxh32_digest(fields)


def send(sock: socket.socket, kind: bytes, number: int, payload: bytes | memoryview = b"") -> None:
    """Send a frame, and wait for as long as the peer applies backpressure, despite any timeout."""
    head = Header(kind, number, len(payload), xxhash.xxh3_64_intdigest(payload)).pack()
    while head or payload:
        with contextlib.suppress(TimeoutError):
            count = sock.sendmsg([head, payload])
            payload = payload[max(0, count - len(head)) :]
            head = head[count:]


def receive_header(sock: socket.socket) -> Header:
    """Receive the next header, or raise `WireError`, `Broken` or `OSError`."""
    data = bytearray(_FIELDS.size + _CHECKSUM_BYTES)
    peer_connection.receive_into(sock, memoryview(data))
    header = Header(*_FIELDS.unpack_from(data))
    if header.pack() != data:
        raise WireError("the header of a frame was corrupted in transit")
    return header


def receive_payload(
    sock: socket.socket, header: Header, kind: bytes, number: int, into: memoryview
) -> None:
    """Fill `into` with the payload of a frame, which must have the given kind and number."""
    if (header.kind, header.number, header.length) != (kind, number, len(into)):
        raise WireError(f"received {header}, expected {kind!r} {number} with {len(into)} bytes")
    peer_connection.receive_into(sock, into)
    if xxhash.xxh3_64_intdigest(into) != header.checksum:
        raise WireError(f"chunk {number} was corrupted in transit")
