"""Locates the data of a tensor or a DTensor: its shard, its memory and its device.

Importing ``torch.distributed.tensor`` is slow, so this module annotates DTensors as ``Any``, and
accesses that package only when it has received one.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch

from reknit._utils.errors import StateError
from reknit._utils.imports import class_if_imported
from reknit.checkpoint.codec import has_plain_data, parse_dtype
from reknit.checkpoint.description import ShardGrid, StoredTensor
from reknit.worker.device.copies import upload
from reknit.worker.device.inventory import device_count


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


def is_dtensor(tensor: object) -> bool:
    """Return whether an object is a DTensor, without importing that package."""
    # This function runs for each saved tensor, and `isinstance` is much slower.
    if type(tensor) in (torch.Tensor, torch.nn.Parameter):
        return False
    return isinstance(tensor, class_if_imported("torch.distributed.tensor", "DTensor"))


def local(tensor: Any) -> torch.Tensor:
    """Return this rank's shard of a DTensor, or the tensor itself."""
    shard: torch.Tensor = tensor.detach().to_local() if is_dtensor(tensor) else tensor
    return shard


def sharding(tensor: Any) -> tuple[Any, Any] | None:
    """Return the mesh and the placements of a DTensor, or None for any other value."""
    return (tensor.device_mesh, tensor.placements) if is_dtensor(tensor) else None


def packed_data(tensor: torch.Tensor) -> torch.Tensor:
    """Return a quantized parameter of bitsandbytes as a plain tensor, and any other unchanged."""
    return tensor.detach() if type(tensor).__module__.startswith("bitsandbytes.") else tensor


def identity(tensor: torch.Tensor) -> tuple[Any, ...]:
    """Return a key that is equal for tied tensors, even if they are distinct objects."""
    # Addresses would not do, because empty tensors and those of some devices have none.
    return (
        tensor.untyped_storage(),
        tensor.storage_offset(),
        tensor.shape,
        tensor.stride(),
        tensor.dtype,
        tensor.is_conj(),
        tensor.is_neg(),
    )


def shard_identity(tensor: torch.Tensor) -> tuple[Any, ...] | None:
    """Return the :func:`identity` of this rank's shard, or None if it has no plain data."""
    shard = packed_data(local(tensor))
    return identity(shard) if has_plain_data(shard) else None


def own_block(tensor: Any) -> Block:
    """Return this rank's shard of a DTensor, or the whole of a plain tensor, as a block."""
    if not is_dtensor(tensor):
        return Block.whole(tuple(tensor.shape))
    (chunk,) = tensor.__create_chunk_list__()  # The protocol of torch.distributed.checkpoint.
    return Block(tuple(chunk.offsets), tuple(local(tensor).shape))


def shard_grid(tensor: Any) -> ShardGrid:
    """Return the ranks that hold the shards of this rank's replica of a DTensor.

    With the mesh ``[[0, 1], [2, 3]]`` and the placements ``(Replicate(), Shard(0))``, the result on
    rank 2 splits dimension 0 into two shards, which ranks 2 and 3 hold.
    """
    mesh = tensor.device_mesh
    placements = tensor.placements
    # `Shard` and FSDP's private strided placement have a `dim`, unlike `Replicate` and `Partial`.
    sharded = [axis for axis, placement in enumerate(placements) if hasattr(placement, "dim")]
    # List the mesh axes in the order in which they split the tensor. Tensor parallelism splits it
    # first, with a plain `Shard`. FSDP divides those shards further, with a strided placement.
    sharded.sort(key=lambda axis: type(placements[axis]) is not torch.distributed.tensor.Shard)
    replicated = [axis for axis in range(mesh.ndim) if axis not in sharded]

    coordinate = mesh.get_coordinate()
    if coordinate is None:  # A rank outside the mesh describes the first replica.
        coordinate = [0] * mesh.ndim
    replica = tuple(coordinate[axis] for axis in replicated)
    # With the replicated axes first, indexing by `replica` leaves the sharded axes in split order.
    ranks = mesh.mesh.permute(*replicated, *sharded)[replica]
    splits = tuple((placements[axis].dim, mesh.size(axis)) for axis in sharded)
    return ShardGrid(splits, tuple(ranks.flatten().tolist()))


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


def placeholder(entry: StoredTensor, template: Any) -> torch.Tensor:
    """Return a saved DTensor on the meta device, sharded like the live ``template``."""
    # The factory functions of DTensor would allocate on the mesh's device.
    if template is None:
        raise StateError(
            f"{entry.sharded_like} was sharded in the saved state, but is not sharded now"
        )
    whole = torch.empty(entry.global_shape, dtype=parse_dtype(entry.dtype), device="meta")

    def wrap(shard: torch.Tensor) -> Any:
        return torch.distributed.tensor.DTensor.from_local(
            shard,
            template.device_mesh,
            template.placements,
            shape=whole.shape,
            stride=whole.stride(),
        )

    # The shape of the shard depends only on the global shape and on the placements. A temporary
    # DTensor with an unchecked local tensor lets torch compute it, even for uneven shards.
    (chunk,) = wrap(whole).__create_chunk_list__()
    tensor: torch.Tensor = wrap(whole.new_empty(chunk.sizes))
    return tensor


def copy_overlap(
    target: torch.Tensor, target_block: Block, source: torch.Tensor, source_block: Block
) -> None:
    """Copy the elements that two blocks of one global tensor have in common, if any."""
    if target_block == source_block:
        upload(target.detach(), source)
        return

    overlap = target_block.intersect(source_block)
    if overlap.numel:
        destination = target.detach()[overlap.within(target_block)]
        upload(destination, source[overlap.within(source_block)])


def device_offset(device: torch.device, accelerator: torch.device | None) -> int:
    """Return a device's index relative to the rank's accelerator, which a restart may change."""
    if device.type == "cpu":
        return 0
    return (device.index or 0) - (getattr(accelerator, "index", 0) or 0)


def resolve_device(stored: StoredTensor, accelerator: torch.device | None) -> torch.device:
    """Return the device of a restored tensor. Its index wraps around on a node with fewer."""
    if stored.device == "cpu" or accelerator is None:
        accelerator = torch.device(stored.device)
    if not stored.device_offset:
        return accelerator
    count = max(1, device_count(accelerator))
    return torch.device(accelerator.type, ((accelerator.index or 0) + stored.device_offset) % count)
