"""Checks that a restarted script gives each training the settings with which it was saved.

A hyperparameter search may draw other values after a restart, and would attribute the restored
weights to them. See "Several trainings" in docs/design/state.md.
"""

from __future__ import annotations

import argparse
import dataclasses
import enum
import functools
import inspect
import numbers
import os
import re
import weakref
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Literal, NamedTuple

from torch import nn
from torch.optim.lr_scheduler import LRScheduler

from reknit._utils.errors import StateError
from reknit._utils.formatting import format_names
from reknit.worker.state.group import Group
from reknit.worker.state.items.frameworks import unwrap_optimizer
from reknit.worker.state.items.items import Items
from reknit.worker.state.items.optimizers import format_number, read_hyperparameters

from .resume_check import ResumeCheck
from .step_digests import of_value

Settings = dict[str, str]
"""Formatted values by name, as in ``{"optimizer.lr": "0.1", "Dropout.p": "0.1, 0.5"}``."""

Origin = Literal["script", "search", "tuner"]
"""What has chosen the settings, as far as a framework reveals it."""

LIMIT = "limit"
"""The name for the steps or epochs of a training, which a user may raise to extend it."""

HPARAMS = "hparams"
"""The name for the values that a script records, although they need not affect a training."""

# A larger number or any other string may be a time, an ID or a path, which can differ at each
# start. It is saved as a digest, because it may also be a secret.
_MAX_NUMBER = 10**6
_WORD = re.compile("[A-Za-z_]{1,24}")
_DIGEST = "#"
_MAX_DEPTH = 5
_MAX_ELEMENTS = 16
_SEARCH_HINT = (
    "a search must draw the same values at each start, so seed its sampler, as in "
    "optuna.samplers.TPESampler(seed=0), keep its study only in memory, and start it again with "
    '--resume never; see "Run a hyperparameter search" in docs/how-to/state-recipes.md'
)


class SavedSettings(NamedTuple):
    """The settings of a saved training, and what else is known about its resume."""

    values: Settings
    is_skipped: bool
    has_ended: bool
    is_resized: bool
    is_planned: bool  # Whether the state was saved for a stop or a restart, unlike a failure.
    is_edited: bool  # Whether the code or the command line has changed.


class SettingsCheck:
    """Compares the settings of rank 0 with the saved ones, before a restore overwrites them.

    A skipped training must have its saved settings. The training that resumes may have been edited
    on purpose, so a difference there stops the job only if it points to a search.

    Attributes:
        current: The settings with which this process has started the current training.
    """

    def __init__(self, group: Group, resume_check: ResumeCheck) -> None:
        self._group = group
        self._resume_check = resume_check
        self.current: Settings = {}
        self._number = 0
        self._saved: SavedSettings | None = None
        self._unexplained: str | None = None  # A difference in the training that has resumed.
        # Training may change an attribute, which a restart that skips it would not repeat.
        self._first_seen: weakref.WeakKeyDictionary[Any, Settings] = weakref.WeakKeyDictionary()

    def start_training(self, number: int, saved: SavedSettings | None) -> None:
        """Continue with the next training, unless that reveals a search. This is collective."""
        previous, unexplained = self._saved, self._unexplained
        self.current = {}
        self._number = number
        self._saved = saved
        self._unexplained = None
        if previous and (difference := self._group.first(unexplained, str)):
            raise StateError(
                f"{difference}, and a further training starts, as in a search that would attribute "
                "the result to the wrong settings; no state was lost",
                hint=f"if the change is deliberate, repeat the command; otherwise, {_SEARCH_HINT}",
            )

    def check(
        self, items: Items, further: Mapping[str, Any], origin: Origin, schedulers: Iterable[Any]
    ) -> None:
        """Add the settings that have become known, and compare them. This is collective.

        Raises:
            StateError: On all ranks, if the script would receive the result of other settings.
        """
        error = None
        if self._group.rank == 0:
            settings = self._read(items, schedulers) | dict(_flatten("", further))
            new = {name: value for name, value in settings.items() if name not in self.current}
            self.current |= new
            if self._saved:
                error = self._compare(self._saved, new, origin, items)
        if self._saved and (error := self._group.first(error, str)):
            raise StateError(
                f"{error}, so its result would be attributed to the wrong settings; no state was "
                "lost",
                hint=f"if you have edited the value, restore it; {_SEARCH_HINT}",
            )

    def edit_applied(self) -> None:
        """Record that the script itself applies a changed value, which is thus deliberate."""
        self._unexplained = None

    def _compare(
        self, saved: SavedSettings, settings: Settings, origin: Origin, items: Items
    ) -> str | None:
        """Return a difference that must stop the job, and report any other."""
        labels = []
        doubts = []
        for name, now in settings.items():
            before = saved.values.get(name, now)
            if before == now:
                continue
            if _DIGEST in before + now:
                labels.append(name)
                continue
            difference = (
                f"training {self._number} was saved with {name} = {before}, but the script now "
                f"starts it with {now}"
            )
            response = self._respond(saved, name.partition(".")[0], origin, items)
            if response == "stop":
                return difference
            if response == "doubt":
                doubts.append(difference)

        if labels and saved.is_skipped:
            self._group.report(
                f"training {self._number} was saved with another {format_names(labels, 3)}; reknit "
                "assumes that such a value is a name or a time, and not a hyperparameter"
            )
        if doubts:
            self._resume_check.note_caveat(doubts[0])
            if saved.is_skipped:
                self._group.report(f"warning: {doubts[0]}; it keeps its saved result")
            else:
                self._unexplained = doubts[0]
        return None

    def _respond(
        self, saved: SavedSettings, owner: str, origin: Origin, items: Items
    ) -> Literal["stop", "doubt", "accept"]:
        """Decide on a difference. docs/how-to/state-recipes.md has these rules as a table."""
        if origin == "search":
            return "stop"
        # A script may scale its settings with the world size, and a tuner measures them again.
        may_differ = saved.is_resized or origin == "tuner"
        if saved.is_skipped:
            # The recorded values may include those of other trainings, which the user can edit.
            return "doubt" if may_differ or (saved.is_edited and owner == HPARAMS) else "stop"
        if may_differ or (saved.is_edited and not saved.has_ended):
            return "accept"
        has_failed = int(os.getenv("TORCHELASTIC_RESTART_COUNT", "0")) and not saved.is_planned
        if has_failed and not saved.is_edited:
            # A script with one training may record a value that depends on the process.
            return "stop" if self._number > 1 or owner in items.hyperparameters else "doubt"
        return "accept" if owner == LIMIT else "doubt"

    def _read(self, items: Items, schedulers: Iterable[Any]) -> Settings:
        """Return the settings of the optimizers, and those of each class of layer or scheduler."""
        settings = {}
        parts = list(schedulers)
        for name, item in items.values.items():
            for option, (default, *by_group) in read_hyperparameters(item).items():
                settings[f"{name}.class"] = type(unwrap_optimizer(item)).__name__
                settings[f"{name}.{option}"] = str(default)
                for number, value in enumerate(by_group):
                    settings[f"{name}.param_groups[{number}].{option}"] = str(value)
            if isinstance(item, nn.Module):
                parts += item.modules()
            elif isinstance(item, LRScheduler):
                parts.append(item)

        by_class: dict[str, set[str]] = {}
        for part in parts:
            with suppress(TypeError):  # A custom scheduler may be unhashable.
                if part not in self._first_seen:
                    self._first_seen[part] = _arguments(part)
                for name, value in self._first_seen[part].items():
                    by_class.setdefault(name, set()).add(value)
        return settings | {name: ", ".join(sorted(values)) for name, values in by_class.items()}


def _arguments(part: object) -> Settings:
    """Return the numbers that a layer or a scheduler stores under the names of its arguments."""
    kind: Any = type(part)
    values = {name: vars(part).get(name) for name in _argument_names(kind)}
    stored = {name: value for name, value in values.items() if isinstance(value, int | float)}
    arguments = dict(_flatten(kind.__name__, stored))
    if kind.__module__ == nn.ReLU.__module__:
        arguments["activation"] = kind.__name__
    # A composed scheduler holds further ones, such as that of a warmup.
    for members in vars(part).values() if isinstance(part, LRScheduler) else ():
        for member in members if isinstance(members, list | tuple) else ():
            if isinstance(member, LRScheduler):
                arguments |= _arguments(member)
    return arguments


@functools.lru_cache(maxsize=1024)
def _argument_names(kind: Any) -> list[str]:
    with suppress(ValueError):  # The constructor of an extension has no signature.
        return sorted(inspect.signature(kind.__init__).parameters.keys() - {"last_epoch"})
    return []


def _flatten(name: str, value: Any, depth: int = _MAX_DEPTH) -> Iterator[tuple[str, str]]:
    """Yield the numbers and strings in a configuration, formatted and with their paths."""
    if isinstance(value, enum.Enum):
        value = value.name
    if isinstance(value, argparse.Namespace) or dataclasses.is_dataclass(type(value)):
        value = getattr(value, "__dict__", {})

    if isinstance(value, numbers.Real):
        is_small = abs(float(value)) < _MAX_NUMBER
        yield name, str(format_number(value)) if is_small else f"{_DIGEST}{of_value(value)}"
    elif isinstance(value, str):
        yield name, value if _WORD.fullmatch(value) else f"{_DIGEST}{of_value(value)}"
    elif depth:
        members: list[tuple[Any, Any]] = []
        with suppress(Exception):  # OmegaConf raises for a missing value.
            if isinstance(value, Mapping) and len(value) <= _MAX_ELEMENTS**2:
                members = list(value.items())
            elif isinstance(value, Sequence) and len(value) <= _MAX_ELEMENTS:
                members = list(enumerate(value))
        for key, member in members:
            yield from _flatten(f"{name}.{key}".removeprefix("."), member, depth - 1)
