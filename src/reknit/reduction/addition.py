"""The elementwise addition of gradients in byte buffers, with the same rounding as `torch.add`."""

from __future__ import annotations

import functools
from typing import Any, Literal

import numpy as np

from reknit.runtime.large_buffers import Buffer

Dtype = Literal["bf16", "f4", "f8", "raw"]
"""The element type of a byte range: bfloat16, float32, float64, or bytes that are copied and not added."""
ITEM_SIZES: dict[Dtype, int] = {"bf16": 2, "f4": 4, "f8": 8, "raw": 1}


def add(dtype: Dtype, left: Buffer, right: Buffer, out: Buffer) -> Buffer:
    """Write the elementwise sum of two byte ranges to `out` and return it. For ``raw`` bytes, the sum is `left`."""
    if dtype != "raw":
        kind = _bfloat16() if dtype == "bf16" else dtype
        np.add(left.view(kind), right.view(kind), out=out.view(kind))
    elif out is not left:
        out[:] = left
    return out


@functools.cache
def _bfloat16() -> Any:
    # The import registers new dtypes with NumPy, which the script shares, so it is done only on demand.
    import ml_dtypes  # noqa: PLC0415

    return ml_dtypes.bfloat16
