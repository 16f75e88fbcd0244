"""The item of ``State`` for the attributes that a training has changed."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, NamedTuple

from torch.utils.hooks import RemovableHandle

from reknit._utils.formatting import format_names

from .classification import OF_PROCESS, Circumstances, Kind, Section, classify
from .descriptions import ABSENT, Address, Describer, Place, Unavailable, get, kinds_in, put
from .owners import Root, find_owners
from .watch import Change, Watch

_CLOCKS = (time.time, time.monotonic, time.perf_counter)


class Entry(NamedTuple):
    """A place's value as it is saved or sent.

    Attributes:
        is_from_setup: Whether the setup has created the value. A process whose setup has not done
            that, because it is not the main process, must not receive it.
    """

    kind: Kind
    is_from_setup: bool
    description: Any


class ChangedAttributes:
    """Saves the places that have changed since this item was created.

    Create it before the setup, and call `poll` after each section and after each step.

    Args:
        excluded: The objects that other items save.
        report_loss: Receives the description of the values that a load has failed to restore.
        can_undo: Whether `Watch.undo` is needed.

    Attributes:
        recent: The places of the training that `poll` has accepted. The caller may clear it.
    """

    def __init__(
        self,
        roots: Mapping[str, Root],
        excluded: Iterable[object],
        report_loss: Callable[[str], None],
        *,
        can_undo: bool = False,
    ) -> None:
        self.describer = Describer()
        self.recent: set[Place] = set()
        self._roots = roots
        self._report_loss = report_loss
        self._can_undo = can_undo
        owners = find_owners(roots, excluded)
        self._owners = {
            path: each.value for found in owners.values() for path, each in found.items()
        }
        self._root_of = {path: root for root, found in owners.items() for path in found}
        self.describer.name(self._owners)
        self.watches = {
            root: Watch(found, self.describer, can_undo=can_undo) for root, found in owners.items()
        }
        self._record_identities()

        self._kinds: dict[Place, Kind] = {}
        self._initial: dict[Place, Any] = {}  # What a place had before its first assignment.
        self._from_setup: set[Place] = set()
        self._known_flags: set[Place] = set()  # Those of the processes whose state was loaded.
        self._held: dict[Place, Entry] = {}  # The loaded values that this process cannot use.
        self._polled_at = [clock() for clock in _CLOCKS]
        self._next_hook = RemovableHandle.next_id

    def _record_identities(self) -> None:
        for watch in self.watches.values():
            self.describer.initial.update((address, id(live)) for address, live in watch.values())

    # ---------------------------------------------------------------------------- Noticing changes

    def poll(self, section: Section = "training", *, thorough: bool = False) -> None:
        """Accept what has changed since the previous call. See `Watch` for ``thorough``."""
        for changes, kinds in self._compare(section, thorough=thorough):
            self._accept(changes, kinds)
            if section != "loading":
                self.recent.update(place for place in kinds if kinds[place] not in OF_PROCESS)
        if section == "setup":
            self._record_identities()

    def changes(self, *, thorough: bool) -> list[Change]:
        """Accept only the changes of the process, and return the others for `undo` or `poll`."""
        others = []
        for changes, kinds in self._compare("training", thorough=thorough):
            own = {place: kind for place, kind in kinds.items() if kind != "state"}
            self._accept(changes, own)
            others += [change for change in changes if change.place not in own]
        return others

    def undo(self, changes: Collection[Change]) -> set[Place]:
        """Undo the latest `changes`. Return the places for which that is impossible instead."""
        watches = [self.watches[root] for root in {self._root_of[c.address[0]] for c in changes}]
        irreversible = set().union(*(watch.irreversible(changes) for watch in watches))
        for watch in () if irreversible else watches:
            watch.undo(changes)
        return irreversible

    def _compare(
        self, section: Section, *, thorough: bool
    ) -> list[tuple[list[Change], dict[Place, Kind]]]:
        started, self._polled_at = self._polled_at, [clock() for clock in _CLOCKS]
        clocks = list(zip(started, self._polled_at, strict=True))
        has_new_hooks = self._next_hook != RemovableHandle.next_id  # Each hook has the next ID.
        self._next_hook = RemovableHandle.next_id
        found = []
        for root, watch in self.watches.items():
            if changes := watch.changes(thorough=thorough):
                is_data = self._roots[root].is_data
                circumstances = Circumstances(section, is_data, has_new_hooks, clocks)
                kinds = classify(changes, circumstances, self.describer)
                # A new process connects in its own first report, which is not that of the run.
                for place in self._known_flags.intersection(kinds).difference(self._kinds):
                    if kinds[place] == "state":
                        kinds[place] = "flag"
                found.append((changes, kinds))
        return found

    def _accept(self, changes: Iterable[Change], kinds: Mapping[Place, Kind]) -> None:
        for change in changes:
            if change.place in kinds and len(change.address) == 2 and change.kind == "assigned":
                self._initial.setdefault(change.place, change.old)
                if kinds[change.place] == "setup" and _is_missing(change.old):
                    self._from_setup.add(change.place)
        for place, kind in kinds.items():
            self._kinds[place] = kind
            self._held.pop(place, None)
            watch = self.watches[self._root_of[place[0]]]
            # A container that changes in place stays state, so only effects need its changes.
            is_settled = kind == "state" and not self._can_undo and place not in self._initial
            if kind == "cache" or is_settled:
                watch.ignore(place)
            else:
                watch.accept([place])

    def reset_flags(self) -> None:
        """Make the setup act as in a new process, because this one has become the main process."""
        for place, kind in list(self._kinds.items()):
            if kind == "flag" and place in self._initial:
                self._reset(place)
                self._known_flags.add(place)

    def _reset(self, place: Place) -> None:
        put(self._owners[place[0]], place[1], self._initial.pop(place))
        del self._kinds[place]
        self.watches[self._root_of[place[0]]].accept([place])

    # ------------------------------------------------------------------------- Reading and writing

    def value(self, address: Address) -> Any:
        """Return the live value at an address, or `ABSENT`."""
        value = self._owners.get(address[0], ABSENT)
        for key in address[1:]:
            value = get(value, key)
        return value

    def entry(self, place: Place, max_bytes: float = math.inf) -> Entry | None:
        """Return a changed place's entry, or None for one of the process. See `describe`."""
        if place in self._held:
            return self._held[place]
        kind = self._kinds.get(place)
        if kind is None or kind in OF_PROCESS:
            return None
        description = self.describer.describe(self.value(place), place, max_bytes=max_bytes)
        return Entry(kind, place in self._from_setup, description)

    def load_entry(self, place: Place, entry: Entry) -> bool:
        """Give a place its value, or keep that for another process. Return False for lost data."""
        kind, is_from_setup, description = entry
        if place[0] not in self._owners:  # The script has been edited.
            return True
        live = self.value(place)
        is_index = kind == "setup" and _is_bit(live) and _is_bit(description)
        if is_index or (kind == "clock" and not _is_missing(live) and live):
            return True
        if is_from_setup and _is_missing(live):
            self._held[place] = entry
            return True
        try:
            value = self.describer.restore(description, live)
        except Unavailable:
            self._held[place] = entry
            # A single object with tensors is a leftover of the latest step, unlike a collection.
            return description[0] == "opaque" or ("opaque", "data") not in kinds_in(description)
        put(self._owners[place[0]], place[1], value)
        if value is not live:
            self._initial.setdefault(place, live)
        if is_from_setup:
            self._from_setup.add(place)
        self._kinds[place] = kind
        self._held.pop(place, None)
        self.watches[self._root_of[place[0]]].accept([place])
        return True

    def state_dict(self) -> dict[str, Any]:
        """Return the entries by owner and attribute, without copying tensors."""
        self.poll(thorough=True)
        entries: dict[str, dict[str, Any]] = {}
        for place in sorted(self._kinds.keys() | self._held.keys()):
            path, name = place
            if self._roots[self._root_of[path]].is_saved and (entry := self.entry(place)):
                entries.setdefault(path, {})[name] = tuple(entry)
        flags = self._known_flags.union(p for p, kind in self._kinds.items() if kind == "flag")
        return {"entries": entries, "flags": sorted(flags)}

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Restore the saved places, and undo what repeated callbacks have assigned to others."""
        self.poll()
        self._known_flags.update(saved["flags"])
        entries = {
            (path, name): Entry(*entry)
            for path, places in saved["entries"].items()
            for name, entry in places.items()
        }
        for place, kind in list(self._kinds.items()):
            is_saved = self._roots[self._root_of[place[0]]].is_saved
            is_number = type(self._initial.get(place)) in (bool, int, float)
            is_index = kind == "setup" and _is_bit(self.value(place))
            is_state = is_saved and kind in ("state", "setup") and not is_index
            if is_state and is_number and place not in entries:
                self._reset(place)
        lost = [".".join(place) for place in entries if not self.load_entry(place, entries[place])]
        if lost:
            self._report_loss(
                f"the values that training had collected in {format_names(lost, 3)} were not "
                "restored, because they are neither plain data nor objects of the script"
            )


def _is_missing(value: Any) -> bool:
    return value is None or value is ABSENT


def _is_bit(value: Any) -> bool:
    return type(value) is int and value in (0, 1)
