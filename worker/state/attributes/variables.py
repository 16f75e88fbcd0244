"""Notices that some code has changed a global variable or a closure of the script.

Such variables are neither saved nor shared, so each worker has to run that code itself.
"""

from __future__ import annotations

import functools
import sys
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from types import CellType, FunctionType, ModuleType, SimpleNamespace
from typing import Any

import torch
from torch.utils.data import get_worker_info

from reknit._utils.formatting import format_names
from reknit.worker.state.items.held_modules import is_from_script

from .descriptions import ABSENT, Describer
from .owners import Owner
from .watch import Change, Watch

_MAX_TABLE_LENGTH = 64  # Of a container that may hold functions, such as the hooks of a module.


class _CautiousDescriber(Describer):
    """Treats the values as opaque that are unsafe to read, because a variable can hold anything."""

    def members(self, value: Any) -> Any:
        # A lazy table, such as `CONFIG_MAPPING` of transformers, imports modules when it is read.
        members = super().members(value)
        is_lazy = type(getattr(type(members), "__getitem__", None)) is FunctionType
        return None if is_lazy else members

    def has_contents(self, value: Any) -> bool:
        # A forked loader process cannot use a device.
        is_on_device = issubclass(type(value), torch.Tensor) and not value.is_cpu
        return not (is_on_device and get_worker_info()) and super().has_contents(value)


class ScriptVariables:
    """The variables that the functions of some objects can reach, as of the latest `accept`.

    Args:
        owners: The objects, by path. Their attributes do not count as variables.
        seeded: The random generators whose states do not matter, because each batch seeds them.
    """

    def __init__(self, owners: Mapping[str, Any], seeded: Callable[[], Collection[Any]]) -> None:
        self._seeded = seeded
        self._describer = _CautiousDescriber()
        self._describer.name(owners)
        attributes = [value for owner in owners.values() for value in vars(owner).values()]
        scopes, self._cells = _find_scopes([sys.modules["__main__"], *attributes])
        self._closures = SimpleNamespace()
        self._read_closures()

        owner_ids = set(map(id, owners.values()))
        held = {id(value) for value in attributes if self._describer.members(value) is not None}
        watched = {
            str(number): Owner(scope, {name for name, v in vars(scope).items() if id(v) in held})
            for number, scope in enumerate([*scopes, self._closures])
            if id(scope) not in owner_ids
        }
        self._watch = Watch(watched, self._describer, can_undo=True)

    def accept(self) -> None:
        """Make the current values those with which `changes` compares."""
        self._read_closures()
        self._watch.accept({change.place for change in self._watch.changes(thorough=False)})

    def changes(self) -> list[Change]:
        """Return the changes of data. An opened file, for example, belongs to the process."""
        self._read_closures()
        ignored = set(map(id, self._seeded()))
        return [
            change
            for change in self._watch.changes(thorough=False)
            if id(change.new) not in ignored and not self._describer.is_opaque(change.new)
        ]

    def undo(self, changes: Collection[Change]) -> bool:
        """Undo the latest `changes`, and return whether that was possible."""
        if self._watch.irreversible(changes):
            return False
        # A signal handler may have set a flag, and the repeated code sets its own flags again.
        self._watch.undo([change for change in changes if type(change.new) is not bool])
        for name, cell in self._cells.items():
            if (value := getattr(self._closures, name, ABSENT)) is not ABSENT:
                cell.cell_contents = value
        return True

    def _read_closures(self) -> None:
        for name, cell in self._cells.items():
            with suppress(ValueError):  # The variable has not been assigned yet.
                setattr(self._closures, name, cell.cell_contents)


def name_variables(changes: Iterable[Change]) -> str:
    """Return the names of the changed variables for a message."""
    return format_names(sorted({change.address[1].partition("/")[0] for change in changes}), 3)


def _find_scopes(values: Iterable[Any]) -> tuple[list[Any], dict[str, CellType]]:
    """Return the script's modules, classes and closure cells to which some values lead."""
    scopes = []
    cells: dict[str, CellType] = {}
    seen = set()
    queue = list(values)
    for value in queue:  # The list grows by the members of each value.
        kind = type(value)  # `isinstance` would run the code of a proxy.
        if id(value) in seen:
            continue
        seen.add(id(value))
        if kind is FunctionType and is_from_script(value.__module__):
            closure = value.__closure__ or ()
            for name, cell in zip(value.__code__.co_freevars, closure, strict=True):
                cells[f"{name}/{id(cell)}"] = cell
            queue += [sys.modules.get(value.__module__), *closure]
        elif kind is CellType:
            with suppress(ValueError):
                queue.append(value.cell_contents)
        elif kind is functools.partial:
            queue += [value.func, *value.args, *value.keywords.values()]
        elif kind in (dict, OrderedDict, list) and len(value) <= _MAX_TABLE_LENGTH:
            queue += filter(callable, value if kind is list else value.values())
        elif _is_script_scope(value):
            scopes.append(value)
            queue += vars(value).values()
    return scopes, cells


def _is_script_scope(value: Any) -> bool:
    if type(value) is ModuleType:
        return is_from_script(value.__name__)
    return issubclass(type(value), type) and is_from_script(value.__module__)
