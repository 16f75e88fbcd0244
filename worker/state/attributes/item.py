"""The item of ``State`` for the attributes that a training has changed."""

from __future__ import annotations

import collections
import functools
import math
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from torch import nn

from reknit._compat.torch_internals import hook_ids, next_hook_id
from reknit._utils.formatting import format_names
from reknit.worker.process.fields import fields
from reknit.worker.process.object_walker import named_members

from .classification import OF_PROCESS, Circumstances, Kind, Section, classify
from .descriptions import (
    ABSENT,
    Address,
    Describer,
    Place,
    Unavailable,
    get,
    is_unset,
    kinds_in,
    put,
)
from .functions import is_script_function
from .modules import is_module
from .owners import Root, find_owners
from .watch import Change, Watch

_CLOCKS = (time.time, time.monotonic, time.perf_counter)
_MAX_TABLE_LENGTH = 64
_SWAPPING_SECTIONS = ("first report", "training")


class Entry(NamedTuple):
    """A place's value as it is saved or sent.

    Attributes:
        is_from_setup: Whether the setup has created the value. A process whose setup has not done
            that, because it is not the main process, must not receive it.
    """

    kind: Kind
    is_from_setup: bool
    description: Any


class _Instant(NamedTuple):
    clocks: list[float]
    next_hook: int  # Each hook has the next ID.

    @classmethod
    def now(cls) -> _Instant:
        return cls([clock() for clock in _CLOCKS], next_hook_id())


class ChangedAttributes:
    """Saves the places that have changed since this item was created.

    Create it before the setup, and call `poll` after each section and after each step.

    Args:
        excluded: The objects that other items save.
        report_loss: Receives the description of the values that a load has failed to restore.
        can_undo: Whether `Watch.undo` is needed.

    Attributes:
        recent: The places of the training that `poll` has accepted. The caller may clear it.
        reserved: The roots whose changes the caller has yet to inspect, and which `poll` skips.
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
        self.reserved: Collection[str] = ()
        self._roots = roots
        self._report_loss = report_loss
        self._can_undo = can_undo
        excluded = list(excluded)
        owners = find_owners(roots, excluded)
        self._owners = {
            path: each.value for found in owners.values() for path, each in found.items()
        }
        self._root_of = {path: root for root, found in owners.items() for path in found}
        self.describer.name(self._owners)
        self.describer.name(dict(_initial_functions(self._owners)))
        self.describer.foreign = {
            id(part) for module in filter(is_module, excluded) for part in module.modules()
        }
        self.watches = {
            root: Watch(found, self.describer, can_undo=can_undo) for root, found in owners.items()
        }
        self._record_identities()

        self._kinds: dict[Place, Kind] = {}
        self._initial: dict[Place, Any] = {}  # What a place had before its first assignment.
        self._from_setup: set[Place] = set()
        self._known_flags: set[Place] = set()  # Those of the processes whose state was loaded.
        self._held: dict[Place, Entry] = {}  # The loaded values that this process cannot use.
        self._polled_at = dict.fromkeys(roots, _Instant.now())

    @property
    def owners(self) -> Mapping[str, Any]:
        """The watched objects, by path."""
        return self._owners

    @property
    def modules(self) -> dict[str, nn.Module]:
        """The modules among the watched objects, by path."""
        return {path: each for path, each in self._owners.items() if is_module(each)}

    def _root(self, place: Place) -> Root:
        return self._roots[self._root_of[place[0]]]

    def _watch_of(self, place: Place) -> Watch:
        return self.watches[self._root_of[place[0]]]

    def _record_identities(self) -> None:
        for watch in self.watches.values():
            self.describer.initial.update((address, id(live)) for address, live in watch.values())

    # ---------------------------------------------------------------------------- Noticing changes

    def poll(
        self,
        section: Section = "training",
        *,
        thorough: bool = False,
        roots: Iterable[str] | None = None,
    ) -> set[Place]:
        """Accept and return what has changed in some or all roots. See `Watch` for ``thorough``."""
        changed: set[Place] = set()
        for changes, kinds in self._compare(
            section, thorough=thorough, roots=roots, may_swap=section in _SWAPPING_SECTIONS
        ):
            self._accept(changes, kinds)
            changed.update(kinds)
            if section not in ("loading", "slots"):
                self.recent.update(p for p in kinds if kinds[p] not in (*OF_PROCESS, "closure"))
        if section == "setup":
            self._record_identities()
        return changed

    def changes(
        self, section: Section = "training", *, thorough: bool, roots: Iterable[str] | None = None
    ) -> list[Change]:
        """Accept only the changes of the process, and return the others for `undo` or `poll`."""
        others = []
        for changes, kinds in self._compare(
            section, thorough=thorough, roots=roots, may_swap=False
        ):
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
        self,
        section: Section,
        *,
        thorough: bool,
        may_swap: bool,
        roots: Iterable[str] | None = None,
    ) -> list[tuple[list[Change], dict[Place, Kind]]]:
        now = _Instant.now()
        found = []
        for name in self._roots if roots is None else roots:
            if name in self.reserved:
                continue
            started, self._polled_at[name] = self._polled_at[name], now
            if changes := self.watches[name].changes(thorough=thorough):
                root = self._roots[name]
                circumstances = Circumstances(
                    "loading" if root.is_only_loaded else section,
                    root.is_data,
                    may_swap and not root.is_only_loaded,
                    functools.cache(functools.partial(self._has_hook_since, started)),
                    list(zip(started.clocks, now.clocks, strict=True)),
                )
                kinds = classify(changes, circumstances, self.describer)
                if root.is_replayed and section == "loading":
                    kinds = dict.fromkeys(kinds, "cache")
                self._apply_history(kinds, changes)
                if circumstances.may_swap:
                    kinds |= dict.fromkeys(filter(None, map(self._closure_in, changes)), "closure")
                found.append((changes, kinds))
        return found

    def _closure_in(self, change: Change) -> Place | None:
        """Return the place in which a lambda or a closure has replaced an initial function."""
        if len(change.address) != 2 or not is_script_function(change.new):
            return None
        is_lost = not all(map(self.describer.can_recreate, self.describer.opaque_parts(change.new)))
        had_function = callable(self._initial.get(change.place, change.old))
        return change.place if is_lost and had_function else None

    def _has_hook_since(self, instant: _Instant) -> bool:
        # The next ID is no proof, because FSDP2 and each snapshot register temporary hooks.
        if instant.next_hook == next_hook_id():
            return False
        modules = self.modules.values()
        return any(key >= instant.next_hook for module in modules for key in hook_ids(module))

    def _apply_history(self, kinds: dict[Place, Kind], changes: Iterable[Change]) -> None:
        # A new process connects in its own first report, which is not that of the run.
        for place in self._known_flags.intersection(kinds).difference(self._kinds):
            if kinds[place] == "state":
                kinds[place] = "flag"
        for change in changes:  # A sum may pass the reading of a clock that counts from the boot.
            was_state = self._kinds.get(change.place) == "state" and type(change.old) is float
            if was_state and change.old and kinds[change.place] == "clock":
                kinds[change.place] = "state"

    def _accept(self, changes: Iterable[Change], kinds: Mapping[Place, Kind]) -> None:
        for change in changes:
            if change.place in kinds and change.replaces_place:
                self._initial.setdefault(change.place, change.old)
                if kinds[change.place] == "setup" and is_unset(change.old):
                    self._from_setup.add(change.place)
        accepted = collections.defaultdict(list)
        for place, kind in kinds.items():
            self._kinds[place] = kind
            self._held.pop(place, None)
            watch = self._watch_of(place)
            if kind == "cache" or (kind == "state" and self.is_settled(place)):
                watch.ignore(place)
            else:
                accepted[watch].append(place)
        for watch, places in accepted.items():
            watch.accept(places)

    def is_settled(self, place: Place) -> bool:
        """Return whether `poll` stops watching a place once the training has changed it.

        A container that changes in place stays state, so only effects and loading need its changes.
        """
        is_data = self._root(place).is_data
        return not (self._can_undo or is_data or place in self._initial)

    def reset_flags(self) -> None:
        """Make the setup act as in a new process, because this one has become the main process."""
        for place, kind in list(self._kinds.items()):
            if kind == "flag" and place in self._initial:
                self._reset(place)
                self._known_flags.add(place)

    def _reset(self, place: Place) -> None:
        put(self._owners[place[0]], place[1], self._initial.pop(place))
        del self._kinds[place]
        self._watch_of(place).accept([place])

    # ------------------------------------------------------------------------- Reading and writing

    def value(self, address: Address) -> Any:
        """Return the live value at an address, or `ABSENT`."""
        value = self._owners.get(address[0], ABSENT)
        for key in address[1:]:
            value = get(value, key)
        return value

    def places(self, roots: Collection[str]) -> list[Place]:
        """Return the places of some roots that have an `entry`."""
        changed = {place for place, kind in self._kinds.items() if kind not in OF_PROCESS}
        return sorted(p for p in changed.union(self._held) if self._root_of[p[0]] in roots)

    def saves(self, module: nn.Module) -> bool:
        """Return whether an `entry` has a module that the training has created."""
        for place, kind in self._kinds.items():
            if kind in ("state", "setup") and self._root(place).is_saved:
                parts = self.describer.opaque_parts(self.value(place))
                if any(part is module for part in parts):
                    return self.describer.can_recreate(module)
        return False

    def missing_closures(self) -> str | None:
        """Describe the loaded closures that the callbacks of this process have not created."""
        held = [place for place, entry in self._held.items() if entry.kind == "closure"]
        if held:
            self.poll()
        names = [".".join(place) for place in held if place not in self._kinds]
        if not names:
            return None
        return (
            f"the training had replaced {format_names(names, 3)} with a lambda or a nested "
            "function, which cannot be saved; also assign it in on_train_begin, according to the "
            "step, or use a function of the script's top level"
        )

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
        if self._kinds.get(place) == "cache":
            return True
        live = self.value(place)
        is_index = kind == "setup" and _is_bit(live) and _is_bit(description)
        has_clock = kind == "clock" and not is_unset(live) and live
        if kind == "closure" or is_index or has_clock or (is_from_setup and is_unset(live)):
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
        self._watch_of(place).accept([place])
        return True

    def state_dict(self) -> dict[str, Any]:
        """Return the entries by owner and attribute, without copying tensors."""
        self.poll(thorough=True)
        entries: dict[str, dict[str, Any]] = {}
        for path, name in self.places(
            {name for name, root in self._roots.items() if root.is_saved}
        ):
            if entry := self.entry((path, name)):
                entries.setdefault(path, {})[name] = tuple(entry)
        flags = self._known_flags.union(p for p, kind in self._kinds.items() if kind == "flag")
        return {"entries": entries, "flags": sorted(flags)}

    def load_state_dict(self, saved: Mapping[str, Any], *, undoes_setup: bool = True) -> None:
        """Restore the saved places, and undo what repeated callbacks have assigned to others."""
        undone = ("state", "setup") if undoes_setup else ("state",)
        self._known_flags.update(saved["flags"])
        self.poll()
        entries = {
            (path, name): Entry(*entry)
            for path, places in saved["entries"].items()
            for name, entry in places.items()
        }
        for place, kind in list(self._kinds.items()):
            is_saved = self._root(place).is_saved
            is_number = type(self._initial.get(place)) in (bool, int, float)
            is_index = kind == "setup" and _is_bit(self.value(place))
            is_state = is_saved and kind in undone and not is_index
            if is_state and is_number and place not in entries:
                self._reset(place)
        lost = [".".join(place) for place in entries if not self.load_entry(place, entries[place])]
        if lost:
            self._report_loss(
                f"the values that training had collected in {format_names(lost, 3)} were not "
                "restored, because they are neither plain data nor objects of the script"
            )


def _initial_functions(owners: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the functions in attributes and in their tables, among which a callback may choose."""
    for path, owner in owners.items():
        for name, value in list(fields(owner).items()):
            members: Iterable[tuple[Any, Any]] = [("", value)]
            if type(value) in (dict, list, tuple):
                members = named_members(value, _MAX_TABLE_LENGTH)
            for key, member in members:
                if is_script_function(member):
                    yield f"{path}.{name}/{key}", member


def _is_bit(value: Any) -> bool:
    return type(value) is int and value in (0, 1)
