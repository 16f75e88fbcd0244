"""Describes the shards of a DTensor, and assembles a rank's shard from saved ones."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from typing import Any

import torch

from reknit.checkpoint.formats.non_tensor_codec import parse_dtype
from reknit.runtime.errors import StateError

from .snapshot_format import StoredTensor


def is_dtensor(tensor: object) -> bool:
    """Return whether an object is a DTensor, without importing that package."""
    return isinstance(tensor, getattr(sys.modules.get("torch.distributed.tensor"), "DTensor", ()))


def local(tensor: Any) -> torch.Tensor:
    """Return this rank's shard of a DTensor, or the tensor itself."""
    shard: torch.Tensor = tensor.detach().to_local() if is_dtensor(tensor) else tensor
    return shard


def shard_offset(tensor: Any) -> tuple[int, ...]:
    """Return the position of this rank's shard within a DTensor."""
    (chunk,) = tensor.__create_chunk_list__()  # The protocol that torch.distributed.checkpoint uses.
    return tuple(chunk.offsets)


def assemble(
    entry: StoredTensor, template: Any, shards: Iterable[StoredTensor], read: Callable[[StoredTensor], torch.Tensor]
) -> torch.Tensor:
    """Assemble this rank's shard of a DTensor from the saved shards that overlap it.

    The result has the mesh and the placements of ``template``.
    """
    if template is None:
        raise StateError(f"{entry.sharded_like} was sharded in the saved state, but is not sharded now")
    tensor = torch.distributed.tensor.empty(
        entry.global_shape,
        dtype=parse_dtype(entry.dtype),
        device_mesh=template.device_mesh,
        placements=template.placements,
    )
    target, origin = local(tensor), shard_offset(tensor)
    filled = 0
    for shard in shards:
        starts = [max(ours, theirs) for ours, theirs in zip(origin, shard.global_offset, strict=True)]
        ends = [
            min(origin[dim] + target.shape[dim], shard.global_offset[dim] + shard.shape[dim])
            for dim in range(target.ndim)
        ]
        if all(start < end for start, end in zip(starts, ends, strict=True)):
            ours, theirs = (
                tuple(slice(start - at, end - at) for start, end, at in zip(starts, ends, offset, strict=True))
                for offset in (origin, shard.global_offset)
            )
            filled += target[ours].copy_(read(shard)[theirs]).numel()
    if filled != target.numel():
        raise StateError(f"the saved shards of {entry.path} do not cover this rank's shard")
    result: torch.Tensor = tensor
    return result
