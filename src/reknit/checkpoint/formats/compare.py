"""Compares two training states tensor by tensor."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch

from reknit._utils.errors import UsageError

from .state_dicts import METADATA_KEY, MODEL, find_model
from .weight_names import COMMON_KEYS, join_path, unwrap_names

_MISSING = object()
# Elements per comparison, which limits the memory used by the float64 differences.
_BLOCK_SIZE = 2**22


@dataclasses.dataclass(frozen=True, slots=True)
class StateDifference:
    """A tensor or other value that is not bitwise identical in two checkpoints."""

    name: str
    # The tensor's dtype and shape, or the value's repr. Empty if the state has no such entry.
    a: str
    b: str
    # Number of elements that differ.
    changed: int = 0
    elements: int = 0
    # Maximum absolute difference, or NaN if a differing element is NaN.
    largest: float = 0.0
    # `norm(a - b) / norm(a)`.
    relative: float = 0.0


def select_comparable(
    a: Mapping[str, Any], b: Mapping[str, Any]
) -> tuple[Mapping[str, Any], Mapping[str, Any]]:
    """Return the parts of two loaded files that can be compared with each other.

    Two reknit checkpoints are compared in full. If either file is a plain weights file, only the
    model weights are returned.
    """
    if METADATA_KEY in a and METADATA_KEY in b:
        return a, b
    return _weights(a), _weights(b)


def _weights(state: Mapping[str, Any]) -> dict[str, torch.Tensor]:
    """Return the weights of the only model in a loaded file, without wrapper prefixes."""
    if METADATA_KEY in state:
        group = state[find_model(state, MODEL)]
    else:
        groups = [path for path in state if path.rpartition(".")[2] in COMMON_KEYS]
        if not groups:
            groups = list(state)
        if len(groups) > 1:
            raise UsageError(
                f"the file contains several groups of weights: {', '.join(groups)}",
                hint="use a file that contains only one model",
            )
        group = state[groups[0]]
    return {name: group[original] for original, name in unwrap_names(group).items()}


def compare(a: Mapping[str, Any], b: Mapping[str, Any]) -> tuple[list[StateDifference], int]:
    """Compare two nested state dicts bitwise.

    Return the differences and the number of entries compared.
    """
    leaves_a = dict(_leaves(a))
    leaves_b = dict(_leaves(b))
    names = list(leaves_a | leaves_b)

    differences = []
    for name in names:
        difference = _difference(name, leaves_a.get(name, _MISSING), leaves_b.get(name, _MISSING))
        if difference is not None:
            differences.append(difference)
    return differences, len(names)


def _leaves(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the dotted path and the value of each leaf, except for reknit's own metadata."""
    if isinstance(value, Mapping):
        parts = [(key, item) for key, item in value.items() if path or key != METADATA_KEY]
    elif isinstance(value, list | tuple):
        parts = list(enumerate(value))
    else:
        if isinstance(value, np.ndarray):
            value = torch.from_numpy(value) if value.dtype.kind in "biufc" else value.tolist()
        yield path, value
        return
    for key, item in parts:
        yield from _leaves(item, join_path(path, key))


def _difference(name: str, a: Any, b: Any) -> StateDifference | None:
    if isinstance(a, torch.Tensor) and isinstance(b, torch.Tensor):
        return _tensor_difference(name, a, b)
    if type(a) is type(b) and repr(a) == repr(b):
        return None
    return StateDifference(name, _describe(a), _describe(b))


def _tensor_difference(name: str, a: torch.Tensor, b: torch.Tensor) -> StateDifference | None:
    """Compare two tensors by their bytes, so that equal NaNs match and signed zeros differ."""
    if a.shape != b.shape or a.dtype != b.dtype:
        return StateDifference(name, _describe(a), _describe(b))

    changed = 0
    largest = 0.0
    squared_error = 0.0
    squared_norm = 0.0
    wide_dtype = torch.complex128 if a.is_complex() else torch.float64
    blocks_a = a.reshape(-1).split(_BLOCK_SIZE)
    blocks_b = b.reshape(-1).split(_BLOCK_SIZE)
    for block_a, block_b in zip(blocks_a, blocks_b, strict=True):
        differs = (_bytes(block_a) != _bytes(block_b)).any(1)
        changed += int(differs.sum())
        delta = (block_a.to(wide_dtype) - block_b.to(wide_dtype)).abs()[differs]
        squared_error += float(delta.square().sum())
        squared_norm += float(block_a.to(wide_dtype).abs().square().sum())
        if delta.numel():
            # Unlike the built-in `max`, this propagates NaN.
            largest = float(np.maximum(largest, float(delta.max())))

    if not changed:
        return None
    relative = math.sqrt(squared_error / squared_norm) if squared_norm else math.inf
    return StateDifference(
        name,
        _describe(a),
        _describe(b),
        changed=changed,
        elements=a.numel(),
        largest=largest,
        relative=relative,
    )


def _bytes(flat: torch.Tensor) -> torch.Tensor:
    """View a 1-D tensor as bytes, with shape `(numel, element_size)`."""
    return flat.contiguous().view(torch.uint8).view(len(flat), flat.element_size())


def _describe(value: Any) -> str:
    if isinstance(value, torch.Tensor):
        return f"{str(value.dtype).removeprefix('torch.')} {tuple(value.shape)}"
    return "" if value is _MISSING else repr(value)
