"""Whether a copied state can still be trained: a checkpoint full of NaN must not push out the last good one."""

from __future__ import annotations

from collections.abc import Collection

import torch

from reknit.checkpoint.formats.non_tensor_codec import dtype_named
from reknit.checkpoint.tensor_layout import Layout


def weights_are_finite(layout: Layout, memory: memoryview, parameters: Collection[str]) -> bool:
    """Return False if a parameter holds NaN or Inf, or a buffer NaN (a mask of `-inf` is no fault).

    Args:
        parameters: names of the trained modules' parameters; other module tensors are buffers.
    """
    modules = {line.rpartition(" (")[0].rpartition(" ")[0] for line in layout.signature}
    flat = torch.frombuffer(memory, dtype=torch.uint8) if layout.total else torch.empty(0, dtype=torch.uint8)
    for entry in layout.entries:
        dtype = dtype_named(entry.dtype)
        if entry.path not in modules or not (dtype.is_floating_point or dtype.is_complex) or dtype.itemsize < 2:
            continue
        tensor = flat[entry.offset : entry.offset + entry.size].view(dtype.to_real())
        # a sum shows what is in it, and takes a tenth of the time; but it may be too large where nothing else is
        total = tensor.sum()
        if entry.path in parameters:
            if not torch.isfinite(total) and not torch.isfinite(tensor).all():
                return False
        elif torch.isnan(total) and torch.isnan(tensor).any():
            return False
    return True
