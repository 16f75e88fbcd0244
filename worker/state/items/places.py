"""Keeps the tensors of the items at their addresses during a restore.

A CUDA graph replays fixed addresses, and a script may hold a tensor such as its learning rate, but
``load_state_dict()`` often replaces tensors. A *place* is an attribute, a container's entry or a
``.grad`` that holds a tensor. A restore gives each place its tensor back, with the saved values.

The exception is a place whose tensor the training itself had *replaced*::

    average.mean = reference.weight.detach()
    for batch in state.loop(loader):
        average.mean = 0.9 * average.mean + 0.1 * model.weight.detach()

A restarted script has the first tensor again, and writing into that would change ``reference``.
Only the process that saves can distinguish this from an update in place, so each state lists the
places that were replaced since the start of each loop.
"""

from __future__ import annotations

import collections
import operator
import types
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset, Sampler

from reknit.checkpoint.codec import has_plain_data
from reknit.worker.device.checksums import checksums
from reknit.worker.state.tensors.dtensors import local, sharding

from .frameworks import unwrap_optimizer
from .held_modules import is_from_script
from .modules import MODULE_ATTRIBUTES, has_same_form, is_writable
from .optimizers import parameters_of

# These limits bound the cost of each snapshot and loop if an object refers to a lot of data.
_MAX_CONTAINER_LENGTH = 2000
_MAX_DEPTH = 8  # Submodules do not count.
_SCALAR_TYPES = frozenset({type(None), bool, int, float, str, bytes})
_CONTAINERS = (dict, list, tuple, collections.deque)

_Setter = Callable[[Any], object]


class Place(NamedTuple):
    """A tensor, and the function that puts another one in its place."""

    tensor: torch.Tensor
    put: _Setter


Places = dict[str, Place]
"""Places by path, such as ``optimizer.param_groups.0.lr``."""


def find_places(values: Mapping[str, Any], replace: Callable[[str, Any], None]) -> Places:
    """Search the items for tensors other than the weights of modules, without ``state_dict()``."""
    roots = {name: unwrap_optimizer(values[name]) for name in sorted(values)}
    seen = set(map(id, roots.values()))
    places: Places = {}
    for name, item in roots.items():
        places.update(_search(name, item, partial(replace, name), 0, seen))
    return places


def _search(
    path: str, value: Any, put: _Setter, depth: int, seen: set[int]
) -> Iterator[tuple[str, Place]]:
    if _is_dense(value) and not value.requires_grad:
        if not issubclass(type(value), nn.Parameter):
            yield path, Place(value, put)
    elif depth == 0 or (depth <= _MAX_DEPTH and id(value) not in seen):
        seen.add(id(value))
        if depth == 0 and _is_dense(value) and value.is_leaf:  # This parameter has no module.
            yield path, Place(value, put)
        for key, member, put_member in _members(value, put):
            is_submodule = depth > 0 and issubclass(type(member), nn.Module)
            yield from _search(
                f"{path}.{key}", member, put_member, depth + (not is_submodule), seen
            )
        if issubclass(type(value), _CONTAINERS):  # A load may give each path its own container.
            seen.discard(id(value))


def _is_dense(value: Any) -> bool:
    # `isinstance` would run the code of a proxy.
    return issubclass(type(value), torch.Tensor) and has_plain_data(local(value))


def _members(value: Any, put: _Setter) -> Iterator[tuple[object, Any, _Setter]]:
    """Yield the values that may lead to a place, with labels that are equal in all processes."""
    kind = type(value)
    if _is_dense(value):
        if value.is_leaf:
            yield "grad", value.grad, partial(setattr, value, "grad")
    elif issubclass(kind, dict | list | collections.deque):
        yield from _entries(value)
    elif issubclass(kind, tuple):
        elements = list(value)

        def put_element(index: int, element: Any) -> None:
            elements[index] = element
            put(getattr(kind, "_make", kind)(elements))

        for index, element, _ in _entries(elements):
            yield index, element, partial(put_element, index)
    elif issubclass(kind, nn.Module):
        for name, member in (*value.named_children(), *value.named_parameters(recurse=False)):
            yield name, member, partial(setattr, value, name)
        yield from _entries(vars(value), omitted=MODULE_ATTRIBUTES)
    elif issubclass(kind, Optimizer) and isinstance(state := vars(value).get("state"), dict):
        yield from _entries(vars(value), omitted={"state"})
        for index, parameter in enumerate(parameters_of(value)):
            put_state = partial(operator.setitem, state, parameter)
            yield f"state.{index}", state.get(parameter), put_state
    elif _may_hold_state(kind):
        yield from _entries(getattr(value, "__dict__", {}))


def _entries(container: Any, omitted: Collection[str] = ()) -> Iterator[tuple[Any, Any, _Setter]]:
    if len(container) > _MAX_CONTAINER_LENGTH:
        return
    entries = container.items() if isinstance(container, dict) else enumerate(container)
    for position, (key, element) in enumerate(list(entries)):
        label = key if type(key) in _SCALAR_TYPES else position
        if type(element) not in _SCALAR_TYPES and label not in omitted:
            yield label, element, partial(operator.setitem, container, key)


def _may_hold_state(kind: Any) -> bool:
    # reknit's adapters refer to a whole Trainer, and restore their tensors in place themselves.
    if kind.__module__.startswith("reknit.") or issubclass(kind, DataLoader | Dataset | Sampler):
        return False
    is_record = issubclass(kind, types.SimpleNamespace | torch.Tensor)  # A tensor may wrap others.
    return is_record or hasattr(kind, "state_dict") or is_from_script(kind.__module__)


def storage_of(tensor: torch.Tensor) -> torch.UntypedStorage:
    """Return the storage of a tensor, or of this rank's shard."""
    return local(tensor).untyped_storage()


class LoopStarts:
    """The memory of each place at the start of each loop, without keeping it allocated."""

    def __init__(self) -> None:
        self._addresses: list[dict[str, object]] = []

    def record(self, places: Places, depth: int) -> None:
        """Record the start of a loop that is inside ``depth`` others."""
        self._addresses[depth:] = [{path: _address(places[path].tensor) for path in places}]

    def replaced(self, find: Callable[[], Places]) -> tuple[tuple[str, ...], ...]:
        """Return the paths that have other memory than at the start of each loop."""
        places = find() if any(self._addresses) else {}  # A large model takes long to search.
        current = {path: _address(place.tensor) for path, place in places.items()}
        return tuple(
            tuple(path for path in start if path in current and current[path] != start[path])
            for start in self._addresses
        )

    def accept(self, places: Places, replaced: Iterable[Collection[str]]) -> None:
        """Forget the replacements since an earlier result of :meth:`replaced`."""
        for start, earlier in zip(self._addresses, replaced, strict=True):
            for path in (start.keys() & places.keys()).difference(earlier):
                start[path] = _address(places[path].tensor)


def _address(tensor: torch.Tensor) -> object:
    shard = local(tensor)
    return weakref.ref(shard.untyped_storage()), shard.storage_offset()


class KeptTensors:
    """The tensors that the places have before a restore, except in the ``replaced`` places.

    ``weights`` are the tensors that the restore fills anyway, such as parameters and buffers.
    """

    def __init__(
        self, places: Places, replaced: Collection[str], weights: Iterable[torch.Tensor]
    ) -> None:
        self._tensors = {path: places[path].tensor for path in places.keys() - replaced}
        self._storages = set(map(storage_of, self._tensors.values()))
        users = collections.Counter(storage_of(place.tensor) for place in places.values())
        self._shared = {storage for storage in users if users[storage] > 1}
        self._shared.update(map(storage_of, weights))

    def __contains__(self, tensor: torch.Tensor) -> bool:
        """Return whether a tensor's memory belongs to a kept place."""
        return storage_of(tensor) in self._storages

    def is_shared(self, tensor: torch.Tensor) -> bool:
        """Return whether a tensor's memory belongs to a weight, or to more than one place."""
        return storage_of(tensor) in self._shared

    def put_back(self, places: Places, restored: Iterable[torch.Tensor]) -> None:
        """Move the values of the loaded ``places`` into the kept tensors, and reinstate those.

        A kept tensor that overlaps a ``restored`` one must already have the right values.
        """
        tied = collections.defaultdict(list)
        for path, place in places.items():
            tied[storage_of(place.tensor)].append((self._tensors.get(path), place))
        # A load may also give one place the tensor of another, whose values must then survive.
        taken = {
            storage
            for storage, group in tied.items()
            if any(old is None or storage_of(old) is not storage for old, _ in group)
        }
        occupied = _Ranges(restored)
        # Places that were loaded with common memory must keep sharing it, so they move together.
        for storage, group in tied.items():
            moves = [(old, place) for old, place in group if old is not None and _fits(old, place)]
            destinations = {storage_of(old) for old, _ in moves}
            if len(moves) < len(group) or len(destinations) > 1:
                continue
            if storage in destinations or destinations & taken:
                continue
            if any(occupied.overlaps(old) and not _has_values(old, place) for old, place in moves):
                continue
            for old, place in moves:
                local(old).detach().copy_(local(place.tensor))
                place.put(old)
                occupied.add(old)


def _fits(old: torch.Tensor, place: Place) -> bool:
    new = place.tensor
    return (
        has_same_form(old, new)
        and sharding(old) == sharding(new)
        and is_writable(local(old))
        and local(old).device == local(new).device
        and (local(old).is_pinned() or not local(new).is_pinned())
    )


def _has_values(old: torch.Tensor, place: Place) -> bool:
    return len(set(checksums([local(old), local(place.tensor)]))) == 1  # NaN must equal NaN.


class _Ranges:
    """The byte ranges of some tensors, from their first to their last element."""

    def __init__(self, tensors: Iterable[torch.Tensor]) -> None:
        self._by_storage: dict[Any, list[tuple[int, int]]] = collections.defaultdict(list)
        for tensor in tensors:
            self.add(tensor)

    def add(self, tensor: torch.Tensor) -> None:
        self._by_storage[storage_of(tensor)].append(_byte_range(local(tensor)))

    def overlaps(self, tensor: torch.Tensor) -> bool:
        start, stop = _byte_range(local(tensor))
        return any(
            low < stop and start < high for low, high in self._by_storage[storage_of(tensor)]
        )


def _byte_range(tensor: torch.Tensor) -> tuple[int, int]:
    first = int(tensor.storage_offset())
    dimensions = zip(tensor.shape, tensor.stride(), strict=True)
    last = first + sum((size - 1) * stride for size, stride in dimensions)
    return first * tensor.itemsize, (last + 1) * tensor.itemsize
