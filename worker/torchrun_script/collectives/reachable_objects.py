"""All that a function can reach and change: what it is called with, the script's variables, and what hangs on them."""

from __future__ import annotations

import collections
import functools
import random
import sys
import types
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch.utils.data.dataloader import _BaseDataLoaderIter

from reknit.worker.script import value_snapshot

from .mutable_object import (
    MISSING,
    Cell,
    Progress,
    Row,
    Table,
    TensorCell,
    Value,
    equal,
    equal_states,
    same_array,
    same_table,
)

_PLAIN = frozenset(
    (int, float, complex, bool, str, bytes, type(None), range, slice, torch.dtype, torch.device, torch.Size)
)
_MANY = 10_000
"""Items from which on a container is not looked into: file names, labels."""
_LARGE = 200_000
"""... and from which on it is taken for data that nobody changes."""
_MOST_BYTES = 256 << 20
"""Of a tensor that is no parameter; larger ones are data."""
_LIKE_VALUES = frozenset(("argparse", "collections", "types", "functools", "builtins"))
_LEFT_ALONE = (sys.stdlib_module_names - _LIKE_VALUES - {"__main__"}) | frozenset(
    (
        "reknit",
        "wandb",
        "tensorboard",
        "mlflow",
        "comet_ml",
        "neptune",
        "aim",
        "clearml",
        "tqdm",
        "rich",
        "matplotlib",
        "_pytest",
    )
)
"""Packages whose objects are no values of the script's: connections, files, progress bars, trackers."""
_OF_TORCH = ("torch.nn", "torch.optim", "torch.utils.data", "torch.amp", "torch.cuda.amp")
_WITH_THREADS = frozenset(
    ("_thread", "threading", "queue", "_queue", "multiprocessing", "concurrent", "_io", "_socket")
)
_SLOT = types.MemberDescriptorType
_NO_DATA = (types.FunctionType, staticmethod, classmethod, property, _SLOT, types.GetSetDescriptorType)
_GENERATORS = (torch.Generator, random.Random, np.random.Generator)
_Way = Callable[[Any, str], None]


class Finder:
    """Looks through it, and makes a cell of each thing that can be changed.

    Args:
        modules: ids of the dictionaries of the script's own modules.
        touched: see `TensorCell`.
    """

    def __init__(self, modules: frozenset[int], touched: set[int]) -> None:
        self.cells: list[Cell] = []
        self._modules, self._touched = modules, touched
        self._seen: dict[int, Any] = {}  # with the objects: an id is only good as long as its object lives
        self._todo: list[tuple[Any, str]] = []
        self._known: dict[type, _Way] = {}
        self._ways: tuple[tuple[type | tuple[type, ...], _Way], ...] = (
            (torch.Tensor, self._tensor),
            (np.ndarray, self._array),
            (dict, self._dict),
            ((list, set, collections.deque, bytearray), self._row),
            ((tuple, frozenset), self._items),
            (types.FunctionType, self._function),
            (types.MethodType, self._method),
            (functools.partial, self._partial),
            ((staticmethod, classmethod), self._inner),
            (type, self._class),
            ((types.ModuleType, types.BuiltinFunctionType, types.CodeType, types.FrameType), self._nothing),
            (torch.Generator, self._torch_generator),
            (random.Random, self._random),
            (np.random.Generator, self._numpy_generator),
            (types.GeneratorType, self._generator),
            (_BaseDataLoaderIter, self._loading),
        )

    def look(self, roots: Iterable[Any]) -> None:
        """Find everything from here on."""
        self._todo = [(root, "") for root in roots]
        while self._todo:
            one, name = self._todo.pop()
            kind = type(one)
            if kind in _PLAIN or id(one) in self._seen:
                continue
            self._seen[id(one)] = one
            if kind not in self._known:
                self._known[kind] = next((way for base, way in self._ways if issubclass(kind, base)), self._object)
            self._known[kind](one, name)

    def _is_own(self, kind: type) -> bool:
        """True for a class of the script's."""
        return id(getattr(sys.modules.get(kind.__module__), "__dict__", None)) in self._modules

    def _later(self, items: Iterable[tuple[Any, Any]]) -> None:
        self._todo += [(value, str(name)) for name, value in items if type(value) not in _PLAIN]

    def _nothing(self, one: Any, name: str) -> None:
        """It cannot be changed, or is not the script's."""

    def _tensor(self, one: torch.Tensor, name: str) -> None:
        plain = type(one).__torch_dispatch__ is torch.Tensor.__torch_dispatch__  # others keep their numbers elsewhere
        if plain and one.layout == torch.strided and not one.is_meta:
            copied = isinstance(one, torch.nn.Parameter) or one.nbytes <= _MOST_BYTES
            self.cells.append(TensorCell(one, name, copied=copied, touched=self._touched))

    def _array(self, one: Any, name: str) -> None:  # noqa: ARG002 - all ways are called alike
        if one.dtype != object and one.nbytes <= _MOST_BYTES and one.flags.writeable:
            self.cells.append(Value(one.copy, functools.partial(np.copyto, one), same_array))

    def _dict(self, one: dict[Any, Any], name: str) -> None:
        if value_snapshot.is_lazy(type(one)):
            return
        if len(one) <= _LARGE:
            self.cells.append(Table(one))
        if len(one) <= _MANY:
            self._later(one.items())
        if type(one) not in {dict, collections.OrderedDict}:
            self._object(one, name)

    def _row(self, one: Any, name: str) -> None:
        if len(one) <= _LARGE:
            self.cells.append(Row(one))
        self._items(one, name)

    def _items(self, one: Any, name: str) -> None:
        if len(one) <= _MANY:
            self._later((name, item) for item in one)

    def _function(self, one: types.FunctionType, name: str) -> None:
        self._later([(name, getattr(one, "__wrapped__", None))])
        if id(one.__globals__) in self._modules:
            for variable, cell in zip(one.__code__.co_freevars, one.__closure__ or (), strict=True):
                self.cells.append(Value(functools.partial(_contents, cell), functools.partial(_set_contents, cell)))
                self._later([(variable, _contents(cell))])
            self._later([(name, one.__defaults__), (name, one.__kwdefaults__), (name, one.__dict__ or None)])

    def _method(self, one: types.MethodType, name: str) -> None:
        self._later([(name, one.__self__), (name, one.__func__)])

    def _partial(self, one: functools.partial[Any], name: str) -> None:
        self._later([(name, one.func), (name, one.args), (name, one.keywords)])

    def _inner(self, one: Any, name: str) -> None:
        self._later([(name, one.__func__)])

    def _class(self, one: type, name: str) -> None:  # noqa: ARG002 - all ways are called alike
        if self._is_own(one):
            self.cells.append(
                Value(functools.partial(_data, one), functools.partial(_set_data, one), same_table, has_items=True)
            )
            self._later(vars(one).items())

    def _torch_generator(self, one: torch.Generator, name: str) -> None:  # noqa: ARG002 - all ways are called alike
        self.cells.append(Value(one.get_state, one.set_state, torch.equal))

    def _random(self, one: random.Random, name: str) -> None:  # noqa: ARG002 - all ways are called alike
        self.cells.append(Value(one.getstate, one.setstate, equal))

    def _numpy_generator(self, one: np.random.Generator, name: str) -> None:  # noqa: ARG002 - all ways are called alike
        bits = one.bit_generator
        self.cells.append(Value(lambda: bits.state, functools.partial(setattr, bits, "state"), equal_states))

    def _generator(self, one: types.GeneratorType[Any, Any, Any], name: str) -> None:
        if not one.gi_running:
            self.cells.append(Progress(lambda: one.gi_frame and one.gi_frame.f_lasti, name))

    def _loading(self, one: Any, name: str) -> None:
        self.cells.append(Progress(lambda: one._num_yielded, name))  # noqa: SLF001 - how many batches it has given

    def _object(self, one: Any, name: str) -> None:  # noqa: ARG002 - all ways are called alike
        kind = type(one)
        package = kind.__module__.partition(".")[0]
        left_alone = package in _LEFT_ALONE or (package == "torch" and not kind.__module__.startswith(_OF_TORCH))
        if left_alone and not isinstance(one, torch.nn.Module):  # whoever wraps the model: its weights are in there
            return
        table = getattr(one, "__dict__", None)
        if isinstance(table, dict):
            with_threads = any(type(value).__module__.partition(".")[0] in _WITH_THREADS for value in table.values())
            if with_threads and not self._is_own(kind):
                return  # other threads use it too: a writer with its queue
            self.cells.append(Table(table))
            if isinstance(one, torch.utils.data.Dataset):  # samples are read, not changed, and there are many
                self._later((key, value) for key, value in table.items() if isinstance(value, _GENERATORS))
                return
            moments = "state" if isinstance(one, torch.optim.Optimizer) else ""  # large, and changed by steps only
            self._later((key, value) for key, value in table.items() if key != moments)
        slots = [key for base in kind.__mro__ for key, slot in vars(base).items() if type(slot) is _SLOT]
        if slots and not kind.__module__.startswith(("torch", "numpy", "builtins", "collections")):
            self.cells.append(
                Value(
                    functools.partial(_slots, one, slots),
                    functools.partial(_set_slots, one),
                    same_table,
                    has_items=True,
                )
            )
            self._later(_slots(one, slots).items())


def the_scripts(call: Any, modules: Mapping[int, Any]) -> Iterator[Any]:
    """The script's own functions in what is called, and what they are called with."""
    if isinstance(call, functools.partial):
        for part in (call.func, *call.args, *call.keywords.values()):
            yield from the_scripts(part, modules)
    elif isinstance(call, types.FunctionType) and id(call.__globals__) not in modules:
        for cell in call.__closure__ or ():
            yield from the_scripts(cell.cell_contents, modules)
    else:
        yield call


def _data(one: type) -> dict[str, Any]:
    """What a class holds besides its functions."""
    held = vars(one).items()
    return {name: value for name, value in held if not name.startswith("__") and not isinstance(value, _NO_DATA)}


def _set_data(one: type, kept: dict[str, Any]) -> None:
    for name in _data(one).keys() - kept.keys():
        delattr(one, name)
    for name, value in kept.items():
        if vars(one).get(name, MISSING) is not value:
            setattr(one, name, value)


def _contents(cell: types.CellType) -> Any:
    try:
        return cell.cell_contents
    except ValueError:  # not assigned yet
        return MISSING


def _set_contents(cell: types.CellType, value: Any) -> None:
    if value is MISSING:
        del cell.cell_contents
    else:
        cell.cell_contents = value


def _slots(one: Any, names: list[str]) -> dict[str, Any]:
    return {name: getattr(one, name) for name in names if hasattr(one, name)}


def _set_slots(one: Any, kept: dict[str, Any]) -> None:
    for name, value in kept.items():
        object.__setattr__(one, name, value)  # also of a frozen one
