"""The wire format of a ring link: each frame is a fixed-size header and a payload.

The header has 40 bytes, little endian: magic `RKN3`, kind u8, shared u8, 2 zero bytes, generation
u32, piece u32, coverage u32, length u32, step i64, payload checksum u32, header checksum u32.
`coverage` is the number of slots (micro-batches) that are summed in the payload. Only a final chunk
that covers all slots of a step is applied. `shared` is 1 if the payload is in shared memory instead
of following the header.

A checksum is the low 32 bits of xxh3-64. The header checksum covers all preceding fields, because a
corrupted length could block the receiver forever. Payloads smaller than `CHECKSUM_LIMIT` bytes have
their own checksum, so that control messages do not depend on TCP's weak checksum. Results of any
size are verified by the rolling hash of the results.
"""

from __future__ import annotations

import enum
import struct

import msgspec
import xxhash

from reknit._utils.errors import WireError

MAGIC = b"RKN3"
HEADER = struct.Struct("<4sBB2xIIIIqII")
_CHECK = struct.Struct("<I")
# Payloads below this size in bytes have a checksum.
CHECKSUM_LIMIT = 16 << 10
MAX_PAYLOAD = 64 << 20
# The chunk size in bytes. It amortizes system calls, and a chunk still stays in the CPU cache while
# it is summed.
PIECE = 256 << 10
# The chunk size for flat buffers of at least `LARGE_BUFFER_BYTES` bytes, which have enough chunks
# to keep all links busy.
LARGE_PIECE = 512 << 10
LARGE_BUFFER_BYTES = 16 << 20


class Kind(enum.IntEnum):
    """The type of a frame between ring neighbors, or between a worker and a reduction server."""

    REDUCE = 1
    """A partially summed chunk, sent from the first active worker toward the last."""
    FINAL = 2
    """A fully reduced chunk, forwarded around the ring."""
    TOKEN = 3
    """A control message that is passed around the ring during recovery or at the end of the run."""
    RESEND = 4
    """A chunk of the latest all-reduce result, resent to workers that did not receive it."""
    SHAPE = 6
    """The layout of this step's flattened gradient buffers, sent if it differs from that of the
    previous step.
    """
    OPEN_BLOCK = 7
    """A chunk of the sum of a block that the receiver continues.

    A block is a group of consecutive slots that are summed before they are added to the total.
    This frame precedes the `REDUCE` frame of that chunk.
    """
    BYE = 5
    """The sender has finished the run and knows that all workers have the last result, or a server
    is draining.
    """
    ROUND = 8
    """The description of the chunks that a reduction server is to add."""
    ALIVE = 9
    """A keepalive message from a reduction server."""


_KINDS = {kind.value: kind for kind in Kind}


class Header(msgspec.Struct, frozen=True):
    """A decoded frame header."""

    kind: Kind
    generation: int
    step: int
    piece: int  # The index of the chunk.
    coverage: int
    length: int  # The payload's size in bytes.
    shared: bool = False  # Whether the payload is in shared memory.
    check: int = 0  # The payload's checksum, or 0 if it has none.

    def pack(self) -> bytes:
        """Encode the frame header as `HEADER.size` bytes."""
        fields = (
            self.kind,
            self.shared,
            self.generation,
            self.piece,
            self.coverage,
            self.length,
            self.step,
        )
        return seal(HEADER.pack(MAGIC, *fields, self.check, 0))


def check(data: bytes | bytearray | memoryview) -> int:
    """Return the checksum of `data`."""
    return xxhash.xxh3_64_intdigest(data) & 0xFFFFFFFF


def payload_checksum(payload: memoryview) -> int:
    """Return the checksum field for a payload, which is 0 if the payload is empty or large."""
    return check(payload) if 0 < payload.nbytes < CHECKSUM_LIMIT else 0


def seal(header: bytes) -> bytes:
    """Return an encoded header with its header checksum filled in."""
    fields = header[: -_CHECK.size]
    return fields + _CHECK.pack(check(fields))


def unpack(data: bytes | bytearray | memoryview) -> Header:
    """Decode a header.

    Raises:
        WireError: The header is corrupted, or has a wrong magic, an unknown kind or a length above
            `MAX_PAYLOAD`.
    """
    (
        magic,
        kind_code,
        shared,
        generation,
        piece,
        coverage,
        length,
        step,
        payload_check,
        header_check,
    ) = HEADER.unpack(data)
    if magic != MAGIC:
        raise WireError(f"ring frame with magic {bytes(magic)!r}, expected {MAGIC!r}")
    if header_check != check(memoryview(data)[: -_CHECK.size]):
        raise WireError("the header of a ring frame was corrupted in transit")
    kind = _KINDS.get(kind_code)
    if kind is None:
        raise WireError(f"ring frame of unknown kind {kind_code}")
    if length > MAX_PAYLOAD:
        raise WireError(f"ring frame of {length} bytes, more than {MAX_PAYLOAD}")
    return Header(kind, generation, step, piece, coverage, length, bool(shared), payload_check)
