"""Saves the values that the modules of a Trainer collect in plain attributes.

``state_dict()`` omits a list of step outputs, or a memory bank that grows by ``torch.cat``. The
growth of such an attribute does not distinguish it from a cache, but restoring a cache is harmless.
See "Rules for both Trainers" in docs/design/integrations.md.
"""

from __future__ import annotations

import collections
import functools
import itertools
import weakref
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

from reknit._compat.torch_internals import tensor_version
from reknit._utils.errors import StateError
from reknit._utils.formatting import format_names
from reknit.checkpoint.codec import Encoder, check_tensor, has_plain_data
from reknit.worker.process import object_walker
from reknit.worker.process.script_misuse import advise
from reknit.worker.state.tensors.dtensors import local

# The tensors and bytes that a rank saves for its collections, and for its probable caches.
_COLLECTION_LIMITS = 10_000, 2**30
_CACHE_LIMITS = 64, 2**22
_MAX_LENGTH = 100_000  # Of a saved container, which may also hold numbers or strings.
# These limits bound the cost of measuring a container, which may be a dataset.
_MAX_DEPTH = 3
_MAX_MEASURED_ELEMENTS = 10_000
_MAX_NESTED_LENGTH = 256

_CONTAINERS = (list, tuple, dict, collections.deque)
_SCALARS = frozenset((type(None), bool, int, float, str))
# Lightning and Accelerate replace the method `forward` on the instance.
_MODULE_ATTRIBUTES = frozenset((*vars(nn.Module()), "forward"))
# These wrappers keep their own bookkeeping, which must not be restored.
_WRAPPERS = ("torch.nn.parallel.", "torch._dynamo.", "deepspeed.")


class CollectedValues:
    """The item that saves the attributes that grow in the layers of ``modules()``.

    An attribute is a *collection* once it has grown after the first step of a process. One that has
    grown only in that step is probably a cache, or is overwritten in each step, so later snapshots
    have it only if it is small. A layer's changed attributes are saved together or not at all,
    because they may describe each other, as a list and a counter do.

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
        self._started_steps = 0
        # The keys are paths of attributes.
        self._initial: dict[str, object] = {}
        self._largest: dict[str, int] = {}
        self._is_collection: dict[str, bool] = {}  # For each attribute that has grown.
        self._unrestored: dict[str, int] = {}  # The size at the time of the save.
        for prefix, _, attributes in self._layers():
            for name, value in attributes.items():
                self._initial[f"{prefix}.{name}"] = _mark(value)
                self._largest[f"{prefix}.{name}"] = _size(value)

    def step_starts(self) -> None:
        """Measure the attributes after the first two steps, since snapshots may be far apart."""
        if self._started_steps in (1, 2):
            self._find_grown()
        elif not self._started_steps:
            self.check_restored()
        self._started_steps += 1

    def check_restored(self) -> None:
        """Report the unsaved collections, unless a hook of the script has restored them."""
        if self._unrestored:
            for prefix, _, attributes in self._layers():
                for name, value in attributes.items():
                    if _size(value) >= self._unrestored.get(f"{prefix}.{name}", 0):
                        self._unrestored.pop(f"{prefix}.{name}", None)
            self._report_unrestored()

    def state_dict(self) -> dict[str, Any]:
        """Return the changed attributes of each layer that has grown, without copying tensors."""
        budgets = {True: list(_COLLECTION_LIMITS), False: list(_CACHE_LIMITS)}
        weights = functools.cache(self._weight_storages)
        saved = {}
        unsaved: dict[str, int] = {}
        for prefix, attributes in self._find_grown().items():
            paths = {name: f"{prefix}.{name}" for name in attributes}
            grown = [name for name in attributes if paths[name] in self._is_collection]
            changed = {
                name: value
                for name, value in attributes.items()
                if name in grown or not _has_mark(value, self._initial.get(paths[name]))
            }
            collects = any(self._is_collection[paths[name]] for name in grown)
            if _reserve(changed, budgets[collects or self._started_steps <= 1], weights):
                saved[prefix] = changed
            else:
                unsaved |= _data_sizes(prefix, {name: attributes[name] for name in grown})
        grown_sizes = {
            path: (self._largest[path], is_collection)
            for path, is_collection in self._is_collection.items()
        }
        return {"saved": saved, "unsaved": unsaved, "grown": grown_sizes}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the saved attributes, and remember the others for :meth:`check_restored`."""
        for path, (largest, is_collection) in state["grown"].items():
            self._largest[path] = largest
            self._is_collection[path] = is_collection
        self._unrestored = dict(state["unsaved"])
        layers = {prefix: layer for prefix, layer, _ in self._layers()}
        refilled: set[int] = set()
        for prefix, attributes in state["saved"].items():
            if self._is_resized or prefix not in layers:
                grown = [name for name in attributes if f"{prefix}.{name}" in self._is_collection]
                self._unrestored |= _data_sizes(prefix, {name: attributes[name] for name in grown})
                continue
            live = vars(layers[prefix])
            for name, value in attributes.items():
                live[name] = _refilled(live.get(name), value, refilled)

    def _layers(self) -> Iterator[tuple[str, nn.Module, dict[str, Any]]]:
        """Yield each layer with its path and its plain attributes."""
        seen: set[nn.Module] = set()
        for root, module in self._modules().items():
            for prefix, layer in module.named_modules(seen, root):
                is_wrapper = type(layer).__module__.startswith(_WRAPPERS)
                if not is_wrapper and not isinstance(layer, self._ignored_layers):
                    values = vars(layer)
                    names = values.keys() - self._ignored_attributes
                    yield prefix, layer, {name: values[name] for name in sorted(names)}

    def _find_grown(self) -> dict[str, dict[str, Any]]:
        """Record any growth, and return the attributes of each layer that has ever grown."""
        grown = {}
        for prefix, _, attributes in self._layers():
            for name, value in attributes.items():
                path = f"{prefix}.{name}"
                if (size := _size(value)) > self._largest.get(path, 0):
                    self._largest[path] = size
                    has_grown_before = path in self._is_collection
                    self._is_collection[path] = has_grown_before or self._started_steps > 1
                if path in self._is_collection:
                    grown[prefix] = attributes
        self._report_unrestored()  # A probable cache may have turned out to be a collection.
        return grown

    def _report_unrestored(self) -> None:
        lost = [path for path in self._unrestored if self._is_collection[path]]
        if not lost:
            return
        for path in lost:
            del self._unrestored[path]
        cause = "were not saved"
        if self._is_resized:
            cause = "cannot be restored at another world size"
        self._report_loss(
            f"the values that training had collected in {format_names(lost, 3)} {cause}; unless "
            "they are a cache, " + advise("keep them in an item of State")
        )

    def _weight_storages(self) -> set[torch.UntypedStorage]:
        tensors = (
            local(tensor)
            for module in self._modules().values()
            for tensor in itertools.chain(module.parameters(), module.buffers())
        )
        return {tensor.untyped_storage() for tensor in tensors if has_plain_data(tensor)}


def _size(value: Any, depth: int = _MAX_DEPTH) -> int:
    """Count the elements of a tensor or an array, or of a container and of what it contains."""
    kind = type(value)  # `isinstance` would run the code of a proxy.
    if kind in _SCALARS:
        return 0
    if issubclass(kind, _CONTAINERS):
        length = len(value)
        elements = value.values() if issubclass(kind, dict) else value
        if length > _MAX_NESTED_LENGTH:
            depth = 0 if type(next(iter(elements))) in _SCALARS else min(depth, 1)
        # A subclass, such as the output of a model, is a record whose tensors vary with the batch.
        if not depth or kind.__module__ not in ("builtins", "collections"):
            return length
        measured = list(itertools.islice(elements, _MAX_MEASURED_ELEMENTS))
        return length + sum(_size(element, depth - 1) for element in measured)
    if issubclass(kind, torch.Tensor):
        return 0 if nn.parameter.is_lazy(value) else int(value.numel())
    return int(value.size) if issubclass(kind, np.ndarray) else 0


def _mark(value: Any) -> object:
    """Return what :func:`_has_mark` needs to recognize a value, without keeping a tensor alive."""
    if issubclass(type(value), torch.Tensor):
        return _TensorMark(weakref.ref(value), tensor_version(value))
    return value


class _TensorMark(NamedTuple):
    reference: weakref.ref[torch.Tensor]
    version: int


def _has_mark(value: Any, mark: object) -> bool:
    if type(mark) is _TensorMark:
        is_same = value is not None and mark.reference() is value
        return is_same and mark.version == tensor_version(value)
    return value is mark


def _reserve(
    attributes: dict[str, Any], budget: list[int], weights: Callable[[], Collection[object]]
) -> bool:
    """Return whether attributes can be restored exactly, and if so, deduct them from a budget."""
    tensors, size = budget

    def take(tensor: torch.Tensor, path: str) -> int:
        nonlocal tensors, size
        check_tensor(tensor, path)
        tensors -= 1
        size -= tensor.nbytes
        # A restored copy would no longer follow a weight.
        if min(tensors, size) < 0 or tensor.untyped_storage() in weights():
            raise StateError(path)
        return 0

    for value in attributes.values():
        # A flag may record a setup that a restart must repeat, such as the registration of a hook.
        if type(value) is bool or (type(value) in _CONTAINERS and len(value) > _MAX_LENGTH):
            return False
    try:
        Encoder(take).encode(attributes, "")
    except StateError:
        return False
    budget[:] = tensors, size
    return True


def _data_sizes(prefix: str, attributes: Mapping[str, Any]) -> dict[str, int]:
    """Return the sizes of the attributes that hold data, unlike a list of hooks or of layers."""
    sizes = {}
    for name, value in attributes.items():
        root = list(value) if type(value) is collections.deque else value
        parts = object_walker.walk(
            {name: root}, _MAX_DEPTH + 1, lambda part: not isinstance(part, nn.Module)
        )
        kinds = (type(part) for _, _, part in parts)
        data = torch.Tensor, np.ndarray, float
        if any(issubclass(kind, data) and kind is not nn.Parameter for kind in kinds):
            sizes[f"{prefix}.{name}"] = _size(value)
    return sizes


def _refilled(live: Any, saved: Any, used: set[int]) -> Any:
    """Return a saved value, in the live containers if possible, to which a hook may refer."""
    is_refillable = type(live) is type(saved) and isinstance(live, list | dict | collections.deque)
    if not is_refillable or id(live) in used:  # As in `[[]] * 2`, whose elements were replaced.
        return saved
    used.add(id(live))
    if isinstance(live, dict):
        entries = {key: _refilled(live.get(key), value, used) for key, value in saved.items()}
        live.clear()
        live.update(entries)
    else:
        pairs = zip(itertools.chain(live, itertools.repeat(None)), saved, strict=False)
        elements = [_refilled(old, new, used) for old, new in pairs]
        live.clear()
        live.extend(elements)
    return live
