"""The header of a snapshot file, which marks the file as complete. An agent reads it without importing torch."""

from __future__ import annotations

import contextlib
import os
import re
import struct
from typing import TypeVar

import msgspec
import xxhash

from reknit.runtime import msgpack_codec
from reknit.runtime.errors import WireError

SIZE = 64 * 1024
"""The number of bytes that are reserved for the header, at the start of the file."""
_PREFIX = struct.Struct("<QQ")  # The digest and the length of the encoded header.

H = TypeVar("H", bound=msgspec.Struct)


class RingHeader(msgspec.Struct, frozen=True, kw_only=True):
    """The header of a snapshot in ring mode, which holds the whole state. Restart mode uses ``parts.Part``."""

    run: str  # ID of the run.
    step: int  # Number of committed steps, which is also the next step to run.
    chain: int  # Rolling hash of the results of those steps.
    generation: int  # Generation in which the last step was committed.
    size: int  # Size of the flat state in bytes.
    rest: int  # Size of the remaining state in bytes.
    hash: bytes  # xxh3-128 of both parts.


def write(descriptor: int, header: msgspec.Struct | None) -> None:
    """Write the header of a snapshot file. ``None`` marks the file as holding no valid snapshot."""
    encoded = msgpack_codec.encode(header) if header is not None else b""
    assert _PREFIX.size + len(encoded) <= SIZE
    os.pwrite(descriptor, _PREFIX.pack(xxhash.xxh3_64_intdigest(encoded), len(encoded)) + encoded, 0)


def read(descriptor: int, kind: type[H]) -> H | None:
    """Return the header of a snapshot file, or ``None`` if the file is incomplete or its header is not a ``kind``."""
    data = os.pread(descriptor, SIZE, 0)
    digest, length = _PREFIX.unpack_from(data.ljust(_PREFIX.size, b"\0"))
    encoded = data[_PREFIX.size : _PREFIX.size + length]
    if encoded and xxhash.xxh3_64_intdigest(encoded) == digest:
        with contextlib.suppress(WireError):
            header: H = msgpack_codec.decode(encoded, kind)
            return header
    return None


def file_name(generation: int, rank: int, number: int) -> str:
    """Return the name under which agents hold one of a rank's snapshot files, or its replica."""
    return f"{generation}-{rank}-{number}"


def owner_of(name: str) -> tuple[int, int] | None:
    """Return the generation and the rank in a :func:`file_name`, or ``None`` if a peer has sent another name."""
    match = re.fullmatch(r"(\d{1,18})-(\d{1,18})-\d+", name)
    return (int(match[1]), int(match[2])) if match else None
