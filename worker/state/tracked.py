"""What the script gave to `ring.track`: named objects, and the tensors in the modules among them.

Module tensors are found through `_parameters` and `_buffers` of every submodule, so buffers that are not persistent and
buffers that forward assigned anew are there too; a tensor that hangs in several places is one.
"""

from __future__ import annotations

import dataclasses
import difflib
import fnmatch
import functools
import itertools
import operator
from collections.abc import Callable, Iterator, Mapping
from types import SimpleNamespace
from typing import Any, Literal, Protocol, runtime_checkable

import torch

from reknit.checkpoint.formats.non_tensor_codec import check_tensor, dtype_name
from reknit.runtime import _torch_compat
from reknit.runtime.errors import StateError, UsageError

from .module_settings import ModuleSettings

Kind = Literal["parameter", "buffer", "transient"]
"""transient: a buffer that `Module.state_dict()` leaves out (persistent=False)."""


@runtime_checkable
class Stateful(Protocol):
    """Anything with the two methods that torch's optimizers and schedulers have."""

    def state_dict(self) -> Any:
        """Return the state as nested plain values and tensors."""

    def load_state_dict(self, state_dict: Any) -> Any:
        """Take over a state that `state_dict` returned."""


@dataclasses.dataclass(frozen=True, slots=True)
class Place:
    """Where a module tensor hangs."""

    name: str  # tracked name, path of the submodule and the attribute, joined by dots
    kind: Kind  # what it is there
    module: torch.nn.Module  # the submodule that owns it
    attribute: str  # its name in the submodule
    tensor: torch.Tensor | None  # the tensor, or None where the submodule registered nothing yet


Merge = Callable[[torch.Tensor | None, list[torch.Tensor]], torch.Tensor]
"""Makes one value of a buffer's value before a step and its values after each micro-batch, in their order."""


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
"""Ways to merge a buffer that have a name; `sum`: the value before, and all that was added to it."""
_EXTREMES = frozenset({"MinMaxObserver", "PerChannelMinMaxObserver"})
"""Quantization observers that keep the smallest and the largest value; those with a moving average keep means."""


@dataclasses.dataclass(frozen=True, slots=True)
class Built:
    """What a script has made before its first step, by name."""

    trained: dict[str, bool]  # whether each parameter requires a gradient
    groups: dict[str, list[list[str]]]  # as `Tracked.groups`


_VALUES = operator.methodcaller("values")
ROUNDS = "reknit_rounds"
"""By which steps of several rounds are tracked, where there are any."""
OURS = frozenset({ROUNDS, "reknit_bounds"})
"""Names under which reknit itself tracks something, or once did: a checkpoint may have it though nobody asks for it."""


class Tracked:
    """The tracked objects, by name, in the order they were given.

    `add` takes more of them; everything else only reads.
    """

    def __init__(self, **objects: object) -> None:
        self.objects: dict[str, object] = {}
        self.modules: dict[str, torch.nn.Module] = {}  # those of them that are modules
        self.others: dict[str, Stateful] = {}  # all that are none
        self.optional: set[str] = set()  # Names of objects that a checkpoint may lack.
        self.reseeded: list[object] = []  # Random generators that are reseeded for each slot instead of being saved.
        self.caches: set[str] = set()  # names of buffers that are none of the state: see `buffers`
        # why nobody could go on from this state, though all of it can travel; empty if there is nothing
        self.obstacle = ""
        self.built = Built({}, {})  # what the script had made when its steps began
        self._merges: list[tuple[str, Merge | None]] = []
        self._walked: list[torch.nn.Module] = []
        self._seen: list[int] = []
        self._kept: list[object] = []
        self._ever: dict[int, object] = {}
        self._structure = 0
        # plain values on modules that the script changes in mid run
        self.settings = ModuleSettings(lambda: self.modules, self.structure, self.caches)
        self.add(**objects)

    def add(self, **objects: object) -> None:
        """Track more objects; `StateError`: a name is taken by another one, or one has no state to be taken."""
        for name, value in objects.items():
            if not name.isidentifier():
                raise StateError(f"{name!r} is not a name to track an object by", hint="use a plain identifier")
            if self.objects.get(name, value) is not value:
                raise StateError(
                    f"{name} is tracked already, and is another object", hint="give each object its own name"
                )
            if not isinstance(value, torch.nn.Module) and not isinstance(value, Stateful):
                raise StateError(
                    f"{name} is a {type(value).__name__} without state_dict() and load_state_dict()",
                    hint="track modules, optimizers, schedulers, or an object of yours with these two methods; "
                    f"wrap plain values in reknit.Values({name}=…)",
                )
        self.objects.update(objects)
        self.optional |= {name for name, value in objects.items() if isinstance(value, Values)}
        self.modules = {name: x for name, x in self.objects.items() if isinstance(x, torch.nn.Module)}
        rest = {name: x for name, x in self.objects.items() if name not in self.modules}
        self.others = {name: x for name, x in rest.items() if isinstance(x, Stateful)}

    def merge(self, name: str, how: str | Merge) -> None:
        """Say how the values of buffers become one; `name` may be a pattern as in file names."""
        if isinstance(how, str) and how not in (*MERGES, "mean"):
            raise UsageError(
                f"there is no way {how!r} to merge {name}", hint=f"one of mean, {', '.join(MERGES)}, or a function"
            )
        names = [place.name for place in self.places() if place.kind != "parameter"]
        if not fnmatch.filter(names, name):
            close = difflib.get_close_matches(name, names, 1, 0.0)
            raise UsageError(
                f"no tracked module has a buffer {name}",
                hint=f"do you mean {close[0]}?" if close else "call ring.track(model=model) first",
            )
        self._merges.append((name, MERGES.get(how) if isinstance(how, str) else how))

    def declares(self, name: str) -> bool:
        """Return whether the script has called `merge` for a buffer."""
        return any(fnmatch.fnmatchcase(name, pattern) for pattern, _ in self._merges)

    def merge_of(self, name: str) -> Merge | None:
        """Return the function that combines the values of a buffer, or None if they are averaged."""
        said = next((merge for pattern, merge in reversed(self._merges) if fnmatch.fnmatchcase(name, pattern)), None)
        if said is not None:
            return said
        module, attribute = self.owner(name)
        extreme = type(module).__name__ in _EXTREMES and type(module).__module__.startswith("torch.ao.")
        return MERGES[attribute[:3]] if extreme and attribute in {"min_val", "max_val"} else None

    def owner(self, name: str) -> tuple[torch.nn.Module, str]:
        """The module in which a parameter or buffer hangs, or would, and its name there; `StateError`: none."""
        root, *path, attribute = name.split(".")
        try:
            return self.modules[root].get_submodule(".".join(path)), attribute
        except (KeyError, AttributeError) as error:
            raise StateError(f"no tracked module can have {name}: {error}") from error

    def structure(self) -> int:
        """A number that changes whenever modules or parameters have come, gone or been replaced; takes microseconds."""
        seen = list(map(id, self._held()))
        if seen != self._seen or not self._walked:
            self._walked = [part for root in self.modules.values() for part in root.modules()]
            self._kept = list(self._held())
            self._seen = [id(x) for x in self._kept]
            self._ever |= {id(x): x for x in self._kept if isinstance(x, torch.Tensor)}
            self._structure += 1
        return self._structure

    def _held(self) -> Iterator[object]:
        """What hangs in the modules; without a loop in Python, for it is looked at several times in each step."""
        held = itertools.chain(
            map(_torch_compat.own_modules, self._walked), map(_torch_compat.own_parameters, self._walked)
        )
        return itertools.chain.from_iterable(map(_VALUES, held))

    def buffer_count(self) -> int:
        """How many buffers all modules have."""
        self.structure()
        return sum(
            buffer is not None for module in self._walked for buffer in _torch_compat.own_buffers(module).values()
        )

    def submodules(self) -> dict[str, torch.nn.Module]:
        """All modules by name, those inside of others too."""
        return {
            f"{name}.{path}" if path else name: part
            for name, root in self.modules.items()
            for path, part in root.named_modules()
        }

    def places(self) -> Iterator[Place]:
        """Yield every place of a module tensor: all parameters first, then all buffers; shared tensors repeatedly."""
        owners = [
            (f"{name}.{path}" if path else name, module)
            for name, root in self.modules.items()
            for path, module in root.named_modules()
        ]
        for prefix, module in owners:
            for attribute, parameter in _torch_compat.own_parameters(module).items():
                yield Place(f"{prefix}.{attribute}", "parameter", module, attribute, parameter)
        for prefix, module in owners:
            for attribute, buffer in _torch_compat.own_buffers(module).items():
                kind: Kind = "buffer" if _torch_compat.is_persistent(module, attribute) else "transient"
                yield Place(f"{prefix}.{attribute}", kind, module, attribute, buffer)

    def parameters(self) -> list[tuple[str, torch.nn.Parameter]]:
        """Return (name, parameter) of all modules, each parameter once, in the order of the layout."""
        return [
            (place.name, place.tensor)
            for place in self._once()
            if place.kind == "parameter" and isinstance(place.tensor, torch.nn.Parameter)
        ]

    def trained(self) -> list[tuple[str, torch.nn.Parameter]]:
        """Return (name, parameter) of those that get a gradient now: they require one and are in no running average."""
        return [(name, p) for name, p in self.trainable() if p.requires_grad]

    def trainable(self) -> list[tuple[str, torch.nn.Parameter]]:
        """Return (name, parameter) of all that may get a gradient: they are in no running average.

        `torch.optim.swa_utils.AveragedModel` copies parameters with their `requires_grad`, but nobody trains the copy.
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
        """Return (name, buffer) of all modules, each buffer once, also those not persistent, in the layout's order."""
        return [(p.name, p.tensor) for p in self._once() if p.kind != "parameter" and p.tensor is not None]

    def signature(self) -> tuple[str, ...]:
        """Return one `name dtype shape` for each module tensor: parameters, then buffers."""
        lines = []
        for place in self._once():
            if place.tensor is not None:
                check_tensor(place.tensor, place.name)
                lines.append(signature_line(place.name, place.tensor))
        return tuple(lines)

    def begin(self) -> None:
        """Record what the script has built before its first step."""
        self.built = Built({name: p.requires_grad for name, p in self.parameters()}, self.groups())
        self.settings.begin()

    def groups(self) -> dict[str, list[list[str]]]:
        """Names of the parameters in each group of each optimizer; "" for one that is in no module any more."""
        names: dict[int, str] = {}
        for place in self.places():
            names.setdefault(id(place.tensor), place.name)
        return {
            name: [[names.get(id(tensor), "") for tensor in group["params"]] for group in optimizer.param_groups]
            for name, optimizer in self.others.items()
            if isinstance(optimizer, torch.optim.Optimizer)
        }

    def check(self) -> None:
        """Check that optimizers update only tensors that are tracked, or were: a layer may have been replaced.

        Others would differ between workers: a `StateError` names the first.
        """
        self.structure()
        known = {id(place.tensor) for place in self.places()} | self._ever.keys()
        for name, optimizer in self.others.items():
            if not isinstance(optimizer, torch.optim.Optimizer):
                continue
            for g, group in enumerate(optimizer.param_groups):
                for i, tensor in enumerate(group["params"]):
                    if id(tensor) not in known:
                        raise StateError(
                            f"{name} updates a tensor that is in no tracked module: group {g}, number {i}, "
                            f"{dtype_name(tensor.dtype)} {tuple(tensor.shape)}",
                            hint="track the module that owns it as well: ring.track(model=model, optimizer=optimizer)",
                        )

    def prime(self) -> None:
        """Let each `GradScaler` make its scale, which it does at first use.

        A worker without a micro-batch (a spare, a learner) would never use it, and `scaler.step` would fail.
        """
        device = next((p.device for _, p in self.parameters()), torch.device("cpu"))
        for other in self.others.values():
            if isinstance(other, torch.amp.GradScaler) and other.is_enabled():
                other.scale(torch.zeros((), dtype=torch.float32, device=device))

    def _once(self) -> Iterator[Place]:
        seen: set[int] = set()
        for place in self.places():
            if place.tensor is not None and id(place.tensor) not in seen:
                seen.add(id(place.tensor))
                yield place


def signature_line(name: str, tensor: torch.Tensor) -> str:
    """Return `name dtype shape` of a tensor, e.g. `model.0.weight float32 (3, 4)`."""
    return f"{name} {dtype_name(tensor.dtype)} {tuple(tensor.shape)}"


class Values(SimpleNamespace):
    """Holds counters and other plain values as attributes, so that ``ring.track`` can save and restore them.

    An attribute may be a number, a string, a tensor, an array, or a container of these. Loading a state replaces the
    attributes, so always access a value through this object.

    Example::

        progress = reknit.Values(best=float("inf"), epochs_without_gain=0)
        ring.track(model=model, optimizer=optimizer, progress=progress)
        ...
        progress.epochs_without_gain += 1
    """

    def state_dict(self) -> dict[str, Any]:
        """Return the attributes by name."""
        return dict(vars(self))

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Set the attributes. A tensor is moved to the device of the tensor that it replaces."""
        for name, value in state_dict.items():
            current = getattr(self, name, None)
            both_tensors = isinstance(current, torch.Tensor) and isinstance(value, torch.Tensor)
            setattr(self, name, value.to(current.device) if both_tensors else value)  # type: ignore[union-attr]
