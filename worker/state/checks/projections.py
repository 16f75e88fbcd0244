"""Computes the projections that ``rounding`` compares, and imitates a different rounding.

A change of the sums makes a resume from an existing checkpoint appear to differ.
"""

from __future__ import annotations

import functools
import hashlib
import math
from collections.abc import Iterable, Iterator

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from reknit.worker.device.copies import on_device, to_host
from reknit.worker.device.inventory import HOST
from reknit.worker.state.items._bitsandbytes_compat import is_packed
from reknit.worker.state.tensors.rounding import PROJECTION, SUMS

from .levels import readable_shard

Sums = npt.NDArray[np.float64]

_PIECE = SUMS * 4096  # The elements that one kernel adds. They need 2 MB on the device.
# Each tensor starts at another element of the total, so that equal tensors cannot cancel out.
_OFFSETS = SUMS * 64
_INTEGERS = {2: torch.int16, 4: torch.int32, 8: torch.int64}
# This changes a 32-bit number by about 2**-18, so one weight in 2,000 gets another value in bf16.
# Much more would hide lost state behind the kinks of ReLU.
_PERTURBED_ULPS = 32


def has_deterministic_kernels(*, on_cpu: bool) -> bool:
    """Return whether all processes on the same hardware compute the same bits."""
    return on_cpu or (
        torch.are_deterministic_algorithms_enabled()
        and not torch.is_deterministic_algorithms_warn_only_enabled()
        # cuDNN then selects kernels by timing them, so each process may use others.
        and not torch.backends.cudnn.benchmark
    )


def project(tensors: Iterable[Tensor | None], *, sampled: bool = False) -> Sums:
    """Return fixed random sums of this rank's part of the tensors. This waits for the device.

    The sums are linear, and precise enough that the update of a step is the difference between two
    projections of the weights. With ``sampled``, a large tensor costs only one kernel.
    """
    totals: dict[torch.device, Tensor] = {}
    for index, tensor in enumerate(tensors):
        if (values := _real_values(tensor)) is None:
            continue
        stride = 1
        if sampled and values.is_contiguous() and values.numel() > _PIECE:
            stride = _stride(values)
            values = values.view(-1)[::stride]
        signs = _signs(index, math.ceil(values.numel() / _PIECE))
        for sign, piece in zip(signs, _pieces(values), strict=True):
            if piece.device not in totals:
                totals[piece.device] = _new_total(piece.device)
            target = totals[piece.device].narrow(0, index % _OFFSETS, len(piece))
            target.add_(_moved(piece, target.device), alpha=sign * math.sqrt(stride))

    sums = np.zeros(SUMS)
    with np.errstate(invalid="ignore"):  # Infinities of both signs may meet.
        for total in totals.values():
            sums += _fold(total).numpy()
    return sums


def _moved(piece: Tensor, device: torch.device) -> Tensor:
    try:
        return piece.to(device)
    except torch.OutOfMemoryError:  # A strided piece is made contiguous on its device first.
        return to_host(piece)


def encode(sums: Sums) -> bytes:
    """Return a projection, or no bytes if the tensors were not finite, as after an overflow."""
    is_finite = np.abs(sums).max() < np.finfo(np.float32).max
    return PROJECTION.pack(*sums) if is_finite else b""


def perturb(parameters: Iterable[Tensor], amount: int) -> None:
    """Change the low bits of the weights. A call with ``-amount`` undoes that exactly.

    The next computation then rounds differently throughout, as it would with other kernels. That
    shows how far rounding can move its result, even if a process always selects the same kernels.
    Each small positive ``amount`` gives another rounding.
    """
    for parameter in parameters:
        if (values := _real_values(parameter)) is None:
            continue
        bits = torch.atleast_1d(values).view(_INTEGERS[values.itemsize])
        if values.itemsize == 2:  # Even the last bit is too much for all elements.
            bits[abs(amount) % len(bits)].add_(1 if amount > 0 else -1)
        else:
            bits.add_(amount * _PERTURBED_ULPS)


def _real_values(tensor: Tensor | None) -> Tensor | None:
    """Return an alias of a tensor's floats, through which writes are hidden from autograd."""
    shard = readable_shard(tensor)
    if tensor is None or shard is None or is_packed(tensor) or not shard.numel():
        return None
    values = shard.data
    if values.is_complex():
        values = torch.view_as_real(values.resolve_conj())
    return values if values.is_floating_point() and values.itemsize in _INTEGERS else None


def _stride(values: Tensor) -> int:
    """Return the distance between sampled elements, with which all columns are reached."""
    stride = math.ceil(values.numel() / _PIECE)
    while math.gcd(stride, values.shape[-1]) > 1:
        stride += 1
    return stride


def _pieces(values: Tensor) -> Iterator[Tensor]:
    if values.dim() == 1 or values.is_contiguous():
        yield from values.view(-1).split(_PIECE)
        return
    piece_bytes = _PIECE * values.itemsize
    for start in range(0, values.nbytes, piece_bytes):
        yield on_device(values, start, min(start + piece_bytes, values.nbytes)).view(values.dtype)


def _new_total(device: torch.device) -> Tensor:
    # Other accelerators may lack 64-bit floats.
    dtype = torch.float64 if device.type in ("cpu", "cuda") else torch.float32
    try:
        return torch.zeros(_PIECE + _OFFSETS, dtype=dtype, device=device)
    except torch.OutOfMemoryError:  # A job that fills its device must not fail.
        return torch.zeros(_PIECE + _OFFSETS, dtype=torch.float64, device=HOST)


def _fold(total: Tensor) -> Tensor:
    """Reduce a total to its sums, so that only these are downloaded."""
    try:
        return (total * _element_signs().to(total.device)).view(-1, SUMS).sum(0).cpu()
    except torch.OutOfMemoryError:
        return _fold(total.cpu())


def _signs(key: int, count: int) -> Sums:
    """Return pseudorandom signs that are the same in every process and release."""
    random_bytes = hashlib.shake_128(str(key).encode()).digest(count)
    return np.where(np.frombuffer(random_bytes, np.uint8) & 1, 1.0, -1.0)


@functools.cache
def _element_signs() -> Tensor:
    return torch.from_numpy(_signs(-1, _PIECE + _OFFSETS).astype(np.int8))
