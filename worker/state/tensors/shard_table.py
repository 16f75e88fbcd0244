"""The table of the DTensor shards that one rank has saved. This module is pure.

After a resize, a rank needs shards of several saved ranks. It reads their tables instead of their
descriptions, which are much larger and include all values that are not tensors.
"""

from __future__ import annotations

import zlib

import msgspec
import xxhash

from reknit._utils import msgpack_codec
from reknit.checkpoint.description import Description, StoredTensor


def encode(description: Description) -> bytes:
    """Return the table of a rank. It is empty if the rank has no DTensors."""
    shards = [stored for stored in description.tensors if stored.sharded_like]
    for path, index in description.aliases.items():
        shards.append(msgspec.structs.replace(description.tensors[index], path=path))
    if not shards:
        return b""
    return zlib.compress(msgpack_codec.encode(shards), zlib.Z_BEST_SPEED)


def paths_digest(description: Description) -> int | None:
    """Return a digest of the paths in the table of a rank, or None if the table is empty."""
    paths = [stored.path for stored in description.tensors if stored.sharded_like]
    paths.extend(description.aliases)
    if not paths:
        return None
    return xxhash.xxh3_64_intdigest(msgpack_codec.encode(sorted(paths)))


def decode(data: bytes | memoryview) -> dict[str, StoredTensor]:
    """Return the shards in a table by path."""
    if not data:
        return {}
    shards: list[StoredTensor] = msgpack_codec.decode(zlib.decompress(data), list[StoredTensor])
    return {stored.path: stored for stored in shards}
