"""The geometry of shards, and the table of those that a rank has saved. This module is pure."""

from __future__ import annotations

import math
import zlib
from collections.abc import Iterator
from typing import NamedTuple

import msgspec
import xxhash

from reknit._utils import msgpack_codec
from reknit.checkpoint.description import Description, ShardGrid, StoredTensor


class Block(NamedTuple):
    """A rectangular part of a tensor, such as a shard.

    ``Block(offset=(2, 0), shape=(3, 4))`` is ``tensor[2:5, 0:4]``. Offsets count elements from the
    origin of the whole tensor. Blocks that are combined must belong to the same tensor.
    """

    offset: tuple[int, ...]
    shape: tuple[int, ...]

    @classmethod
    def whole(cls, shape: tuple[int, ...]) -> Block:
        """Return the block that covers a tensor."""
        return cls((0,) * len(shape), shape)

    @classmethod
    def of(cls, stored: StoredTensor) -> Block:
        """Return the block that a stored tensor or shard holds."""
        if stored.sharded_like:  # Only the shard of a DTensor has this field.
            return cls(stored.global_offset, stored.shape)
        return cls.whole(stored.shape)

    @property
    def numel(self) -> int:
        """The number of elements."""
        return math.prod(self.shape)

    def intersect(self, other: Block) -> Block:
        """Return the elements that are in both blocks. The result may be empty."""
        starts = tuple(map(max, self.offset, other.offset))
        ends = map(min, self._ends(), other._ends())
        shape = tuple(max(0, end - start) for start, end in zip(starts, ends, strict=True))
        return Block(starts, shape)

    def within(self, outer: Block) -> tuple[slice, ...]:
        """Return the index that selects this block from a tensor that holds ``outer``.

        ``outer`` must contain this block.
        """
        corners = zip(self.offset, self._ends(), outer.offset, strict=True)
        return tuple(slice(start - origin, end - origin) for start, end, origin in corners)

    def split(self, max_numel: int) -> Iterator[Block]:
        """Divide the block into nonempty blocks of at most ``max_numel`` elements.

        The blocks cover consecutive ranges of this block's elements in row-major order.
        ``max_numel`` must be positive.
        """
        if not self.numel:
            return
        if self.numel <= max_numel:
            yield self
            return

        # Splitting the outermost possible dimension keeps each block consecutive in memory.
        dim = next(dim for dim, size in enumerate(self.shape) if size > 1)
        rows = max(1, max_numel // math.prod(self.shape[dim + 1 :]))
        for start in range(0, self.shape[dim], rows):
            yield from self.narrow(dim, start, rows).split(max_numel)

    def narrow(self, dim: int, start: int, length: int) -> Block:
        """Return up to ``length`` rows of a dimension, from the row ``start`` of this block."""
        offset = list(self.offset)
        shape = list(self.shape)
        offset[dim] += min(start, shape[dim])
        shape[dim] = max(0, min(length, shape[dim] - start))
        return Block(tuple(offset), tuple(shape))

    def _ends(self) -> list[int]:
        return [start + size for start, size in zip(self.offset, self.shape, strict=True)]


def expected_holders(grid: ShardGrid, shape: tuple[int, ...], wanted: Block) -> list[int]:
    """Return the ranks whose shards of a tensor overlap a nonempty block.

    This assumes that each dimension is split as by ``torch.chunk``. Each split divides the
    remaining cells, and keeps those that overlap the block. For a 4 x 4 tensor on a 2 x 2 grid::

        0 0 1 1
        0 0 1 1
        2 2 3 3
        2 2 3 3   <- wanted

    The split of the rows keeps the lower half, which has the number 1. The split of the columns
    keeps both of its chunks, with the numbers ``1 * 2 + 0`` and ``1 * 2 + 1``.

    Args:
        grid: The splits in order, each as a dimension and a number of chunks, and the rank that
            holds each resulting cell.
        shape: The shape of the whole tensor.
        wanted: A nonempty block within the tensor.
    """
    # A cell is a block that overlaps `wanted`, with its row-major number in the grid so far.
    cells = [(0, Block.whole(shape))]
    for dim, count in grid.splits:
        smaller = []
        for number, cell in cells:
            length = math.ceil(cell.shape[dim] / count)
            overlap = cell.intersect(wanted)
            rows = overlap.within(cell)[dim]  # Relative to the start of the cell.
            for chunk in range(rows.start // length, math.ceil(rows.stop / length)):
                shard = cell.narrow(dim, chunk * length, length)
                smaller.append((number * count + chunk, shard))
        cells = smaller
    return [grid.ranks[number] for number, _ in cells]


def encode_shard_table(description: Description) -> bytes:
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
        shards.append(msgspec.structs.replace(description.tensors[index], path=path))
    return shards
