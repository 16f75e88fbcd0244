"""Whether a script has changed its dataset since a loader process got a copy: marks that are equal if it has not."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from types import FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch
import xxhash

from reknit.runtime import _torch_compat
from reknit.worker.process.object_walker import walk

_DEEPEST = 3
_MOST = 500
_SMALL = 1 << 16
"""Bytes of an array that are looked at; of a larger one nothing tells that it was changed in place."""
_PLAIN = (type(None), bool, int, float, complex, str, bytes)
# Through a function or a method, the walk would reach objects that change in every step, such as a Trainer.
_OPAQUE = (*_PLAIN, torch.Tensor, np.ndarray, ModuleType, type, FunctionType, MethodType, functools.partial)


class _Same:
    """Equal to that of the same object alone; it keeps the object, so that no other one can take its place."""

    def __init__(self, value: object) -> None:
        self._value = value

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Same) and other._value is self._value

    __hash__ = None  # type: ignore[assignment]


def marks(roots: Mapping[str, Any]) -> tuple[object, ...]:
    """Return marks of what hangs on objects: numbers and text by value, tensors by version, the rest by identity."""
    found: list[object] = []
    for _, _, value in walk(roots, _DEEPEST, lambda one: not isinstance(one, _OPAQUE), _MOST):
        if isinstance(value, _PLAIN):
            found.append(value if isinstance(value, (str, bytes)) else (type(value), repr(value)))
            continue
        found.append(_Same(value))
        match value:
            case torch.Tensor():
                found.append(_torch_compat.tensor_version(value))
            case np.ndarray():
                found.append(value.size if value.nbytes > _SMALL else xxhash.xxh3_64_intdigest(value.tobytes()))
            case dict() | list() | tuple() | set():
                found.append(len(value))
    return tuple(found)
