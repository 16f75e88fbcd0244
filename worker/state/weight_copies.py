"""Finds copies of a model's weights, which ``--init-from`` must update or reject.

A copy has no reference to its original, so it is recognized by its values. These functions must
therefore run before new weights are loaded. They compare only this rank's shard of a DTensor, and
run no collectives.
"""

from __future__ import annotations

import collections
from collections.abc import Iterator
from typing import NamedTuple

import torch
from torch import nn

from reknit.worker.process.object_walker import walk

from .declared.capture import identity
from .declared.items import Items
from .tensors.dtensors import local

_SEARCH_DEPTH = 3  # The levels of attributes that are searched for copies of the weights.
_PROBED_ELEMENTS = 16  # The number of elements that are compared before the whole tensors.


class WeightCopy(NamedTuple):
    """The dotted paths of a copy and of its parameter. Each starts with the name of an item."""

    path: str
    original: str


def find_outside_modules(items: Items) -> WeightCopy | None:
    """Return the first copy of a parameter that an item other than a module holds, if any."""
    declared = set()
    weights_by_shape = collections.defaultdict(list)
    for root, module in items.modules().items():
        for name, parameter in module.named_parameters(root):
            declared.add(id(parameter))
            # A constant tensor, such as a zero bias, can equal other state without being its
            # source.
            if not _is_constant(local(parameter)):
                weights_by_shape[parameter.shape].append((name, parameter))

    for path, tensor in _tensors_outside_modules(items):
        if id(tensor) in declared:
            continue
        for name, parameter in weights_by_shape.get(tensor.shape, ()):
            if _is_copy(local(tensor), local(parameter)):
                return WeightCopy(path, name)
    return None


def _tensors_outside_modules(items: Items) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield the tensors that items other than modules hold, with their paths."""

    def is_container(value: object) -> bool:
        return not isinstance(value, nn.Module | torch.Tensor)

    # The attributes are searched, because `state_dict()` may have side effects before the first
    # step.
    roots = {name: item for name, item in items.values.items() if not isinstance(item, nn.Module)}
    for root, path, value in walk(roots, _SEARCH_DEPTH, is_container):
        if isinstance(value, nn.Module):
            for parameter in value.parameters():
                yield f"{root}.{path}", parameter
        elif isinstance(value, torch.Tensor):
            yield f"{root}.{path}", value


def _is_constant(tensor: torch.Tensor) -> bool:
    if tensor.numel() <= 1:
        return True
    return not (tensor != tensor.reshape(-1)[0]).any()


def _is_copy(value: torch.Tensor, original: torch.Tensor) -> bool:
    """Return whether ``value`` equals ``original`` without being a view of the same memory."""
    return same_values(value, original) and identity(value) != identity(original)


def same_values(left: torch.Tensor, right: torch.Tensor) -> bool:
    """Return whether two tensors have the same values, in any precision and on any device."""
    left = local(left)
    right = local(right)
    if not _are_comparable(left, right):
        return False

    # Most tensors differ in their first elements, which avoids a large conversion.
    for count in (_PROBED_ELEMENTS, left.numel()):
        left_values = left.detach().reshape(-1)[:count]
        right_values = right.detach().reshape(-1)[:count]
        if not (_rounds_to(right_values, left_values) or _rounds_to(left_values, right_values)):
            return False
    return True


def _are_comparable(left: torch.Tensor, right: torch.Tensor) -> bool:
    if any(tensor.is_meta or tensor.layout != torch.strided for tensor in (left, right)):
        return False
    return (
        left.shape == right.shape
        and left.is_floating_point() == right.is_floating_point()
        and left.is_complex() == right.is_complex()
    )


def _rounds_to(tensor: torch.Tensor, result: torch.Tensor) -> bool:
    """Return whether ``tensor`` equals ``result`` when converted to its dtype and device."""
    return torch.equal(tensor.to(result), result)
