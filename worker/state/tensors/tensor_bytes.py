"""Views and copies of the bytes of a tensor that need little or no device memory."""

from __future__ import annotations

import math
import types

import numpy as np
import numpy.typing as npt
import torch

_UPLOAD_BYTES = 1024 * 1024


def on_device(tensor: torch.Tensor, start: int, stop: int) -> torch.Tensor:
    """Return a nonempty range of a tensor's bytes as a ``uint8`` vector on the same device.

    The offsets refer to the elements in row-major order, regardless of the strides. The result is a
    view if possible. Otherwise, as for a transposed matrix, only the rows that overlap the range
    are copied, so the memory is proportional to the size of the range.
    """
    if stop - start == tensor.nbytes:
        return _flatten(tensor)

    rows = tensor.detach()
    if rows.is_contiguous():
        rows = rows.view(-1)
    row_bytes = rows.nbytes // len(rows)
    first = start // row_bytes
    rows = rows[first : math.ceil(stop / row_bytes)]
    start -= first * row_bytes
    stop -= first * row_bytes
    if rows.dim() == 1 or row_bytes <= stop - start:
        return _flatten(rows)[start:stop]

    # The range is shorter than a row, so it overlaps at most two rows.
    if len(rows) == 1:
        return on_device(rows[0], start, stop)
    head = on_device(rows[0], start, row_bytes)
    tail = on_device(rows[1], 0, stop - row_bytes)
    return torch.cat([head, tail])


def to_host(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor on the CPU.

    Unlike ``Tensor.cpu()``, this never makes a contiguous copy on the device first.
    """
    plain = tensor.detach()
    if plain.is_cpu or plain.is_contiguous():
        return plain.cpu()

    dimensions = zip(plain.shape, plain.stride(), strict=True)
    last_offset = sum((size - 1) * stride for size, stride in dimensions)
    memory = plain.as_strided((last_offset + 1,), (1,)).cpu()
    return memory.as_strided(plain.shape, plain.stride())


def upload(target: torch.Tensor, source: torch.Tensor) -> None:
    """Copy a CPU tensor.

    Unlike ``copy_()``, this needs no whole temporary copy if the target is not contiguous.
    """
    if target.is_cpu or target.is_contiguous() or target.nbytes <= _UPLOAD_BYTES:
        target.copy_(source)
        return
    longest = target.shape.index(max(target.shape))
    halves = zip(target.chunk(2, longest), source.chunk(2, longest), strict=True)
    for target_half, source_half in halves:
        upload(target_half, source_half)


def _flatten(tensor: torch.Tensor) -> torch.Tensor:
    # A tensor with one element can have any stride, which a view with another dtype would reject.
    flat = tensor.detach().resolve_conj().resolve_neg().contiguous().view(-1)
    if flat.stride(0) != 1:
        flat = flat.clone(memory_format=torch.contiguous_format)
    return flat.view(torch.uint8)


def raw(tensor: torch.Tensor) -> npt.NDArray[np.uint8]:
    """Return the bytes of a tensor, in host memory."""
    plain = to_host(tensor).resolve_conj().resolve_neg().contiguous()
    if plain.numel() == 0:
        return np.empty(0, np.uint8)
    # `Tensor.numpy()` would mark the storage as not resizable for good, and FSDP frees memory by
    # resizing it.
    interface = {
        "version": 3,
        "data": (plain.data_ptr(), False),
        "shape": (plain.nbytes,),
        "typestr": "|u1",
    }
    return np.asarray(types.SimpleNamespace(__array_interface__=interface, owner=plain))
