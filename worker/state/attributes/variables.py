"""Notices that some code has changed a global variable or a closure of the script.

Such variables are not shared, and are saved only if they have a merge rule.
"""

from __future__ import annotations

import functools
import itertools
import sys
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Mapping
from types import CellType, FunctionType, MethodType, ModuleType
from typing import Any

import torch
from torch.utils.data import get_worker_info

from reknit._compat.torch_internals import own_buffers
from reknit._utils.formatting import format_names
from reknit.worker.process.fields import Fields, fields
from reknit.worker.process.object_walker import Walk
from reknit.worker.state.items.held_modules import is_from_script

from .descriptions import Describer
from .modules import is_module
from .owners import Owner, Root, find_owners
from .watch import Change, Watch

_MAX_TABLE_LENGTH = 64  # Of a container that may hold functions, such as the hooks of a module.


class CautiousDescriber(Describer):
    """Treats the values as opaque that are unsafe to read, because a variable can hold anything."""

    def members(self, value: Any) -> Any:
        """Omit a lazy table, such as transformers' ``CONFIG_MAPPING``, which imports modules."""
        members = super().members(value)
        is_lazy = type(getattr(type(members), "__getitem__", None)) is FunctionType
        return None if is_lazy else members

    def has_contents(self, value: Any) -> bool:
        """Omit a tensor on a device in a forked loader process, which cannot use one."""
        is_on_device = issubclass(type(value), torch.Tensor) and not value.is_cpu
        return not (is_on_device and get_worker_info()) and super().has_contents(value)


class ScriptVariables:
    """The variables that the functions of some objects can reach, as of the latest `accept`.

    Args:
        owners: The objects, by path. Their attributes do not count as variables.
        seeded: The random generators whose states do not matter, because each batch seeds them.

    Attributes:
        owners: The modules, classes and functions that have the variables, by name.
    """

    def __init__(self, owners: Mapping[str, Any], seeded: Callable[[], Collection[Any]]) -> None:
        self._seeded = seeded
        self._describer = CautiousDescriber()
        self._describer.name(owners)
        attributes = [value for owner in owners.values() for value in fields(owner).values()]
        classes = {base: None for owner in owners.values() for base in type(owner).__mro__}
        scopes = _find_scopes([sys.modules["__main__"], *attributes, *classes])

        owner_ids = set(map(id, owners.values()))
        held = {id(value) for value in attributes if self._describer.members(value) is not None}
        watched = {
            path: Owner(scope, {name for name, v in fields(scope).items() if id(v) in held})
            for path, scope in scopes.items()
            if id(scope) not in owner_ids
        }
        # For example, a global variable holds a loss with a counter.
        modules = {
            f"{path}.{name}": Root(value)
            for path, scope in watched.items()
            for name, value in fields(scope.value).items()
            if is_module(value) and id(value) not in owner_ids
        }
        for found in find_owners(modules, owners.values()).values():
            watched |= {
                path: _with_buffers(owner) if is_module(owner.value) else owner
                for path, owner in found.items()
            }
        self.owners = {path: owner.value for path, owner in watched.items()}
        self._describer.name({path: v for path, v in self.owners.items() if type(v) is not Fields})
        self.watch = Watch(watched, self._describer, can_undo=True)

    def accept(self, *, thorough: bool = False) -> None:
        """Make the current values those with which `changes` compares."""
        self.watch.accept({change.place for change in self.watch.changes(thorough=thorough)})

    def changes(self) -> list[Change]:
        """Return the changes of data. An opened file, for example, belongs to the process."""
        ignored = set(map(id, self._seeded()))
        return [
            change
            for change in self.watch.changes(thorough=False)
            if id(change.new) not in ignored and not self._describer.is_opaque(change.new)
        ]

    def undo(self, changes: Collection[Change]) -> bool:
        """Undo the latest `changes`, and return whether that was possible."""
        if self.watch.irreversible(changes):
            return False
        # A signal handler may have set a flag, and the repeated code sets its own flags again.
        self.watch.undo([change for change in changes if type(change.new) is not bool])
        return True


def name_variables(changes: Iterable[Change]) -> str:
    """Return the names of the changed variables for a message."""
    return format_names(sorted({change.address[1] for change in changes}), 3)


def _with_buffers(module: Owner) -> Owner:
    buffers = own_buffers(module.value)
    names = {name for name, value in fields(module.value).items() if value is buffers}
    return Owner(module.value, set(module.ignored) - names)


def _find_scopes(values: Iterable[Any]) -> dict[str, Any]:
    """Return the script's modules, classes, functions and closures to which some values lead.

    Their names are equal in all processes.
    """
    scopes: dict[str, Any] = {}

    def add(name: str, scope: Any) -> None:
        numbered = (f"{name}-{number}" for number in itertools.count(2))
        scopes[next(one for one in itertools.chain([name], numbered) if one not in scopes)] = scope

    seen: set[int] = set()
    walk = Walk(enumerate(values), seen=seen)
    for visit in walk:
        value = visit.value
        kind = type(value)  # `isinstance` would run the code of a proxy.
        members: Iterable[Any] = ()
        if kind is FunctionType and is_from_script(value.__module__):
            name = f"{value.__module__}.{value.__qualname__}".replace(".<locals>", "")
            cells = zip(value.__code__.co_freevars, value.__closure__ or (), strict=True)
            closure = {variable: cell for variable, cell in cells if id(cell) not in seen}
            seen.update(map(id, closure.values()))
            defaults = (*(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values())
            closure |= {f"default{n}": CellType(default) for n, default in enumerate(defaults)}
            add(name, scope := Fields.of_cells(closure, vars(value)))
            members = [sys.modules.get(value.__module__), *scope.values()]
        elif kind is functools.partial:
            members = [value.func, *value.args, *value.keywords.values()]
        elif kind in (staticmethod, classmethod, MethodType):
            members = [value.__func__]
        elif kind in (dict, OrderedDict, list) and len(value) <= _MAX_TABLE_LENGTH:
            members = filter(callable, value if kind is list else value.values())
        elif _is_script_scope(value):
            is_class = kind is not ModuleType
            add(f"{value.__module__}.{value.__name__}" if is_class else value.__name__, value)
            members = vars(value).values()
        walk.enter(visit, enumerate(members))
    return scopes


def _is_script_scope(value: Any) -> bool:
    if type(value) is ModuleType:
        return is_from_script(value.__name__)
    return issubclass(type(value), type) and is_from_script(value.__module__)
