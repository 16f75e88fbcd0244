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
from collections.abc import Mapping, Sequence, Set
from typing import Any

import numpy as np
import torch
import xxhash

from . import tensor_bytes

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
# The common dtypes, which `_hash_tensor` reads through NumPy for speed.
_NUMPY_DTYPES = frozenset({torch.float32, torch.float64, torch.int32, torch.int64, torch.uint8})
_MAX_DEPTH = 12
"""Maximum nesting depth. A more deeply nested value is assumed to contain a reference cycle."""


class OpaqueValueError(TypeError):
    """A value contains an object whose content cannot be read, such as a file or a function."""


def digest(value: Any) -> int:
    """Return a digest of ``value``, or ``UNREADABLE`` if a part of its content cannot be read.

    Two ``UNREADABLE`` results do not imply equal content.
    """
    hasher = xxhash.xxh3_64()
    try:
        _update(hasher, value, depth=0)
    except (OpaqueValueError, RuntimeError, ValueError, AttributeError):
        # An unusual sample must not stop training. For example, a meta tensor raises RuntimeError,
        # a closed image raises ValueError, and an unset dataclass field raises AttributeError.
        return UNREADABLE
    return max(hasher.intdigest(), UNREADABLE + 1)


def _update(hasher: xxhash.xxh3_64, value: Any, depth: int) -> None:
    """Add a value to the hash.

    The order of the cases matters: ``np.float64`` is also a float, and strings and bytes are also
    sequences.
    """
    if depth > _MAX_DEPTH:
        raise OpaqueValueError("the value is nested too deeply")
    match value:
        # Most samples are of these types, and the checks below are slow.
        case _ if type(value) in (tuple, list):
            _hash_sequence(hasher, value, depth + 1)
        case torch.Tensor():
            _hash_tensor(hasher, value)
        case np.ndarray() | np.generic() if not value.dtype.hasobject:
            _hash_header(hasher, "array", value.dtype, value.shape)
            hasher.update(np.ascontiguousarray(value).tobytes())
        case _ if isinstance(value, _PLAIN):
            # repr() is exact, including for floats.
            _hash_header(hasher, type(value).__name__, repr(value))
        case bytes() | bytearray():
            _hash_header(hasher, "bytes", len(value))
            hasher.update(value)
        case np.ndarray():
            _hash_header(hasher, "objects", value.shape)
            _hash_items(hasher, value.ravel().tolist(), depth + 1)
        case Mapping():
            _hash_header(hasher, "mapping", len(value))
            keys_and_values = [part for pair in value.items() for part in pair]
            _hash_items(hasher, keys_and_values, depth + 1)
        case Set():
            digests = sorted(_separate_digest(item, depth + 1) for item in value)
            _hash_header(hasher, "set", *digests)
        case Sequence():
            _hash_sequence(hasher, value, depth + 1)
        case _:
            _hash_object(hasher, value, depth + 1)


def _hash_items(hasher: xxhash.xxh3_64, items: list[Any], depth: int) -> None:
    for item in items:
        _update(hasher, item, depth)


def _hash_sequence(hasher: xxhash.xxh3_64, value: Sequence[Any], depth: int) -> None:
    _hash_header(hasher, "sequence", len(value))
    for item in list(value):
        _update(hasher, item, depth)


def _hash_header(hasher: xxhash.xxh3_64, *fields: object) -> None:
    """Hash a value's type and size, which distinguish ``[[1], 2]`` from ``[[1, 2]]``."""
    hasher.update("\0".join(map(str, fields)).encode(errors="surrogatepass") + b"\n")


def _hash_tensor(hasher: xxhash.xxh3_64, tensor: torch.Tensor) -> None:
    is_plain = type(tensor) is torch.Tensor and tensor.layout is torch.strided
    if is_plain and tensor.dtype in _NUMPY_DTYPES:
        # The result is the same as below, where the calls into torch take longer than hashing a
        # typical sample.
        array = tensor.numpy(force=True)
        _hash_header(hasher, "tensor", tensor.dtype, array.shape)
        hasher.update(np.ascontiguousarray(array).data)
        return

    plain = tensor.detach()
    if plain.layout is not torch.strided:
        plain = plain.to_dense()
    plain = plain.cpu()
    _hash_header(hasher, "tensor", plain.dtype, tuple(plain.shape))
    if plain.numel():
        hasher.update(tensor_bytes.on_device(plain, 0, plain.nbytes).numpy().data)


def _separate_digest(value: Any, depth: int) -> int:
    hasher = xxhash.xxh3_64()
    _update(hasher, value, depth)
    return int(hasher.intdigest())


def _hash_object(hasher: xxhash.xxh3_64, value: Any, depth: int) -> None:
    """Hash an image, or an object that stores its content in attributes."""
    _hash_header(hasher, "object", type(value).__qualname__)
    if callable(getattr(value, "tobytes", None)) and hasattr(value, "size"):
        # This recognizes a PIL image without importing that optional package.
        _update(hasher, (getattr(value, "mode", ""), value.size, value.tobytes()), depth)
    elif dataclasses.is_dataclass(value):
        fields = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
        _update(hasher, fields, depth)
    elif callable(value) or not hasattr(value, "__dict__"):
        raise OpaqueValueError(type(value).__name__)
    else:
        _update(hasher, vars(value), depth)
