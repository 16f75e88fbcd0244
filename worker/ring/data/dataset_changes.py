"""Detects that a script has modified its dataset, of which loader processes have copies.

For example, a script sets ``dataset.image_size = 256`` during training. Running loader processes
would keep the old size, so the caller restarts them when `DatasetWatcher.poll` reports a change.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping
from types import FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch
import xxhash
from torch.utils.data import DataLoader

from reknit._compat import torch_internals
from reknit._utils import log
from reknit.worker.process.object_walker import walk

_log = log.get("loader")
_WARN_AFTER_CHANGES = 5
"""Number of changes to the dataset after which the cost of the restarts is reported."""
_MAX_DEPTH = 3
"""Nesting depth up to which `_dataset_signature` inspects a dataset."""
_MAX_OBJECTS = 500
"""Maximum number of objects that `_dataset_signature` inspects."""
_MAX_HASHED_BYTES = 1 << 16
"""Maximum size in bytes of an array that is hashed.

In-place changes to larger arrays are not detected.
"""
_PLAIN_TYPES = (type(None), bool, int, float, complex, str, bytes)
# Through a function or a method, the walk would reach objects that change in every step, such as
# the model.
_OPAQUE_TYPES = (
    *_PLAIN_TYPES,
    torch.Tensor,
    np.ndarray,
    ModuleType,
    type,
    FunctionType,
    MethodType,
    functools.partial,
)


class DatasetWatcher:
    """Compares a loader's dataset and collate function with their state at the previous check."""

    def __init__(self, loader: DataLoader[Any]) -> None:
        self._roots = {"dataset": loader.dataset, "collate": loader.collate_fn}
        self._signature: tuple[object, ...] | None = None
        self._dataset_changes = 0

    def poll(self) -> bool:
        """Return whether the dataset or collate function has changed. True on the first call."""
        signature = _dataset_signature(self._roots)
        has_changed = signature != self._signature
        if has_changed and self._signature is not None:
            self._dataset_changes += 1
            if self._dataset_changes == _WARN_AFTER_CHANGES:
                _log.warning(
                    "the script changes its dataset frequently, and each change restarts the "
                    "data loader processes"
                )
        self._signature = signature
        return has_changed


class _ByIdentity:
    """Compares an object by identity, and keeps it alive so that its address is not reused."""

    def __init__(self, value: object) -> None:
        self._value = value

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _ByIdentity) and other._value is self._value

    __hash__ = None  # type: ignore[assignment]


def _dataset_signature(roots: Mapping[str, Any]) -> tuple[object, ...]:
    """Return a summary that changes when an object reachable from ``roots`` is modified.

    Numbers and strings are recorded by value, and other objects by identity and `_content_version`.
    """
    signature: list[object] = []
    reachable = walk(
        roots, _MAX_DEPTH, lambda value: not isinstance(value, _OPAQUE_TYPES), _MAX_OBJECTS
    )
    for _, _, value in reachable:
        if isinstance(value, (str, bytes)):
            signature.append(value)
        elif isinstance(value, _PLAIN_TYPES):
            signature.append((type(value), repr(value)))
        else:
            signature += [_ByIdentity(value), _content_version(value)]
    return tuple(signature)


def _content_version(value: object) -> int | None:
    """Return a number that is cheap to compute and reflects changes to a container's content."""
    match value:
        case torch.Tensor():
            return torch_internals.tensor_version(value)
        case np.ndarray() if value.nbytes > _MAX_HASHED_BYTES:
            return value.size
        case np.ndarray():
            return xxhash.xxh3_64_intdigest(value.tobytes())
        case dict() | list() | tuple() | set():
            return len(value)
    return None
