"""Computes the value that several slots leave in sequence, from those that each leaves alone.

All values are descriptions, and all slots have started from the value `Update.before`. If that is
10, and two slots leave 13 and 11, the rules give::

    sum  14      max  13      min  11      first  13      last  11      0.5  12.5

A number is the *decay* of a moving average. The rule ``sum`` also appends to lists, and adds the
members of dictionaries.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
import torch

from reknit.worker.state.attributes.descriptions import Address, Description, kinds_in

Rule = str | float
RULES: tuple[Rule, ...] = ("sum", "last", "last change", "first", "max", "min")

_TOLERANCE = 1e-5  # Relative to the largest element.


class Undefined(Exception):
    """A rule does not apply to these values."""


class Update(NamedTuple):
    """What the slots of a step have done to one address.

    Attributes:
        extends: Whether the values are the lists of the members that the slots have appended.
        values: What each slot that has changed the address has left, in the order of the slots.
        last_slot: The last slot of the step.
    """

    address: Address
    extends: bool
    before: Description
    values: dict[int, Description]
    last_slot: int

    @property
    def opaque_kinds(self) -> set[str]:
        """The kinds of the opaque parts of the values. With any, no rule applies."""
        parts = (part for value in self.values.values() for part in kinds_in(value))
        return {part[1] for part in parts if part[0] == "opaque"}

    def until(self, last_slot: int) -> Update:
        """Return the update of a step that ends with an earlier slot."""
        values = {slot: value for slot, value in self.values.items() if slot <= last_slot}
        return self._replace(values=values, last_slot=last_slot)


def is_missing(description: Description) -> bool:
    """Return whether a description is that of None, or of no value at all."""
    return description is None or _kind(description) == "absent"


def combine(rule: Rule, update: Update) -> Description:
    """Return the value after all slots, or raise `Undefined`."""
    values = list(update.values.values())
    if not values:
        return update.before
    match rule:
        case "first":
            return values[0]
        case "last change":
            return values[-1]
        case "last":
            return update.values.get(update.last_slot, update.before)
        case "max" | "min":
            extreme = torch.maximum if rule == "max" else torch.minimum
            return _like(values[-1], functools.reduce(extreme, _numbers(values)))
        case _:
            return _add(update.before, values, 1.0 if rule == "sum" else float(rule))


def _add(before: Description, values: list[Description], decay: float) -> Description:
    if _kind(values[0]) == "container":
        if decay != 1 or not all(_kind(value) == "container" for value in values):
            raise Undefined
        return _merge(before, values)
    start, *numbers = _numbers([None if is_missing(before) else before, *values])
    change = torch.zeros_like(start)
    for number in numbers:
        change = (change if decay == 1 else change * decay) + (number - start)
    return _like(values[-1], start + change)


def _merge(before: Description, values: list[Description]) -> Description:
    """Add the members of containers. The fields are those of `descriptions`."""
    *form, option, keys, _ = values[-1]
    old_keys, old_members = before[-2:] if _kind(before) == "container" else ((), ())
    if keys is None:
        known = len(old_members)
        if any(value[-2] is not None or len(value[-1]) < known for value in values):
            raise Undefined
        members = (*old_members, *(member for value in values for member in value[-1][known:]))
        return *form, option, None, members[-option:] if type(option) is int else members

    old = dict(zip(old_keys or (), old_members, strict=False))
    by_key: dict[Any, list[Description]] = {}
    for value in values:
        for key, member in zip(value[-2] or (), value[-1], strict=False):
            by_key.setdefault(key, []).append(member)
    members = tuple(_add(old.get(key), each, 1.0) for key, each in by_key.items())
    return *form, option, tuple(by_key), members


def fit_decay(update: Update, truth: Description) -> Iterator[float]:
    """Yield the decays with which a moving average could have the value ``truth``."""
    try:
        start, target, *numbers = _numbers([update.before, truth, *update.values.values()])
    except Undefined:
        return
    # Each earlier slot counts with one more power of the decay.
    direction = (target - start).double()
    coefficients = [float(((number - start) * direction).sum()) for number in numbers]
    coefficients[-1] -= float(direction.square().sum())
    if all(map(math.isfinite, coefficients)):
        for root in np.roots(coefficients):
            if not root.imag and 0 < root.real < 1:
                yield from (round(float(root.real), digits) for digits in (2, 4, 6))


def distance(first: Description, second: Description) -> float:
    """Return how much two values differ. Rounding explains up to 1, and their forms may not."""
    if _kind(first) == _kind(second) == "container":
        if len(first[-1]) != len(second[-1]) or (first[-2] is None) != (second[-2] is None):
            return math.inf
        return max(map(distance, _sorted_members(first), _sorted_members(second)), default=0.0)
    try:
        left, right = _numbers([first, second], allows_none=False)
    except Undefined:
        has_contents = {_kind(first), _kind(second)} & {"tensor", "array", "container", "generator"}
        return math.inf if has_contents or first != second else 0.0
    differences = (left - right)[(left != right) & ~(left.isnan() & right.isnan())].abs()
    if not differences.numel():
        return 0.0
    if not left.is_floating_point() or not differences.isfinite().all():
        return math.inf
    dtype = first[-1].dtype if _kind(first) == "tensor" else torch.float32
    precision = torch.finfo(dtype).eps if dtype.is_floating_point else 0.0
    largest = torch.maximum(left.abs(), right.abs()).nan_to_num(posinf=0).max()
    return float(differences.max() / largest) / max(_TOLERANCE, 4 * precision)


def _sorted_members(container: Description) -> list[Description]:
    keys, members = container[-2:]
    if keys is None:
        return list(members)
    pairs = sorted(zip(map(repr, keys), members, strict=True), key=lambda pair: pair[0])
    return [part for pair in pairs for part in pair]


def _kind(description: Description) -> str | None:
    return description[0] if type(description) is tuple else None


def _numbers(descriptions: list[Description], *, allows_none: bool = True) -> list[torch.Tensor]:
    """Convert numbers, tensors and arrays to one shape and a wide dtype. None counts as zero."""
    tensors = []
    for description in descriptions:
        if _kind(description) in ("tensor", "array"):
            value = description[-1]
        elif isinstance(description, int | float | np.number | np.bool_):
            value = description
        elif description is None and allows_none:
            value = 0
        else:
            raise Undefined
        try:
            tensors.append(value if torch.is_tensor(value) else torch.as_tensor(np.array(value)))
        except TypeError as error:  # For example, an integer has more than 64 bits.
            raise Undefined from error
    shapes = {tensor.shape for tensor in tensors if tensor.dim()}
    if len(shapes) > 1 or any(tensor.is_complex() for tensor in tensors):
        raise Undefined
    dtype = torch.float64 if any(map(torch.is_floating_point, tensors)) else torch.int64
    return list(torch.broadcast_tensors(*(tensor.to(dtype) for tensor in tensors)))


def _like(model: Description, value: torch.Tensor) -> Description:
    """Reverse `_numbers`."""
    match _kind(model):
        case "tensor":
            return *model[:-1], value.to(model[-1].dtype)
        case "array":
            return *model[:-1], value.numpy().astype(model[-1].dtype)
    if model is None or value.dim():
        raise Undefined
    return value.item() if type(model) in (int, float) else type(model)(value.item())
