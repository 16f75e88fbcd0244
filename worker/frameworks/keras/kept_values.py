"""Plain values that change while a model trains, and that a worker which comes later must be given.

Keras's callbacks have no `state_dict`: patience, the best weights and the history are attributes, as in those of users.
So all attributes of callbacks and datasets count, the settings of layers, losses and optimizers, and the globals and
closures that the script's hooks name. Only what has changed travels: a resumed script may say another `patience`.
"""

# ruff: noqa: SLF001 - as in `fit`

from __future__ import annotations

import argparse
import collections
import contextlib
import functools
import io
import sys
from collections.abc import Iterable, Iterator, Mapping
from types import CodeType, FunctionType, SimpleNamespace
from typing import Any

import keras
import numpy as np
import torch
from torch.utils.data import DataLoader, Subset

from reknit.core.errors import StateError, UsageError
from reknit.worker.data import content_digest
from reknit.worker.frameworks.user_attributes import set_by_library
from reknit.worker.process import script_misuse
from reknit.worker.script import value_snapshot
from reknit.worker.script.resolve_objects import UNKNOWN, Variable, has_source, is_a_librarys
from reknit.worker.state.tracked import Stateful
from reknit.worker.torchrun_script.script_state import array_changes
from reknit.worker.torchrun_script.script_state.table_aliases import is_array

_NUMBERS = (*value_snapshot.SCALARS, np.generic)
_PLAIN = (*_NUMBERS, list, tuple, dict, set, collections.deque, np.ndarray, torch.Tensor)
_NOT_KEPT = frozenset({"params", "_model", "training", "stop_training", "stop_evaluating", "stop_predicting", "built"})
"""Each worker's own `fit` sets them."""
_DEEPEST = 3
_LOOKED_AT = 1 << 16
"""Numbers by which it is seen whether an array has changed that is too large to be hashed, or is a file."""


class KeptValues:
    """See the module. Made before the first hook is called; `data`: name -> what `fit` was given."""

    def __init__(self, model: Any, callbacks: list[Any], data: Mapping[str, Any]) -> None:
        optimizer = model.optimizer
        optimizers = [optimizer, getattr(optimizer, "inner_optimizer", None), *getattr(optimizer, "optimizers", ())]
        losses = [getattr(one.loss, "fn", one.loss) for one in getattr(model._compile_loss, "_flat_losses", None) or ()]
        steering = [getattr(one, "_learning_rate", None) for one in optimizers] + [w.regularizer for w in model.weights]
        holders = (*model._flatten_layers(), *optimizers, *losses, *steering)
        self._settings = _numbered(one for one in holders if one is not None and not isinstance(one, keras.Variable))
        # a callback that holds weights of the model shall hold the live ones in every worker, not copies
        tensors = (one.value for one in model.weights)
        self._weights = {value_snapshot.place(one): (f"weight {number}", one) for number, one in enumerate(tensors)}
        self._callbacks = _numbered(one for one in callbacks if not isinstance(one, keras.callbacks.ProgbarLogger))
        datasets = dict(data)
        while inner := {name: one.dataset for name, one in datasets.items() if isinstance(one, DataLoader | Subset)}:
            datasets |= inner
        self._datasets = {name: one for name, one in datasets.items() if _is_own(one.__class__)}
        self._first = {path: _look(one, self._weights) for path, one in self._places().items()}
        self._objects = {one.path: one.get() for one in self._of_datasets()}
        for path, one in self._places().items():
            if isinstance(one.get(), Iterator) and not isinstance(one.get(), io.IOBase):
                raise UsageError(
                    f"{path} is an iterator: a worker that comes later cannot be told how far it has come",
                    hint="take its values from the number of the epoch or batch",
                )

    def _of_datasets(self) -> Iterator[Variable]:
        for name, dataset in self._datasets.items():
            yield from _attributes(name, dataset, _DEEPEST)

    def _places(self) -> dict[str, Variable]:
        found = list(self._of_datasets())
        for name, callback in self._callbacks.items():
            found += _attributes(name, callback, _DEEPEST)
        for name, holder in self._settings.items():
            inner = set_by_library(holder.__class__)
            numbers = (one for one in _attributes(name, holder, 0) if isinstance(one.get(), _NUMBERS))
            found += (one for one in numbers if not (one.name.startswith("_") and one.name in inner))
        seen: set[Any] = set()
        for holder in self._callbacks.values():
            methods = [one for kind in type(holder).__mro__ for one in vars(kind).values()]
            for function in (*methods, *vars(holder).values()):
                found += _named_by(function, seen)
        return {one.path: one for one in found if one.name not in _NOT_KEPT}

    def check_datasets(self) -> None:
        """An epoch has begun. Raises UsageError: a dataset has made something anew that cannot travel."""
        for one in self._of_datasets():
            value = one.get()
            foreign = not _is_own(value.__class__) and not isinstance(value, _PLAIN)
            if foreign and hasattr(value, "__len__") and self._objects.get(one.path) is not value:
                raise UsageError(
                    f"the dataset makes {one.path} anew for an epoch, a {type(value).__name__}, which a worker that "
                    "comes later cannot be given",
                    hint="leave it as it is, and shuffle an array of its rows' numbers",
                )

    def state_dict(self) -> dict[str, Any]:
        """Path -> value, of what has changed."""
        found: dict[str, Any] = {}
        for path, one in self._places().items():
            mark, coded = _look(one, self._weights)
            if mark and mark != self._first.get(path, (0, None))[0]:
                found[path] = {"coded": coded} if coded is not None else {"large": _value(one)}
        return found

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Put them in place, and back what has changed here only."""
        places = self._places()
        for path, (mark, coded) in self._first.items():
            if path not in state and path in places and mark and _look(places[path], self._weights)[0] not in {0, mark}:
                if coded is None:
                    raise StateError(f"{path} has changed in this worker only, and is too large to be put back")
                _put(places[path], value_snapshot.decoded(coded, self._weights))
        holders = self._settings | self._callbacks | self._datasets | {path: one.get() for path, one in places.items()}
        for path, said in state.items():
            holder, _, name = path.rpartition(".")
            if path not in places and not hasattr(holders.get(holder), "__dict__"):
                raise StateError(f"there is no {holder} here, in which the run keeps {name}: make it in __init__")
            value = said["large"] if "large" in said else value_snapshot.decoded(said["coded"], self._weights)
            _put(places.get(path) or Variable(path, holders[holder], name), value)


class Counters:
    """Finds numbers that layers of the script's count on in each forward pass: a worker has passes of its own."""

    def __init__(self, model: Any) -> None:
        self._layers = [layer for layer in model._flatten_layers() if _is_own(layer.__class__)]
        self._changes: collections.Counter[str] = collections.Counter()

    def _numbers(self) -> dict[str, float]:
        held = ((f"{one.name}.{name}", value) for one in self._layers for name, value in vars(one).items())
        return {path: value for path, value in held if type(value) in {int, float}}

    @contextlib.contextmanager
    def watched(self, step: int) -> Iterator[None]:
        """Around a forward pass. Raises UsageError: early in a run, a number has changed in three in a row."""
        before = self._numbers() if step < script_misuse.EARLY else {}
        yield
        now = self._numbers() if before else {}
        changed = [path for path, value in before.items() if now.get(path) != value]
        self._changes = collections.Counter({path: self._changes[path] + 1 for path in changed})
        for path in (path for path in changed if self._changes[path] >= 3):
            raise UsageError(
                f"{path} changes with each forward pass, and each worker has passes of its own",
                hint='count in a callback, or in a weight: add_weight(trainable=False, aggregation="mean")',
            )


def _numbered(objects: Iterable[Any]) -> dict[str, Any]:
    """By class, and a number within it: a resumed script may have a further callback."""
    counts: collections.Counter[str] = collections.Counter()
    found = {}
    for one in objects:
        counts[type(one).__name__] += 1
        found[f"{type(one).__name__} {counts[type(one).__name__]}"] = one
    return found


def _attributes(path: str, holder: Any, deeper: int) -> Iterator[Variable]:
    """Those of an object, and of objects of the script's own classes in them."""
    for name, value in list(getattr(holder, "__dict__", {}).items()):
        yield Variable(f"{path}.{name}", holder, name)
        if deeper and _is_own_object(value):
            yield from _attributes(f"{path}.{name}", value, deeper - 1)


@functools.cache
def _is_own(kind: type) -> bool:
    """True for a class of the script's; Python's own have no file that would tell."""
    return kind.__module__ not in sys.builtin_module_names and not is_a_librarys(kind)


def _is_own_object(value: Any) -> bool:
    plain = _is_own(value.__class__) or isinstance(value, SimpleNamespace | argparse.Namespace)
    return plain and not isinstance(value, torch.nn.Module)


def _named_by(function: Any, seen: set[Any]) -> Iterator[Variable]:
    """Globals and closures of a function of the script's, and of those that it names."""
    if not isinstance(function, FunctionType) or function in seen or not has_source(function.__code__):
        return
    seen.add(function)
    code, space = function.__code__, function.__globals__
    found = [Variable(f"{space['__name__']}.{name}", space, name) for name in _names(code) if name in space]
    cells = zip(code.co_freevars, function.__closure__ or (), strict=True)
    found += [Variable(f"{code.co_qualname}:{code.co_firstlineno} {len(seen)}.{n}", cell, n) for n, cell in cells]
    for one in found:
        yield one
        yield from _named_by(one.get(), seen)
        if _is_own_object(one.get()):
            yield from _attributes(one.path, one.get(), 1)


def _names(code: CodeType) -> list[str]:
    return [*code.co_names, *(name for one in code.co_consts if isinstance(one, CodeType) for name in _names(one))]


def _has_state(value: Any) -> bool:
    """True for a network or a schedule of torch's; Keras's variables are looked after elsewhere."""
    return not isinstance(value, (*_PLAIN, type, keras.Layer)) and isinstance(value, Stateful)


def _value(one: Variable) -> Any:
    value = one.get()
    return dict(value.state_dict()) if _has_state(value) else value


def _look(one: Variable, weights: value_snapshot.Tracked) -> tuple[int, list[Any] | None]:
    """A digest of a value, 0 if it is no plain one; and the value as it travels, if it is small."""
    value = _value(one)
    if value is UNKNOWN or not isinstance(value, _PLAIN) or not _holds_plain(value):
        return 0, None
    coded = value_snapshot.encode(value, one.path, weights)
    if coded is None and isinstance(value, np.ndarray):  # all images of a dataset, say
        exact = is_array(value) and value.nbytes <= array_changes.MOST_HASHED
        value = array_changes.digest(value) if exact else value.flat[:: max(1, value.size // _LOOKED_AT) | 1]
    return content_digest.digest(value if coded is None else coded), coded


def _holds_plain(value: Any) -> bool:
    """By the first thing in it: not a list of layers, or of figures."""
    for _ in range(8):
        if not isinstance(value, list | tuple | dict | set | collections.deque) or not value:
            break
        value = next(iter(value.values() if isinstance(value, dict) else value))
    return isinstance(value, (*_PLAIN, bytes))


def _put(one: Variable, value: Any) -> None:
    if _has_state(one.get()):
        one.get().load_state_dict(value)
    elif type(one.get()) is type(value) or (isinstance(one.get(), list | dict) and isinstance(value, list | dict)):
        value_snapshot.put(one, value)
    else:
        one.set(value)
