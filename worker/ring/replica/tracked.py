"""Ring mode's view of a ``State``: the parameters and buffers of its modules, and the rules that merge the buffers.

The tensors are read from each submodule's own parameters and buffers. This includes non-persistent
buffers and buffers that the forward pass reassigns. A tensor that several modules share is counted
once.
"""

from __future__ import annotations

import dataclasses
import difflib
import fnmatch
import functools
import itertools
import operator
import weakref
from collections.abc import Callable, Iterator
from typing import Any, Literal, Protocol

import torch

from reknit._compat import torch_internals
from reknit._utils.errors import StateError, UsageError
from reknit.checkpoint.formats.non_tensor_codec import check_tensor, dtype_name
from reknit.worker.state.declared import optimizers
from reknit.worker.state.declared.items import Items, has_state_dict, is_generator

Kind = Literal["parameter", "buffer", "transient"]
"""The kind of a module tensor.

`transient` is a buffer that was registered with ``persistent=False``.
"""


class Stateful(Protocol):
    """An object with ``state_dict`` and ``load_state_dict``, such as an optimizer or a scheduler."""

    def state_dict(self) -> Any:
        """Return the state as nested plain values and tensors."""

    def load_state_dict(self, state_dict: Any) -> Any:
        """Load a state that `state_dict` has returned."""


@dataclasses.dataclass(frozen=True, slots=True)
class TensorLocation:
    """The location of a parameter or buffer in a tracked module."""

    name: str  # The tracked name, the submodule's path and the attribute, joined by dots.
    kind: Kind
    module: torch.nn.Module  # The submodule that owns the tensor.
    attribute: str  # The tensor's attribute name in that submodule.
    tensor: torch.Tensor | None  # None if the submodule has registered None.


Merge = Callable[[torch.Tensor | None, list[torch.Tensor]], torch.Tensor]
"""Computes a buffer's new value from its value before the step and its value after each
micro-batch, in order.
"""


def _sum(before: torch.Tensor | None, values: list[torch.Tensor]) -> torch.Tensor:
    total = values[0].clone() if before is None else before.clone()
    for value in values[1:] if before is None else values:
        total += value if before is None else value - before
    return total


def _min(before: torch.Tensor | None, values: list[torch.Tensor]) -> torch.Tensor:
    return functools.reduce(torch.minimum, values if before is None else [before, *values])


def _max(before: torch.Tensor | None, values: list[torch.Tensor]) -> torch.Tensor:
    return functools.reduce(torch.maximum, values if before is None else [before, *values])


MERGES: dict[str, Merge] = {
    "sum": _sum,
    "min": _min,
    "max": _max,
    "first": lambda _, values: values[0],
    "last": lambda _, values: values[-1],
}
"""The named merge methods.

``sum`` adds the changes from all micro-batches to the previous value.
"""
_EXTREMES = frozenset({"MinMaxObserver", "PerChannelMinMaxObserver"})
"""Quantization observers whose buffers are merged across micro-batches by min and max instead of
averaging.
"""


@dataclasses.dataclass(frozen=True, slots=True)
class InitialSetup:
    """The trainable parameters and the optimizer groups that the script has set up before its first step."""

    trained: dict[str, bool]  # Maps each parameter's name to its `requires_grad`.
    groups: dict[str, list[list[str]]]  # The result of `Tracked.groups`.


_VALUES = operator.methodcaller("values")
ROUNDS = "reknit_rounds"
"""The name under which reknit tracks the gradient accumulation schedule, if the run has one."""


class Tracked:
    """The items of a ``State`` by kind, in the order of their declaration.

    Args:
        items: The items of the script's ``State``.
        **objects: The items, if there is no ``State``.
    """

    def __init__(self, items: Items | None = None, /, **objects: object) -> None:
        self.items = Items(objects) if items is None else items
        self.modules: dict[str, torch.nn.Module] = {}
        # The objects with a `state_dict()` that are not modules.
        self.others: dict[str, Stateful] = {}
        # They are reseeded for each slot instead of being saved.
        self.generators: dict[str, object] = {}
        # These generators, and those of the modules and the dataset.
        self.reseeded: list[object] = []
        # Names of buffers that are caches, and are not compared between workers.
        self.caches: set[str] = set()
        # The reason why a run could not resume from this state even though it is serializable;
        # usually empty.
        self.obstacle = ""
        # The trainable parameters and optimizer groups before the first step.
        self.built = InitialSetup({}, {})
        self._merges: list[tuple[str, Merge | None]] = []
        self._walked: list[torch.nn.Module] = []
        self._kept: list[object] = []
        # The parameters that a module has had. An optimizer may keep one after its layer was
        # replaced.
        self._ever: weakref.WeakValueDictionary[int, torch.Tensor] = weakref.WeakValueDictionary()
        self._structure = 0
        self.refresh()

    def refresh(self) -> None:
        """Include the objects that the script has assigned to its ``State`` in the meantime."""
        values = self.items.values
        if invalid := [name for name in values if not name.isidentifier()]:
            raise StateError(
                f"invalid name for an item of State: {invalid[0]!r}", hint="use a Python identifier"
            )
        self.modules = self.items.modules()
        self.others = {
            name: x for name, x in values.items() if name not in self.modules and has_state_dict(x)
        }
        self.generators = {name: x for name, x in values.items() if is_generator(x)}
        self._walked = []

    def saved(self) -> dict[str, Any]:
        """Return the items that are sent to joining workers and saved in checkpoints."""
        return {
            name: item for name, item in self.items.values.items() if name not in self.generators
        }

    def merge(self, name: str, how: str | Merge) -> None:
        """Set how the values that a buffer has after each micro-batch are merged.

        ``name`` may be a glob pattern.
        """
        if isinstance(how, str) and how not in (*MERGES, "mean"):
            raise UsageError(
                f"invalid merge method {how!r} for {name}",
                hint=f"use mean, {', '.join(MERGES)}, or a function",
            )
        names = [place.name for place in self.places() if place.kind != "parameter"]
        if not fnmatch.filter(names, name):
            close = difflib.get_close_matches(name, names, 1, 0.0)
            raise UsageError(
                f"no tracked module has a buffer {name}",
                hint=f"did you mean {close[0]}?"
                if close
                else "assign the module to the State first",
            )
        self._merges.append((name, MERGES.get(how) if isinstance(how, str) else how))

    def declares(self, name: str) -> bool:
        """Return whether the script has called `merge` for a buffer."""
        return any(fnmatch.fnmatchcase(name, pattern) for pattern, _ in self._merges)

    def merge_of(self, name: str) -> Merge | None:
        """Return the function that merges a buffer's values across micro-batches, or None if they are averaged."""
        declared = next(
            (
                merge
                for pattern, merge in reversed(self._merges)
                if fnmatch.fnmatchcase(name, pattern)
            ),
            None,
        )
        if declared is not None:
            return declared
        module, attribute = self.owner(name)
        extreme = type(module).__name__ in _EXTREMES and type(module).__module__.startswith(
            "torch.ao."
        )
        return MERGES[attribute[:3]] if extreme and attribute in {"min_val", "max_val"} else None

    def owner(self, name: str) -> tuple[torch.nn.Module, str]:
        """Return the module that owns a parameter or buffer, and the attribute name.

        Raise `StateError` if there is none.
        """
        root, *path, attribute = name.split(".")
        try:
            return self.modules[root].get_submodule(".".join(path)), attribute
        except (KeyError, AttributeError) as error:
            raise StateError(f"{name} does not belong to any tracked module: {error}") from error

    def structure(self) -> int:
        """Return a version counter that increases when tracked modules or parameters are added, removed or replaced."""
        held = list(self._held())
        if (
            len(held) != len(self._kept)
            or any(map(operator.is_not, held, self._kept))
            or not self._walked
        ):
            self._walked = [part for root in self.modules.values() for part in root.modules()]
            self._kept = list(self._held())
            self._ever.update({id(x): x for x in self._kept if isinstance(x, torch.Tensor)})
            self._structure += 1
        return self._structure

    def _held(self) -> Iterator[object]:
        """Iterate over all submodules and parameters.

        This avoids Python loops, because it runs several times per step.
        """
        held = itertools.chain(
            map(torch_internals.own_modules, self._walked),
            map(torch_internals.own_parameters, self._walked),
        )
        return itertools.chain.from_iterable(map(_VALUES, filter(None, held)))

    def buffer_count(self) -> int:
        """Return the total number of buffers in the modules that the latest call of `structure` has found."""
        owned = filter(None, map(torch_internals.own_buffers, self._walked))
        return sum(buffer is not None for buffers in owned for buffer in buffers.values())

    def submodules(self) -> dict[str, torch.nn.Module]:
        """Return the tracked modules and all their submodules by name."""
        return {
            f"{name}.{path}" if path else name: part
            for name, root in self.modules.items()
            for path, part in root.named_modules()
        }

    def places(self) -> Iterator[TensorLocation]:
        """Yield the location of every parameter and then of every buffer.

        A shared tensor appears once per location.
        """
        owners = [
            (f"{name}.{path}" if path else name, module)
            for name, root in self.modules.items()
            for path, module in root.named_modules()
        ]
        for prefix, module in owners:
            for attribute, parameter in torch_internals.own_parameters(module).items():
                yield TensorLocation(
                    f"{prefix}.{attribute}", "parameter", module, attribute, parameter
                )
        for prefix, module in owners:
            for attribute, buffer in torch_internals.own_buffers(module).items():
                kind: Kind = (
                    "buffer" if torch_internals.is_persistent(module, attribute) else "transient"
                )
                yield TensorLocation(f"{prefix}.{attribute}", kind, module, attribute, buffer)

    def parameters(self) -> list[tuple[str, torch.nn.Parameter]]:
        """Return (name, parameter) for each distinct parameter."""
        return [
            (place.name, place.tensor)
            for place in self._once()
            if place.kind == "parameter" and isinstance(place.tensor, torch.nn.Parameter)
        ]

    def trained(self) -> list[tuple[str, torch.nn.Parameter]]:
        """Return (name, parameter) for the trainable parameters that currently require a gradient."""
        return [(name, p) for name, p in self.trainable() if p.requires_grad]

    def trainable(self) -> list[tuple[str, torch.nn.Parameter]]:
        """Return (name, parameter) for all parameters except those of an ``AveragedModel``.

        ``torch.optim.swa_utils.AveragedModel`` copies parameters with their ``requires_grad``, but
        the copies are never trained.
        """
        averages = [
            part
            for m in self.modules.values()
            for part in m.modules()
            if isinstance(part, torch.optim.swa_utils.AveragedModel)
        ]
        averaged = {id(p) for average in averages for p in average.parameters()}
        return [(name, p) for name, p in self.parameters() if id(p) not in averaged]

    def buffers(self) -> list[tuple[str, torch.Tensor]]:
        """Return (name, buffer) for each distinct buffer, including non-persistent ones."""
        return [
            (p.name, p.tensor)
            for p in self._once()
            if p.kind != "parameter" and p.tensor is not None
        ]

    def tensors(self) -> list[tuple[str, torch.Tensor]]:
        """Return (name, tensor) for each distinct parameter and then each distinct buffer."""
        return [(place.name, place.tensor) for place in self._once() if place.tensor is not None]

    def signature(self) -> tuple[str, ...]:
        """Return a `name dtype shape` string for each parameter and then each buffer of the tracked modules."""
        return signature_of(self.tensors())

    def begin(self) -> None:
        """Record the `requires_grad` flags and the optimizer groups from before the first step."""
        self.built = InitialSetup(
            {name: p.requires_grad for name, p in self.parameters()}, self.groups()
        )

    def groups(self) -> dict[str, list[list[str]]]:
        """Return the parameter names in each group of each optimizer, with "" for a parameter outside any module."""
        return {
            name: saved.groups for name, saved in optimizers.describe(self.items.values).items()
        }

    def check(self) -> None:
        """Check that the optimizers update only tensors that are tracked, or were tracked before a layer was replaced.

        Raises:
            StateError: If an optimizer updates any other tensor, which would differ between
                workers.
        """
        self.structure()
        known = {
            id(buffer)
            for part in self._walked
            for buffer in torch_internals.own_buffers(part).values()
        }
        known |= set(self._ever)
        for name, optimizer in self.others.items():
            if not isinstance(optimizer, torch.optim.Optimizer):
                continue
            for g, group in enumerate(optimizer.param_groups):
                for i, tensor in enumerate(group["params"]):
                    if id(tensor) not in known:
                        raise StateError(
                            f"{name} updates a tensor that is in no tracked module: group {g}, "
                            f"index {i}, {dtype_name(tensor.dtype)} {tuple(tensor.shape)}",
                            hint="declare the module that owns it in the State too",
                        )

    def prime(self) -> None:
        """Initialize the scale of each ``GradScaler``, which normally happens on first use.

        A worker that is on standby or still receiving the training state computes no micro-batches.
        It never calls ``scaler.scale``, so ``scaler.step`` would otherwise fail.
        """
        device = next((p.device for _, p in self.parameters()), torch.device("cpu"))
        for other in self.others.values():
            if isinstance(other, torch.amp.GradScaler) and other.is_enabled():
                other.scale(torch.zeros((), dtype=torch.float32, device=device))

    def _once(self) -> Iterator[TensorLocation]:
        seen: set[int] = set()
        for place in self.places():
            if place.tensor is not None and id(place.tensor) not in seen:
                seen.add(id(place.tensor))
                yield place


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
