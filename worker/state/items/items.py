"""The options and items of a ``State``, and the progress of their gradient accumulation."""

from __future__ import annotations

import collections
import dataclasses
import itertools
import random
import sys
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset, Sampler

from reknit._compat import torch_internals
from reknit._utils.errors import OWN_RESUME_HINT, StateError, UsageError
from reknit._utils.imports import class_if_imported
from reknit.checkpoint.codec import has_plain_data
from reknit.worker.device.copies import on_device
from reknit.worker.device.inventory import current_gpu
from reknit.worker.state.group import report
from reknit.worker.state.tensors.dtensors import is_dtensor, local

from . import frameworks, optimizers, quantized
from .frameworks import EngineState, is_accelerator, unwrap_optimizer
from .held_modules import HeldModules
from .places import LoopStarts, Places, find_places

# This allows three repetitions of a tenfold cross-validation, but not a checkpoint for each of
# hundreds of epochs.
DEFAULT_MAX_TRAININGS = 32
# The header of a snapshot names a checkpoint for each training, and all ranks receive it.
_HIGHEST_MAX_TRAININGS = 500

RNG_CLASSES = (torch.Generator, random.Random, np.random.Generator, np.random.RandomState)
MUTABLE_CONTAINERS = (list, dict, set, collections.deque, bytearray)
_SCALAR_TYPES = (bool, int, float, str)
# These limits bound the cost of searching the attributes of declared objects for optimizers. An
# optimizer beyond them gets no hook, so its accumulation does not postpone a save.
_MAX_DEPTH = 3
_MAX_OBJECTS = 2000
_MAX_CONTAINER_LENGTH = 16
# An update without `optimizer.step()` is recognized by the first bytes of a few parameters.
_SAMPLED_PARAMETERS = 7
_SAMPLED_BYTES = 4096


@dataclasses.dataclass(frozen=True, slots=True)
class Options:
    """The arguments of ``State`` that are not items.

    Attributes:
        snapshot_every: The steps between two snapshots, or None to derive them from their cost.
        on_resize: Called with the old and the new world size after a resume at another size.
        skip_restore_check: The names of the items that are not read back after a restore.
        max_trainings: The most outermost loops or calls of a Trainer that the script may run. Each
            of them keeps a checkpoint.
        replicas_may_differ: Whether the script makes its DDP replicas differ on purpose.

    Raises:
        UsageError: If ``snapshot_every`` or ``max_trainings`` is not an integer in its range.
    """

    snapshot_every: int | None = None
    on_resize: Callable[[int, int], object] | None = None
    skip_restore_check: set[str] = dataclasses.field(default_factory=set)
    max_trainings: int = DEFAULT_MAX_TRAININGS
    replicas_may_differ: bool = False

    def __post_init__(self) -> None:
        """Check the numbers."""
        steps = self.snapshot_every
        if steps is not None and not _is_positive_integer(steps):
            raise UsageError(f"snapshot_every must be a positive number of steps, not {steps!r}")
        limit = self.max_trainings
        if not _is_positive_integer(limit) or limit > _HIGHEST_MAX_TRAININGS:
            raise UsageError(
                f"max_trainings must be between 1 and {_HIGHEST_MAX_TRAININGS}, not {limit!r}"
            )

    def changed(self) -> list[str]:
        """Return the names of the options that differ from their defaults."""
        defaults = Options()
        names = (field.name for field in dataclasses.fields(self))
        return [name for name in names if getattr(self, name) != getattr(defaults, name)]


def _is_positive_integer(value: object) -> bool:
    return type(value) is int and value > 0  # `isinstance` would accept True.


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
    return isinstance(item, RNG_CLASSES)


def is_data_source(item: object) -> bool:
    """Return whether an object is a loader, a dataset, a sampler or an iterator."""
    node_loader = class_if_imported("torchdata.nodes", "Loader")
    return isinstance(item, (DataLoader, Dataset, Sampler, Iterator, node_loader))


def needs_object(item: object) -> bool:
    """Return whether the state of an item can only be loaded into an existing object."""
    if type(item) in _SCALAR_TYPES:  # Scripts assign their counters in every step.
        return False
    return has_state_dict(item) or is_rng(item) or is_accelerator(item)


def accessors(item: Any) -> Accessors:  # noqa: PLR0911 - one return per type
    """Return the accessors of an item for which :func:`needs_object` is true."""
    if isinstance(item, random.Random):
        return Accessors(item.getstate, item.setstate)
    if isinstance(item, np.random.Generator):
        return Accessors(
            lambda: item.bit_generator.state, partial(setattr, item.bit_generator, "state")
        )
    if isinstance(item, np.random.RandomState):
        return Accessors(partial(item.get_state, legacy=False), item.set_state)
    if isinstance(item, torch.Generator):
        return Accessors(item.get_state, item.set_state)
    if optimizers.is_zero_redundancy(item):
        return Accessors(
            partial(optimizers.read_partition, item), partial(optimizers.load_partition, item)
        )
    if is_accelerator(item):
        return Accessors(
            partial(frameworks.read_accelerator, item), partial(frameworks.load_accelerator, item)
        )
    return Accessors(item.state_dict, item.load_state_dict)


def members(value: Any) -> Iterable[tuple[Any, Any]]:
    """Return the keys and the elements of a container. Other values have none."""
    if isinstance(value, Mapping):
        return value.items()
    return enumerate(value) if isinstance(value, (list, tuple, collections.deque)) else ()


def walk(
    value: Any, *keys: Any, enclosing: tuple[int, ...] = ()
) -> Iterator[tuple[tuple[Any, ...], Any]]:
    """Yield a value and all that it contains, except scalars, with the keys that lead there."""
    yield keys, value
    if id(value) not in enclosing and not has_state_dict(type(value)):
        for key, element in members(value):
            if type(element) not in _SCALAR_TYPES:
                yield from walk(element, *keys, key, enclosing=(*enclosing, id(value)))


def nested_tensors(value: Any, path: str) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield the path and the value of each tensor in nested containers, such as a batch."""
    for keys, part in walk(value, path):
        if isinstance(part, torch.Tensor):
            yield ".".join(map(str, keys)), part


class Items:
    """The items of a ``State``.

    A restore keeps the script's references valid. It refills the tensors that were passed to
    ``State``, and the containers and arrays that the items had when the training started, wherever
    they were in the saved state. ``places.py`` describes which other tensors it keeps.

    Attributes:
        declared: The attributes of the ``State``, in which a collection is one value.
        originals: The plain values that were passed to ``State``.
        containers: The containers and arrays at the start of the training, by their keys then.
        loop_starts: The memory of the tensors at the start of each loop.
    """

    def __init__(self, declared: dict[str, Any]) -> None:
        self.declared = declared
        self.containers: dict[str, Any] = {}
        self.loop_starts = LoopStarts()
        self.is_frozen = False  # Whether ring mode trains, so that objects cannot be assigned.
        self._required = set(declared)
        self._can_inspect_fsdp = True
        self._values: dict[str, Any] = {}
        self._collections: dict[str, set[str]] = {}  # The names of the members of each.
        self._places: dict[str, tuple[str, Any, Any]] = {}  # A member's collection and its key.
        self._scan(declared)

        # Weak references let the script free the device memory of a tensor that it replaces.
        tensors: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()
        self.originals = collections.ChainMap({}, tensors)
        self._contained = {}
        for name, item in self.plain_values().items():
            if isinstance(item, torch.Tensor):
                tensors[name] = item
            else:
                self.originals[name] = item
                self._contained[name] = [
                    weakref.ref(tensor) for _, tensor in nested_tensors(item, name)
                ]

    @property
    def values(self) -> Mapping[str, Any]:
        """A live view of the named items, in which its members replace each collection."""
        if self._collections:  # The script may have replaced a member.
            self._update_values()
        return self._values

    def _update_values(self) -> None:
        self._places.clear()
        values = dict(self._flatten(self.declared))
        if values.keys() != self._values.keys():  # Otherwise, a caller may be iterating.
            self._values.clear()
        self._values.update(values)

    def _flatten(self, named: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
        for name, value in named.items():
            if name in self._collections:
                for member, key in _member_keys(name, value).items():
                    self._places[member] = name, value, key
                    yield from self._flatten({member: value[key]})
            else:
                yield name, value

    def _scan(self, names: Iterable[str]) -> None:
        """Find the collections among some attributes."""
        for name in names:
            self._collections = {
                other: found
                for other, found in self._collections.items()
                if root_name(other) != name
            } | dict(_find_collections(name, self.declared.get(name)))
        self._update_values()

    def expand(self, names: Iterable[str]) -> set[str]:
        """Return the items that some attributes of the ``State`` consist of."""
        return {name for name in self._values if root_name(name) in names}

    def start_training(self, *, saves: bool = True) -> None:
        """Include what the script has added to its containers or modules since it declared them."""
        self._scan(self.declared)
        self.reject_fsdp1()
        if saves:
            quantized.keep_layout(self.modules().values())
            paths = {}
            for keys, part in walk(self.plain_values()):
                is_array = isinstance(part, np.ndarray) and part.flags.writeable
                if keys and (is_array or isinstance(part, MUTABLE_CONTAINERS)):
                    paths[id(part)] = repr(keys), part
            self.containers = dict(paths.values())

    def start_loop(self, depth: int) -> None:
        """Record the tensors with which a loop starts inside ``depth`` others."""
        self.loop_starts.record(self.places(), depth)

    def places(self) -> Places:
        """Return the attributes, entries and gradients of the items that hold a tensor."""
        return find_places(dict(zip(self.values, self, strict=True)), self.replace)

    def prepare_capture(self) -> None:
        """Free the containers that the script has dropped, and reject a changed collection."""
        for path in list(self.containers):
            # A list has no weak references. These two belong to the dict and to the argument.
            if sys.getrefcount(self.containers[path]) == 2:
                del self.containers[path]
        self._update_values()
        if changed := set().union(*self._collections.values()) ^ self._places.keys():
            raise UsageError(
                f"{min(changed)} was added or removed during training, which a restart would not "
                "repeat",
                hint="fill a list or dictionary of objects before the loop, and keep its keys",
            )

    def assign(self, name: str, value: Any, *, in_loop: bool) -> None:
        """Perform the script's ``state.name = value``, unless a restart could not restore it."""
        current = self.declared.get(name)
        if value is current and name in self.declared:
            return
        is_object = needs_object(value)
        was_object = needs_object(current) or name in self._collections
        if self.is_frozen and (is_object or was_object):
            raise UsageError(
                f"state.{name} cannot be assigned after ring.steps was called, because a worker "
                "that joins later would not have that object",
                hint="assign all modules, optimizers, generators and other objects before "
                "ring.steps",
            )
        if in_loop and is_object and not was_object:
            kind = type(value).__name__
            raise UsageError(
                f"state.{name} is first assigned an object of type {kind} inside state.loop(). "
                "After a restart, that object would not exist, so its state could not be restored",
                hint=f"create the object before the loop, as in State({name}={kind}(...)), and "
                "start to use it at the intended step, as in `if state.step > 15:`",
            )
        self.replace(name, value)
        if not in_loop and not self.is_frozen:
            self._scan([name])
        if isinstance(value, nn.Module):
            self.reject_fsdp1()

    def replace(self, name: str, value: Any) -> None:
        """Set an item without the checks of :meth:`assign`."""
        if name in self.declared and name not in self._collections:
            self.declared[name] = self._values[name] = value
            return
        self._update_values()
        parent, container, key = self._places.get(name, ("", self.declared, name))
        if isinstance(container, tuple):
            create = getattr(container, "_make", tuple)
            self.replace(parent, create([*container[:key], value, *container[key + 1 :]]))
        else:
            container[key] = value
        self._update_values()

    def remove(self, name: str) -> None:
        """Remove an attribute, if it exists."""
        self.declared.pop(name, None)
        self._scan([name])

    def contained_tensors(self, names: Iterable[str]) -> dict[int, torch.Tensor]:
        """Number the surviving tensors that were passed to ``State`` in the named containers."""
        tensors = (reference() for name in names for reference in self._contained.get(name, ()))
        return {index: tensor for index, tensor in enumerate(tensors) if tensor is not None}

    def stand_in(self, item: Any) -> Any:
        """Return the object to save for an item, which differs only for an engine and its parts."""
        return (
            frameworks.stand_in(item, self._values.values()) if "deepspeed" in sys.modules else item
        )

    def __iter__(self) -> Iterator[Any]:
        """Yield the object that is saved for each item."""
        return map(self.stand_in, self.values.values())

    def engines(self) -> list[EngineState]:
        """Return the stand-ins of the engines."""
        return [item for item in self if isinstance(item, EngineState)]

    def modules(self) -> dict[str, nn.Module]:
        """Return the named ``nn.Module`` objects in the ``State`` that are saved as modules."""
        return {
            name: item
            for name, item in self.values.items()
            if isinstance(self.stand_in(item), nn.Module)
        }

    def plain_values(self) -> dict[str, Any]:
        """Return the items for which :func:`needs_object` is false."""
        return {name: item for name, item in self.values.items() if not needs_object(item)}

    def generator_states(self) -> dict[str, Any]:
        """Return the states of the random generators in the ``State``, keyed by name."""
        return {name: accessors(item).read() for name, item in self.values.items() if is_rng(item)}

    def small_values(self) -> dict[str, Any]:
        """Return the scalars and RNG states, which are cheap to record in every iteration."""
        scalars = {name: item for name, item in self.values.items() if type(item) in _SCALAR_TYPES}
        return scalars | self.generator_states()

    def restore_small_values(self, values: Mapping[str, Any]) -> None:
        """Restore the result of :meth:`small_values`."""
        for name, value in values.items():
            if type(value) in _SCALAR_TYPES:
                self.replace(name, value)
            elif is_rng(item := self.values.get(name)):
                accessors(item).load(value)

    def parameters(self) -> list[torch.Tensor]:
        """Return the parameters of all declared modules and optimizers, without duplicates."""
        parameters: list[torch.Tensor] = []
        for item in self:
            if isinstance(item, nn.Module | EngineState):
                parameters += item.parameters()
            elif isinstance(item, Optimizer):
                parameters += optimizers.parameters_of(item)
        return list({id(parameter): parameter for parameter in parameters}.values())

    def tensors(self) -> Iterator[torch.Tensor]:
        """Yield the parameters, the buffers, and the tensors in plain values."""
        yield from self.parameters()
        for _, part in walk([self.values, self.originals]):
            if isinstance(part, nn.Module):
                yield from part.buffers()
            elif isinstance(part, torch.Tensor):
                yield part

    def sharded_tensors(self) -> Iterator[tuple[str, Any]]:
        """Reshard the declared and the held modules, and yield each DTensor with its path."""
        states = {name: module.state_dict() for name, module in sorted(self.modules().items())}
        for item in self:
            if isinstance(item, HeldModules):
                states |= {path: tensors for path, _, tensors in item.tensors()}
        for name, state in states.items():
            for key, value in state.items():
                if is_dtensor(value):
                    yield f"{name}.{key}", value

    def device(self) -> torch.device | None:
        """Return the accelerator of the parameters, or else the CUDA device in use, if any."""
        for parameter in self.parameters():
            if parameter.device.type not in ("cpu", "meta"):
                return parameter.device
        return current_gpu()

    def lacks_optimizer(self) -> bool:
        """Return whether there are trainable parameters, but no item could hold an optimizer."""
        if any(has_state_dict(item) and not isinstance(item, nn.Module) for item in self):
            return False
        return any(parameter.requires_grad for parameter in self.parameters())

    def accelerators(self) -> list[Any]:
        """Return the items that are an ``Accelerator``."""
        return list(filter(is_accelerator, self))

    def lacks_accelerator(self) -> bool:
        """Return whether a prepared optimizer is declared without its ``Accelerator``."""
        return not self.accelerators() and any(
            map(frameworks.is_prepared_optimizer, self.values.values())
        )

    def has_unreduced_gradients(self) -> bool:
        """Return whether Accelerate, DeepSpeed or FSDP2 holds gradients that a snapshot omits."""
        if not all(accelerator.sync_gradients for accelerator in self.accelerators()):
            return True
        if any(engine.is_accumulating() for engine in self.engines()):
            return True
        try:
            return self._can_inspect_fsdp and any(
                map(torch_internals.has_unreduced_gradients, self.modules().values())
            )
        except AttributeError as error:
            self._can_inspect_fsdp = False
            report(
                "warning: State cannot detect an unfinished accumulation of FSDP2 in this "
                f"version of torch ({error}); if you use set_requires_gradient_sync(False), make "
                "each step a complete accumulation"
            )
            return False  # True would postpone all snapshots, even without an accumulation.

    def check_saved(self, names: Collection[str], required: Collection[str] = ()) -> None:
        """Raise ``StateError`` if ``names`` lacks a declared item or a ``required`` one."""
        if missing := self.expand(self._required).union(required).difference(names):
            raise StateError(
                f"the saved state has no {', '.join(sorted(missing))}",
                hint="use the same items and settings as in the run that saved it, or start a new "
                "run with --resume never",
            )

    def reject_fsdp1(self) -> None:
        """Raise ``UsageError`` for FSDP1, whose ``state_dict()`` gathers the whole model."""
        for name, item in self.values.items():
            if _uses_fsdp1(item):
                raise UsageError(
                    f"State does not support FSDP1 (FullyShardedDataParallel), which {name} uses",
                    hint="shard the model with FSDP2 (torch.distributed.fsdp.fully_shard, or "
                    f"fsdp_version=2 in Accelerate); to keep FSDP1, {OWN_RESUME_HINT}",
                )


def root_name(name: str) -> str:
    """Return the attribute of the ``State`` that is or contains an item."""
    return name.partition("/")[0]


def _member_keys(name: str, collection: Any) -> dict[str, Any]:
    """Return the keys of a collection by item name, which ends with a string key or a position."""
    keys: dict[str, Any] = {}
    for position, (key, _) in enumerate(members(collection)):
        # Dots separate the name of an item from the path of a tensor.
        label = key.replace(".", "_").replace("/", "_") if isinstance(key, str) else position
        if keys.setdefault(f"{name}/{label}", key) is not key:
            raise UsageError(f"two keys of {name} would be saved as {label}", hint="rename one")
    return keys


def _find_collections(name: str, value: Any) -> Iterator[tuple[str, set[str]]]:
    if not needs_object(value) and any(needs_object(part) for _, part in walk(value)):
        keys = _member_keys(name, value)
        yield name, set(keys)
        for member, key in keys.items():
            yield from _find_collections(member, value[key])


def _uses_fsdp1(item: Any) -> bool:
    if is_accelerator(item):
        plugin = getattr(item.state, "fsdp_plugin", None)
        return getattr(plugin, "fsdp_version", None) == 1

    parts: list[object] = []
    if isinstance(item, nn.Module):
        parts = [*item.modules(), *item.parameters()]
    elif isinstance(item, torch.optim.Optimizer):
        parts = list(optimizers.parameters_of(item))
    # An optimizer or an inner module does not contain the wrapper, but has its flat parameters.
    kinds = (
        class_if_imported("torch.distributed.fsdp", "FullyShardedDataParallel"),
        class_if_imported("torch.distributed.fsdp", "FlatParameter"),
    )
    return any(isinstance(part, kinds) for part in parts)


class _StepHook:
    """Records the steps of one optimizer, with gradients as results of ``_gradient_version``."""

    was_called = False  # Whether the optimizer has stepped since the latest `observe`.
    last_stepped_in: int | None = None
    after_optimizer_step: object = None
    weights: Sequence[torch.Tensor] = ()  # A sample from the start of the iteration.

    def __init__(self, optimizer: Optimizer) -> None:
        # torch.compile may run the hook itself eagerly, and would still compile the functions that
        # the hook calls.
        self._read_version = torch.compiler.disable(_gradient_version)
        self.after_iteration = _gradient_version(optimizer)
        optimizer.register_step_post_hook(self)

    def __call__(self, optimizer: Optimizer, *_: object) -> None:
        self.was_called = True
        if not torch.compiler.is_compiling():  # Reading a value would add a guard.
            self.after_optimizer_step = self._read_version(optimizer)


class OptimizerSteps:
    """Detects gradients that the optimizers have not applied, without waiting for a device.

    A script may clear its gradients only in the next step, so an existing ``.grad`` does not prove
    an accumulation. After an optimizer step, a gradient counts as applied until its storage or its
    version counter changes. The queries reflect the latest :meth:`observe`.

    A CUDA graph or a functional optimizer updates the weights without calling ``step()``. While
    that call is overdue, :meth:`observe_weights` therefore compares a sample of the weights.

    Attributes:
        update_step: The step in which any optimizer last stepped, or else the initial step.
        longest_interval: The most steps between two consecutive steps of one optimizer.
    """

    def __init__(self) -> None:
        # A hook is never removed, because that would recompile a compiled step.
        self._hooks: weakref.WeakKeyDictionary[Optimizer, _StepHook] = weakref.WeakKeyDictionary()
        # The optimizers inside other items. The search is too slow for every step.
        self._nested: list[weakref.ref[Optimizer]] | None = None
        self._has_observed_step = False
        self.update_step = 0
        self.longest_interval = 1

    @property
    def has_just_stepped(self) -> bool:
        """Whether an optimizer has stepped since the latest :meth:`observe`."""
        return any(hook.was_called for hook in self._hooks.values())

    def search_again(self) -> None:
        """Search the declared objects for optimizers again, because the script may have more."""
        self._nested = None

    def start_at(self, step: int) -> None:
        """Count the steps until the next optimizer step from a training's initial step."""
        self.update_step = step

    def observe(self, items: Items, step: int) -> None:
        """Assign the optimizer steps since the previous call to the completed ``step``."""
        for optimizer, hook in self._hooked(items):
            if hook.was_called:
                hook.was_called = False
                if hook.last_stepped_in is not None:
                    self.longest_interval = max(self.longest_interval, step - hook.last_stepped_in)
                hook.last_stepped_in = self.update_step = step
                hook.after_iteration = _gradient_version(optimizer)
                self._has_observed_step = True

    def start_iteration(self, items: Items, step: int) -> None:
        """Call :meth:`observe`, and sample the weights of the optimizers that are overdue."""
        self.observe(items, step)
        for optimizer, hook in self._hooked(items):
            last = hook.last_stepped_in
            is_overdue = last is None or step - last >= self.longest_interval
            hook.weights = _sample_weights(optimizer) if is_overdue else ()

    def observe_weights(self, items: Items, step: int) -> None:
        """Like :meth:`observe`, but also find other updates. This may wait for the device."""
        self.observe(items, step)
        if not self.is_accumulating(items, step):
            return
        for optimizer, hook in self._hooked(items):
            if hook.weights and _are_updated(hook.weights, _sample_weights(optimizer)):
                hook.after_iteration = _gradient_version(optimizer)
                self.update_step = step
                self._has_observed_step = True
            hook.weights = ()

    def restored(self, items: Items, *, inside_accumulation: bool) -> None:
        """Record whether the gradients that a resume has just restored are still to be applied."""
        self.search_again()
        for optimizer, hook in self._hooked(items):
            hook.was_called = False
            hook.last_stepped_in = None
            hook.weights = ()
            hook.after_iteration = None if inside_accumulation else _gradient_version(optimizer)

    def is_first_accumulation(self, items: Items, step: int) -> bool:
        """Return whether this process has accumulated gradients before its first optimizer step."""
        return not self._has_observed_step and self.is_accumulating(items, step)

    def is_accumulating(self, items: Items, step: int) -> bool:
        """Return whether a gradient has not been applied by any of its optimizers.

        A save must not wait for gradients that the script will discard, so this ignores changes
        within the iteration of the optimizer step.
        """
        applied: set[int] = set()
        pending: set[int] = set()
        for optimizer, hook in self._hooked(items):
            is_applied = hook.last_stepped_in == step or hook.after_iteration == _gradient_version(
                optimizer
            )
            (applied if is_applied else pending).update(map(id, _gradients(optimizer)))
        return bool(pending - applied)

    def applied_gradients(self, items: Items) -> set[torch.Tensor]:
        """Return the gradients that all of their optimizers have applied and that are unchanged."""
        applied: set[torch.Tensor] = set()
        pending: set[torch.Tensor] = set()
        for optimizer, hook in self._hooked(items):
            # In a GAN, the generator's backward pass changes the discriminator's gradients after
            # its optimizer step. The gradients at the end of that iteration were never applied.
            is_applied = hook.after_optimizer_step == _gradient_version(optimizer)
            (applied if is_applied else pending).update(_gradients(optimizer))
        return applied - pending

    def _hooked(self, items: Items) -> Iterator[tuple[Optimizer, _StepHook]]:
        """Yield the optimizers that the items are or hold, and add a hook to each new one."""
        if self._nested is None:  # An engine tracks its own accumulation.
            self._nested = [] if items.engines() else _find_nested_optimizers(items)
        for item in (*items, *(reference() for reference in self._nested)):
            if not isinstance(item, Optimizer):
                continue
            try:
                optimizer = item if item in self._hooks else unwrap_optimizer(item)
                if optimizer not in self._hooks:
                    self._hooks[optimizer] = _StepHook(optimizer)
            except (AttributeError, TypeError):
                continue  # A wrapper may be unhashable, or may not call `Optimizer.__init__`.
            yield optimizer, self._hooks[optimizer]


def _find_nested_optimizers(items: Items) -> list[weakref.ref[Optimizer]]:
    """Search the items breadth first, without running their properties or the code of a proxy."""
    found: dict[int, Any] = {}
    level = [item for item in items if has_state_dict(item) and not is_data_source(item)]
    for _ in range(_MAX_DEPTH):
        children = itertools.chain.from_iterable(map(_children, level))
        level = list(itertools.islice(children, _MAX_OBJECTS))
        found |= {
            id(child): weakref.ref(child) for child in level if issubclass(type(child), Optimizer)
        }
    return list(found.values())


def _children(value: Any) -> Iterable[Any]:
    """Return the values in a container or a stateful object that may lead to an optimizer."""
    kind = type(value)
    if kind in (list, tuple, dict):
        elements = value.values() if kind is dict else value
        return itertools.islice(elements, _MAX_CONTAINER_LENGTH)
    # reknit's adapters refer to a whole Trainer or State, and thus to unrelated objects.
    if not hasattr(kind, "state_dict") or kind.__module__.startswith("reknit."):
        return ()
    return list(getattr(value, "__dict__", {}).values())


def sample_tensors(tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Copy some bytes of a few tensors, without waiting for their device."""
    shards = map(local, tensors[:: len(tensors) // _SAMPLED_PARAMETERS + 1])
    with suppress(torch.OutOfMemoryError):
        return [
            on_device(shard, 0, min(shard.nbytes, _SAMPLED_BYTES)).clone()
            for shard in shards
            if has_plain_data(shard) and shard.numel() and shard.untyped_storage().nbytes()
        ]
    return []


def _sample_weights(optimizer: Optimizer) -> list[torch.Tensor]:
    weights = optimizers.parameters_of(optimizer)
    return sample_tensors([weight for weight in weights if weight.requires_grad])


def _are_updated(before: Sequence[torch.Tensor], after: Sequence[torch.Tensor]) -> bool:
    """Return whether most samples differ. A forward pass may change one, as with ``max_norm``."""
    pairs = zip(before, after, strict=False)
    return 2 * sum(not torch.equal(old.cpu(), new.cpu()) for old, new in pairs) > len(before)


def _gradients(optimizer: Optimizer) -> Iterator[torch.Tensor]:
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            if parameter.grad is not None:
                yield parameter.grad


def _gradient_version(optimizer: Optimizer) -> object:
    """Identify the contents of the gradients without reading them or keeping them allocated."""
    # A script clears the gradients before it accumulates again, so one represents all of them.
    for gradient in _gradients(optimizer):
        shard: Any = gradient
        if type(gradient) is not torch.Tensor or gradient.layout is not torch.strided:
            with torch.no_grad():  # The shard of a detached DTensor has a new version counter.
                shard = shard.to_local() if is_dtensor(shard) else shard
            if not has_plain_data(shard):
                continue
        # An in-place operation on a DTensor and one on its shard increment different counters.
        return weakref.ref(shard.untyped_storage()), *map(
            torch_internals.tensor_version, (gradient, shard)
        )
    return object()  # It equals no other result, so any gradient counts as new.
