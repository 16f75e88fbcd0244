"""Lays out the tensors that a worker stores, and serializes that part.

Each worker computes the layout independently, so all results must be deterministic.
"""

from __future__ import annotations

import collections
import dataclasses
import math
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
import xxhash
from msgspec.structs import replace

from reknit._utils import msgpack_codec
from reknit._utils.large_buffers import Buffer
from reknit.checkpoint.description import (
    Description,
    Piece,
    Slice,
    StoredTensor,
    aligned,
    pieces_of,
)
from reknit.worker.device.checksums import RunningChecksum, checksums, uses_device_checksum
from reknit.worker.device.copies import copy_pieces, on_device

from .memory import BufferContents
from .parts import Part
from .private_memory import SnapshotMemory

# All holders must divide a segment identically, even if their kernels have different page sizes.
_PAGE_BYTES = 4096


class Bucket(NamedTuple):
    """Tensors that the ranks compare as a unit, which keeps the exchange small."""

    id: int  # Identifies the bucket across snapshots.
    key: int  # Also covers the values of its tensors.
    indices: list[int]


class Holders(NamedTuple):
    """The set of ranks on which a bucket is identical, as one of those ranks sees it."""

    segment: int  # A digest of the ranks.
    rank_count: int
    position: int  # The index of this rank in the set.
    previous_rank: int  # The last rank precedes the first one.

    @classmethod
    def of(cls, ranks: Sequence[int], rank: int) -> Holders:
        """Describe ascending ``ranks`` that include ``rank``."""
        position = ranks.index(rank)
        return cls(digest(*ranks), len(ranks), position, ranks[position - 1])


@dataclasses.dataclass(slots=True)
class CapturedState:
    """The serialized items of a ``State``, and the live tensors that they refer to by index."""

    description: Description  # Its tensors have no checksums and no locations yet.
    tensors: list[torch.Tensor]
    optimizer_tensors: list[int]  # The indices of the tensors that belong to optimizers.
    indices: Mapping[Any, int]  # The index of each tensor, by its `identity`.
    checksums: list[int] | None = None  # Those of the tensors, if they have already been computed.

    def with_checksums(self) -> list[StoredTensor]:
        """Return the metadata of the tensors, including their checksums."""
        values = self.checksums or checksums(self.tensors)
        return [
            replace(entry, checksum=value, device_checksum=uses_device_checksum(tensor))
            for entry, tensor, value in zip(
                self.description.tensors, self.tensors, values, strict=True
            )
        ]


@dataclasses.dataclass(frozen=True, slots=True)
class WrittenPart:
    """One rank's part of a snapshot in host memory, which is valid until its buffer is reused."""

    part: Part
    description: Description
    data: Buffer

    def is_finite(self) -> bool:
        """Return whether the snapshot has passed the check for non-finite values."""
        return self.description.is_finite


@dataclasses.dataclass(eq=False)
class PartContents:
    """This rank's part as live tensors, which must not change until it has been written."""

    part: Part
    holders: dict[int, Holders]  # By bucket ID.
    tensors: Sequence[torch.Tensor]
    description: Description
    metadata: bytes

    def copy(self, memory: SnapshotMemory | None = None) -> WrittenPart:
        """Write the part to private memory, which is new by default."""
        return self.write((memory or SnapshotMemory()).reserve(self.part.size), set())

    def write(self, buffer: Buffer, present: BufferContents) -> WrittenPart:
        """Fill a buffer of ``part.size`` bytes, except for what is ``present``, and update that."""
        missing = self.start_write(buffer, present)
        copy_pieces(self.tensors, list(missing), buffer)
        present.update(missing.values())
        return WrittenPart(self.part, self.description, buffer)

    def start_write(self, buffer: Buffer, present: BufferContents) -> dict[Piece, tuple[int, ...]]:
        """Write all but the tensors, and remove from ``present`` what will be overwritten.

        Returns:
            The pieces that the buffer lacks, and the entry of each for ``present``.
        """
        keys = {}
        for piece in pieces_of(self.description.tensors, self.part.slices):
            stored = self.description.tensors[piece.tensor]
            keys[piece] = stored.checksum, stored.size, piece.start, piece.size, piece.offset
            if stored.in_base:  # Its files are named by their hashes, which cover the padding.
                buffer[piece.offset + piece.size : piece.offset + aligned(piece.size)] = 0
        present.intersection_update(keys.values())
        buffer.data[self.part.description_offset :][: len(self.metadata)] = self.metadata
        return {piece: key for piece, key in keys.items() if key not in present}

    def verifier(self, pieces: Iterable[Piece], buffer: Buffer) -> Callable[[Piece], bool]:
        """Return a test of whether a buffer has the current values of one of the pieces.

        It runs on any thread, and does not refer to the tensors.
        """
        stored = self.description.tensors
        # A slice cuts through at most two tensors, whose checksums do not apply to their pieces.
        cut = [piece for piece in pieces if piece.size < stored[piece.tensor].size]
        ranges = [on_device(self.tensors[i], start, start + size) for i, start, size, _ in cut]
        expected = dict(zip(cut, checksums(ranges), strict=True))

        def is_intact(piece: Piece) -> bool:
            tensor = stored[piece.tensor]
            checksum = RunningChecksum(device_checksum=tensor.device_checksum)
            checksum.update(buffer[piece.offset : piece.offset + piece.size])
            return checksum.value() == expected.get(piece, tensor.checksum)

        return is_intact


def digest(*values: object) -> int:
    """Return a 64-bit hash of values, whose ``repr`` must be the same in every process."""
    return xxhash.xxh3_64_intdigest(ascii(values).encode())


def place(
    tensors: Sequence[StoredTensor],
    buckets: Sequence[Bucket],
    holders: Mapping[int, Holders],
    rank: int,
) -> tuple[list[StoredTensor], list[Slice]]:
    """Return a rank's tensors with their locations in segments, and the slices that it stores.

    The last slice is the whole segment of the tensors that only this rank has, which may be empty.
    """
    segments: dict[Holders, list[int]] = collections.defaultdict(list)
    for bucket in buckets:
        sharing = holders[bucket.id]
        if tensors[bucket.indices[0]].in_base:  # Its layout must not depend on other tensors.
            sharing = sharing._replace(segment=digest(sharing.segment, "base"))
        segments[sharing] += bucket.indices
    private = Holders.of([rank], rank)
    segments[private] = segments.pop(private, [])  # This moves the private segment to the end.

    placed = list(tensors)
    slices = []
    part_size = 0
    for (segment, rank_count, position, _), indices in segments.items():
        total = 0
        for index in indices:
            placed[index] = replace(tensors[index], segment=segment, offset=total)
            total += aligned(tensors[index].size)
        # Slices start at page boundaries. Four ranks divide 4.5 pages into 2, 2, 0.5 and 0 pages.
        share = math.ceil(total / (rank_count * _PAGE_BYTES)) * _PAGE_BYTES
        start = share * position
        size = min(share, total - start)
        if size > 0 or rank_count == 1:
            slices.append(Slice(segment, start, size, part_size))
            part_size += size
    return placed, slices


def append_metadata(
    header: Part, slices: Sequence[Slice], description: Description
) -> tuple[Part, bytes]:
    """Return the complete header of a part, and the metadata that extends its private slice."""
    # Ranks whose first shards differ hold different models, which cannot be resharded as one.
    parameters = (description.tensors[index] for index in description.parameters)
    shards = [entry for entry in parameters if entry.sharded_like]
    if shards and not any(any(entry.global_offset) for entry in shards):
        header = replace(header, first_shard_digest=digest([entry.checksum for entry in shards]))

    encoded = msgpack_codec.encode(description)
    table = _encode_shard_table(description)
    *shared, private = slices
    extended_size = private.size + aligned(len(encoded) + len(table))
    part = replace(
        header,
        slices=(*shared, replace(private, size=extended_size)),
        description_offset=private.offset + private.size,
        description_size=len(encoded),
        description_digest=xxhash.xxh3_64_intdigest(encoded),
        shard_table_size=len(table),
        shard_table_digest=xxhash.xxh3_64_intdigest(table),
        shard_paths_digest=shard_paths_digest(description),
        size=private.offset + extended_size,
    )
    return part, encoded + table


def _encode_shard_table(description: Description) -> bytes:
    """Return a rank's shards, which a resize reads instead of its much larger description."""
    shards = _shards(description)
    return zlib.compress(msgpack_codec.encode(shards), zlib.Z_BEST_SPEED) if shards else b""


def decode_shard_table(data: bytes | memoryview) -> dict[str, StoredTensor]:
    """Return the shards in a verified table, by path."""
    shards = msgpack_codec.decode(zlib.decompress(data), list[StoredTensor]) if data else []
    return {stored.path: stored for stored in shards}


def shard_paths_digest(description: Description) -> int | None:
    """Return a digest that shows whether two ranks have saved the same DTensors, if any."""
    paths = sorted(stored.path for stored in _shards(description))
    return xxhash.xxh3_64_intdigest(msgpack_codec.encode(paths)) if paths else None


def _shards(description: Description) -> list[StoredTensor]:
    shards = [stored for stored in description.tensors if stored.sharded_like]
    # A tied DTensor is stored once, but each of its paths gets an entry.
    for path, index in description.aliases.items():
        shards.append(replace(description.tensors[index], path=path))
    return shards
