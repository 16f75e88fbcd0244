"""Hashes a container of many rows exactly, in a small fraction of the time of its description."""

from __future__ import annotations

import ctypes
import io
import pickle
from typing import Any

import numpy as np
import torch
import xxhash

from reknit.worker.state.attributes.descriptions import Describer, TooLarge


def row_digest(rows: Any, describer: Describer, max_bytes: int) -> int | None:
    """Return a digest that changes with the description, or None if ``rows`` has an unusual part.

    Raises:
        TooLarge: If its tensors and arrays alone have more than ``max_bytes``.
    """
    file = io.BytesIO()
    try:
        _Pickler(file, describer, max_bytes).dump(rows)
    except (pickle.PicklingError, RuntimeError):  # For example, a tensor may have no storage.
        return None
    return xxhash.xxh3_128_intdigest(file.getbuffer())


class _Pickler(pickle.Pickler):
    """Walks the built-in containers in C, and runs no code of the other objects."""

    def __init__(self, file: io.BytesIO, describer: Describer, max_bytes: int) -> None:
        super().__init__(file)
        self._describer = describer
        self._remaining_bytes = max_bytes

    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        if value is tuple:  # The result is never loaded, so this class stands for all others.
            return NotImplemented
        if kind is torch.Tensor and _is_plain(value):
            size = self._spend(value.nbytes)
            content = ctypes.string_at(value.data_ptr(), size)
            return tuple, (str(value.dtype), tuple(value.shape), content)
        if kind is np.ndarray and value.dtype.kind not in "OV":
            self._spend(value.nbytes)
            return tuple, (value.dtype.str, value.shape, value.tobytes())
        members = self._describer.members(value)
        if members is not None and members is not value:  # It is an object, and no container.
            return tuple, (id(kind), dict(members))
        raise pickle.PicklingError

    def _spend(self, size: int) -> int:
        self._remaining_bytes -= size
        if self._remaining_bytes < 0:
            raise TooLarge
        return size


def _is_plain(tensor: torch.Tensor) -> bool:
    """Return whether a tensor's memory holds exactly its values."""
    is_dense = tensor.is_cpu and tensor.layout is torch.strided and tensor.is_contiguous()
    is_special = tensor.requires_grad or tensor.is_quantized or tensor.is_conj() or tensor.is_neg()
    return is_dense and not is_special and tensor.data_ptr() != 0
