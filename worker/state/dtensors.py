"""Describes the shards of a DTensor, and assembles a rank's shard from saved ones."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import torch

from reknit.checkpoint.description import StoredTensor
from reknit.checkpoint.formats.non_tensor_codec import parse_dtype
from reknit.runtime.errors import StateError

_Region = tuple[slice, ...]
_Block = tuple[tuple[int, ...], tuple[int, ...]]


def is_dtensor(tensor: object) -> bool:
    """Return whether an object is a DTensor, without importing that package."""
    if type(tensor) in (torch.Tensor, torch.nn.Parameter):  # This is much faster, and runs for each saved tensor.
        return False
    return isinstance(tensor, getattr(sys.modules.get("torch.distributed.tensor"), "DTensor", ()))


def local(tensor: Any) -> torch.Tensor:
    """Return this rank's shard of a DTensor, or the tensor itself."""
    shard: torch.Tensor = tensor.detach().to_local() if is_dtensor(tensor) else tensor
    return shard


def shard_offset(tensor: Any) -> tuple[int, ...]:
    """Return the position of this rank's shard within a DTensor."""
    (chunk,) = tensor.__create_chunk_list__()  # The protocol that torch.distributed.checkpoint uses.
    return tuple(chunk.offsets)


def fill(
    tensor: torch.Tensor, path: str, shards: Iterable[StoredTensor], read: Callable[[StoredTensor], torch.Tensor]
) -> None:
    """Fill this rank's shard of a DTensor from the saved shards that overlap it."""
    target = local(tensor)
    filled = sum(target[ours].copy_(read(shard)[theirs]).numel() for shard, ours, theirs in _overlaps(tensor, shards))
    if filled != target.numel():
        raise StateError(f"the saved shards of {path} do not cover this rank's shard")


def needed_shards(entry: StoredTensor, template: Any, shards: Iterable[StoredTensor]) -> list[StoredTensor]:
    """Return the saved shards that :func:`fill` would read."""
    return [shard for shard, _, _ in _overlaps(placeholder(entry, template), shards)]


def placeholder(entry: StoredTensor, template: Any) -> torch.Tensor:
    """Return a saved DTensor on the meta device, with the mesh and the placements of ``template``.

    The factory functions of DTensor would allocate on the mesh's device, even for a tensor that belongs on the CPU.
    """
    if template is None:
        raise StateError(f"{entry.sharded_like} was sharded in the saved state, but is not sharded now")
    whole = torch.empty(entry.global_shape, dtype=parse_dtype(entry.dtype), device="meta")

    def wrap(shard: torch.Tensor) -> Any:
        return torch.distributed.tensor.DTensor.from_local(
            shard, template.device_mesh, template.placements, shape=whole.shape, stride=whole.stride()
        )

    (chunk,) = wrap(whole).__create_chunk_list__()  # It depends only on the global shape and on the placements.
    tensor: torch.Tensor = wrap(whole.new_empty(chunk.sizes))
    return tensor


def sharding(tensor: Any) -> tuple[Any, Any] | None:
    """Return the mesh and the placements of a DTensor, or None for any other value."""
    return (tensor.device_mesh, tensor.placements) if is_dtensor(tensor) else None


def _overlaps(tensor: torch.Tensor, shards: Iterable[StoredTensor]) -> Iterator[tuple[StoredTensor, _Region, _Region]]:
    """Yield each saved shard that overlaps this rank's shard, with the common region within both."""
    own = own_block(tensor)
    for shard in shards:
        if (regions := common_region(own, shard.global_offset, shard.shape)) is not None:
            yield shard, *regions


def own_block(tensor: Any) -> _Block:
    """Return the offset and the shape of this rank's shard of a DTensor, or of a whole plain tensor."""
    return shard_offset(tensor) if is_dtensor(tensor) else (0,) * tensor.dim(), tuple(local(tensor).shape)


def common_region(own: _Block, offset: Sequence[int], shape: Sequence[int]) -> tuple[_Region, _Region] | None:
    """Return the region that two blocks of a tensor have in common, within each of them."""
    origin, ours = own
    starts = [max(pair) for pair in zip(origin, offset, strict=True)]
    ends = [min(origin[dim] + ours[dim], offset[dim] + shape[dim]) for dim in range(len(ours))]
    if any(start >= end for start, end in zip(starts, ends, strict=True)):
        return None
    in_ours, in_block = (
        tuple(slice(start - at, end - at) for start, end, at in zip(starts, ends, corner, strict=True))
        for corner in (origin, offset)
    )
    return in_ours, in_block
