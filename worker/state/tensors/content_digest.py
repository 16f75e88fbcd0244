"""Computes digests of samples and batches. Equal content has the same digest in every process.

Tensors, arrays and images are hashed by type, shape and bytes; numbers, strings and containers by
value; and other objects by their attributes. The result does not depend on addresses, on `hash()`
or on the iteration order of a set. The order of a mapping does matter.

Checkpoints store these digests to recognize a dataset. A change of the hashed bytes, including the
headers, would therefore make unchanged data appear different after a resume.
"""

from __future__ import annotations

import dataclasses
import enum
import itertools
from collections.abc import Iterable, Mapping, Sequence, Set
from typing import Any

import numpy as np
import torch
import xxhash

from reknit.worker.device.copies import on_device

UNREADABLE = 0
"""The digest of a value whose content cannot be read. No other value has this digest."""

# The types that are hashed by their `repr()`.
_PLAIN = (
    type(None),
    bool,
    int,
    float,
    complex,
    str,
    range,
    slice,
    enum.Enum,
    torch.dtype,
    torch.device,
)
# The common dtypes, which `_tensor_data` reads through NumPy for speed.
_NUMPY_DTYPES = frozenset({torch.float32, torch.float64, torch.int32, torch.int64, torch.uint8})
_MAX_DEPTH = 12
"""Maximum nesting depth. A more deeply nested value is assumed to contain a reference cycle."""


def digest(value: Any) -> int:
    """Return a digest of ``value``, or ``UNREADABLE`` if a part of its content cannot be read."""
    try:
        return max(_digest(value, 0), UNREADABLE + 1)
    except (RuntimeError, ValueError, AttributeError):
        # An unusual sample must not stop training. For example, a meta tensor raises RuntimeError,
        # a closed image raises ValueError, and an unset dataclass field raises AttributeError.
        return UNREADABLE


def _digest(value: Any, depth: int) -> int:
    hasher = xxhash.xxh3_64()
    _update(hasher, value, depth)
    return hasher.intdigest()


def _update(hasher: xxhash.xxh3_64, value: Any, depth: int) -> None:
    if depth > _MAX_DEPTH:
        raise ValueError("the value is nested too deeply")
    header, data, children = _split(value, depth)
    # The header distinguishes `[[1], 2]` from `[[1, 2]]`.
    hasher.update("\0".join(map(str, header)).encode(errors="surrogatepass") + b"\n")
    hasher.update(data)
    for child in children:
        _update(hasher, child, depth + 1)


def _split(value: Any, depth: int) -> tuple[Sequence[object], Any, Iterable[Any]]:  # noqa: PLR0911
    """Return a value's type and size, its bytes, and the values that it contains."""
    if type(value) in (tuple, list):  # Most samples have these types, and the checks are slow.
        return ("sequence", len(value)), b"", value
    # The order matters: `np.float64` is also a float, and strings and bytes are also sequences.
    match value:
        case torch.Tensor():
            return ("tensor", value.dtype, tuple(value.shape)), _tensor_data(value), ()
        case np.ndarray() | np.generic() if not value.dtype.hasobject:
            return ("array", value.dtype, value.shape), value.tobytes(), ()
        case _ if isinstance(value, _PLAIN):
            return (type(value).__name__, repr(value)), b"", ()
        case bytes() | bytearray():
            return ("bytes", len(value)), value, ()
        case Sequence():
            return ("sequence", len(value)), b"", value
        case np.ndarray():
            return ("objects", value.shape), b"", value.ravel().tolist()
        case Mapping():
            return ("mapping", len(value)), b"", itertools.chain(*value.items())
        case Set():
            return ("set", *sorted(_digest(item, depth + 1) for item in value)), b"", ()
    return ("object", type(value).__qualname__), b"", [_attributes(value)]


def _tensor_data(tensor: torch.Tensor) -> memoryview | bytes:
    if tensor.layout is not torch.strided:
        tensor = tensor.detach().to_dense()
    if type(tensor) is torch.Tensor and tensor.dtype in _NUMPY_DTYPES:
        # The calls into torch below would take longer than hashing a typical sample.
        return np.ascontiguousarray(tensor.numpy(force=True)).data
    if not tensor.numel():
        return b""
    return on_device(tensor.cpu(), 0, tensor.nbytes).numpy().data


def _attributes(value: Any) -> object:
    if callable(getattr(value, "tobytes", None)) and hasattr(value, "size"):
        # This recognizes a PIL image without importing that optional package.
        return getattr(value, "mode", ""), value.size, value.tobytes()
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if callable(value):
        raise ValueError("a function has no content")  # noqa: TRY004
    return value.__dict__
