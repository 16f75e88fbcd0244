"""Restores a value without replacing the object that the script has declared."""

from __future__ import annotations

import collections
from typing import Any

import numpy as np
import torch

from reknit.worker.state.tensors import dtensors, tensor_bytes


def update_in_place(declared: Any, saved: Any) -> Any:
    """Copy a saved value into the declared object, to which the script may hold a reference.

    A container receives the saved elements themselves, so ``saved`` must be a different container.

    Returns:
        ``declared``, or ``saved`` if the type cannot be updated in place, as for a number.

    Raises:
        ValueError: If ``declared`` is a read-only array that differs from ``saved``.
    """
    if isinstance(declared, torch.Tensor):
        with torch.no_grad():
            if declared.shape != saved.shape:
                declared.resize_(saved.shape)
            if dtensors.is_dtensor(declared):
                declared.copy_(saved)
            else:
                tensor_bytes.upload(declared, saved)
    elif isinstance(declared, np.ndarray):
        if declared.flags.writeable:
            declared[...] = saved
        elif declared.shape != saved.shape or declared.tobytes() != saved.tobytes():
            raise ValueError(
                "a read-only array differs from its saved values; pass a writable array to State"
            )
    elif isinstance(declared, dict | set):
        declared.clear()
        declared.update(saved)
    elif isinstance(declared, list | collections.deque | bytearray):
        declared.clear()
        declared.extend(saved)
    else:
        return saved
    return declared
