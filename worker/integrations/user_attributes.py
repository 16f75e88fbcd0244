"""What users keep in attributes of classes of their own: a count in a callback, an average of the model.

A worker that comes later runs the same script, but has not seen the steps before. Plain values, networks and whatever
has a `state_dict` go along with the state. What is neither (a file, a logger) each worker has for itself.
"""

from __future__ import annotations

import dis
import functools
from collections.abc import Callable, Iterator, Mapping
from types import FunctionType
from typing import Any

import torch

from reknit.worker.state.tracked import Stateful
from reknit.worker.training.script import value_snapshot
from reknit.worker.training.script.resolve_objects import Variable, is_a_librarys


class OwnAttributes:
    """Takes and gives back these attributes. Made where the script comes to its first step.

    Args:
        objects: gives name -> object that may be of a class of the user's.
        known: ids of what travels by itself.
    """

    def __init__(self, objects: Callable[[], Mapping[str, Any]], known: set[int]) -> None:
        self._objects, self._known = objects, known
        # a dataset that a module keeps is the same on each worker: only what has changed since need travel
        self._first = {one.path: value_snapshot.mark(one.get()) for one in self._attributes()}

    def state_dict(self) -> dict[str, Any]:
        """Return path -> value, as it can travel."""
        found: dict[str, Any] = {}
        for one in self._attributes():
            value = one.get()
            if isinstance(value, Stateful):
                found[one.path] = {"state": dict(value.state_dict())}
            elif self._first.get(one.path) != value_snapshot.mark(value):
                coded = value_snapshot.encode(value, one.path)
                found |= {one.path: coded} if coded is not None else {}
        return found

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Put them in place; what is only made later, at a callback's first event say, comes too."""
        here = {one.path: one for one in self._attributes()}
        objects = self._objects()
        for path, coded in state.items():
            name, _, attribute = path.rpartition(".")
            if isinstance(coded, dict):
                if path in here:
                    here[path].get().load_state_dict(coded["state"])
            elif name in objects:
                value_snapshot.put(Variable(path, objects[name], attribute), value_snapshot.decoded(coded))

    def _attributes(self) -> Iterator[Variable]:
        for name, holder in self._objects().items():
            if is_a_librarys(type(holder)):
                continue
            librarys = set_by_library(holder.__class__)
            for attribute, value in list(vars(holder).items()):
                if attribute not in librarys and not self._travels(value):
                    yield Variable(f"{name}.{attribute}", holder, attribute)

    def _travels(self, value: Any) -> bool:
        if isinstance(value, torch.nn.Module):
            return all(id(tensor) in self._known for tensor in (*value.parameters(), *value.buffers()))
        return id(value) in self._known


@functools.cache
def set_by_library(kind: type) -> frozenset[str]:
    """Names of the attributes that the classes above the user's own give their objects."""
    methods = [
        method
        for base in kind.__mro__
        if base is not object and is_a_librarys(base)
        for method in vars(base).values()
        if isinstance(method, FunctionType)
    ]
    modules = vars(torch.nn.Module()) if issubclass(kind, torch.nn.Module) else ()  # it sets them past `__setattr__`
    return frozenset(modules) | {
        instruction.argval
        for method in methods
        for instruction in dis.get_instructions(method)
        if instruction.opname == "STORE_ATTR"
    }
