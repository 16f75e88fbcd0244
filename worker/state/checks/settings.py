"""Checks that a restarted script gives each training the settings with which it was saved.

A restore would silently undo an edited learning rate. A hyperparameter search may draw other values
after a restart, and would attribute the restored weights to them. See docs/design/state.md.
"""

from __future__ import annotations

import argparse
import dataclasses
import math
import numbers
import re
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from torch import nn
from torch.optim.lr_scheduler import LRScheduler

from reknit.worker.state.items.items import Items
from reknit.worker.state.items.optimizers import read_hyperparameters, torch_optimizer
from reknit.worker.state.items.schedulers import Schedulers

LIMIT = "limit"
"""The name for the steps or epochs of a training, which a user may raise to extend it."""

# A larger number or any other string may be a time, an ID or a path, which can differ at each
# start, or a secret.
_MAX_NUMBER = 10**6
_WORD = re.compile("[A-Za-z_]{1,24}")
# These options select a kernel, so a script may derive them from its hardware.
_KERNEL_OPTIONS = "foreach", "fused", "capturable"
# A scheduler's lists of rates, which the optimizer's options already cover.
_RATES = "base_lrs", "_last_lr"
_TOLERANCE = 1e-4  # The settings have six digits.
_MAX_DEPTH = 5
_MAX_ELEMENTS = 256
RATE_GUIDE = 'see "Change the learning rate" in docs/how-to/change-a-run.md'

# A training may change a rate, which a restart that skips that training would not repeat.
_initial_dropout: weakref.WeakKeyDictionary[nn.Dropout, float] = weakref.WeakKeyDictionary()


def read_settings(
    items: Items, further: Mapping[str, Any], schedulers: Schedulers
) -> dict[str, str]:
    """Return formatted values by name, as in ``{"optimizer.lr": "0.1"}``."""
    settings = _read_options(items, schedulers, in_training=False)
    for name, item in items.values.items():
        if isinstance(item, nn.Module):
            layers = [layer for layer in item.modules() if isinstance(layer, nn.Dropout)]
            rates = {_initial_dropout.setdefault(layer, layer.p) for layer in layers}
            settings.update(_flatten(f"{name}.dropout", sorted(rates)))
    for name, limit in further.get(LIMIT, {}).items():
        if limit is not None:  # Unlike other settings, a limit may be large.
            settings[f"{LIMIT}.{name}"] = f"{limit:.15g}"
    return settings | dict(_flatten("", further))


def _read_options(items: Items, schedulers: Schedulers, *, in_training: bool) -> dict[str, str]:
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
    for name, scheduler in schedulers.named.items():
        if isinstance(scheduler, LRScheduler):
            settings.update(_read_schedule(name, scheduler, in_training=in_training))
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
        elif has_options and key == "lr_lambdas":  # A restore overwrites their attributes.
            attributes = [getattr(function, "__dict__", {}) for function in value]
            settings.update(_flatten(f"{name}.{key}", attributes, _MAX_DEPTH - 1))
        elif has_options and key not in _RATES:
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

    def __init__(self, edits: list[Edit], items: Items, schedulers: Schedulers) -> None:
        self.edits = edits
        self._items = items
        self._schedulers = schedulers
        self._accepted: list[Edit] = []
        self._restored = self._read()

    def _read(self) -> dict[str, str]:
        return _read_options(self._items, self._schedulers, in_training=True) if self.edits else {}

    def accept(self, edits: Iterable[Edit]) -> None:
        """Record that some edits have been applied before the step."""
        self._accepted += edits

    def accept_scaling(self, scale: Callable[[], object]) -> None:
        """Call a function, and accept the edits of rates by a factor that it applies to a group."""
        optimizers = map(torch_optimizer, self._items.values.values() if self.edits else ())
        groups = [group for each in optimizers for group in getattr(each, "param_groups", ())]
        rates = [(group, float(group["lr"])) for group in groups if group.get("lr")]
        scale()
        factors = {float(group["lr"]) / before for group, before in rates}
        for edit in self.edits:
            with suppress(ValueError, ZeroDivisionError):
                ratio = float(edit.value) / float(edit.saved)
                is_scaled = any(math.isclose(ratio, each, rel_tol=_TOLERANCE) for each in factors)
                if edit.name.endswith(".lr") and is_scaled:
                    self._accepted.append(edit)

    def pending(self) -> list[Edit]:
        """Return the edits that have not been accepted."""
        return [edit for edit in self.edits if edit not in self._accepted]

    def find_problem(self, training: int, *, is_deliberate: bool) -> tuple[str, str] | None:
        """After the step, return the message and the hint for an edit that must stop the job.

        That is one which the restore has undone, or any other unless it ``is_deliberate``.
        """
        unapplied = self._unapplied()
        for edit in unapplied:
            if edit.name in self._restored:
                hint = (
                    f"to use {edit.value}, add `--resume latest --new-hyperparameters` to `reknit "
                    f"run`; to keep {edit.saved}, restore it, or add `--on-resume-mismatch alert`; "
                    f"{RATE_GUIDE}"
                )
                return f"{edit.describe(training)}, which a resume does not apply", hint
        for edit in unapplied:
            if not is_deliberate and not _is_size(edit.name):
                hint = (
                    f"to keep {edit.saved}, restore it, or seed the search that has drawn it; to "
                    f"use {edit.value} from here on, add `--resume latest` to `reknit run`"
                )
                return f"{edit.describe(training)}, so its result would mix both values", hint
        return None

    def _unapplied(self) -> list[Edit]:
        """Return the edits that the script has not applied to the restored state."""
        current = self._read()
        applied = self._accepted + [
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


def _is_size(name: str) -> bool:
    """Return whether a setting is a length or a batch size, to which the loops adapt a resume."""
    return name.startswith(f"{LIMIT}.") or name.endswith("batch_size")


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
