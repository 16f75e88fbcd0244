"""Compares two training states tensor by tensor."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch

from reknit._utils.errors import UsageError

from .state_dicts import ABOUT, MODEL, find_model
from .weight_names import COMMON_KEYS, unwrap_names

_MISSING = object()
# Elements per comparison, which limits the memory used by the float64 differences.
_BLOCK_SIZE = 2**22


@dataclasses.dataclass(frozen=True, slots=True)
class Difference:
    """A tensor or other value that is not bitwise identical in two checkpoints."""

    name: str
    # The tensor's dtype and shape, or the value's repr. Empty if the state has no such entry.
    a: str
    b: str
    changed: int = 0  # Number of elements that differ.
    elements: int = 0
    largest: float = 0.0  # Maximum absolute difference, or NaN if a differing element is NaN.
    relative: float = 0.0  # `norm(a - b) / norm(a)`.


def select_comparable(
    a: Mapping[str, Any], b: Mapping[str, Any]
) -> tuple[Mapping[str, Any], Mapping[str, Any]]:
    """Return the parts of two loaded files that can be compared with each other.

    Two reknit checkpoints are compared in full. If either file is a plain weights file, only the
    model weights are returned.
    """
    if ABOUT in a and ABOUT in b:
        return a, b
    return _weights(a), _weights(b)


def _weights(state: Mapping[str, Any]) -> dict[str, torch.Tensor]:
    if ABOUT in state:
        group = state[find_model(state, MODEL)]
    else:
        groups = [path for path in state if path.rpartition(".")[2] in COMMON_KEYS] or list(state)
        if len(groups) > 1:
            raise UsageError(
                f"the file contains several groups of weights: {', '.join(groups)}",
                hint="use a file that contains only one model",
            )
        group = state[groups[0]]
    return {name: group[original] for original, name in unwrap_names(group).items()}


def compare(a: Mapping[str, Any], b: Mapping[str, Any]) -> tuple[list[Difference], int]:
    """Compare two nested state dicts bitwise.

    Return the differences and the number of entries compared.
    """
    ours = dict(_leaves(a))
    theirs = dict(_leaves(b))
    names = [*ours, *(name for name in theirs if name not in ours)]
    found = (
        _difference(name, ours.get(name, _MISSING), theirs.get(name, _MISSING)) for name in names
    )
    return [item for item in found if item is not None], len(names)


def _leaves(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    if isinstance(value, Mapping):
        parts = [(key, item) for key, item in value.items() if path or key != ABOUT]
    elif isinstance(value, list | tuple):
        parts = list(enumerate(value))
    else:
        if isinstance(value, np.ndarray):
            value = torch.from_numpy(value) if value.dtype.kind in "biufc" else value.tolist()
        yield path, value
        return
    for key, item in parts:
        yield from _leaves(item, f"{path}.{key}" if path else str(key))


def _difference(name: str, a: Any, b: Any) -> Difference | None:
    if not (isinstance(a, torch.Tensor) and isinstance(b, torch.Tensor)):
        return (
            None
            if type(a) is type(b) and repr(a) == repr(b)
            else Difference(name, _describe(a), _describe(b))
        )
    if a.shape != b.shape or a.dtype != b.dtype:
        return Difference(name, _describe(a), _describe(b))
    changed = 0
    largest = 0.0
    squares = 0.0
    length = 0.0
    for x, y in zip(
        a.reshape(-1).split(_BLOCK_SIZE), b.reshape(-1).split(_BLOCK_SIZE), strict=True
    ):
        differs = (_bytes(x) != _bytes(y)).any(1)
        changed += int(differs.sum())
        wide = torch.complex128 if x.is_complex() else torch.float64
        delta = (x.to(wide) - y.to(wide)).abs()[differs]
        squares += float(delta.square().sum())
        length += float(x.to(wide).abs().square().sum())
        if delta.numel():
            block_max = float(delta.max())  # NaN if any difference is NaN.
            largest = (
                block_max
                if math.isnan(block_max)
                else max(largest, block_max)
                if not math.isnan(largest)
                else largest
            )
    if not changed:
        return None
    relative = math.sqrt(squares / length) if length else math.inf
    return Difference(name, _describe(a), _describe(b), changed, a.numel(), largest, relative)


def _bytes(flat: torch.Tensor) -> torch.Tensor:
    """View a 1-D tensor as bytes, with shape `(numel, element_size)`."""
    return flat.contiguous().view(torch.uint8).view(len(flat), flat.element_size())


def _describe(value: Any) -> str:
    if isinstance(value, torch.Tensor):
        return f"{str(value.dtype).removeprefix('torch.')} {tuple(value.shape)}"
    return "" if value is _MISSING else repr(value)
