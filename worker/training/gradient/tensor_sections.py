"""How a tensor lies in the flat buffer: in which section, and as which real numbers."""

from __future__ import annotations

import torch

_F4 = (torch.float32, torch.bfloat16, torch.float16)
_REAL = {torch.complex64: torch.float32, torch.complex128: torch.float64}

Cell = tuple[str, int]
"""Section and length (elements, bytes in `raw`) of a part of the flat buffer."""


def place(dtype: torch.dtype, numel: int) -> Cell:
    """Return where a gradient lies: section and length."""
    if dtype in _F4:
        return "f4", numel
    if dtype == torch.float64:
        return "f8", numel
    if dtype in _REAL:
        return ("f4" if dtype == torch.complex64 else "f8"), 2 * numel
    return "raw", numel * dtype.itemsize


def real(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor's numbers as real ones: a complex tensor gets one more dimension, of 2."""
    return torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor


def real_shape(tensor: torch.Tensor) -> tuple[int, ...]:
    """Return the shape of `real(tensor)`."""
    return (*tensor.shape, 2) if tensor.is_complex() else tuple(tensor.shape)
