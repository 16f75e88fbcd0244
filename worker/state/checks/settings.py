"""Checks that a restarted script gives each training the settings with which it was saved.

A hyperparameter search may draw other values after a restart, and would attribute the restored
weights to them. See "Several trainings" in docs/design/state.md.
"""

from __future__ import annotations

import argparse
import dataclasses
import numbers
import re
import weakref
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from torch import nn
from torch.optim.lr_scheduler import LRScheduler

from reknit._utils.errors import StateError
from reknit.worker.state.group import Group
from reknit.worker.state.items.items import Items
from reknit.worker.state.items.optimizers import read_hyperparameters

from .resume_check import ResumeCheck

LIMIT = "limit"
"""The name for the steps or epochs of a training, which a user may raise to extend it."""

# A larger number or any other string may be a time, an ID or a path, which can differ at each
# start, or a secret.
_MAX_NUMBER = 10**6
_WORD = re.compile("[A-Za-z_]{1,24}")
_MAX_DEPTH = 5
_MAX_ELEMENTS = 256
_GUIDE = 'see "Run a hyperparameter search" in docs/how-to/state-recipes.md'

# A training may change a rate, which a restart that skips that training would not repeat.
_initial_dropout: weakref.WeakKeyDictionary[nn.Dropout, float] = weakref.WeakKeyDictionary()


def read_settings(items: Items, further: Mapping[str, Any]) -> dict[str, str]:
    """Return formatted values by name, as in ``{"optimizer.lr": "0.1"}``."""
    settings = {}
    for name, item in items.values.items():
        for option, (default, *by_group) in read_hyperparameters(item).items():
            settings[f"{name}.{option}"] = str(default)
            for number, value in enumerate(by_group):
                settings[f"{name}.param_groups[{number}].{option}"] = str(value)
        if isinstance(item, LRScheduler) and getattr(item, "last_epoch", None) == 0:
            # The lists hold the rates, which the optimizer's options already cover.
            options = {key: value for key, value in vars(item).items() if type(value) is not list}
            settings.update(_flatten(name, options))
        if isinstance(item, nn.Module):
            layers = [layer for layer in item.modules() if isinstance(layer, nn.Dropout)]
            rates = {_initial_dropout.setdefault(layer, layer.p) for layer in layers}
            settings.update(_flatten(f"{name}.dropout", sorted(rates)))
    for name, limit in further.get(LIMIT, {}).items():
        if limit is not None:  # Unlike other settings, a limit may be large.
            settings[f"{LIMIT}.{name}"] = f"{limit:.15g}"
    return settings | dict(_flatten("", further))


def raised_limits(saved: Mapping[str, str], current: Mapping[str, str]) -> set[str]:
    """Return the names of the limits that have changed, but were not lowered. -1 is no limit."""
    return {
        name
        for name in saved.keys() & current.keys()
        if name.startswith(f"{LIMIT}.") and saved[name] != current[name]
        if not 0 <= float(current[name]) < float(saved[name])
    }


def check_settings(
    saved: Mapping[str, str],
    current: Mapping[str, str],
    group: Group,
    resume_check: ResumeCheck,
    *,
    training: int,
    must_match: bool,
) -> None:
    """Stop the job or warn if a setting differs. This is collective.

    Raises:
        StateError: On all ranks, if the settings ``must_match`` on rank 0 and do not.
    """
    differences = (
        f"training {training} was saved with {name} = {saved[name]}, but the "
        f"script now starts it with {value}"
        for name, value in current.items()
        if saved.get(name, value) != value
    )
    difference = next(differences, None)
    if error := group.first(difference if must_match else None, str):
        raise StateError(
            f"{error}, so its result would be attributed to the wrong settings; no state was lost",
            hint="if you have edited the value, restore it; a search must draw the same values at "
            "each start, so seed its sampler, as in optuna.samplers.TPESampler(seed=0), keep its "
            f"study only in memory, and start it again with --resume never; {_GUIDE}",
        )
    if difference:
        group.report_once(
            f"warning: {difference}; if a search has drawn that value, it will attribute the "
            f"result to the wrong settings; {_GUIDE}"
        )
        resume_check.note_caveat("a setting of the restored training has changed")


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
