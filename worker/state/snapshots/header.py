"""The header of a snapshot file, which marks the file as complete.

It consists of a digest, a length, and a ``Part`` in MessagePack. A length of zero marks the file as
invalid. Readers take no lock, because the digest exposes a concurrent or interrupted write.

This module must not import torch, because the node's agent process uses it too.
"""

from __future__ import annotations

import os
import re
import struct
from collections.abc import Iterable

import xxhash

from reknit._utils import msgpack_codec
from reknit._utils.errors import WireError

from .parts import Part

# The number of bytes that are reserved for the header, at the start of the file.
SIZE = 64 * 1024
# The digest and the length of the encoded header.
_PREFIX = struct.Struct("<QQ")
# The files between which a writer alternates.
FILE_NUMBERS = (0, 1)
# The unit of `st_blocks`.
_STAT_BLOCK_BYTES = 512


def write(descriptor: int, header: Part | None) -> None:
    """Write the header of a snapshot file. ``None`` marks the file as holding no valid snapshot."""
    encoded = msgpack_codec.encode(header) if header is not None else b""
    assert _PREFIX.size + len(encoded) <= SIZE
    prefix = _PREFIX.pack(xxhash.xxh3_64_intdigest(encoded), len(encoded))
    os.pwrite(descriptor, prefix + encoded, 0)


def read(descriptor: int) -> Part | None:
    """Return the header of a snapshot file, or ``None`` if the file has no usable snapshot.

    Raises:
        OSError: If the descriptor cannot be read.
    """
    prefix = os.pread(descriptor, _PREFIX.size, 0)
    if len(prefix) < _PREFIX.size:
        return None  # The file is new.
    digest, length = _PREFIX.unpack(prefix)
    # A partly written prefix can have any length.
    encoded = os.pread(descriptor, min(length, SIZE), _PREFIX.size)
    if not encoded or xxhash.xxh3_64_intdigest(encoded) != digest:
        return None
    try:
        header: Part = msgpack_codec.decode(encoded, Part)
    except WireError:
        return None  # The header is intact, but its format is incompatible.
    return header


def allocated_bytes(descriptors: Iterable[int]) -> int:
    """Return the memory that some snapshot files occupy."""
    return _STAT_BLOCK_BYTES * sum(os.fstat(descriptor).st_blocks for descriptor in descriptors)


def file_name(generation: int, rank: int, number: int) -> str:
    """Return the name under which agents hold one of a rank's snapshot files, or its replica.

    ``generation`` identifies the membership of the job, and ``number`` is one of ``FILE_NUMBERS``.
    """
    return f"{generation}-{rank}-{number}"


def owner_of(name: str) -> tuple[int, int] | None:
    """Return the generation and the rank in a :func:`file_name`, or ``None`` for any other name."""
    # A number with at most 18 digits fits into 64 bits.
    match = re.fullmatch(r"(?P<generation>\d{1,18})-(?P<rank>\d{1,18})-\d+", name)
    if match is None:
        return None
    return int(match["generation"]), int(match["rank"])
