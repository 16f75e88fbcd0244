"""Lets one worker compute a batch of an evaluation, if its only effect is to append to some lists.

Any other effect could depend on the earlier batches. So could an append, as in
``if len(self.examples) < 5``, unless the list is *trusted* because each batch has extended it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any

from reknit.worker.state.attributes.descriptions import (
    ABSENT,
    Address,
    Description,
    Place,
    TooLarge,
    pack,
)
from reknit.worker.state.attributes.item import ChangedAttributes
from reknit.worker.state.attributes.watch import Change

from .effects import name_places, refusal

_MAX_COMPARED_BYTES = 2**16


class Appends:
    """Call `start` before a batch, and `changes` after it."""

    def __init__(self, attributes: ChangedAttributes, trusted: Iterable[Place]) -> None:
        self._attributes = attributes
        self._describer = attributes.describer
        self._trusted = set(trusted)
        self._lengths: dict[Address, int] = {}  # Of the lists, before the evaluation's appends.

    def trust(self, places: Iterable[Place]) -> None:
        """Add the places that each batch of an evaluation has changed."""
        self._trusted.update(places)

    def forget(self) -> None:
        """Start an evaluation."""
        self._lengths = {}

    def revert(self) -> None:
        """Remove what the batches have appended since `forget`, before they are repeated."""
        for address, length in self._lengths.items():
            if type(members := self._attributes.value(address)) is list:
                del members[length:]

    def start(self) -> None:
        """Accept what other code has changed."""
        self._attributes.poll()

    def changes(self, seeded: Collection[Any]) -> list[Change]:
        """Return the batch's changes, except for the generators that each batch seeds."""
        ignored = set(map(id, seeded))
        changes = self._attributes.changes(thorough=False)
        for address, kind, new, old in changes:
            if kind == "extended":
                self._lengths.setdefault(address, len(self._attributes.value(address)) - len(new))
            elif old is ABSENT and len(address) > 2:  # For example, a `defaultdict` has a new list.
                self._lengths.setdefault(address, 0)
        return [change for change in changes if id(change.new) not in ignored]

    def describe(self, changes: Iterable[Change], result: Any, max_bytes: int) -> Description:
        """Return what `apply` needs on another worker, or None if that would not suffice."""
        appended = []
        for change in changes:
            if change.kind == "extended" and change.place in self._trusted:
                appended.append((self._describer.describe_address(change.address), change.new))
            elif not self._has_no_effect(change):
                return None
        addresses, members = [each for each, _ in appended], [each for _, each in appended]
        values = self._describe((members, result), max_bytes)
        return values and (addresses, values)

    def undo(self, changes: Collection[Change]) -> None:
        """Undo the batch's changes."""
        if irreversible := self._attributes.undo(changes):
            raise refusal(
                f"only some batches of an evaluation change {name_places(irreversible)}, which is "
                "too large to restore"
            )

    def apply(self, described: Description) -> Any:
        """Append what a batch has appended on any worker, and return that batch's result."""
        addresses, values = described
        members, result = self._describer.restore(values)
        for address, added in zip(addresses, members, strict=True):
            live = self._attributes.value(restored := self._describer.restore_address(address))
            self._lengths.setdefault(restored, len(live))
            live.extend(added)
        return result

    def _has_no_effect(self, change: Change) -> bool:
        if change.kind != "assigned":
            return False
        old, new = (self._describe([v], _MAX_COMPARED_BYTES) for v in (change.old, change.new))
        return bool(old and new) and pack(old) == pack(new)

    def _describe(self, value: Any, max_bytes: int) -> Description:
        try:
            description = self._describer.describe(value, max_bytes=max_bytes)
        except TooLarge:
            return None
        return description if _is_complete(description) else None


def _is_complete(description: Description) -> bool:
    """Return whether another process can restore all of a value."""
    match description:
        case ("container", _, kind, _, _, members):
            return kind is not None and all(map(_is_complete, members))
        case ("opaque", _):
            return False
    return True
