"""Saves or names the values that the modules of a Trainer collect in plain attributes.

``state_dict()`` omits a list of step outputs, or a memory bank that grows by ``torch.cat``. See
"Rules for both Trainers" in docs/design/integrations.md.
"""

from __future__ import annotations

import collections
import functools
import itertools
import math
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

from reknit._compat.torch_internals import DYNAMO_MODULE
from reknit._utils.errors import StateError
from reknit._utils.formatting import format_names
from reknit.checkpoint.codec import Encoder, check_tensor, has_plain_data
from reknit.worker.process.script_misuse import advise
from reknit.worker.state.tensors.dtensors import local

# These limits bound the cost of a snapshot, in which a small tensor costs as much as a larger one.
_MAX_BYTES = 2**29
_MAX_CACHE_BYTES = 2**22
_MIN_TENSOR_BYTES = 2**16
_MAX_LENGTH = 10_000
_MEASURED_MEMBERS = 32
_MAX_DEPTH = 3
# A cache or a tensor with the shape of the batch is unlikely to grow in each of this many steps.
_MEASURED_STEPS = 5

_CONTAINERS = (list, dict, collections.deque, collections.defaultdict, collections.OrderedDict)
_NUMBERS = (bool, int, float)
_DATA = (torch.Tensor, np.ndarray, float)
_MODULE_ATTRIBUTES = frozenset(vars(nn.Module()))
# These wrappers keep their own bookkeeping, which must not be restored.
_WRAPPERS = ("torch.nn.parallel.", f"{DYNAMO_MODULE}.", "deepspeed.")


class _Size(NamedTuple):
    entries: int = 0  # Of nested containers. Unlike the elements, they do not vary with the batch.
    elements: int = 0  # Of the tensors and arrays. Any other entry counts as one.


class CollectedValues:
    """The item for the attributes that grow in the layers of ``modules()``.

    A *collection* is a container that gains entries after the first step, or an attribute whose
    tensors grow in each of the first steps. A resume names each one that it has not restored.

    A container is saved if it was empty at the start, and if no number of its layer has changed,
    since a counter or a flag may describe it. Unless it is a collection, it is probably a cache or
    is overwritten in each step, so it is saved only if it is small.

    Args:
        modules: Returns the modules by path. Their current attributes are what a restart recreates.
        report_loss: Receives the description of the collections that a resume has not restored.
        is_resized: Whether the saved values belong to the ranks of another world size.
        ignored_attributes: The attributes of a framework's base class.
        ignored_layers: The classes whose state the framework's integration saves itself.
    """

    def __init__(
        self,
        modules: Callable[[], Mapping[str, nn.Module]],
        report_loss: Callable[[str], None],
        *,
        is_resized: bool = False,
        ignored_attributes: Collection[str] = (),
        ignored_layers: tuple[type, ...] = (),
    ) -> None:
        self._modules = modules
        self._report_loss = report_loss
        self._is_resized = is_resized
        self._ignored_attributes = _MODULE_ATTRIBUTES.union(ignored_attributes)
        self._ignored_layers = ignored_layers
        self._started_steps = self._resumed_step = 0
        # The keys are paths of attributes.
        self._initial_numbers = {}
        self._largest = {}
        self._empty = set()
        for path, value, _ in self._attributes():
            self._largest[path] = _size(value)
            if type(value) in _NUMBERS:
                self._initial_numbers[path] = value
            elif type(value) in _CONTAINERS and not value:
                self._empty.add(path)
        self._growths: collections.Counter[str] = collections.Counter()  # Of the elements.
        self._collections: set[str] = set()
        self._unrestored: dict[str, str] = {}  # The result of `_describe` at the time of the save.

    def step_starts(self) -> None:
        """Measure the attributes in the first steps, since snapshots may be far apart."""
        if self._started_steps - self._resumed_step <= _MEASURED_STEPS:
            self.check()
        self._started_steps += 1

    def check(self) -> dict[str, tuple[Any, str]]:
        """Report any lost collection, and return each grown attribute with its changed numbers."""
        steps_since_resume = self._started_steps - self._resumed_step
        grown = {}
        for path, value, siblings in self._attributes():
            size, largest = _size(value), self._largest.get(path, _Size())
            self._largest[path] = _Size(*map(max, size, largest))
            if size.elements > largest.elements:
                self._growths[path] += 1
            # A container that training has only assigned may be a cache that fills late.
            is_extended = size.entries > largest.entries and (
                largest.entries or path in self._empty
            )
            grows_steadily = self._growths[path] == self._started_steps == _MEASURED_STEPS
            if grows_steadily or (is_extended and steps_since_resume > 1):
                self._collections.add(path)
            if path in self._growths or path in self._collections:
                grown[path] = value, self._changed_numbers(siblings)
                # A hook of the script may also have restored the attribute.
                if not steps_since_resume and self._unrestored.get(path) == _describe(*grown[path]):
                    del self._unrestored[path]

        if lost := sorted(self._collections & self._unrestored.keys()):
            for path in lost:
                del self._unrestored[path]
            self._report_loss(
                f"the values that training had collected in {format_names(lost, 3)} were not "
                "restored; unless they are a cache, " + advise("keep them in an item of State")
            )
        return grown

    def state_dict(self) -> dict[str, Any]:
        """Return the containers that can be saved, and a description of all grown attributes."""
        grown = self.check()
        weights = functools.cache(self._weight_storages)
        saved = {}
        used = 0
        for path, (value, changed_numbers) in grown.items():
            if path in self._empty and type(value) in _CONTAINERS and not changed_numbers:
                limit = _MAX_BYTES if path in self._collections else _MAX_CACHE_BYTES
                if (cost := _cost(value, weights, limit - used)) is not None:
                    saved[path] = value
                    used += cost
        return {
            "saved": saved,
            "grown": {path: _describe(*grown[path]) for path in grown} | self._unrestored,
            "collections": sorted(self._collections),
            "growths": dict(self._growths),
            "steps": self._started_steps,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Refill the saved containers in place, because a hook may refer to them."""
        self._unrestored = dict(state["grown"])
        self._collections = set(state["collections"])
        self._growths = collections.Counter(state["growths"])
        self._started_steps = self._resumed_step = state["steps"]
        for path, live, _ in self._attributes():
            if path in state["saved"] and type(live) in _CONTAINERS and not self._is_resized:
                live.clear()
                refill = live.update if isinstance(live, dict) else live.extend
                refill(state["saved"][path])

    def _attributes(self) -> Iterator[tuple[str, Any, dict[str, Any]]]:
        """Yield the path and value of each plain attribute, with all those of its layer."""
        seen: set[nn.Module] = set()
        for root, module in self._modules().items():
            for prefix, layer in module.named_modules(seen, root):
                is_wrapper = type(layer).__module__.startswith(_WRAPPERS)
                if not is_wrapper and not isinstance(layer, self._ignored_layers):
                    names = sorted(vars(layer).keys() - self._ignored_attributes)
                    siblings = {f"{prefix}.{name}": vars(layer)[name] for name in names}
                    for path, value in siblings.items():
                        yield path, value, siblings

    def _changed_numbers(self, attributes: Mapping[str, Any]) -> str:
        return ", ".join(
            f"{path} = {value}"
            for path, value in attributes.items()
            if type(value) in _NUMBERS and repr(value) != repr(self._initial_numbers.get(path))
        )

    def _weight_storages(self) -> set[torch.UntypedStorage]:
        tensors = (
            local(tensor)
            for module in self._modules().values()
            for tensor in itertools.chain(module.parameters(), module.buffers())
        )
        return {tensor.untyped_storage() for tensor in tensors if has_plain_data(tensor)}


def _cost(container: Any, weights: Callable[[], Collection[object]], limit: int) -> int | None:
    """Return the bytes that a container counts as, or None if it cannot be saved within a limit."""
    cost = 0

    def add(tensor: torch.Tensor, path: str) -> int:
        nonlocal cost
        check_tensor(tensor, path)
        cost += max(tensor.nbytes, _MIN_TENSOR_BYTES)
        # A restored copy of a view would no longer follow its weight.
        if cost > limit or tensor.untyped_storage() in weights():
            raise StateError(path)
        return 0

    if len(container) > _MAX_LENGTH:
        return None
    try:
        Encoder(add).encode(container, "")
    except StateError:
        return None
    return cost


def _describe(value: Any, changed_numbers: str) -> str:
    return f"{_size(value)}; {changed_numbers}"


def _size(value: Any, depth: int = _MAX_DEPTH) -> _Size:
    kind = type(value)  # `isinstance` would run the code of a proxy.
    is_entry = depth < _MAX_DEPTH
    if issubclass(kind, torch.Tensor | np.ndarray):
        return _Size(int(is_entry), 0 if nn.parameter.is_lazy(value) else math.prod(value.shape))
    if kind in _CONTAINERS or kind is tuple:
        members = value.values() if issubclass(kind, dict) else value
        # The container may be a dataset, so any further member counts as one entry.
        measured = list(itertools.islice(members, _MEASURED_MEMBERS if depth else 0))
        rest = len(value) - len(measured)
        sizes = [_size(member, depth - 1) for member in measured]
        return _Size(*map(sum, zip((rest, rest), *sizes, strict=True)))
    if not is_entry:
        return _Size()
    # An object without data, such as the handle of a hook, is no result of the training.
    fields = getattr(value, "__dict__", None)
    is_data = not fields or any(issubclass(type(field), _DATA) for field in fields.values())
    return _Size(int(is_data), int(is_data))
