"""In which tensors and values two states differ, and by how much."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch

from reknit.runtime.errors import UsageError

from .state_dicts import ABOUT, MODEL, model_in
from .weight_names import USUAL, plain

_NOTHING = object()
_PIECE = 2**22  # elements that are compared at a time: their difference is taken in float64


@dataclasses.dataclass(frozen=True, slots=True)
class Difference:
    """One tensor or value that is not the same bits in both."""

    name: str
    a: str  # type and shape of a tensor, or the value; empty: it has none
    b: str
    changed: int = 0  # elements with other bits
    elements: int = 0
    largest: float = 0.0  # largest absolute difference; NaN if one side has a NaN there
    relative: float = 0.0  # length of the difference as a vector, by that of `a`


def comparable(a: Mapping[str, Any], b: Mapping[str, Any]) -> tuple[Mapping[str, Any], Mapping[str, Any]]:
    """What two states have in common by their kind: all, or the model's weights if one is only a file of these."""
    if ABOUT in a and ABOUT in b:
        return a, b
    return _weights(a), _weights(b)


def _weights(state: Mapping[str, Any]) -> dict[str, torch.Tensor]:
    if ABOUT in state:
        group = state[model_in(state, MODEL)]
    else:
        groups = [path for path in state if path.rpartition(".")[2] in USUAL] or list(state)
        if len(groups) > 1:
            raise UsageError(f"the file holds several groups of weights: {', '.join(groups)}", hint="one file a model")
        group = state[groups[0]]
    return {name: group[original] for original, name in plain(group).items()}


def compare(a: Mapping[str, Any], b: Mapping[str, Any]) -> tuple[list[Difference], int]:
    """Return what differs between two states, in the order of `a`, and how many tensors and values there are in all."""
    ours, theirs = dict(_leaves(a)), dict(_leaves(b))
    names = [*ours, *(name for name in theirs if name not in ours)]
    found = (_difference(name, ours.get(name, _NOTHING), theirs.get(name, _NOTHING)) for name in names)
    return [one for one in found if one is not None], len(names)


def _leaves(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    if isinstance(value, Mapping):
        parts = [(key, one) for key, one in value.items() if path or key != ABOUT]
    elif isinstance(value, list | tuple):
        parts = list(enumerate(value))
    else:
        if isinstance(value, np.ndarray):
            value = torch.from_numpy(value) if value.dtype.kind in "biufc" else value.tolist()
        yield path, value
        return
    for key, one in parts:
        yield from _leaves(one, f"{path}.{key}" if path else str(key))


def _difference(name: str, a: Any, b: Any) -> Difference | None:
    if not (isinstance(a, torch.Tensor) and isinstance(b, torch.Tensor)):
        return None if type(a) is type(b) and repr(a) == repr(b) else Difference(name, _words(a), _words(b))
    if a.shape != b.shape or a.dtype != b.dtype:
        return Difference(name, _words(a), _words(b))
    changed, largest, squares, length = 0, 0.0, 0.0, 0.0
    for x, y in zip(a.reshape(-1).split(_PIECE), b.reshape(-1).split(_PIECE), strict=True):
        other = (_bytes(x) != _bytes(y)).any(1)
        changed += int(other.sum())
        wide = torch.complex128 if x.is_complex() else torch.float64
        apart = (x.to(wide) - y.to(wide)).abs()[other]
        squares += float(apart.square().sum())
        length += float(x.to(wide).abs().square().sum())
        if apart.numel():
            most = float(apart.max())  # NaN if there is one
            largest = most if math.isnan(most) else max(largest, most) if not math.isnan(largest) else largest
    if not changed:
        return None
    relative = math.sqrt(squares / length) if length else math.inf
    return Difference(name, _words(a), _words(b), changed, a.numel(), largest, relative)


def _bytes(flat: torch.Tensor) -> torch.Tensor:
    """The bytes of each element, shape (elements, bytes of one)."""
    return flat.contiguous().view(torch.uint8).view(len(flat), flat.element_size())


def _words(value: Any) -> str:
    if isinstance(value, torch.Tensor):
        return f"{str(value.dtype).removeprefix('torch.')} {tuple(value.shape)}"
    return "" if value is _NOTHING else repr(value)
