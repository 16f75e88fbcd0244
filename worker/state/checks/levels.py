"""Measures whether tensors contain infinities or NaN, with little memory and few waits."""

from __future__ import annotations

import enum
import itertools
import math
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor, nn

from reknit.checkpoint.codec import has_plain_data
from reknit.worker.device.copies import Downloads, on_device, to_host
from reknit.worker.state.items._bitsandbytes_compat import is_packed
from reknit.worker.state.tensors.dtensors import local, packed_data

# The part of an 8-bit tensor that is converted at a time.
_CONVERTED_BYTES = 2**20
# Results are downloaded in batches, since each pending one occupies a block of device memory.
_TENSORS_PER_DOWNLOAD = 256


class Level(enum.IntEnum):
    """The worst kind of value in a tensor. The numbers are stored in checkpoints."""

    FINITE = 0
    INFINITE = 1
    NAN = 2


def readable_shard(tensor: Tensor | None) -> Tensor | None:
    """Return this rank's part of a tensor, or None unless it has dense data in memory."""
    if tensor is None or nn.parameter.is_lazy(tensor):
        return None
    if not has_plain_data(shard := packed_data(local(tensor))):
        return None
    # FSDP frees the storage of a gathered parameter, but the tensor keeps its shape.
    is_freed = shard.numel() > 0 and not shard.untyped_storage().nbytes()
    return None if is_freed else shard


def worst_level(tensors: Iterable[Tensor | None]) -> Level:
    """Return the highest level among this rank's parts of some tensors, which may be sparse."""
    dense = (
        tensor.coalesce().values() if tensor.is_sparse else tensor
        for tensor in tensors
        if tensor is not None
    )
    return max(measure(enumerate(dense)).values(), default=Level.FINITE)


def measure(tensors: Iterable[tuple[Any, Tensor]]) -> dict[Any, Level]:
    """Return the level of each readable tensor by its key, in the same order."""
    levels = {}
    floats = {}
    for key, tensor in tensors:
        shard = readable_shard(tensor)
        if shard is None or is_packed(tensor):
            continue
        levels[key] = Level.FINITE
        shard = shard.detach()
        if shard.is_complex():  # `view_as_real` rejects a conjugate view.
            shard = torch.view_as_real(shard.conj() if shard.is_conj() else shard)
        # The 4-bit format can represent neither an infinity nor NaN.
        if shard.numel() and shard.is_floating_point() and shard.dtype != torch.float4_e2m1fn_x2:
            floats[key] = shard

    # A finite sum proves that a tensor is finite. The other tensors are read again, because a sum
    # can overflow, and infinities of both signs add up to NaN.
    unclear = {key: floats[key] for key in _non_finite_results(floats, torch.sum)}
    return levels | _non_finite_results(unclear, _largest_magnitude)


def _largest_magnitude(tensor: Tensor) -> Tensor:
    # `abs()` and `isfinite()` would allocate a whole tensor.
    return torch.maximum(tensor.amax(), -tensor.amin())


def _non_finite_results(
    tensors: dict[Any, Tensor], reduction: Callable[[Tensor], Tensor]
) -> dict[Any, Level]:
    """Reduce each tensor to a number, with one synchronization for each device."""

    def reduce(tensor: Tensor) -> Tensor:
        if tensor.itemsize > 1:
            return reduction(tensor)
        partial = []  # torch has no reductions for 8-bit floats.
        for start in range(0, tensor.nbytes, _CONVERTED_BYTES):
            part = on_device(tensor, start, min(start + _CONVERTED_BYTES, tensor.nbytes))
            partial.append(reduction(part.view(tensor.dtype).float()))
        return reduction(torch.stack(partial))

    # The results of a batch are stacked, so they must have the same device and dtype.
    by_kind = defaultdict(list)
    for key, tensor in tensors.items():
        by_kind[tensor.device, tensor.dtype].append(key)

    downloads = Downloads()
    results = {}
    # If the loop runs under autocast to bf16, `stack` rejects fp16.
    with torch.autocast("cpu", enabled=False):
        for keys in by_kind.values():
            remaining = iter(keys)
            while batch := tuple(itertools.islice(remaining, _TENSORS_PER_DOWNLOAD)):
                try:
                    values = torch.stack([reduce(tensors[key]) for key in batch])
                except torch.OutOfMemoryError:  # A job that fills its device must not fail.
                    values = torch.stack([reduce(to_host(tensors[key])) for key in batch])
                results[batch] = downloads.start(values)
    downloads.wait()
    return {
        key: Level.NAN if math.isnan(value) else Level.INFINITE
        for batch, values in results.items()
        for key, value in zip(batch, values.tolist(), strict=True)
        if not math.isfinite(value)
    }
