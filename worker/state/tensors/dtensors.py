"""Describes the shards of a DTensor, and copies blocks of data into a rank's shard.

Importing ``torch.distributed.tensor`` is slow, so this module annotates DTensors as ``Any``. It
accesses that package only when it has received a DTensor, which implies that the script has
imported it. No function here runs a collective.
"""

from __future__ import annotations

from typing import Any

import torch

from reknit._utils.errors import StateError
from reknit._utils.optional_classes import class_if_imported
from reknit.checkpoint.description import ShardGrid, StoredTensor
from reknit.checkpoint.formats.non_tensor_codec import parse_dtype

from . import tensor_bytes
from .blocks import Block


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


def shard_offset(tensor: Any) -> tuple[int, ...]:
    """Return the position of this rank's shard within a DTensor."""
    # The protocol that torch.distributed.checkpoint uses.
    (chunk,) = tensor.__create_chunk_list__()
    return tuple(chunk.offsets)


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


def placeholder(entry: StoredTensor, template: Any) -> torch.Tensor:
    """Return a saved DTensor on the meta device, with the mesh and the placements of ``template``.

    The factory functions of DTensor would allocate on the mesh's device, even for a tensor that
    belongs on the CPU.

    Args:
        entry: The saved shard, which provides the global shape and the dtype.
        template: The current DTensor at the path ``entry.sharded_like``, or None if there is none.

    Raises:
        StateError: If ``template`` is None.
    """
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


def sharding(tensor: Any) -> tuple[Any, Any] | None:
    """Return the mesh and the placements of a DTensor, or None for any other value."""
    return (tensor.device_mesh, tensor.placements) if is_dtensor(tensor) else None


def own_block(tensor: Any) -> Block:
    """Return this rank's shard of a DTensor, or the whole of a plain tensor, as a block."""
    shape = tuple(local(tensor).shape)
    if is_dtensor(tensor):
        return Block(shard_offset(tensor), shape)
    return Block.whole(shape)


def copy_overlap(
    target: torch.Tensor, target_block: Block, source: torch.Tensor, source_block: Block
) -> None:
    """Copy the elements that two blocks of one global tensor have in common, if any.

    ``target`` and ``source`` are plain tensors with the shapes of their blocks. The elements of
    ``target`` outside the overlap remain unchanged.
    """
    if target_block == source_block:
        tensor_bytes.upload(target.detach(), source)
        return

    overlap = target_block.intersect(source_block)
    if overlap.numel:
        destination = target.detach()[overlap.within(target_block)]
        tensor_bytes.upload(destination, source[overlap.within(source_block)])
