"""Checks the settings of `reknit run` against the mode of the job. All functions are pure.

A flag belongs to one command, so a flag of the other mode is an error. Jobs of both modes can share
environment variables and config files, so their values are dropped with a warning. In both cases,
the code that reads a setting never receives a value that was meant for the other mode.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from typing import Any

from reknit._utils.errors import UsageError

from .settings import Settings, field_of, flag_of, modes_of
from .value_types import split_list


@dataclasses.dataclass(frozen=True, slots=True)
class _Mismatch:
    """A setting, or a part of its value, that only the other mode uses."""

    name: str
    value: Any
    # The items of the value that need the other mode, unless the whole setting does.
    items: tuple[str, ...] = ()

    def describe(self, setting: str) -> str:
        return f"{setting} {','.join(self.items)}" if self.items else setting

    def as_flag(self) -> str:
        flag = flag_of(self.name)
        if self.value is False:
            flag = f"--no-{flag.removeprefix('--')}"
        return self.describe(flag)

    def remove_from(self, settings: Settings) -> Settings:
        """Return the settings without these items, or with the default if nothing remains."""
        if self.items:
            remaining = [item for item in split_list(self.value) if item not in self.items]
            if remaining:
                source = settings.sources[self.name]
                return settings.with_value(self.name, ",".join(remaining), source)
        return settings.with_value(self.name, field_of(self.name).default, "default")


def restrict_to_mode(settings: Settings) -> tuple[Settings, list[str]]:
    """Drop the values that only the other mode uses, and return the settings and the warnings.

    Raises:
        UsageError: If a command-line flag applies only to the other mode.
    """
    other = "restart" if settings.mode == "ring" else "ring"
    mismatches = list(_find_mismatches(settings))
    flags = [mismatch.as_flag() for mismatch in mismatches if settings.is_from_flag(mismatch.name)]
    if flags:
        listed = ", ".join(flags)
        raise UsageError(
            f"{listed} can be used only in {other} mode, but this job runs in {settings.mode} mode",
            hint=f"remove {listed}, or {_how_to_switch_modes(settings)}",
        )

    warnings = []
    for mismatch in mismatches:
        source = settings.sources[mismatch.name]
        warnings.append(
            f"ignoring {mismatch.describe(mismatch.name)} (from {source}), which only {other} "
            "mode uses"
        )
        settings = mismatch.remove_from(settings)
    return settings, warnings


def _find_mismatches(settings: Settings) -> Iterator[_Mismatch]:
    for name, value, _source, _doc in settings.items():
        if not settings.given(name):
            continue
        if settings.mode not in modes_of(name):
            yield _Mismatch(name, value)
        elif value_modes := field_of(name).metadata["value_modes"]:
            keys = {key for key, modes in value_modes.items() if settings.mode not in modes}
            items = tuple(item for item in split_list(value) if item.partition("=")[0] in keys)
            if items:
                yield _Mismatch(name, value, items)


def _how_to_switch_modes(settings: Settings) -> str:
    if settings.mode == "restart":
        return "add --ring if the script is written for ring mode"
    if settings.is_from_flag("ring"):
        return "remove --ring"
    return f"add --no-ring to override the {settings.sources['ring']}"
