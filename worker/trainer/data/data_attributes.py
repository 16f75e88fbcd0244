"""Reads and sets the small attributes of a dataset, a sampler and a collator, for a replay."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

from reknit._compat.datasets_internals import is_from_datasets
from reknit.worker.process.fields import fields
from reknit.worker.state.attributes import descriptions
from reknit.worker.state.attributes.descriptions import ABSENT, SCALARS, Describer, Place
from reknit.worker.state.attributes.opaque import is_iterator
from reknit.worker.state.attributes.owners import Owner, Root, find_owners, is_watched, spread
from reknit.worker.state.attributes.watch import Change, Watch

from .row_digest import row_digest

Values = dict[Place, bytes]
"""The packed descriptions of some attributes."""

_MAX_BYTES = 1 << 22
_MAX_LOADED_BYTES = 1 << 18  # For an attribute that loading changes, possibly in each step.
_MAX_INDEX_BYTES = 1 << 28  # For a sampler's flat list or array, which it may shuffle in place.
_BYTES_PER_MEMBER = 32  # Describing a member of a container takes as long as copying these.
_MIN_CACHED_BYTES = 1 << 14
_SAMPLED_MEMBERS = 4
_SAMPLED_DEPTH = 4
_PACKED_ABSENT = descriptions.pack(ABSENT)

# The latest packed value of each large, nested attribute, such as a dataset's rows, with its digest
# and its limit. A join reads all attributes about ten times while the ring waits.
_packed_rows: dict[Place, tuple[tuple[int, int], bytes | None]] = {}


class Moment(NamedTuple):
    """The attributes at some time. A large one that is replaced later remains in ``objects``."""

    values: Values
    objects: dict[Place, Any]


class DataAttributes:
    """The attributes of some objects, of which it keeps the latest values.

    Attributes:
        values: The value of each attribute that can be described, as of the latest `poll`.
        changed: The attributes that have changed, and whether each was ever assigned.
        lost: Those of them that are too large or are not plain data. They are no longer watched.
    """

    def __init__(self, roots: Mapping[str, Any], excluded: Iterable[object]) -> None:
        self.changed: dict[Place, bool] = {}
        self.lost: set[Place] = set()
        self._owners = owners_of(roots, excluded)
        self._describer = Describer()
        self._describer.name({path: owner.value for path, owner in self._owners.items()})
        self._watch = Watch(self._owners, self._describer, can_undo=False)
        places = [
            (path, name)
            for path, owner in self._owners.items()
            for name in fields(owner.value)
            if is_watched(owner, name)
        ]
        self.values = self._pack_all(places)
        self._initial_places = set(places)

    def poll(
        self, reseeded: Collection[Any], *, after_load: bool = False, thorough: bool = False
    ) -> tuple[Values, bool]:
        """Return the new values since the last call, and whether an object has been assigned.

        The states of the ``reseeded`` generators do not matter, so they count as unchanged.
        """
        changes = self._watch.changes(thorough=thorough)
        if not changes:
            return {}, False
        self._watch.accept({change.place for change in changes})
        ignored = set(map(id, reseeded))
        changes = [c for c in changes if c.kind == "assigned" or id(c.new) not in ignored]
        for change in changes:
            self.changed[change.place] = self.changed.get(change.place) or change.replaces_place

        new: Values = {}
        values = dict(self.values)  # The caller may keep the previous dictionary.
        lost = set()
        for place in {change.place for change in changes}:
            value = self._pack(place, _MAX_LOADED_BYTES if after_load else _MAX_BYTES)
            if value is None:
                lost.add(place)
                values.pop(place, None)
            elif value != values.get(place):
                new[place] = values[place] = value
        self.values = values
        if lost:
            self._stop_watching(lost)
        return new, any(type(change.new) not in SCALARS for change in changes)

    def among_changed(self, values: Values) -> Values:
        """Return the earlier or current ``values`` of the attributes that have changed."""
        created = self.changed.keys() - self._initial_places - self.lost
        known = {place: values[place] for place in self.changed if place in values}
        return dict.fromkeys(created, _PACKED_ABSENT) | known

    def continue_from(self, changed: Mapping[Place, bool], lost: Iterable[Place]) -> None:
        """Adopt what another process has seen."""
        self.changed = dict(changed)
        self._stop_watching(set(lost))

    def apply(self, values: Values) -> None:
        """Set some attributes. One that was never assigned keeps its object."""
        for place, value in values.items():
            path, name = place
            if path not in self._owners or self._pack(place) == value:
                continue
            owner = self._owners[path].value
            # An assigned object may be shared, for example with a callback's table of mixtures.
            live = ABSENT if self.changed.get(place) else descriptions.get(owner, name)
            with suppress(descriptions.Unavailable):  # The digests show whether it matters.
                restored = self._describer.restore(descriptions.unpack(value), live)
                descriptions.put(owner, name, restored)

    @contextmanager
    def preserved(self) -> Iterator[None]:
        """Restore the plain data that the attributes have now, at the end of this context.

        A large object that has been assigned stays, because a new iterator may refer to it.
        """
        watch = Watch(self._owners, self._describer, can_undo=True)
        found = self._pack_all(self.values)
        try:
            yield
        finally:
            changes = [each for each in watch.changes(thorough=True) if each.place not in found]
            kept = {change.place for change in changes if self._is_kept(change)}
            watch.undo([change for change in changes if change.place not in kept])
            self.apply(found)

    @property
    def has_iterator(self) -> bool:
        """Whether loading may advance an iterator, which no comparison would show."""
        values = (each for place, each in self.moment().objects.items() if _is_loaded(place))
        return any(map(is_iterator, values))

    def moment(self) -> Moment:
        """Return the attributes as of the latest `poll`."""
        places = {*self._initial_places, *self.changed}
        owners = self._owners
        objects = {p: descriptions.get(owners[p[0]].value, p[1]) for p in places if p[0] in owners}
        return Moment(self.values, objects)

    @contextmanager
    def returned_to(self, earlier: Moment) -> Iterator[None]:
        """Give the dataset and the collator their earlier attributes in this context."""
        now = self.moment()
        places = [
            place
            for place in self.changed.keys() & now.objects.keys()
            if _is_loaded(place) and not descriptions.is_generator(now.objects[place])
        ]

        def adopt(moment: Moment) -> None:
            for place in places:
                value = moment.objects.get(place, ABSENT)
                descriptions.put(self._owners[place[0]].value, place[1], value)
            differing = [p for p in places if earlier.values.get(p) != now.values.get(p)]
            self.apply({p: moment.values[p] for p in differing if p in moment.values})

        adopt(earlier)
        try:
            yield
        finally:
            adopt(now)

    def _is_kept(self, change: Change) -> bool:
        if change.replaces_place and self._pack(change.place) is None:
            return True
        return any(True for _ in self._describer.opaque_parts(change.new))

    def _stop_watching(self, places: set[Place]) -> None:
        self.lost |= places
        for place in self.lost:
            if place[0] in self._owners:
                self._watch.ignore(place)

    def _pack_all(self, places: Iterable[Place]) -> Values:
        return {place: value for place in places if (value := self._pack(place))}

    def _pack(self, place: Place, max_bytes: int | None = None) -> bytes | None:
        path, name = place
        value = descriptions.get(self._owners[path].value, name)
        size = self._estimate_bytes(value, _SAMPLED_DEPTH)
        if max_bytes is None:
            is_index = path.startswith("sampler") and size == self._estimate_bytes(value, 1)
            max_bytes = _MAX_INDEX_BYTES if is_index else _MAX_BYTES
        if size > max_bytes:
            return None
        if size < _MIN_CACHED_BYTES or size == self._estimate_bytes(value, 1):
            return self._describe(place, value, max_bytes)
        try:
            digest = row_digest(value, self._describer, max_bytes)
        except descriptions.TooLarge:
            return None
        if digest is None:
            return self._describe(place, value, max_bytes)
        if place not in _packed_rows or _packed_rows[place][0] != (digest, max_bytes):
            _packed_rows[place] = (digest, max_bytes), self._describe(place, value, max_bytes)
        return _packed_rows[place][1]

    def _describe(self, place: Place, value: Any, max_bytes: int) -> bytes | None:
        self._describer.initial = {place: id(value)}
        try:
            description = self._describer.describe(value, place, max_bytes=max_bytes)
        except descriptions.TooLarge:
            return None
        if any(part[0] == "opaque" for part in descriptions.kinds_in(description)):
            return None
        return descriptions.pack(description)

    def _estimate_bytes(self, value: Any, depth: int) -> float:
        """Sample a value, because describing a list of a million rows would take seconds."""
        members = self._describer.members(value)
        if not members or not depth:
            return _BYTES_PER_MEMBER
        values = members.values() if isinstance(members, Mapping) else members
        sizes = [self._estimate_bytes(each, depth - 1) for each in spread(values, _SAMPLED_MEMBERS)]
        return len(members) * sum(sizes) / len(sizes)


def watch_counters(roots: Mapping[str, Any]) -> Callable[[], None]:
    """Return a function that undoes the changes to the attributes, except for initializations."""
    watch = Watch(owners_of(roots, ()), Describer(), can_undo=True)

    def undo() -> None:
        changes = watch.changes(thorough=False)
        initialized = {
            change.place
            for change in changes
            if change.kind == "assigned"
            and type(change.new) not in (int, float)
            and (descriptions.is_unset(change.old) or type(change.old) is bool)
        }
        watch.undo([change for change in changes if change.place not in initialized])

    return undo


def _is_loaded(place: Place) -> bool:
    """Return whether a place belongs to what loads the samples, and not to what orders them."""
    return not place[0].startswith(("sampler", "generator"))


def owners_of(roots: Mapping[str, Any], excluded: Iterable[object]) -> dict[str, Owner]:
    """Return the owners of some data objects, by path."""
    # The attributes of a Hugging Face dataset are caches, and its own position.
    plain = {
        name: Root(value)
        for name, value in roots.items()
        if value is not None and not is_from_datasets(value)
    }
    by_root = find_owners(plain, excluded).values()
    return {path: owner for owners in by_root for path, owner in owners.items()}
