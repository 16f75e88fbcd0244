"""Ring mode's view of a ``State``: its parameters, its buffers, and the rules that merge buffers.

The tensors are read from each submodule's own parameters and buffers. This includes non-persistent
buffers and buffers that the forward pass reassigns. A tensor that several modules share is counted
once.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Iterable, Iterator
from typing import Any, Literal, Protocol

import torch

from reknit._compat import torch_internals
from reknit._utils.errors import StateError
from reknit.checkpoint.codec import check_tensor, dtype_name
from reknit.worker.state.items import optimizers
from reknit.worker.state.items.items import Items, has_state_dict, is_rng

from .merge_rules import Merge, MergeRules, default_merge
from .module_structure import ModuleStructure

TensorKind = Literal["parameter", "buffer", "transient"]
"""The kind of a module tensor.

`transient` is a buffer that was registered with ``persistent=False``.
"""


class Stateful(Protocol):
    """An object with ``state_dict`` and ``load_state_dict``, such as an optimizer."""

    def state_dict(self) -> Any:
        """Return the state as nested plain values and tensors."""

    def load_state_dict(self, state_dict: Any) -> Any:
        """Load a state that `state_dict` has returned."""


@dataclasses.dataclass(frozen=True, slots=True)
class TensorLocation:
    """The location of a parameter or buffer in a tracked module."""

    name: str  # The tracked name, the submodule's path and the attribute, joined by dots.
    kind: TensorKind
    module: torch.nn.Module  # The submodule that owns the tensor.
    attribute: str  # The tensor's attribute name in that submodule.
    tensor: torch.Tensor | None  # None if the submodule has registered None.


@dataclasses.dataclass(frozen=True, slots=True)
class InitialSetup:
    """The trained parameters and the optimizer groups before the script's first step."""

    trained: dict[str, bool]  # Maps each parameter's name to its `requires_grad`.
    groups: dict[str, list[list[str]]]  # The result of `Tracked.groups`.


ACCUMULATION_KEY = "reknit_rounds"
"""The name under which reknit tracks the gradient accumulation schedule, if the run has one."""


class Tracked:
    """The items of a ``State`` by kind, in the order of their declaration.

    For ``State(model=model, optimizer=optimizer)``, the model is in `modules` and the optimizer is
    in `non_modules`. A tensor's name starts with the name of its item, as in ``model.fc.weight``.
    This class refers to the script's live objects, and copies none of them.

    Until `start_training`, the script may assign further objects, which `refresh` includes. After
    that, it can still replace layers inside a tracked module, which `rescan_modules` detects.

    Args:
        items: The items of the script's ``State``.
        **objects: The items, if there is no ``State``.
    """

    def __init__(self, items: Items | None = None, /, **objects: object) -> None:
        self.items = Items(objects) if items is None else items
        self.modules: dict[str, torch.nn.Module] = {}
        # The objects with a `state_dict()` that are not modules.
        self.non_modules: dict[str, Stateful] = {}
        # The random generators in the `State`, which are reseeded for each slot instead of saved.
        self.generators: dict[str, object] = {}
        # Names of buffers that are caches, and are not compared between workers.
        self.caches: set[str] = set()
        # Why a run could not resume from this state even though it is serializable.
        self.unresumable_reason: str | None = None
        # The `requires_grad` flags and the optimizer groups before the first step.
        self.initial_setup = InitialSetup({}, {})
        self._merge_rules = MergeRules()
        self._structure = ModuleStructure()
        self.refresh()

    def refresh(self) -> None:
        """Include the objects that the script has assigned to its ``State`` in the meantime."""
        self.items.start_training()
        values = self.items.values
        for name in self.items.declared:
            if not name.isidentifier():
                raise StateError(
                    f"invalid name for an item of State: {name!r}", hint="use a Python identifier"
                )

        self.modules = self.items.modules()
        self.non_modules = {
            name: item
            for name, item in values.items()
            if name not in self.modules and has_state_dict(item)
        }
        self.generators = {name: item for name, item in values.items() if is_rng(item)}
        self._structure.invalidate()

    def track_accumulation(self, accumulation: Stateful) -> None:
        """Save the gradient accumulation schedule with the script's items, until `end_training`."""
        self.items.replace(ACCUMULATION_KEY, accumulation)
        self.refresh()

    def start_training(self) -> None:
        """Forbid the script to add or replace objects in its ``State``."""
        self.items.is_frozen = True

    def end_training(self) -> None:
        """Undo `start_training` and `track_accumulation`."""
        self.items.is_frozen = False
        self.items.remove(ACCUMULATION_KEY)
        self.non_modules.pop(ACCUMULATION_KEY, None)

    def mark_as_cache(self, name: str) -> None:
        """Exclude a buffer from the comparison between workers."""
        self.caches.add(name)

    def restore_caches(self, names: Iterable[str]) -> None:
        """Replace the names of the caches with those of a loaded state."""
        self.caches = set(names)

    def mark_unresumable(self, reason: str) -> None:
        """Make each later attempt to save this state fail with ``reason``."""
        self.unresumable_reason = reason

    def optimizers(self) -> dict[str, torch.optim.Optimizer]:
        """Return the tracked optimizers by name."""
        return {
            name: item
            for name, item in self.non_modules.items()
            if isinstance(item, torch.optim.Optimizer)
        }

    def items_to_save(self) -> dict[str, Any]:
        """Return the items that are sent to joining workers and saved in checkpoints."""
        return {
            name: item for name, item in self.items.values.items() if name not in self.generators
        }

    def set_merge_rule(self, name: str, how: str | Merge) -> None:
        """Set how the values that a buffer has after each micro-batch are merged.

        ``name`` may be a glob pattern.
        """
        names = [
            location.name for location in self.tensor_locations() if location.kind != "parameter"
        ]
        self._merge_rules.add(name, how, names)

    def has_merge_rule(self, name: str) -> bool:
        """Return whether the script has declared how a buffer is merged."""
        return self._merge_rules.covers(name)

    def merge_of(self, name: str) -> Merge | None:
        """Return the function that merges a buffer's values, or None if they are averaged."""
        if self._merge_rules.covers(name):
            return self._merge_rules.function_for(name)
        return default_merge(*self.owner(name))

    def owner(self, name: str) -> tuple[torch.nn.Module, str]:
        """Return the module that owns a parameter or buffer, and the attribute name.

        Raise `StateError` if there is none.
        """
        root, *path, attribute = name.split(".")
        try:
            return self.modules[root].get_submodule(".".join(path)), attribute
        except (KeyError, AttributeError) as error:
            raise StateError(f"{name} does not belong to any tracked module: {error}") from error

    def rescan_modules(self) -> int:
        """Return a version that increases when modules or parameters are added or removed."""
        return self._structure.rescan(self.modules.values())

    def buffer_count(self) -> int:
        """Return the number of buffers in the modules that `rescan_modules` last found."""
        return self._structure.buffer_count()

    def submodules(self) -> dict[str, torch.nn.Module]:
        """Return the tracked modules and all their submodules by name."""
        return dict(self._named_modules())

    def _named_modules(self) -> Iterator[tuple[str, torch.nn.Module]]:
        for name, root in self.modules.items():
            for path, module in root.named_modules():
                full_name = f"{name}.{path}" if path else name
                yield full_name, module

    def tensor_locations(self) -> Iterator[TensorLocation]:
        """Yield the location of every parameter and then of every buffer.

        A shared tensor appears once per location.
        """
        owners = list(self._named_modules())
        for prefix, module in owners:
            for attribute, parameter in torch_internals.own_parameters(module).items():
                yield TensorLocation(
                    f"{prefix}.{attribute}", "parameter", module, attribute, parameter
                )
        for prefix, module in owners:
            for attribute, buffer in torch_internals.own_buffers(module).items():
                is_persistent = torch_internals.is_persistent(module, attribute)
                kind: TensorKind = "buffer" if is_persistent else "transient"
                yield TensorLocation(f"{prefix}.{attribute}", kind, module, attribute, buffer)

    def parameters(self) -> list[tuple[str, torch.nn.Parameter]]:
        """Return (name, parameter) for each distinct parameter."""
        return [
            (location.name, location.tensor)
            for location in self._distinct_locations()
            if location.kind == "parameter" and isinstance(location.tensor, torch.nn.Parameter)
        ]

    def trained(self) -> list[tuple[str, torch.nn.Parameter]]:
        """Return (name, parameter) for those of `trained_or_frozen` that require a gradient."""
        return [(name, p) for name, p in self.trained_or_frozen() if p.requires_grad]

    def trained_or_frozen(self) -> list[tuple[str, torch.nn.Parameter]]:
        """Return (name, parameter) for all parameters, even frozen ones, except averaged copies.

        ``torch.optim.swa_utils.AveragedModel`` copies parameters with their ``requires_grad``, but
        the copies are never trained.
        """
        averaged: set[int] = set()
        for root in self.modules.values():
            for module in root.modules():
                if isinstance(module, torch.optim.swa_utils.AveragedModel):
                    averaged.update(id(parameter) for parameter in module.parameters())
        return [(name, p) for name, p in self.parameters() if id(p) not in averaged]

    def buffers(self) -> list[tuple[str, torch.Tensor]]:
        """Return (name, buffer) for each distinct buffer, including non-persistent ones."""
        return [
            (location.name, location.tensor)
            for location in self._distinct_locations()
            if location.kind != "parameter" and location.tensor is not None
        ]

    def tensors(self) -> list[tuple[str, torch.Tensor]]:
        """Return (name, tensor) for each distinct parameter and then each distinct buffer."""
        return [
            (location.name, location.tensor)
            for location in self._distinct_locations()
            if location.tensor is not None
        ]

    def signature(self) -> tuple[str, ...]:
        """Return a `name dtype shape` string for each parameter and then each buffer."""
        return signature_of(self.tensors())

    def record_initial_setup(self) -> None:
        """Record the `requires_grad` flags and the optimizer groups from before the first step."""
        trained = {name: parameter.requires_grad for name, parameter in self.parameters()}
        self.initial_setup = InitialSetup(trained, self.groups())

    def groups(self) -> dict[str, list[list[str]]]:
        """Return the parameter names in each group of each optimizer.

        A parameter outside any module has an empty name.
        """
        return {
            name: saved.groups for name, saved in optimizers.describe(self.items.values).items()
        }

    def check_optimizer_parameters(self) -> None:
        """Check that the optimizers update only tensors that are, or once were, tracked.

        Raises:
            StateError: If an optimizer updates any other tensor, which would differ between
                workers.
        """
        self.rescan_modules()
        tracked_ids = self._structure.known_tensor_ids()

        for name, optimizer in self.optimizers().items():
            for number, group in enumerate(optimizer.param_groups):
                for index, tensor in enumerate(group["params"]):
                    if id(tensor) not in tracked_ids:
                        raise StateError(
                            f"{name} updates a tensor that is in no tracked module: "
                            f"group {number}, index {index}, "
                            f"{dtype_name(tensor.dtype)} {tuple(tensor.shape)}",
                            hint="declare the module that owns it in the State too",
                        )

    def find_nan_parameter(self) -> str:
        """Return the name of the first trained parameter that contains NaN, or an empty string.

        Inf, buffers and frozen parameters are not checked, because masks legitimately contain
        non-finite values.
        """
        for name, parameter in self.trained():
            if parameter.detach().isnan().any():
                return name
        return ""

    def _distinct_locations(self) -> Iterator[TensorLocation]:
        seen: set[int] = set()
        for location in self.tensor_locations():
            if location.tensor is not None and id(location.tensor) not in seen:
                seen.add(id(location.tensor))
                yield location


def signature_of(tensors: list[tuple[str, torch.Tensor]]) -> tuple[str, ...]:
    """Return the `signature_line` of each named tensor.

    Raise `StateError` if one cannot be serialized.
    """
    for name, tensor in tensors:
        check_tensor(tensor, name)
    return tuple(itertools.starmap(signature_line, tensors))


def signature_line(name: str, tensor: torch.Tensor) -> str:
    """Return `name dtype shape` of a tensor, e.g. `model.0.weight float32 (3, 4)`."""
    return f"{name} {dtype_name(tensor.dtype)} {tuple(tensor.shape)}"


def name_in_signature(line: str) -> str:
    """Return the tensor's name in a `signature_line`. The name may contain spaces."""
    name_and_dtype, _, _ = line.rpartition(" (")
    name, _, _ = name_and_dtype.rpartition(" ")
    return name
