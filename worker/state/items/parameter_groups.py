"""Restores the parameter groups that a training has changed, and their schedules.

A process that starts at step 2000 never runs the code that added a group in step 1000, and neither
an optimizer nor a ``LambdaLR`` can load a state with more groups than it has.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from reknit._utils.assignment import assigned
from reknit._utils.errors import StateError, UsageError
from reknit.worker.state.tensors.dtensors import is_dtensor

from .held_modules import HeldModules
from .optimizers import parameter_names, parameters_of

_Groups = list[list[torch.Tensor]]


class ParameterGroups:
    """The item for the groups of a Trainer's optimizers, which is loaded before the optimizers.

    Create it before the hooks that start a training, and call `end_setup` after them. ``values``
    returns the optimizers, and the modules in which it finds their parameters by name.
    """

    def __init__(
        self, values: Callable[[], Mapping[str, Any]], schedulers: Iterable[object]
    ) -> None:
        self._values = values
        self._optimizers = {
            name: item for name, item in values().items() if isinstance(item, Optimizer)
        }
        self._initial = {name: _groups(item) for name, item in self._optimizers.items()}
        self._checked = dict(self._initial)
        self._functions = ScheduleFunctions(schedulers)

    def end_setup(self) -> None:
        """Accept what the hooks have added so far, because they repeat that before a restore."""
        self._checked = {name: _groups(item) for name, item in self._optimizers.items()}
        self._functions.accept(added=True)

    def check(self) -> None:
        """Raise ``UsageError`` for a change that a resume could not repeat."""
        self._functions.check()
        for name, optimizer in self._optimizers.items():
            checked = self._checked[name]
            if [len(group["params"]) for group in optimizer.param_groups] == _sizes(checked):
                continue
            names = self._names()
            self._checked[name] = _groups(optimizer)
            for number, group in enumerate(self._checked[name]):
                # After an evaluation, the modules of FSDP2 hide their sharded parameters.
                is_foreign = any(each not in names and not is_dtensor(each) for each in group)
                if is_foreign and not _are_same([group], checked[number : number + 1]):
                    raise UsageError(
                        f"parameter group {number} of {name} has changed during the training, and "
                        "contains a tensor outside the saved modules, so a resume could not "
                        "restore that group",
                        hint="register that tensor as a parameter of the model before the training",
                    )

    def state_dict(self) -> dict[str, Any]:
        """Return the groups of the optimizers that have changed, and the schedules."""
        changed = {}
        for name, optimizer in self._optimizers.items():
            if not _are_same(groups := _groups(optimizer), self._initial[name]):
                names = self._names()
                changed[name] = {
                    "initial_sizes": _sizes(self._initial[name]),
                    "groups": [[names.get(each, "") for each in group] for group in groups],
                }
        return {"changed": changed, "functions": self._functions.describe()}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        """Give the optimizers and the schedulers their saved numbers of groups."""
        for name, optimizer in self._optimizers.items():
            changed = saved["changed"].get(name)
            if changed is None:  # A repeated hook may have added a group too early.
                _assign(optimizer, self._initial[name])
            # Otherwise the script was edited, which the optimizer's own load reports.
            elif changed["initial_sizes"] == _sizes(self._initial[name]):
                restore_groups(name, optimizer, changed["groups"], self._names())
            self._checked[name] = _groups(optimizer)
        self._functions.restore(saved["functions"])

    def _names(self) -> dict[torch.Tensor, str]:
        values = dict(self._values())
        for item in list(values.values()):
            if isinstance(item, HeldModules):
                values |= item.modules()
        return parameter_names(values)


class ScheduleFunctions:
    """The ``lr_lambdas`` of some schedulers, as positions among those that each process creates."""

    def __init__(self, schedulers: Iterable[object]) -> None:
        self._schedulers = list(_with_functions(schedulers))
        self._known = [list(scheduler.lr_lambdas) for scheduler in self._schedulers]

    def accept(self, *, added: bool) -> None:
        """Adopt the functions that a setup has replaced, and optionally those it has ``added``."""
        for scheduler, known in zip(self._schedulers, self._known, strict=True):
            known[:] = scheduler.lr_lambdas if added else scheduler.lr_lambdas[: len(known)]

    def describe(self) -> list[list[int | None]]:
        """Return the position of each function, or None for an unknown one."""
        return [
            [_position(function, own, known) for own, function in enumerate(scheduler.lr_lambdas)]
            for scheduler, known in zip(self._schedulers, self._known, strict=True)
        ]

    def check(self) -> None:
        """Raise ``UsageError`` for a function that a new process would not have."""
        for positions in self.describe():
            if None in positions:
                raise UsageError(
                    f"lr_lambdas[{positions.index(None)}] of the scheduler is a function that was "
                    "created during the training, so a resume could not restore it",
                    hint="reuse one of the scheduler's functions, as in "
                    "lr_lambdas.append(lr_lambdas[0]); or create the scheduler with all parameter "
                    "groups, which may contain frozen parameters",
                )

    def restore(self, described: Sequence[Sequence[int | None]]) -> None:
        """Give the schedulers the functions from `describe`. An unknown one stays in place."""
        # An edited script may have other schedulers, which their own loads report.
        for scheduler, known, positions in zip(
            self._schedulers, self._known, described, strict=False
        ):
            functions = []
            for own, position in enumerate(positions):
                if position is not None and position < len(known):
                    functions.append(known[position])
                elif own < len(scheduler.lr_lambdas):
                    functions.append(scheduler.lr_lambdas[own])
                else:
                    raise StateError(
                        f"the saved scheduler has a function for parameter group {own}, which "
                        "this process has not created",
                        hint="create the scheduler with all of its functions before the training",
                    )
            scheduler.lr_lambdas[:] = functions


def _with_functions(schedulers: Iterable[Any]) -> Iterator[Any]:
    """Yield the schedulers with ``lr_lambdas``, including those inside a ``SequentialLR``."""
    for scheduler in schedulers:
        if isinstance(scheduler, LRScheduler):
            if isinstance(getattr(scheduler, "lr_lambdas", None), list):
                yield scheduler
            for value in vars(scheduler).values():
                if isinstance(value, list | tuple):
                    yield from _with_functions(value)


def _position(function: object, own: int, known: list[object]) -> int | None:
    if known[own : own + 1] == [function]:  # A setup may replace equal functions differently.
        return own
    return known.index(function) if function in known else None


def restore_groups(
    name: str, optimizer: Optimizer, saved: list[list[str]], names: Mapping[torch.Tensor, str]
) -> None:
    """Give an optimizer the groups with the ``saved`` names. Its own load sets their options."""
    parameters = {path: parameter for parameter, path in names.items()}
    current = _groups(optimizer)
    groups = []
    for number, members in enumerate(saved):
        if number < len(current) and [names.get(each, "") for each in current[number]] == members:
            groups.append(current[number])  # It may contain tensors without a name.
        elif missing := set(members) - parameters.keys():
            tensor = min(missing) or "a tensor that is no longer in any module"
            raise StateError(
                f"in the saved state, {name} updates {tensor}, which this worker does not have"
            )
        else:
            groups.append([parameters[member] for member in members])
    _assign(optimizer, groups)


def _assign(optimizer: Optimizer, groups: _Groups) -> None:
    if _are_same(_groups(optimizer), groups):
        return
    del optimizer.param_groups[len(groups) :]
    for number, members in enumerate(groups):
        if number < len(optimizer.param_groups):
            optimizer.param_groups[number]["params"] = list(members)
        elif "param_names" in optimizer.param_groups[0]:  # Then each group must have names.
            optimizer.add_param_group({"params": [("", member) for member in members]})
        else:
            optimizer.add_param_group({"params": list(members)})


def repeating_additions() -> AbstractContextManager[None]:
    """Let ``add_param_group`` omit the parameters that a restore has already added.

    This is for the hooks that a Trainer repeats. The class is changed, because the wrappers of
    some frameworks call its method with themselves as the optimizer.
    """
    original = Optimizer.add_param_group

    def add_param_group(self: Optimizer, param_group: dict[str, Any]) -> None:
        given = param_group["params"]
        given = [given] if isinstance(given, torch.Tensor) else list(given)
        present = set(parameters_of(self))
        param_group["params"] = [
            each for each in given if (each[1] if isinstance(each, tuple) else each) not in present
        ]
        if param_group["params"] or not given:
            original(self, param_group)

    return assigned(Optimizer, "add_param_group", add_param_group)


def _groups(optimizer: Optimizer) -> _Groups:
    return [list(group["params"]) for group in optimizer.param_groups]


def _sizes(groups: _Groups) -> list[int]:
    return [len(group) for group in groups]


def _are_same(first: _Groups, second: _Groups) -> bool:
    return [list(map(id, group)) for group in first] == [list(map(id, group)) for group in second]
