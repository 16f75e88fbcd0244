"""The table of the DTensor shards that one rank has saved. This module is pure.

After a change of the world size, a rank needs shards of several saved ranks. It reads their tables
instead of their full metadata (``Description``), which includes all values that are not tensors.

A table is a zlib-compressed msgpack list of ``StoredTensor``, or zero bytes for a rank without
DTensors. Checkpoints store the table and its :func:`paths_digest`, so both must remain stable.
"""

from __future__ import annotations

import zlib

import msgspec
import xxhash

from reknit._utils import msgpack_codec
from reknit.checkpoint.description import Description, StoredTensor


def encode(description: Description) -> bytes:
    """Return the table of a rank. It is empty if the rank has no DTensors."""
    shards = _shards(description)
    if not shards:
        return b""
    return zlib.compress(msgpack_codec.encode(shards), zlib.Z_BEST_SPEED)


def paths_digest(description: Description) -> int | None:
    """Return a digest of the paths in the table of a rank, or None if the table is empty.

    Equal digests show that two ranks have saved the same DTensors, without reading their tables.
    """
    paths = [stored.path for stored in _shards(description)]
    if not paths:
        return None
    return xxhash.xxh3_64_intdigest(msgpack_codec.encode(sorted(paths)))


def decode(data: bytes | memoryview) -> dict[str, StoredTensor]:
    """Return the shards in a table by path. The caller must have verified the table's checksum."""
    if not data:
        return {}
    shards: list[StoredTensor] = msgpack_codec.decode(zlib.decompress(data), list[StoredTensor])
    return {stored.path: stored for stored in shards}


def _shards(description: Description) -> list[StoredTensor]:
    """Return an entry for each path of each DTensor."""
    # `sharded_like` is empty for a plain tensor.
    shards = [stored for stored in description.tensors if stored.sharded_like]
    # A tied DTensor, such as an embedding that is also the output layer, is stored once. Each of
    # its further paths gets an entry that points to the same data.
    for path, index in description.aliases.items():
        shards.append(msgspec.structs.replace(description.tensors[index], path=path))
    return shards
