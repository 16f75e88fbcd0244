"""The elementwise addition of gradients in byte buffers, with the same rounding as `torch.add`."""

from __future__ import annotations

from typing import Literal

import numpy as np

from reknit._utils.large_buffers import Buffer

Dtype = Literal["bf16", "f4", "f8", "raw"]
"""The element type of a byte range: bfloat16, float32, float64, or bytes that are copied and not
added.
"""
ITEM_SIZES: dict[Dtype, int] = {"bf16": 2, "f4": 4, "f8": 8, "raw": 1}


def add(dtype: Dtype, left: Buffer, right: Buffer, out: Buffer) -> Buffer:
    """Write the elementwise sum of two byte ranges to `out` and return it.

    For ``raw`` bytes, the sum is `left`.
    """
    if dtype == "bf16":
        _add_bfloat16(left, right, out)
    elif dtype != "raw":
        np.add(left.view(dtype), right.view(dtype), out=out.view(dtype))
    elif out is not left:
        out[:] = left
    return out


def _add_bfloat16(left: Buffer, right: Buffer, out: Buffer) -> None:
    """Add in float32, and round to the nearest bfloat16 value, or to the even one in a tie.

    NumPy has no such type, and importing ml_dtypes holds the GIL for over a second. A bfloat16
    value is the upper half of a float32 value. The lower half of a NaN stays zero, so the rounding
    cannot turn it into a different value.
    """
    bits = np.left_shift(left.view(np.uint16), 16, dtype=np.uint32)
    addend = np.left_shift(right.view(np.uint16), 16, dtype=np.uint32)
    np.add(bits.view(np.float32), addend.view(np.float32), out=bits.view(np.float32))
    bits += 0x7FFF + ((bits >> 16) & 1)
    out.view(np.uint16)[:] = bits >> 16
