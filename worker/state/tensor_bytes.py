"""Views of the bytes of a tensor, which leave the tensor as it is."""

from __future__ import annotations

import types

import numpy as np
import numpy.typing as npt
import torch


def on_device(tensor: torch.Tensor) -> torch.Tensor:
    """Return the bytes of a nonempty tensor as a one-dimensional ``uint8`` tensor on the same device."""
    # A tensor with one element can have any stride, which a view with another dtype would reject.
    flat = tensor.detach().resolve_conj().resolve_neg().contiguous().view(-1)
    return (flat if flat.stride(0) == 1 else flat.clone(memory_format=torch.contiguous_format)).view(torch.uint8)


def raw(tensor: torch.Tensor) -> npt.NDArray[np.uint8]:
    """Return the bytes of a tensor, in host memory."""
    plain = tensor.detach().resolve_conj().resolve_neg().cpu().contiguous()
    if plain.numel() == 0:
        return np.empty(0, np.uint8)
    # `Tensor.numpy()` would mark the storage as not resizable for good, and FSDP frees memory by resizing it.
    interface = {"version": 3, "data": (plain.data_ptr(), False), "shape": (plain.nbytes,), "typestr": "|u1"}
    return np.asarray(types.SimpleNamespace(__array_interface__=interface, owner=plain))
