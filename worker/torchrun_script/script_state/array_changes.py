"""Does an array or a tensor hold what it held at first? Exact, and the same answer on each worker.

Nothing counts writes to an array, nor those to a tensor through `.data` or `.numpy()`. So all its numbers are hashed,
unless the answer is known otherwise: a few of them differ, its pages were not written, or it is a read-only file.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
import xxhash

from .written_pages import WrittenPages, read_only_file

_LARGE = 4 << 20
"""Bytes from which on the kernel is asked; no more than these are copied at a time."""
MOST_HASHED = 1 << 30
"""Bytes of a dataset's array up to which all of it is looked at; a larger one may be a file, not read yet."""
_SPOTS = 8
"""Places along each of the first two axes that are looked at first."""


class FirstContents:
    """Of an array or a strided tensor, which is not kept alive: `array` is a weak reference, `first` its mark."""

    def __init__(self, array: Any) -> None:
        self.array, self._place = weakref.ref(array), _place(array)
        span = _span(array)
        self._pages = WrittenPages(*span) if span and not read_only_file(*span) else None
        self._some, self.first = spots(array), mark(array)

    def mark(self, array: Any) -> object:
        """As the function `mark`, of this array or one that has taken its place."""
        same = array is self.array() and _place(array) == self._place
        return self.first if same and self._pages is not None and self._pages.untouched() else mark(array)

    def differ_from(self, array: Any) -> bool:
        """True if it holds anything else."""
        return spots(array) != self._some or self.mark(array) != self.first


def mark(array: Any) -> object:
    """Return something that is equal as long as shape, type and all bits are."""
    span = _span(array)
    file = read_only_file(*span) if span else None
    return (file, _place(array)[1:]) if file else (tuple(array.shape), str(array.dtype), digest(array))


def addresses(array: Any) -> tuple[int, int]:
    """Return that of its first byte, and the one behind its last."""
    address, shape, strides, _ = _place(array)
    reach = [(size - 1) * stride for size, stride in zip(shape, strides, strict=True)]
    return address + sum(n for n in reach if n < 0), address + sum(n for n in reach if n > 0) + array.itemsize


def _place(array: Any) -> tuple[int, tuple[int, ...], tuple[int, ...], str]:
    """Address, shape, strides in bytes, and type."""
    if isinstance(array, np.ndarray):
        return array.ctypes.data, array.shape, array.strides, str(array.dtype)
    return array.data_ptr(), tuple(array.shape), tuple(n * array.itemsize for n in array.stride()), str(array.dtype)


def _span(array: Any) -> tuple[int, int] | None:
    """The addresses that a large one lies between; None also for memory that a device writes to, past the kernel."""
    if array.nbytes < _LARGE or (isinstance(array, torch.Tensor) and (not array.is_cpu or array.is_pinned())):
        return None
    begin, end = addresses(array)
    return (begin, end) if end - begin >= _LARGE else None


def spots(array: Any) -> int:
    """Return a digest of a few of its numbers."""
    steps = [max(1, size // _SPOTS if axis <= 1 else size) for axis, size in enumerate(array.shape)]
    return digest(array[tuple(slice(None, None, step) for step in steps)])


def digest(array: Any) -> int:
    """Return one of all its numbers."""
    found = xxhash.xxh3_64()
    for part in _parts(array):
        if isinstance(part, torch.Tensor):
            dense = part.detach().cpu().resolve_conj().resolve_neg().clone(memory_format=torch.contiguous_format)
            found.update(dense.reshape(-1).view(torch.uint8).numpy().data)
        else:
            found.update(np.ascontiguousarray(part).data)
    return found.intdigest()


def _parts(array: Any) -> Iterator[Any]:
    if array.nbytes <= _LARGE:
        yield from [array] if array.nbytes else []
    elif len(array) == 1:
        yield from _parts(array[0])
    else:
        rows = max(1, len(array) // math.ceil(array.nbytes / _LARGE))
        for first in range(0, len(array), rows):
            yield from _parts(array[first : first + rows])
