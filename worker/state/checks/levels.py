"""Finds infinities and NaN in tensors, on the devices that hold them."""

from __future__ import annotations

import collections
import math
from collections.abc import Callable, Iterable, Sequence

import torch

from reknit.checkpoint.codec import has_plain_data
from reknit.worker.process.accelerator import Downloads
from reknit.worker.state.tensors import tensor_bytes
from reknit.worker.state.tensors.dtensors import local

from .rules import Level

# The part of an 8-bit tensor that is converted at a time.
_CONVERTED_BYTES = 1024 * 1024
# Results are downloaded in batches, since each pending one occupies a block of device memory.
_TENSORS_PER_DOWNLOAD = 256


def readable_shard(tensor: torch.Tensor | None) -> torch.Tensor | None:
    """Return this rank's part of a tensor, or None unless it has dense data in memory."""
    if tensor is None or torch.nn.parameter.is_lazy(tensor):
        return None
    shard = local(tensor)
    if not has_plain_data(shard):
        return None
    # FSDP frees the storage of a gathered parameter, but the tensor keeps its shape.
    is_freed = shard.numel() > 0 and not shard.untyped_storage().nbytes()
    return None if is_freed else shard


def measure(tensors: Sequence[torch.Tensor]) -> list[Level]:
    """Return the level of each dense tensor, which is its worst value: finite, infinite or NaN.

    A finite sum proves that a tensor is finite. Only the remaining tensors are read a second time.
    """
    candidates = {
        index: _as_real(tensor)
        for index, tensor in enumerate(tensors)
        if _can_be_non_finite(tensor)
    }
    sums = _reduce(candidates, torch.sum)
    # A sum can overflow, and infinities of both signs add up to NaN.
    unclear = {
        index: candidates[index] for index, total in sums.items() if not math.isfinite(total)
    }
    levels = [Level.FINITE] * len(tensors)
    for index, magnitude in _reduce(unclear, _largest_magnitude).items():
        if not math.isfinite(magnitude):
            levels[index] = Level.NAN if math.isnan(magnitude) else Level.INFINITE
    return levels


def worst(tensors: Iterable[torch.Tensor | None]) -> Level:
    """Return the highest level among this rank's parts of some tensors, which may be sparse."""
    shards = []
    for tensor in tensors:
        if tensor is None:
            continue
        dense = tensor.coalesce().values() if tensor.is_sparse else tensor
        shard = readable_shard(dense)
        if shard is not None:
            shards.append(shard)
    return max(measure(shards), default=Level.FINITE)


def are_finite(tensors: Iterable[torch.Tensor | None]) -> bool:
    """Return whether this rank's parts of some tensors contain neither NaN nor an infinity."""
    return worst(tensors) is Level.FINITE


def _can_be_non_finite(tensor: torch.Tensor) -> bool:
    # The 4-bit format can represent neither an infinity nor NaN.
    if tensor.numel() == 0 or tensor.dtype == torch.float4_e2m1fn_x2:
        return False
    return tensor.is_floating_point() or tensor.is_complex()


def _as_real(tensor: torch.Tensor) -> torch.Tensor:
    plain = tensor.detach()
    if not plain.is_complex():
        return plain
    if plain.is_conj():
        plain = plain.conj()  # `view_as_real` rejects a conjugate view.
    return torch.view_as_real(plain)


def _largest_magnitude(tensor: torch.Tensor) -> torch.Tensor:
    # `abs()` and `isfinite()` would allocate a whole tensor.
    return torch.maximum(tensor.amax(), -tensor.amin())


def _reduce(
    tensors: dict[int, torch.Tensor], reduction: Callable[[torch.Tensor], torch.Tensor]
) -> dict[int, float]:
    """Reduce each tensor to a number, with one synchronization for each device.

    ``reduction`` must also be able to combine its own partial results, as a sum or a maximum can.
    """
    # The results of a batch are stacked, so they must have the same device and dtype.
    by_kind = collections.defaultdict(list)
    for index, tensor in tensors.items():
        by_kind[tensor.device, tensor.dtype].append(index)

    downloads = Downloads()
    results = []
    for indices in by_kind.values():
        for start in range(0, len(indices), _TENSORS_PER_DOWNLOAD):
            batch = indices[start : start + _TENSORS_PER_DOWNLOAD]
            values = _reduce_batch([tensors[index] for index in batch], reduction)
            results.append((batch, downloads.start(values)))
    downloads.wait()  # The host tensors in `results` are valid only after this call.

    reduced: dict[int, float] = {}
    for batch, values in results:
        reduced.update(zip(batch, values.tolist(), strict=True))
    return reduced


def _reduce_batch(
    tensors: Sequence[torch.Tensor], reduction: Callable[[torch.Tensor], torch.Tensor]
) -> torch.Tensor:
    """Return a vector with one result for each tensor."""
    try:
        return _stack([_apply(reduction, tensor) for tensor in tensors])
    except torch.OutOfMemoryError:
        # The check must not fail a job that fills its device, so it falls back to the CPU.
        return _stack([_apply(reduction, tensor_bytes.to_host(tensor)) for tensor in tensors])


def _stack(scalars: list[torch.Tensor]) -> torch.Tensor:
    # If the loop runs under autocast to bf16, `stack` rejects fp16.
    with torch.autocast("cpu", enabled=False):
        return torch.stack(scalars)


def _apply(reduction: Callable[[torch.Tensor], torch.Tensor], tensor: torch.Tensor) -> torch.Tensor:
    """Reduce a tensor to a scalar, converting an 8-bit tensor to float32 piece by piece."""
    if tensor.itemsize > 1:
        return reduction(tensor)
    partial = []
    # torch has no reductions for 8-bit floats.
    for start in range(0, tensor.nbytes, _CONVERTED_BYTES):
        part = tensor_bytes.on_device(tensor, start, min(start + _CONVERTED_BYTES, tensor.nbytes))
        partial.append(reduction(part.view(tensor.dtype).float()))
    return reduction(torch.stack(partial))
