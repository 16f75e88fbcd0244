"""What the script has made or replaced since its first step: an average, the best model, another loss or schedule.

A worker that comes later leaves out the epochs in which that happened, so it builds them from the state
(`object_graph`). They are sought only when the state is asked for. They go with the script's variables, not with
what is tracked: several workers write a checkpoint of that together, and rank 0 may have objects that others have not.
"""

from __future__ import annotations

import collections
import contextlib
import inspect
import weakref
from collections.abc import Callable, Container, Iterator
from types import FrameType, ModuleType
from typing import Any

import numpy as np
import torch
from torch.optim.lr_scheduler import LRScheduler

from reknit.worker.data.loader import dataset_changes
from reknit.worker.process import script_misuse
from reknit.worker.script.resolve_objects import UNKNOWN, Variable
from reknit.worker.script.value_snapshot import SCALARS, refill
from reknit.worker.state.value_bytes import from_bytes, to_bytes
from reknit.worker.torchrun_script.script_state import array_changes, script_variables

from . import dataset_settings
from .config_changes import ConfigChanges
from .dataset_contents import DatasetContents
from .model_changes import ModelChanges
from .object_graph import ObjectGraph, key_of, kind_of, may_build, outline

_WHOLE = (torch.nn.Module, LRScheduler, torch.amp.GradScaler)
_CONTAINERS = (list, tuple, dict, collections.deque)
_MANY = 10_000
_DEEPEST = 3
_FUNCTIONS = {
    f"F.{name}": one
    for name, one in vars(torch.nn.functional).items()
    if not name.startswith("_") and getattr(one, "__module__", "") in {"torch.nn.functional", "torch._C._nn"}
}
_TAKEN: Any = object()


class LateObjects:
    """See the module; made in the first round.

    Args:
        frame: where the script goes through its batches.
        tracked: objects by name.
        dataset: that it trains with.
        steers: tells of a variable whether the training may go by it.
        of_zero: names of what rank 0 alone makes at the top of the script.
    """

    def __init__(
        self,
        frame: FrameType,
        tracked: dict[str, Any],
        dataset: Any,
        steers: Callable[[Variable], bool],
        of_zero: Container[str] = (),
    ) -> None:
        self._tracked, self._dataset, self._steers, self._of_zero = tracked, dataset, steers, of_zero
        self._coming: dict[str, Any] = {}
        self._arrived = False
        self._contents, self._configs = DatasetContents(dataset), ConfigChanges(frame)
        self._there: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()
        self._shapes = {one.shape for _, part in self._modules() for one in part.parameters(False) if one.dim() > 1}
        self._parts = {id(part) for _, part in self._modules()}
        self._models = ModelChanges(self._modules)
        self._classes: set[type] = {type(part) for _, part in self._modules()}
        self._classes |= {type(vars(part).get("config")) for _, part in self._modules()}
        variables, settings = list(script_variables.every(frame)), list(dataset_settings.settings(dataset))
        for one in variables + [one for one in settings if not may_build(type(one.get()), self._classes)]:
            if not isinstance(one.get(), (*_CONTAINERS, set, torch.Tensor, np.ndarray, ModuleType)):
                with contextlib.suppress(TypeError):  # numbers and the like
                    self._there[one.path] = one.get()
        self._ids = {one.path: id(one.get()) for one in (*variables, *settings)}
        self._first: dict[str, Any] = {one.path: self._form(one.get()) for one in variables}
        self._first |= {one.path: _marks(one) for one in settings}

    def _state(self, frame: FrameType | None) -> dict[str, Any]:
        """Nodes, and for each variable its node, whether the training needs it, and whether it was changed in place."""
        if self._coming:  # on its way the script makes what the others have left behind
            return self._coming
        found = [(one, self._needs(one)) for one in script_variables.every(frame) if self._is_late(one)]
        settings = dataset_settings.settings(self._dataset)
        found += [(one, True) for one in settings if self._first.get(one.path) != _marks(one)]
        changes: dict[str, Any] = {"contents": self._contents.export(), "configs": self._configs.export(frame)}
        changes["models"] = self._models.export()
        if not (found or any(changes.values())):
            return {}
        # a loss whose settings have changed is not the one that every worker has
        changed = {id(one.get()) for one, _ in found if self._there.get(one.path) is one.get()} - self._parts
        shared = {name: one for name, one in self._shared().items() if id(one) not in changed}
        graph = ObjectGraph(shared, self._classes, [])
        variables = {
            one.path: [graph.describe(one.get()), need, self._ids.get(one.path) == id(one.get())] for one, need in found
        }
        return {"nodes": graph.nodes, "variables": variables, **changes}

    def export(self, frame: FrameType | None) -> bytes:
        """For a worker that comes later, or a checkpoint; empty if there is nothing."""
        state = self._state(frame)
        return to_bytes(state, "what the script has made in mid training") if state else b""

    def covers(self, frame: FrameType | None) -> Callable[[str, torch.Tensor], bool]:
        """Tells of a tensor at a path whether it is exported here, or is only a view of what is tracked."""
        inside = tuple(one.path + sign for one in script_variables.every(frame) if self._is_late(one) for sign in "./")
        views = {key_of(one) for one in self._shared().values()} | self._of_optimizers()
        return lambda path, tensor: path.startswith(inside) or key_of(tensor) in views

    def expect(self, data: bytes, frame: FrameType | None) -> None:
        """Put in place what can be: the script may need it on its way to the others."""
        self._coming = from_bytes(data) if data else {}
        self._put(self._coming, frame)

    def arrive(self, data: bytes, frame: FrameType) -> str:
        """The script is where the others are. Returns why it cannot train as they do; empty if it can."""
        state, self._coming, self._arrived = from_bytes(data) if data else {}, {}, True
        for path, part in self._put(state, frame).items():
            text = f"{path} was made in mid training, and a worker that comes later cannot make {part} for it"
            text += ": make it before the loop, or at the beginning of each epoch"
            if state["variables"][path][1]:
                return text
            script_misuse.tell(path, f"{text}. Here it stays what it was")
        self._configs.arrive(state.get("configs", {}), frame)
        return self._models.arrive(state.get("models", {})) or self._contents.arrive(state.get("contents", {}))

    def _put(self, state: dict[str, Any], frame: FrameType | None) -> dict[str, str]:
        """Returns path -> the part that could not be built, of variables that hold something else now."""
        if not state:
            return {}
        graph, failed = ObjectGraph(self._shared(), self._classes, state["nodes"]), {}
        here = {one.path: one for one in script_variables.every(frame, also=state["variables"])}
        # a dataset that is told its epoch must not believe that it is there already
        if self._arrived:
            here |= {one.path: one for one in dataset_settings.settings(self._dataset, also=state["variables"])}
        for path, (number, _, in_place) in state["variables"].items():
            if path not in here:
                continue
            was = here[path].get()
            try:
                value = graph.build(number, was)
            except LookupError as error:
                if was is not UNKNOWN:  # else the script makes it before it uses it, or fails by name
                    failed[path] = str(error.args[0])
                continue
            self._first[path] = _TAKEN
            if in_place and type(was) is type(value) and isinstance(was, list | dict | collections.deque):
                refill(was, value)  # others may hold it, too
            elif in_place and type(was) is type(value) and isinstance(was, torch.nn.Module):
                vars(was).update(vars(value))
            elif in_place and type(was) is type(value) and dataset_settings.is_table(was) and was.shape == value.shape:
                was[...] = value
            else:
                here[path].set(value)
        return failed

    def _needs(self, one: Variable) -> bool:
        return isinstance(one.get(), LRScheduler) or self._steers(one)

    def _is_late(self, one: Variable) -> bool:
        value, first = one.get(), self._first.get(one.path)
        if one.name in self._of_zero or isinstance(value, torch.optim.Optimizer):
            return False
        if value is None:  # `mixup = None`
            return first is _TAKEN or (first is not None and self._steers(one))
        form = self._form(value)
        if isinstance(value, _CONTAINERS):
            by_tensors = isinstance(value, dict) and isinstance(next(iter(value), None), torch.Tensor)
            return form is not None and (form != first or by_tensors) and not self._is_an_optimizers(value)
        if form is None or form == first:
            return False
        own = script_variables.OWN_CLASS[type(value)]
        return (
            isinstance(value, _WHOLE)
            or self._steers(one)
            or (own and self._form(getattr(value, "__dict__", {})) is not None)
        )

    def _form(self, value: Any) -> object:
        """Equal as long as it goes along in another way, or need not; None for what is never late."""
        if isinstance(value, torch.nn.Module) and self._is_untracked(value):  # a loss, an augmentation
            return weakref.ref(value), list(map(outline, value.modules())), [name for name, _ in value.named_buffers()]
        if isinstance(value, _WHOLE):
            return weakref.ref(value)
        if isinstance(value, _CONTAINERS):
            parts = [part for part in _parts(value) if self._is_like_weights(part)]
            return [weakref.ref(part) if isinstance(part, _WHOLE) else part.shape for part in parts] or None
        if hasattr(type(value), "__iter__") or isinstance(value, torch.utils.data.Dataset):
            return None
        if script_variables.OWN_CLASS[type(value)]:  # its attributes are variables themselves
            return kind_of(value)
        return outline(value) if callable(value) else None

    def _is_untracked(self, module: torch.nn.Module) -> bool:
        return id(module) not in self._parts and may_build(type(module), self._classes)

    def _is_like_weights(self, part: Any) -> bool:
        if type(part) is torch.Tensor:
            return part.layout == torch.strided and not part.requires_grad and part.shape in self._shapes
        return isinstance(part, _WHOLE)

    def _is_an_optimizers(self, value: Any) -> bool:
        """True for what the script has gathered to save it, which would be in the state twice."""
        theirs = self._of_optimizers()
        return any(key_of(part) in theirs for part in _parts(value))

    def _of_optimizers(self) -> set[object]:
        optimizers = [one for one in self._tracked.values() if isinstance(one, torch.optim.Optimizer)]
        return {key_of(part) for one in optimizers for part in _parts(one.state) if isinstance(part, torch.Tensor)}

    def _modules(self) -> Iterator[tuple[str, torch.nn.Module]]:
        for name, root in self._tracked.items():
            yield from root.named_modules(prefix=name) if isinstance(root, torch.nn.Module) else ()

    def _shared(self) -> dict[str, Any]:
        shared = self._tracked | _FUNCTIONS
        for path, module in self._modules():
            shared[path] = module
            shared |= {f"{path}.{name}": one for name, one in vars(module).items() if inspect.isroutine(one)}
            for name, one in (*module.named_parameters(path, False), *module.named_buffers(path, False)):
                shared |= {name: one, f"{name}.data": one.detach()}
        return shared | dict(self._there)


def _marks(one: Variable) -> object:
    if dataset_settings.is_table(value := one.get()):
        return value.copy() if isinstance(value, list) else array_changes.mark(value)
    return dataset_changes.marks({"": value})


def _parts(value: Any, depth: int = 0) -> Iterator[Any]:
    """What is in containers, but for plain values; a long one holds data."""
    if not isinstance(value, _CONTAINERS):
        yield value
    elif depth <= _DEEPEST and len(value) <= _MANY:
        items = list(value.values() if isinstance(value, dict) else value)
        for number, item in enumerate(items):
            if not isinstance(item, SCALARS):
                yield from _parts(item, depth + 1)
            elif number >= _DEEPEST and not isinstance(value, dict):  # a list of numbers
                return
