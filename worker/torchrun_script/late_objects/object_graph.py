"""Objects as plain data and tensors, and back, without pickle.

An object is its class and its attributes. Nothing is imported, and no constructor is called: a class must be the
script's, one that its models are made of, or of `_LIBRARIES`. What every worker has is referred to by name. Of anything
else (a lambda, a file) only an outline is told, and the receiver must have such a one at the same place.
"""

from __future__ import annotations

import collections
import copy
import enum
import functools
import inspect
import sys
from collections.abc import Container, Mapping
from types import FunctionType
from typing import Any

import numpy as np
import torch

from reknit.core.errors import StateError
from reknit.formats.non_tensor_codec import Encoder, check_tensor
from reknit.worker.script.value_snapshot import SCALARS
from reknit.worker.torchrun_script.ranks import Answer, Rank
from reknit.worker.torchrun_script.script_state.script_variables import OWN_FILE

from .dataset_settings import is_table

_LIBRARIES: tuple[str, ...] = ("torch.nn.modules.", "torch.optim.swa_utils", "torch.optim.lr_scheduler")
_LIBRARIES += ("torchvision.transforms.", "timm.loss.", "timm.data.", "timm.utils.model_ema")
_CONTAINERS = {kind.__name__: kind for kind in (list, tuple, dict, collections.OrderedDict, collections.deque)}
_FEW, _DEEPEST = 64, 4
_MOST_BYTES = 1 << 30  # all nodes travel as one message
_LEAVES = Encoder(lambda _tensor, _path: 0)


def key_of(value: Any) -> object:
    """What an object is known by; a tensor that is no parameter by its memory, as `state_dict()` gives views."""
    if type(value) is torch.Tensor and value.layout == torch.strided and value.numel():
        return value.data_ptr(), value.shape, value.stride()
    return id(value)


def kind_of(value: Any) -> str:
    """Its class, or which function it is: the same in each process."""
    if isinstance(value, FunctionType) and isinstance(plain := inspect.unwrap(value), FunctionType):
        return f"{plain.__module__}:{plain.__qualname__}:{plain.__code__.co_firstlineno}"
    named = value if inspect.isroutine(value) or isinstance(value, type) else type(value)
    return f"{getattr(named, '__module__', '')}:{getattr(named, '__qualname__', '')}"


def outline(value: Any, depth: int = 0) -> str:
    """Its kind; of a callable object also its public settings, which tell one `Compose` from another."""
    if type(value) in SCALARS:
        return repr(value)
    parts: Any = value if type(value) in (list, tuple) else ()
    if isinstance(value, functools.partial):
        parts = [value.func, *value.args, *value.keywords.values()]
    elif callable(value) and not isinstance(value, type):
        parts = [one for name, one in getattr(value, "__dict__", {}).items() if name[0] != "_" and name != "training"]
    inside = [outline(one, depth + 1) for one in parts[:_FEW]] if depth < _DEEPEST else ()
    return f"{kind_of(value)}({', '.join(inside)})"


def may_build(kind: Any, classes: Container[type]) -> bool:
    """True for a class whose objects can be made of their attributes, and may; see `ObjectGraph`."""
    if not isinstance(kind, type) or issubclass(kind, enum.Enum | torch.utils.data.Dataset):
        return False
    file = getattr(sys.modules.get(kind.__module__), "__file__", None) or ""
    known = kind in classes or kind.__module__.startswith(_LIBRARIES) or OWN_FILE[file]
    return known and kind.__new__ is object.__new__ and bool(kind.__dictoffset__)


class ObjectGraph:
    """Describes objects or builds them; a flat list of nodes, in which what is shared is there once.

    Args:
        shared: what every worker has, by name.
        classes: that may be built, besides the script's own and those of `_LIBRARIES`.
        nodes: to build from; those that are described are added.
    """

    def __init__(self, shared: Mapping[str, Any], classes: Container[type], nodes: list[Any]) -> None:
        self.nodes = nodes
        self._shared, self._classes = shared, classes
        self._names = {key_of(value): name for name, value in reversed(list(shared.items()))}
        self._numbers: dict[int, tuple[int, Any]] = {}
        self._bytes = 0
        self._built: dict[int, Any] = {}

    def describe(self, value: Any) -> int:
        """Return the number of its node. Tensors in the nodes are the live ones."""
        if id(value) not in self._numbers:
            number = len(self.nodes)
            self._numbers[id(value)] = number, value  # kept alive, so that its id stays its own
            self.nodes.append(None)
            try:
                self.nodes[number] = self._node(value)
            except StateError:
                self.nodes[number] = ["opaque", outline(value)]
        return self._numbers[id(value)][0]

    def _node(self, value: Any) -> list[Any]:  # noqa: PLR0911 - a kind each
        kind = type(value)
        if key_of(value) in self._names:
            return ["shared", self._names[key_of(value)]]
        if isinstance(value, torch.Tensor):
            check_tensor(value, "")
            self._bytes += value.nbytes
            if self._bytes > _MOST_BYTES:
                return ["more than 1 GiB of tensors"]
            return ["tensor", value.detach(), value.is_cpu, kind is torch.nn.Parameter, value.requires_grad]
        if kind is list and is_table(value):
            return ["plain", value]
        if kind in _CONTAINERS.values() or kind is collections.defaultdict:
            parts = [part for pair in value.items() for part in pair] if isinstance(value, dict) else value
            return ["container", kind.__name__, getattr(value, "maxlen", None), *map(self.describe, parts)]
        if kind is torch.amp.GradScaler:
            return ["scaler", value.state_dict()]
        if may_build(kind, self._classes):
            return ["object", kind_of(value), self.describe(dict(vars(value)))]
        value = int(value) if kind is Rank or kind is Answer else value
        _LEAVES.encode(value, "")
        return ["plain", value]

    def build(self, number: int, here: Any) -> Any:
        """Return the object of a node; `here` is what stands in its place now, and is not changed but for a scaler.

        Raises:
            LookupError: with the kind of a part that cannot be built.
        """
        if number in self._built:
            return self._built[number]
        match self.nodes[number]:
            case ["shared", name]:
                made = self._shared[name]
            case ["plain", value]:
                made = copy.deepcopy(value) if isinstance(value, set | dict | np.ndarray) else value
            case ["tensor", value, on_cpu, is_parameter, requires_grad]:
                made = value.to("cpu" if on_cpu else self._device(), copy=True)
                made = torch.nn.Parameter(made, requires_grad) if is_parameter else made
            case ["container", name, most, *parts]:
                made = self._container(name, most, parts, here)
            case ["scaler", state] if type(here) is torch.amp.GradScaler:
                made = here
                made.load_state_dict(state)
                made.scale(torch.zeros((), device=self._device()))  # as `Tracked.prime`
            case ["object", name, attributes]:
                made = self._built[number] = object.__new__(self._class(name, here))
                try:
                    vars(made).update(self.build(attributes, getattr(here, "__dict__", None)))
                finally:
                    del self._built[number]
            case ["opaque", name] if outline(here) == name:
                made = here
            case node:
                raise LookupError(node[1].partition("(")[0] if node[0] == "opaque" else node[0])
        self._built[number] = made
        return made

    def _container(self, name: str, most: int | None, parts: list[int], here: Any) -> Any:
        kind = type(here) if name == type(here).__name__ == "defaultdict" else _CONTAINERS[name]
        if issubclass(kind, dict):
            held = here if isinstance(here, dict) else {}
            keys = [self.build(part, None) for part in parts[::2]]
            pairs = [(key, self.build(part, held.get(key))) for key, part in zip(keys, parts[1::2], strict=True)]
            return collections.defaultdict(here.default_factory, pairs) if name == "defaultdict" else kind(pairs)
        there = dict(enumerate(here)) if type(here) is kind else {}
        items = [self.build(part, there.get(place)) for place, part in enumerate(parts)]
        return collections.deque(items, most) if name == "deque" else kind(items)

    def _class(self, name: str, here: Any) -> Any:
        module, _, path = name.partition(":")
        found: Any = sys.modules.get(module)
        for part in path.split("."):
            found = getattr(found, "__dict__", {}).get(part)
        # a class that is defined in a function is found by its objects only
        found = found or next((type(one) for one in (here, *self._shared.values()) if kind_of(one) == name), None)
        if not may_build(found, self._classes):
            raise LookupError(name)
        return found

    def _device(self) -> torch.device:
        devices = (one.device for one in self._shared.values() if isinstance(one, torch.nn.Parameter))
        return next(devices, torch.device("cpu"))
