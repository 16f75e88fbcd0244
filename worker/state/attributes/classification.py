"""Decides whether a changed attribute belongs to the training or to the process.

A value of the process must not be restored. For example, a tracker sets ``_initialized = True``
when it connects, and a new process with that flag would never connect. What distinguishes such a
value is when it changes, and what changes together with it.
"""

from __future__ import annotations

import collections
import datetime
import pathlib
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Literal, NamedTuple

from .descriptions import ABSENT, Describer, Place, is_unset, opaque_kind
from .watch import Change

Section = Literal["setup", "first report", "loading", "slots", "training"]
"""The code that has made some changes.

Each process repeats the *setup*, such as ``on_train_begin``. In the *first report* of a run, which
is its first log or the end of its first step, a callback may connect to a tracker. All workers of
a ring have the same changes from *loading* and from the *slots*.
"""

Kind = Literal["state", "setup", "clock", "flag", "resource", "closure", "cache"]
"""What the latest change of a place has made of it.

* ``setup``: state, unless it is 0 or 1 in both processes, as the index of a process is.
* ``clock``: the time of the change. It is restored only if the new process has none.
* ``flag``: a description of the process, which its setup would write again.
* ``resource``: an object such as a file, or a value that has changed together with one.
* ``closure``: a function without a name that has replaced another one. It cannot be restored.
* ``cache``: samples that a dataset has kept, or what a replay repeats. It is no longer watched.
"""

OF_PROCESS = frozenset(("flag", "resource", "cache"))

_LABELS = (bool, type(None), str, pathlib.PurePath)


class Circumstances(NamedTuple):
    """What is known about the code that has changed the places of a root.

    Attributes:
        may_swap: Whether the functions and modules that the code has assigned may be state.
        has_new_hooks: Returns whether the code has left a hook on a module or a parameter.
        clocks: The first and the last reading of each clock while the code ran.
    """

    section: Section
    is_data: bool
    may_swap: bool
    has_new_hooks: Callable[[], bool]
    clocks: Sequence[tuple[float, float]]


def classify(
    changes: Iterable[Change], circumstances: Circumstances, describer: Describer
) -> dict[Place, Kind]:
    """Return the kind of each changed place."""
    by_owner = collections.defaultdict(list)
    for change in changes:
        by_owner[change.address[0]].append(change)
    kinds: dict[Place, Kind] = {}
    for group in by_owner.values():
        kinds |= _classify_owner(group, circumstances, describer)
    return kinds


def _classify_owner(
    changes: list[Change], circumstances: Circumstances, describer: Describer
) -> dict[Place, Kind]:
    section = circumstances.section
    is_loading = circumstances.is_data and section == "loading"
    assigned = {change.place: change.new for change in changes if change.replaces_place}
    resources = {
        change.place
        for change in changes
        if "resource" in map(opaque_kind, describer.opaque_parts(change.new))
    }
    # A process repeats its setup and its slots, but not the callback that has swapped a function.
    parts = (part for change in changes for part in describer.opaque_parts(change.new))
    is_swap = bool(resources) and circumstances.may_swap and all(map(describer.can_recreate, parts))
    if is_swap:
        resources = set()
    caches = {change.place for change in changes if is_loading and _stores_sample(change)}
    has_new_data = is_swap or any(_is_new_data(each, circumstances, describer) for each in changes)

    def kind_of(place: Place) -> Kind:
        value = assigned.get(place, ABSENT)
        is_flag = type(value) is bool
        is_opaque = place in resources and describer.members(value) is None and place in assigned
        if place in caches:
            return "cache"
        # For example, a dataset has the number of its open file, or the order of its cached rows.
        if is_opaque or (is_loading and (resources or caches)):
            return "resource"
        describes_hook = is_flag and circumstances.has_new_hooks()
        if describes_hook or (resources and isinstance(value, _LABELS)):
            return "resource"
        if _is_reading(value, circumstances.clocks):
            return "clock"
        if section == "setup":
            return "flag" if isinstance(value, _LABELS) else "setup"
        return "flag" if is_flag and section == "first report" and not has_new_data else "state"

    return {change.place: kind_of(change.place) for change in changes}


def _is_new_data(change: Change, circumstances: Circumstances, describer: Describer) -> bool:
    """Return whether a change initializes a value, such as a moving average or a baseline."""
    if not change.replaces_place:
        return False
    if type(change.new) is float:
        return is_unset(change.old) and not _is_reading(change.new, circumstances.clocks)
    return describer.has_contents(change.new) or describer.members(change.new) is not None


def _stores_sample(change: Change) -> bool:
    """Return whether a change puts more than a number into a new entry or into a row."""
    is_new_entry = len(change.address) == 3 and is_unset(change.old)
    is_in_row = len(change.address) > 3
    is_number = isinstance(change.new, int | float)
    return (is_new_entry or is_in_row) and change.kind == "assigned" and not is_number


def _is_reading(value: Any, clocks: Sequence[tuple[float, float]]) -> bool:
    if type(value) is datetime.datetime:
        return True
    return type(value) is float and any(first <= value <= last for first, last in clocks)
