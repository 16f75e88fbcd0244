"""Checks that a restarted script gives each training the settings with which it was saved.

A restore would silently undo an edited learning rate. A hyperparameter search may draw other values
after a restart, and would attribute the restored weights to them. See docs/design/state.md.
"""

from __future__ import annotations

import argparse
import dataclasses
import gc
import math
import numbers
import re
import weakref
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from reknit._utils.errors import CONTINUE_HINT, UsageError
from reknit.worker.process.object_walker import walk
from reknit.worker.state.items.frameworks import unwrap_optimizer
from reknit.worker.state.items.items import Items
from reknit.worker.state.items.optimizers import read_hyperparameters

LIMIT = "limit"
"""The name for the steps or epochs of a training, which a user may raise to extend it."""

# A larger number or any other string may be a time, an ID or a path, which can differ at each
# start, or a secret.
_MAX_NUMBER = 10**6
_WORD = re.compile("[A-Za-z_]{1,24}")
# These options select a kernel, so a script may derive them from its hardware.
_KERNEL_OPTIONS = "foreach", "fused", "capturable"
_MAX_DEPTH = 5
_MAX_ELEMENTS = 256
RATE_GUIDE = 'see "Change the learning rate" in docs/how-to/change-a-run.md'

# A training may change a rate, which a restart that skips that training would not repeat.
_initial_dropout: weakref.WeakKeyDictionary[nn.Dropout, float] = weakref.WeakKeyDictionary()


def read_settings(items: Items, further: Mapping[str, Any]) -> dict[str, str]:
    """Return formatted values by name, as in ``{"optimizer.lr": "0.1"}``."""
    settings = _read_options(items, in_training=False)
    for name, item in items.values.items():
        if isinstance(item, nn.Module):
            layers = [layer for layer in item.modules() if isinstance(layer, nn.Dropout)]
            rates = {_initial_dropout.setdefault(layer, layer.p) for layer in layers}
            settings.update(_flatten(f"{name}.dropout", sorted(rates)))
    for name, limit in further.get(LIMIT, {}).items():
        if limit is not None:  # Unlike other settings, a limit may be large.
            settings[f"{LIMIT}.{name}"] = f"{limit:.15g}"
    return settings | dict(_flatten("", further))


def _read_options(items: Items, *, in_training: bool) -> dict[str, str]:
    """Return the settings of the optimizers and schedulers, which a restore overwrites."""
    settings = {}
    for name, item in items.values.items():
        hyperparameters = read_hyperparameters(item, in_training=in_training)
        for option, (default, *by_group) in hyperparameters.items():
            if option in _KERNEL_OPTIONS:
                continue
            # An optimizer uses only the values of its groups, and a restore keeps its defaults.
            settings[f"{name}.{option}"] = str(by_group[0] if in_training and by_group else default)
            for number, value in enumerate(by_group):
                settings[f"{name}.param_groups[{number}].{option}"] = str(value)
        if isinstance(item, LRScheduler):
            settings.update(_read_schedule(name, item, in_training=in_training))
    return settings


def _read_schedule(name: str, scheduler: LRScheduler, *, in_training: bool) -> dict[str, str]:
    """Return the options of a scheduler, and of those that it chains."""
    settings = {}
    has_options = in_training or getattr(scheduler, "last_epoch", 1) in (-1, 0)
    for key, value in vars(scheduler).items():
        if key.endswith("milestones") and isinstance(value, Counter | list):
            if has_options:
                settings[f"{name}.milestones"] = str(list(value))
        elif isinstance(value, list | tuple) and value and isinstance(value[0], LRScheduler):
            for number, member in enumerate(value):
                settings |= _read_schedule(f"{name}[{number}]", member, in_training=in_training)
        # The other lists hold the rates, which the optimizer's options already cover.
        elif has_options and type(value) is not list:
            settings.update(_flatten(f"{name}.{key}", value, _MAX_DEPTH - 1))
    return settings


class Edit(NamedTuple):
    """A setting that differs from its saved value."""

    name: str
    saved: str
    value: str

    def describe(self, training: int) -> str:
        """Return the difference as a clause."""
        return (
            f"training {training} was saved with {self.name} = {self.saved}, but the script now "
            f"starts it with {self.value}"
        )

    def is_applied(self, restored: str, current: str) -> bool:
        """Return whether a step that has left the value ``current`` has used the new value."""
        if current == self.value:
            return True
        # A schedule such as `group["lr"] = rate * decay(step)` jumps by about the edit's factor.
        with suppress(ValueError, ZeroDivisionError):
            jump = math.log(float(current) / float(restored))
            return abs(jump - math.log(float(self.value) / float(self.saved))) < abs(jump)
        return False


def find_edits(saved: Mapping[str, str], current: Mapping[str, str]) -> list[Edit]:
    """Return the differences between two results of :func:`read_settings`."""
    return [
        Edit(name, saved[name], value)
        for name, value in current.items()
        if saved.get(name, value) != value
    ]


class EditWatch:
    """Finds the edits that a resumed training does not follow. Create it after the restore.

    The script may apply a new value in its loop, so only the first step reveals the outcome.
    """

    def __init__(self, edits: list[Edit], items: Items) -> None:
        self.edits = edits
        self._items = items
        self._restored = _read_options(items, in_training=True) if edits else {}

    def ignored(self) -> list[Edit]:
        """Return the edits that the restore has undone, and that the script has not applied."""
        return [edit for edit in self.unapplied() if edit.name in self._restored]

    def unapplied(self) -> list[Edit]:
        """Return the edits that the script has not applied to the restored state."""
        current = _read_options(self._items, in_training=True) if self.edits else {}
        applied = [
            edit
            for edit in self.edits
            if edit.name in self._restored.keys() & current
            if edit.is_applied(self._restored[edit.name], current[edit.name])
        ]
        # One edit has several names, such as `args.learning_rate` and the `lr` of each group.
        options = {edit.name.rpartition(".")[2] for edit in applied}
        values = {(edit.saved, edit.value) for edit in applied}
        return [
            edit
            for edit in self.edits
            if edit.name.rpartition(".")[2] not in options
            if edit.name in self._restored or (edit.saved, edit.value) not in values
        ]


def describe_ignored(edit: Edit, training: int = 1) -> tuple[str, str]:
    """Return the message and the hint for an edit that the restore has undone."""
    hint = (
        f"to keep {edit.saved}, restore it, or add `--on-resume-mismatch alert` to `reknit run`; "
        f"to use {edit.value}, set it inside the loop ({RATE_GUIDE}), or start a new run with "
        "--resume never"
    )
    return f"{edit.describe(training)}, which the restored state has overwritten", hint


def undeclared_scheduler(items: Items) -> UsageError | None:
    """Return the error for an optimizer that has schedulers, none of which is declared."""
    values = items.values
    # An item that holds a scheduler, such as a custom trainer, is expected to save it.
    held = walk(values, _MAX_DEPTH, lambda value: not isinstance(value, Tensor | nn.Module))
    declared = [value for _, _, value in held if issubclass(type(value), LRScheduler)]
    scheduled = [unwrap_optimizer(getattr(one, "optimizer", None)) for one in declared]
    for name, item in values.items():
        if not isinstance(item, Optimizer) or unwrap_optimizer(item) in scheduled:
            continue
        # Only the references reveal a scheduler. `ReduceLROnPlateau` adds no `initial_lr` to the
        # groups, and a schedule that the script computes from its step may add one.
        referrers = gc.get_referrers(item, unwrap_optimizer(item))
        if attributes := [one for one in referrers if type(one) is dict and "last_epoch" in one]:
            referrers += gc.get_referrers(*attributes)
        for referrer in referrers:
            if issubclass(type(referrer), LRScheduler):
                return UsageError(
                    f"the {type(referrer).__name__} of {name} is not declared in the State, so its "
                    "schedule would start again after a restart",
                    hint=f"declare it, as in State(..., scheduler=scheduler); {CONTINUE_HINT}",
                )
    return None


def _flatten(name: str, value: Any, depth: int = _MAX_DEPTH) -> Iterator[tuple[str, str]]:
    """Yield the numbers and words in a configuration, formatted and with their paths."""
    if isinstance(value, argparse.Namespace) or dataclasses.is_dataclass(type(value)):
        value = getattr(value, "__dict__", {})

    if isinstance(value, numbers.Real):
        if abs(float(value)) < _MAX_NUMBER:
            yield name, f"{float(value):.6g}"
    elif isinstance(value, str):
        if _WORD.fullmatch(value):
            yield name, value
    elif depth and isinstance(value, Mapping | list | tuple) and len(value) <= _MAX_ELEMENTS:
        with suppress(Exception):  # OmegaConf raises for a missing value.
            for key, member in value.items() if isinstance(value, Mapping) else enumerate(value):
                yield from _flatten(f"{name}.{key}".removeprefix("."), member, depth - 1)
