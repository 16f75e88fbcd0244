"""Computes the value that several slots leave in sequence, from those that each leaves alone.

All values are descriptions, and all slots have started from the same one. If that is 10, and two
slots leave 13 and 11, the rules give::

    sum  14      max  13      min  10      first  13      last  11      decay:0.5  12.5
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from reknit.worker.ring.gradients.buffers import MERGE_FUNCTIONS, changed_elements
from reknit.worker.state.attributes.descriptions import (
    ABSENT,
    Address,
    Description,
    kinds_in,
    pack,
)

from .rules import NORMALIZATION, Rules

Values = Mapping[int, Description]
"""What each slot that has changed a value has left, in the order of the slots."""


class Undefined(Exception):
    """A rule does not apply to some values."""


class Problem(NamedTuple):
    """A changed value without a rule, or with one that does not apply to it."""

    address: Address
    rule: str | None
    before: Description
    after: Description
    is_extension: bool = False


class Merger:
    """Merges the values of some slots, and collects the `problems` instead of raising them."""

    def __init__(self, rules: Rules, slots: Sequence[int]) -> None:
        self.problems: list[Problem] = []
        self._rules = rules
        self._slots = slots

    def extension(self, address: Address, values: Values) -> Description:
        """Return all members that the slots have appended to an existing container."""
        first = next(iter(values.values()))
        rule = self._rules.find(address)
        if rule != "append" or any(map(is_opaque, values.values())):
            self.problems.append(Problem(address, rule, ABSENT, first, is_extension=True))
            return first
        return _append(ABSENT, list(values.values()))

    def value(self, address: Address, before: Description, values: Values) -> Description:
        """Return the value after all slots."""
        rule = self._rules.find(address)
        left = list(values.values())
        try:
            if rule in ("first", "last", "last_change", "same") and not any(map(is_opaque, left)):
                return self._select(rule, before, values)
            if all(_kind(each) == "container" for each in left):
                is_mapping = all(each[-2] is not None for each in left)
                if is_mapping or (rule not in (None, "append") and _have_equal_lengths(left)):
                    return self._by_member(address, before, values)
            if rule is None or any(map(is_opaque, left)):
                raise Undefined
            return _append(before, left) if rule == "append" else self._combine(rule, before, left)
        except Undefined:
            self.problems.append(Problem(address, rule, before, left[0]))
            return before

    def _select(self, rule: str, before: Description, values: Values) -> Description:
        left = list(values.values())
        if rule == "last":
            return values.get(self._slots[-1], before)
        if rule == "same" and len({pack(values.get(slot, before)) for slot in self._slots}) > 1:
            raise Undefined
        return left[0] if rule == "first" else left[-1]

    def _by_member(self, address: Address, before: Description, values: Values) -> Description:
        """Merge dictionaries, objects or equally long lists. See `descriptions` for the fields."""
        old = _members(before)
        by_slot = {slot: _members(value) for slot, value in values.items()}
        merged = {}
        for key in dict.fromkeys(key for members in (old, *by_slot.values()) for key in members):
            previous = old.get(key, ABSENT)
            left = {slot: members.get(key, ABSENT) for slot, members in by_slot.items()}
            changed = {slot: each for slot, each in left.items() if not are_equal(each, previous)}
            merged[key] = self.value((*address, key), previous, changed) if changed else previous
        merged = {key: each for key, each in merged.items() if not is_absent(each)}
        *form, keys, _ = next(iter(values.values()))
        return *form, None if keys is None else tuple(merged), tuple(merged.values())

    def _combine(self, rule: str, before: Description, left: list[Description]) -> Description:
        start, *numbers = to_numbers([None if is_missing(before) else before, *left])
        name, _, decay = rule.partition(":")
        if rule in ("min", "max") and is_missing(before):
            start = numbers[0]
        if rule == "count":
            is_uniform = all(torch.equal(number, numbers[0]) for number in numbers)
            in_all_slots = len(numbers) == len(self._slots) or torch.equal(numbers[0], start)
            is_whole = start.numel() == 1 and float(numbers[0] - start).is_integer()
            if not (is_whole and is_uniform and in_all_slots):
                raise Undefined
        if name == "decay":
            if is_missing(before):
                raise Undefined
            return like(left[-1], _decay(start, numbers, [float(decay)] * len(numbers)))
        if rule == "mean_of_all":
            unchanged = len(self._slots) - len(numbers)
            return like(left[-1], (sum(numbers) + unchanged * start) / len(self._slots))
        if rule == "mean":
            masks = torch.stack([changed_elements(start, number) for number in numbers])
            means = (torch.stack(numbers) * masks).sum(0) / masks.sum(0)
            return like(left[-1], torch.where(masks.any(0), means, start))
        function = MERGE_FUNCTIONS["sum" if rule in ("count", NORMALIZATION) else rule]
        return like(left[-1], function(start, numbers))


def merge_statistic(
    before: Description, values: Values, count: Description, counts: Values, momentum: float | None
) -> Description:
    """Return a normalization layer's statistic, given its counts before and after each slot."""
    start, *numbers = to_numbers([before, *values.values()])
    batches = int(count[-1])
    # A slot may call the layer several times. Instance normalization does not count the calls.
    calls = [int(counts[slot][-1]) - batches if slot in counts else 1 for slot in values]
    if momentum is not None:
        return like(before, _decay(start, numbers, [(1 - momentum) ** n for n in calls]))
    changes = ((each - start) * (batches + n) for each, n in zip(numbers, calls, strict=True))
    return like(before, start + sum(changes) / (batches + sum(calls)))


def _decay(start: torch.Tensor, numbers: list[torch.Tensor], decays: list[float]) -> torch.Tensor:
    change = torch.zeros_like(start)
    for number, decay in zip(numbers, decays, strict=True):
        change = change * decay + (number - start)
    return start + change


def _append(before: Description, left: list[Description]) -> Description:
    """Join what the slots have added to a sequence, a set, or the first dimension of a tensor."""
    if all(_kind(each) == "tensor" and each[-1].dim() for each in left):
        old = before[-1] if _kind(before) == "tensor" else left[0][-1][:0]
        if len(old) and not all(are_equal(each[-1][: len(old)], old) for each in left):
            raise Undefined
        return *left[0][:-1], torch.cat([old, *(each[-1][len(old) :] for each in left)])
    if not all(_kind(each) == "container" and each[-2] is None for each in left):
        raise Undefined
    *form, limit, _, _ = left[0]
    members = tuple(_members(before).values())
    if form[-1] == ("builtins", "set"):
        if not all(set(map(pack, members)) <= set(map(pack, each[-1])) for each in left):
            raise Undefined
        return *form, limit, None, tuple(member for each in left for member in each[-1])
    known = len(members)
    if not all(are_equal(each[-1][:known], members) for each in left):
        raise Undefined
    members += tuple(member for each in left for member in each[-1][known:])
    return *form, limit, None, members[-limit:] if type(limit) is int else members


def is_absent(description: Description) -> bool:
    """Return whether a description is that of no value at all."""
    return _kind(description) == "absent"


def is_missing(description: Description) -> bool:
    """Return whether a description is that of None, or of no value at all."""
    return description is None or is_absent(description)


def is_opaque(description: Description) -> bool:
    """Return whether a part of a value cannot be sent to another worker."""
    return any(part[0] == "opaque" for part in kinds_in(description))


def are_equal(first: Description, second: Description) -> bool:
    """Return whether two values have the same contents, whether or not they are one object."""
    return pack(_contents(first)) == pack(_contents(second))


def _contents(description: Any) -> Any:
    if _kind(description) in ("tensor", "array"):
        return description[-1]
    if _kind(description) == "container":
        return description[-2], _contents(description[-1])
    return tuple(map(_contents, description)) if type(description) is tuple else description


def _kind(description: Description) -> str | None:
    has_kind = type(description) is tuple and description and type(description[0]) is str
    return description[0] if has_kind else None


def _members(description: Description) -> dict[Any, Description]:
    if _kind(description) != "container":
        return {}
    keys, members = description[-2:]
    return dict(enumerate(members) if keys is None else zip(keys, members, strict=True))


def _have_equal_lengths(containers: Sequence[Description]) -> bool:
    return len({len(each[-1]) for each in containers}) == 1


def to_numbers(descriptions: Sequence[Description]) -> list[torch.Tensor]:
    """Convert numbers, tensors and arrays to one shape and a wide dtype. None counts as zero."""
    tensors = []
    for description in descriptions:
        if _kind(description) in ("tensor", "array"):
            value = description[-1]
        elif isinstance(description, int | float | np.number | np.bool_ | None):
            value = 0 if description is None else description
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


def like(model: Description, value: torch.Tensor) -> Description:
    """Reverse `to_numbers`."""
    match _kind(model):
        case "tensor":
            return *model[:-1], value.to(model[-1].dtype)
        case "array":
            return *model[:-1], value.numpy().astype(model[-1].dtype)
    if model is None or value.dim():
        raise Undefined
    return value.item() if type(model) in (int, float) else type(model)(value.item())
