"""Implements ``--new-hyperparameters``, which gives a restored optimizer the script's options.

A schedule is run again from its start to its saved position, so that the next step has the rate of
a training that has had the new options from the beginning. Where the rate depends on more than that
position, as under ``ReduceLROnPlateau`` or without a scheduler, it changes in proportion.
"""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Mapping
from typing import Any

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR, LRScheduler

from reknit._utils.errors import UsageError
from reknit.worker.state.items.items import Items
from reknit.worker.state.items.optimizers import SCHEDULE_OPTIONS, format_option, torch_optimizer
from reknit.worker.state.items.schedulers import Schedulers, copy_containers, members

from .settings import Edit, find_edits

# These options determine which tensors the optimizer's state has.
_STRUCTURAL_OPTIONS = "amsgrad", "centered"


class ScriptValues:
    """The options with which the script has created its optimizers. Create it before a restore."""

    def __init__(self, items: Items, schedulers: Schedulers) -> None:
        self._optimizers = [
            _OptimizerValues(name, optimizer, schedulers.of(optimizer))
            for name, item in items.values.items()
            if (optimizer := torch_optimizer(item)) and hasattr(optimizer, "param_groups")
        ]

    def apply(
        self, saved: Mapping[str, str], current: Mapping[str, str]
    ) -> tuple[list[Edit], list[str]]:
        """Apply the differences between two results of ``read_settings`` to the restored objects.

        Returns:
            The edits that were applied, and a message for each changed optimizer.

        Raises:
            UsageError: If an edit cannot be applied.
        """
        edits = find_edits(saved, current)
        applied: list[Edit] = []
        messages = []
        for optimizer in self._optimizers:
            own = [edit for edit in edits if optimizer.owns(edit) and edit not in applied]
            if own:
                messages.append(optimizer.apply(own, saved))
                applied += own
        return applied, messages


class _OptimizerValues:
    """Copies of the options of one optimizer's groups, and of the attributes of its schedulers."""

    def __init__(self, name: str, optimizer: Any, schedulers: Mapping[str, Any]) -> None:
        self._name = name
        self._optimizer: Optimizer = optimizer
        self._schedulers = schedulers
        self._groups = [
            {option: copy_containers(group[option]) for option in group if option != "params"}
            for group in optimizer.param_groups
        ]
        self._attributes = [
            (part, copy_containers(vars(part)))
            for scheduler in schedulers.values()
            for part in _parts(scheduler)
        ]
        self._starts = {name: _position(scheduler) for name, scheduler in schedulers.items()}

    def owns(self, edit: Edit) -> bool:
        """Return whether an edit concerns this optimizer or one of its schedulers."""
        return self._scheduler_of(edit) is not None or edit.name.startswith(f"{self._name}.")

    def _scheduler_of(self, edit: Edit) -> str | None:
        for name in self._schedulers:
            if edit.name.startswith((f"{name}.", f"{name}[")):
                return name
        return None

    def apply(self, edits: list[Edit], saved: Mapping[str, str]) -> str:
        """Apply some edits, and describe the result."""
        groups = self._optimizer.param_groups
        if len(groups) != len(self._groups):
            raise _cannot_apply(edits[0], "the training has changed the parameter groups")
        of_schedulers = [edit for edit in edits if self._scheduler_of(edit)]
        changes_schedule = bool(of_schedulers)
        rates: dict[int, Edit] = {}
        for number, (group, initial) in enumerate(zip(groups, self._groups, strict=True)):
            for option, edit in self._edits_of_group(number, edits, saved).items():
                if option in _STRUCTURAL_OPTIONS:
                    raise _cannot_apply(edit, "the optimizer's saved state depends on that option")
                changes_schedule |= option in SCHEDULE_OPTIONS
                if option == "lr":
                    rates[number] = edit
                else:
                    _assign(group, option, initial[option])

        if (rates or changes_schedule) and not self._repeat_schedule(edits[0]):
            for number, edit in rates.items():
                self._scale_rate(number, edit)
            for edit in of_schedulers:
                self._assign_attribute(edit)
        return (
            f"changed {edits[0].name} from {edits[0].saved} to {edits[0].value}; {self._name} "
            f"continues with the learning rate {format_option(groups[0].get('lr'))}"
        )

    def _edits_of_group(
        self, number: int, edits: list[Edit], saved: Mapping[str, str]
    ) -> dict[str, Edit]:
        by_name = {edit.name: edit for edit in edits}
        initial = self._groups[number]
        found = {}
        for option in initial:
            name = f"{self._name}.param_groups[{number}].{option}"
            # The settings have only the defaults of an optimizer that has started with a state.
            default = None if name in saved else by_name.get(f"{self._name}.{option}")
            value = initial.get("initial_lr", initial["lr"]) if option == "lr" else initial[option]
            if name in by_name:
                found[option] = by_name[name]
            elif default and default.value == format_option(value):
                found[option] = default
        return found

    def _repeat_schedule(self, edit: Edit) -> bool:
        """Run the script's schedule up to the saved position, and return whether that was possible.

        It is not with several schedulers, because the order of their steps is unknown.
        """
        for scheduler in self._schedulers.values():
            if not isinstance(scheduler, LRScheduler):
                raise _cannot_apply(edit, f"the {type(scheduler).__name__} is not an LRScheduler")
        if len(self._schedulers) != 1:
            return False
        ((name, scheduler),) = self._schedulers.items()
        start, end = self._starts[name], _position(scheduler)
        if start is None or end is None or end < start or _needs_metric(scheduler):
            return False

        for part, attributes in self._attributes:
            vars(part).update(copy_containers(attributes))
        for group, initial in zip(self._optimizer.param_groups, self._groups, strict=True):
            for option in initial.keys() & {"lr", "initial_lr", *SCHEDULE_OPTIONS}:
                _assign(group, option, initial[option])
        # The rate of plain functions follows from the position, so only the last step is needed.
        if type(scheduler) is LambdaLR and len(self._attributes) == 1 and end > start:
            scheduler.last_epoch = start = end - 1
        with warnings.catch_warnings(action="ignore"):  # The optimizer has not stepped yet.
            for _ in range(start, end):
                scheduler.step()
        return True

    def _scale_rate(self, number: int, edit: Edit) -> None:
        group, initial = self._optimizer.param_groups[number], self._groups[number]
        new = initial.get("initial_lr", initial["lr"])
        # The settings have only six digits.
        is_unchanged = format_option(group["lr"]) == edit.saved
        old = float(group.get("initial_lr", group["lr"] if is_unchanged else edit.saved))
        _assign(group, "lr", new * (float(group["lr"]) / old) if old else new)
        if "initial_lr" in group:
            _assign(group, "initial_lr", new)
        for part, attributes in self._attributes:
            if "base_lrs" in attributes:
                part.base_lrs[number] = copy_containers(attributes["base_lrs"][number])

    def _assign_attribute(self, edit: Edit) -> None:
        name = self._scheduler_of(edit)
        assert name is not None
        scheduler = self._schedulers[name]
        attribute = edit.name.removeprefix(f"{name}.").partition(".")[0]
        initial = next(values for part, values in self._attributes if part is scheduler)
        if attribute not in initial or attribute == "mode":  # The best metric depends on `mode`.
            raise _cannot_apply(edit, "the schedule so far cannot be repeated with that value")
        setattr(scheduler, attribute, copy_containers(initial[attribute]))


def _parts(scheduler: Any) -> list[Any]:
    """Return a scheduler, its members, and those of their functions that have attributes."""
    parts = [scheduler, *members(scheduler)]
    functions = [function for part in parts for function in getattr(part, "lr_lambdas", ())]
    return parts + [function for function in functions if getattr(function, "__dict__", None)]


def _position(scheduler: Any) -> int | None:
    """Return the number of a scheduler's steps. Only its members count for ``ChainedScheduler``."""
    for part in (scheduler, *members(scheduler)):
        if isinstance(position := getattr(part, "last_epoch", None), int):
            return position
    return None


def _needs_metric(scheduler: LRScheduler) -> bool:
    try:
        inspect.signature(scheduler.step).bind()
    except TypeError:
        return True
    return False


def _assign(group: dict[str, Any], option: str, value: Any) -> None:
    if isinstance(group.get(option), Tensor):  # A CUDA graph may have captured its address.
        group[option].fill_(float(value))
    else:
        group[option] = copy_containers(value)


def _cannot_apply(edit: Edit, reason: str) -> UsageError:
    return UsageError(
        f"--new-hyperparameters cannot change {edit.name} from {edit.saved} to {edit.value}, "
        f"because {reason}; no state was lost",
        hint="restore that value, or remove the flag and set the value inside the loop, or start a "
        "new run with --resume never",
    )
