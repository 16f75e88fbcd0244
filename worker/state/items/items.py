"""The objects that a script declares in ``reknit.State``, and how each kind is read and loaded."""

from __future__ import annotations

import collections
import functools
import random
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, Sampler

from reknit._utils.errors import StateError, UsageError
from reknit._utils.optional_classes import class_if_imported
from reknit.worker.state.items import accelerate_items, deepspeed_items
from reknit.worker.state.tensors.dtensors import is_dtensor

from . import framework_checks, hyperparameters, optimizers
from .held_modules import HeldModules

_GENERATOR_TYPES = (torch.Generator, random.Random, np.random.Generator, np.random.RandomState)
# Bounds the search for tensors, which must also end in a container that contains itself.
_MAX_NESTING = 8
_SCALAR_TYPES = (bool, int, float, str)


class Accessors(NamedTuple):
    """The functions that read and load the state of an object."""

    read: Callable[[], Any]
    load: Callable[[Any], Any]


def has_state_dict(item: object) -> bool:
    """Return whether an object saves and loads its own state."""
    can_save = callable(getattr(item, "state_dict", None))
    return can_save and callable(getattr(item, "load_state_dict", None))


def is_rng(item: object) -> bool:
    """Return whether an object is a random number generator of torch, Python or NumPy."""
    return isinstance(item, _GENERATOR_TYPES)


def is_data_source(item: object) -> bool:
    """Return whether an object is a loader, a dataset, a sampler or an iterator."""
    node_loader = class_if_imported("torchdata.nodes", "Loader")
    return isinstance(item, (DataLoader, Dataset, Sampler, Iterator, node_loader))


def accessors(item: Any) -> Accessors:
    """Return the accessors of an item for which :func:`needs_object` is true."""
    if isinstance(item, random.Random):
        return Accessors(item.getstate, item.setstate)
    if isinstance(item, np.random.Generator):
        bits = item.bit_generator
        return Accessors(lambda: bits.state, lambda state: setattr(bits, "state", state))
    if is_rng(item):
        return Accessors(item.get_state, item.set_state)
    if optimizers.is_zero_redundancy(item):
        return _zero_redundancy_accessors(item)
    if accelerate_items.is_accelerator(item):
        return Accessors(
            functools.partial(accelerate_items.read, item),
            functools.partial(accelerate_items.load, item),
        )
    return Accessors(item.state_dict, item.load_state_dict)


def _zero_redundancy_accessors(optimizer: Any) -> Accessors:
    """Access only this rank's partition, because ``state_dict()`` needs all of them on one rank."""

    def read() -> dict[str, Any]:
        options = [dict(group) for group in optimizer.param_groups]
        for group in options:
            del group["params"]
        return {"partition": optimizer.optim.state_dict(), "param_groups": options}

    def load(state: dict[str, Any]) -> None:
        local = optimizer.optim
        # The state of a partition always follows its parameters to their device.
        parameters = set(optimizers.parameters_of(local))
        optimizers.load(local, local.load_state_dict, state["partition"], moved=parameters)
        for group, options in zip(optimizer.param_groups, state["param_groups"], strict=True):
            group.update(options)

    return Accessors(read, load)


class Items:
    """The objects that were passed to ``reknit.State``, by name.

    An item is either an *object*, such as a module or a generator, whose state can only be loaded
    into an existing instance (:func:`needs_object`), or a *plain value*, such as a list or a
    tensor.

    ``values`` has the current items, and ``originals`` has the objects that were passed to the
    constructor. The difference determines how a plain value is restored::

        losses = []
        state = State(losses=losses)
        losses.append(0.5)  # A resume refills this list in place, so that `losses` remains valid.
        state.losses = [0.5]  # From here on, a resume assigns a new list to `state.losses`.

    Attributes:
        values: The current items. This is the constructor's dict, and not a copy. Callers change it
            through :meth:`assign` or :meth:`replace`, so that a replaced original can be freed.
        declared_names: The names that were passed to the constructor.
        originals: The values that were passed to the constructor. A replaced tensor, module or
            optimizer remains only while the script refers to it.
        hyperparameters: The options that each optimizer had before its training started. A resume
            compares them with the saved ones to detect edits of the script, and updates them.
    """

    def __init__(self, values: dict[str, Any]) -> None:
        self.values = values
        self.declared_names = tuple(values)

        # `replace` moves an original from the first mapping to the second, whose weak references
        # let the script free its device memory.
        self._kept_originals = dict(values)
        self._replaced_originals: weakref.WeakValueDictionary[str, Any] = (
            weakref.WeakValueDictionary()
        )
        self.originals: Mapping[str, Any] = collections.ChainMap(
            self._kept_originals, self._replaced_originals
        )
        # The tensors that each container holds now, for `contained_tensors`.
        self._container_tensor_refs = {
            name: [weakref.ref(tensor) for tensor in _tensors_in_container(item)]
            for name, item in values.items()
        }

        self._accumulation = framework_checks.AccumulationDetector()
        self._is_frozen = False
        self.hyperparameters: dict[str, hyperparameters.Hyperparameters] = {}
        for name, item in values.items():
            self._record_hyperparameters(name, item)

    def freeze(self) -> None:
        """Let :meth:`assign` accept only plain values, because ring mode has started to train."""
        self._is_frozen = True

    def unfreeze(self) -> None:
        """Let :meth:`assign` accept objects again."""
        self._is_frozen = False

    def assign(self, name: str, value: Any, *, in_loop: bool) -> None:
        """Replace or add an item on behalf of the script's ``state.name = value``.

        Args:
            name: The name of the item.
            value: The new item.
            in_loop: Whether the script is inside ``state.loop()``. An optimizer that is assigned
                there is part of the running training, so its hyperparameters are not recorded.

        Raises:
            UsageError: If an object is added or replaced after :meth:`freeze`, or is first created
                inside a loop, so that it would not exist after a restart.
        """
        current = self.values.get(name)
        if self._is_frozen and _changes_object(current, value):
            raise UsageError(
                f"state.{name} cannot be assigned after ring.steps was called, because a worker "
                "that joins later would not have that object",
                hint=(
                    "assign all modules, optimizers, generators and other objects before ring.steps"
                ),
            )
        if in_loop and needs_object(value) and not needs_object(current):
            raise UsageError(
                f"state.{name} is first assigned an object of type {type(value).__name__} inside "
                "state.loop(). After a restart, that object would not exist, so its state could "
                "not be restored",
                hint=(
                    "create the object before the loop, as in "
                    f"State({name}={type(value).__name__}(...)), and start to use it at the "
                    "intended step, as in `if state.step > 15:`"
                ),
            )

        if not in_loop and value is not current:
            self._record_hyperparameters(name, value)
        self.replace(name, value)

    def _record_hyperparameters(self, name: str, item: object) -> None:
        if options := hyperparameters.read(item):
            self.hyperparameters[name] = options

    def replace(self, name: str, value: Any) -> None:
        """Set an item without the checks of :meth:`assign`."""
        original = self._kept_originals.get(name)
        holds_tensors = isinstance(original, torch.Tensor | nn.Module | torch.optim.Optimizer)
        if holds_tensors and original is not value:
            self._replaced_originals[name] = self._kept_originals.pop(name)
        self.values[name] = value

    def contained_tensors(self, names: Iterable[str]) -> dict[int, torch.Tensor]:
        """Return the tensors that the named containers held when they were passed to ``State``.

        After ``State(stats=[mean, std])``, the script may still use ``mean`` directly, so a resume
        must restore that tensor in place. The result is then ``{0: mean, 1: std}``. A tensor that
        has been freed is omitted, and the other tensors keep their keys.

        Checkpoints store the keys, so a save and its restore must pass ``names`` in the same order.
        """
        tensors = (
            reference() for name in names for reference in self._container_tensor_refs.get(name, ())
        )
        return {index: tensor for index, tensor in enumerate(tensors) if tensor is not None}

    def reject_fsdp1(self) -> None:
        """Raise ``UsageError`` if an item uses FSDP1."""
        framework_checks.reject_fsdp1(self.values)

    def stand_in(self, item: Any) -> Any:
        """Return the object whose state is saved for an item.

        This is the item itself, except with DeepSpeed: an engine is saved through an
        ``EngineState``, and its module and optimizer through placeholders without any state.
        """
        return deepspeed_items.stand_in(item, self.values.values())

    def engines(self) -> list[deepspeed_items.EngineState]:
        """Return the stand-ins of the DeepSpeed engines in the ``State``."""
        return [
            deepspeed_items.EngineState(item)
            for item in self.values.values()
            if deepspeed_items.is_engine(item)
        ]

    def modules(self) -> dict[str, nn.Module]:
        """Return the ``nn.Module`` objects in the ``State`` that are saved as modules, by name."""
        return {
            name: item
            for name, item in self.values.items()
            if isinstance(self.stand_in(item), nn.Module)
        }

    def plain_values(self) -> dict[str, Any]:
        """Return the items for which :func:`needs_object` is false."""
        return {name: item for name, item in self.values.items() if not needs_object(item)}

    def lacks_optimizer(self) -> bool:
        """Return whether there are trainable parameters, but no item could hold an optimizer."""
        if not any(parameter.requires_grad for parameter in self.parameters()):
            return False
        stand_ins = map(self.stand_in, self.values.values())
        candidates = [item for item in stand_ins if not isinstance(item, nn.Module)]
        return not any(map(has_state_dict, candidates))

    def has_unreduced_gradients(self) -> bool:
        """Return whether Accelerate, DeepSpeed or FSDP2 is in the middle of an accumulation.

        A snapshot would omit these gradients, or a resize would miscount them.
        """
        modules = self.modules().values()
        return self._accumulation.has_unreduced_gradients(self.values.values(), modules)

    def generator_states(self) -> dict[str, Any]:
        """Return the states of the random generators in the ``State``, by name."""
        return {name: accessors(item).read() for name, item in self.values.items() if is_rng(item)}

    def small_values(self) -> dict[str, Any]:
        """Return the scalars and RNG states, which are cheap to record in every iteration."""
        scalars = {name: item for name, item in self.values.items() if type(item) in _SCALAR_TYPES}
        return scalars | self.generator_states()

    def restore_small_values(self, values: Mapping[str, Any]) -> None:
        """Restore the scalars and RNG states that :meth:`small_values` returned."""
        for name, value in values.items():
            if type(value) in _SCALAR_TYPES:
                self.values[name] = value  # The item was a scalar, so no original must be freed.
            elif is_rng(self.values.get(name)):
                accessors(self.values[name]).load(value)

    def parameters(self) -> list[torch.Tensor]:
        """Return the parameters of all declared modules and optimizers, without duplicates."""
        parameters: list[torch.Tensor] = []
        for item in map(self.stand_in, self.values.values()):
            if isinstance(item, nn.Module | deepspeed_items.EngineState):
                parameters += item.parameters()
            elif isinstance(item, torch.optim.Optimizer):
                parameters += optimizers.parameters_of(item)
        return list({id(parameter): parameter for parameter in parameters}.values())

    def tensors(self) -> Iterator[torch.Tensor]:
        """Yield the parameters, the buffers, and the tensors in plain values."""
        yield from self.parameters()
        for item in (*self.values.values(), *self.originals.values()):
            if isinstance(item, nn.Module):
                yield from item.buffers()
            else:
                yield from _tensors_in(item)

    def device(self) -> torch.device | None:
        """Return the accelerator of the parameters, or else the CUDA device in use, if any."""
        for parameter in self.parameters():
            if parameter.device.type not in ("cpu", "meta"):
                return parameter.device
        if torch.cuda.is_initialized():
            return torch.device("cuda", torch.cuda.current_device())
        return None

    def check_saved(self, names: Collection[str], required: Collection[str] = ()) -> None:
        """Raise ``StateError`` if ``names`` lacks a declared item or a ``required`` one."""
        missing = [name for name in (*self.declared_names, *required) if name not in names]
        if missing:
            raise StateError(
                f"the saved state has no {', '.join(missing)}",
                hint="declare the same items as in the run that saved it, or start a new run",
            )

    def sharded_tensors(self) -> Iterator[tuple[str, Any]]:
        """Yield the path and the value of each DTensor of the modules, including a Trainer's.

        This calls ``state_dict()``, which reshards the parameters of FSDP2.
        """
        for name, module in sorted(self.modules().items()):
            for key, value in module.state_dict().items():
                if is_dtensor(value):
                    yield f"{name}.{key}", value
        for item in self.values.values():
            if isinstance(item, HeldModules):
                yield from item.sharded_tensors()


def needs_object(item: object) -> bool:
    """Return whether the state of an item can only be loaded into an existing object."""
    return has_state_dict(item) or is_rng(item) or accelerate_items.is_accelerator(item)


def _changes_object(current: object, new: object) -> bool:
    if new is current:
        return False
    return needs_object(new) or needs_object(current)


def nested_tensors(value: Any, path: str, depth: int = 0) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield the path and the value of each tensor in nested containers, such as a batch."""
    if isinstance(value, torch.Tensor):
        yield path, value
    elif isinstance(value, list | tuple | Mapping) and depth < _MAX_NESTING:
        members = value.items() if isinstance(value, Mapping) else enumerate(value)
        for key, element in members:
            yield from nested_tensors(element, f"{path}.{key}", depth + 1)


def _tensors_in_container(item: Any) -> Iterable[torch.Tensor]:
    """Return the tensors inside nested containers, but not an item that is itself a tensor."""
    return () if isinstance(item, torch.Tensor) else _tensors_in(item)


def _tensors_in(value: Any, *, depth: int = 0) -> Iterator[torch.Tensor]:
    """Yield the tensors in a value, within at most ``_MAX_NESTING`` nested containers.

    Unlike :func:`nested_tensors`, this follows the containers that a checkpoint can store. Its
    order determines the stored keys of :meth:`Items.contained_tensors`, and must not change.
    """
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, list | tuple | dict | collections.deque) and depth < _MAX_NESTING:
        elements = value.values() if isinstance(value, dict) else value
        for element in elements:
            yield from _tensors_in(element, depth=depth + 1)
