"""Reads, undoes and writes what a slot changes in the script's attributes and variables."""

from __future__ import annotations

import collections
import inspect
import time
from collections.abc import Collection, Iterable, Sequence
from typing import Any

from reknit._utils.errors import UsageError
from reknit._utils.formatting import format_names
from reknit.worker.process.current_session import restart_mode_hint
from reknit.worker.state.attributes.descriptions import (
    ABSENT,
    SCALARS,
    Address,
    Description,
    Place,
    TooLarge,
    get,
    is_generator,
    put,
)
from reknit.worker.state.attributes.item import ChangedAttributes
from reknit.worker.state.attributes.opaque import Trace
from reknit.worker.state.attributes.variables import ScriptVariables
from reknit.worker.state.attributes.watch import Change

from .rules import BUFFERS, CONSTANT, Rules, name_of

VARIABLES = "variables"  # The root that has the global variables and the closures.

Effect = dict[Address, tuple[bool, Description]]
"""Whether each changed address was extended, and its value or its new members."""

_NOT_DESCRIBED = ("opaque", "data")
_MAX_VALUE_BYTES = 2**20
_FACTORIES = (int, float, list, set, dict)  # Calling any other one could have effects.


class Effects:
    """Reads and writes values by addresses that are equal on all workers.

    Attributes:
        is_thorough: See `Watch`.
        changes: The live changes that the latest `take` has undone.
        advanced: The iterators and other opaque values that any `take` has found changed.
        untraced: Those that `trace` skips, because they fill a cache, or a thread changes them.
    """

    def __init__(
        self, attributes: ChangedAttributes, variables: ScriptVariables, rules: Rules
    ) -> None:
        self.is_thorough = True
        self.changes: list[Change] = []
        self.watches = attributes.watches | {VARIABLES: variables.watch}
        self._owners = {**variables.owners, **attributes.owners}
        self._describer = attributes.describer
        self._rules = rules
        self._traces: list[tuple[Address, Any, Trace]] = []
        self.untraced: set[Address] = set()
        self.advanced: dict[Address, Any] = {}

    def trace(self) -> None:
        """Record the opaque values, so that the next `take` notices their changes too."""
        addresses: dict[int, tuple[Address, Any]] = {}
        for watch in self.watches.values():
            for address, value in watch.opaque_values():
                addresses.setdefault(id(value), (address, value))
        self._traces = [
            (address, value, Trace(value))
            for address, value in addresses.values()
            if address not in self.untraced and self._rules.find(address) != "cache"
        ]

    def changed_by_threads(self, addresses: Iterable[Address], seconds: float) -> set[Address]:
        """Return the opaque values that keep changing while this thread waits."""
        values = {each: self.advanced[each] for each in addresses if each in self.advanced}
        if not values:
            return set()
        time.sleep(seconds)  # A thread may first refill a queue that the slot has read.
        traces = {address: Trace(value) for address, value in values.items()}
        time.sleep(seconds)
        return {each for each, value in values.items() if Trace(value).differs_from(traces[each])}

    def take(self, roots: Collection[str]) -> Effect:
        """Return and undo the changes in some roots, except for those of caches."""
        effect: Effect = {}
        for address, value, trace in self._traces:
            if Trace(value).differs_from(trace):
                effect[address] = False, _NOT_DESCRIBED
                self.advanced[address] = value
        self._traces = []
        self.changes = []
        seen: set[Any] = set()
        for root in roots:
            watch = self.watches[root]
            if not (found := watch.changes(thorough=self.is_thorough)):
                continue
            caches = [change for change in found if self._rules.is_cache(change)]
            constants = {one.place for one in caches if self._rules.find(one.address) == CONSTANT}
            ignored = {change.place for change in caches if len(change.address) == 2} - constants
            found = [change for change in found if change.place not in ignored]
            changes = [change for change in found if not any(change is one for one in caches)]
            distinct = self._without_aliases(changes, seen)
            with self._describer.sharing_one_wait():
                effect |= self._describe_changes(distinct)
            # A value that cannot be restored has no description, so no rule applies to it.
            for place in watch.irreversible(changes):
                effect[place] = False, _NOT_DESCRIBED
            watch.undo(
                [change for change in found if change.place not in watch.irreversible(found)]
            )
            self.changes += distinct

            for place in ignored:
                watch.ignore(place)
            kept = [change for change in caches if change.place not in ignored]
            self.redo(change for change in kept if change.kind == "assigned")
            # The next poll accepts a constant, as it does the changes of a callback.
            watch.accept({change.place for change in kept} - constants)
        return effect

    def _without_aliases(self, changes: Iterable[Change], seen: set[Any]) -> list[Change]:
        """Return one change of an object that has several names, and add it to ``seen``."""
        distinct = []
        for change in changes:
            is_member = change.kind == "assigned"
            changed = self._live(change.address[:-1] if is_member else change.address)
            key = id(changed), change.kind, change.address[-1] if is_member else None
            if changed is ABSENT or key not in seen:
                seen.add(key)
                distinct.append(change)
        return distinct

    def redo(self, changes: Iterable[Change]) -> None:
        """Repeat the assignments and extensions that `take` has undone."""
        for address, kind, new, _ in changes:
            if kind == "assigned":
                put(self._live(address[:-1]), address[-1], new)
            elif kind == "extended":
                self._live(address).extend(new)

    def _describe_changes(self, changes: Sequence[Change]) -> Effect:
        # A slot may also have changed a value that it has then replaced.
        assigned = {change.address for change in changes if change.kind == "assigned"}
        whole = {change.address for change in changes if change.kind != "extended"}
        effect = {}
        for address, kind, new, _ in changes:
            is_covered = any(address[:end] in whole for end in range(2, len(address)))
            if is_covered or is_generator(new) or (kind != "assigned" and address in assigned):
                continue
            value = new
            if kind == "extended" and (limit := getattr(self._live(address), "maxlen", 0)):
                value = collections.deque(new, limit)
            description = self._describe(value, address)
            if kind == "overwritten":  # Other names may refer to the object.
                description = in_place(description)
            effect[self._describer.describe_address(address)] = kind == "extended", description
        return effect

    def value(self, address: Address) -> Any:
        """Return the live value at an address of an effect, or `ABSENT`."""
        return self._live(self._describer.restore_address(address))

    def read(self, address: Address) -> Description:
        """Describe the value at an address, or the default that a read of it would give."""
        value = self.value(address)
        if value is ABSENT:
            parent = self.value(address[:-1])
            if isinstance(parent, collections.defaultdict) and parent.default_factory in _FACTORIES:
                value = parent.default_factory()
            elif type(address[-1]) is str:
                default = inspect.getattr_static(type(parent), address[-1], ABSENT)
                value = default if type(default) in SCALARS else ABSENT
        return self._describe(value, address)

    def read_all(self, addresses: Iterable[Address]) -> dict[Address, Description]:
        """Call `read` for each address, and wait for the device only once."""
        with self._describer.sharing_one_wait():
            return {address: self.read(address) for address in addresses}

    def write(self, address: Address, description: Description, *, extends: bool = False) -> None:
        """Give an address a described value, or append the described members to its value."""
        *parent, key = self._describer.restore_address(address)
        live = self.value(address)
        if extends:
            live.extend(self._describer.restore(description))
        elif (restored := self._describer.restore(description, live)) is not live:
            put(self._live(tuple(parent)), key, restored)

    def _describe(self, value: Any, address: Address) -> Description:
        try:
            return self._describer.describe(
                value, address, is_effect=True, max_bytes=_MAX_VALUE_BYTES
            )
        except TooLarge:
            return _NOT_DESCRIBED

    def _live(self, address: Address) -> Any:
        value = self._owners[address[0]]
        for key in address[1:]:
            value = get(value, key)
        return value


def in_place(description: Description) -> Description:
    """Return a description that is restored into the live object, if that has the same form."""
    kinds = "container", "packed", "tensor", "array"
    if type(description) is tuple and description[0] in kinds:
        return description[0], True, *description[2:]
    return description


def name_places(addresses: Iterable[Address | Place]) -> str:
    """Return the names of some places for a message."""
    names = {name_of(address[: 3 if address[0] == BUFFERS else 2]) for address in addresses}
    return format_names(sorted(names), 3)


def refusal(reason: str) -> UsageError:
    """Return the error for slots that cannot be computed in parallel."""
    return UsageError(
        f"ring mode does not support this Trainer: {reason}", hint=restart_mode_hint()
    )
