"""Finds the variables of a pipeline, and distinguishes their state from their configuration.

A variable is state if it has changed since a loop first saw it. It is restored unless the restarted
script has chosen another value. For example, a sampler's ``epoch`` is 0 in the first loop and 3 in
the fourth, so a snapshot saves ``value=3, initial=0``. A restarted sampler has 0 again, and gets 3.
If the script had set it to 7, it would remain 7.
"""

from __future__ import annotations

import dataclasses
import random
import weakref
from collections.abc import Iterable, Iterator, Sequence
from types import GeneratorType
from typing import Any, TypedDict

import numpy as np
from msgspec import json
from torch import Tensor, int64, nn
from torch.utils.data import DataLoader, IterableDataset, Sampler

from reknit._utils.imports import class_if_imported
from reknit.worker.process.fields import fields
from reknit.worker.process.object_walker import Visit, Walk
from reknit.worker.restart.checks.step_digests import of_value
from reknit.worker.state.items.items import accessors, has_state_dict, is_rng
from reknit.worker.state.loaders import arguments_of, is_indexed, length, unwrap_enumerate

# The search runs at the start of each loop, so it is bounded. A variable beyond these limits is
# not saved. A resume reports a resulting change of the order if the skipped items reveal it.
_MAX_DEPTH = 12
_MAX_OBJECTS = 2000
_MAX_CONTAINER_LENGTH = 64
# Bounds the memory of a script that creates a generator in each epoch.
_MAX_PINNED_GENERATORS = 256

_DATA_TYPES = (str, bytes, range, np.ndarray, Tensor, nn.Module)

DatasetLengths = dict[str, int | None]


class SavedVariable(TypedDict):
    """The saved value of a :class:`Variable`."""

    paths: list[str]
    value: Any
    initial: int  # The digest of the first value that a loop saw.
    loaded: int | None  # The integer that the owner's `load_state_dict()` may set on a resume.


@dataclasses.dataclass(eq=False)
class History:
    """What the loops of this process have observed about a variable."""

    original_list: Any  # Only a list that is shuffled in place carries state.
    initial: int  # The digest of the first value, also from before a restart.
    restored: int | None = None  # The digest of the latest restored value.
    changes_in_loop: bool = False  # A loop has left a value from which a later one would continue.


class Variable:
    """A generator, an integer attribute or a sampler's index list, with its latest reading.

    Its owner and name identify it within a process. After a restart, its paths do, such as
    ``.loaders.0.sampler.epoch:builtins.int``. A generator is its own owner, because it may outlive
    its loader.
    """

    value: Any
    digest: int
    history: History

    def __init__(self, owner: Any, name: str, member: Any) -> None:
        self.owner = owner
        self.name = name
        self.is_integer = type(member) is int
        self.is_generator = member is owner
        self.indices: Any = None if self.is_integer or self.is_generator else member
        self.paths: list[str] = []

    def _read(self) -> Any:
        if self.is_generator:
            return accessors(self.owner).read()
        if self.is_integer:
            value = getattr(self.owner, self.name, None)
            return value if type(value) is int else None
        if not _is_index_list(self.indices):
            return None
        if isinstance(self.indices, list):
            # A snapshot would serialize a list element by element on every rank, but stores equal
            # arrays only once. JSON turns even batches of unequal lengths into one flat array.
            return np.frombuffer(bytearray(json.encode(self.indices)), np.uint8)
        return np.asarray(self.indices).copy()

    def _decode_indices(self, value: Any) -> Any:
        if isinstance(self.indices, list):
            return json.decode(value.data)
        return self.indices.new_tensor(value) if isinstance(self.indices, Tensor) else value

    def refresh(self) -> bool:
        """Read the current value, and return whether the variable still has its type."""
        self.value = self._read()
        self.digest = of_value(self.value)
        return self.value is not None

    def save(self) -> SavedVariable:
        """Return the latest reading."""
        # The reading may be from the start of the loop, but the owner saves the value that it has
        # now. A resume must not mistake that value for a choice of the script.
        loaded = self._read() if self.is_integer and has_state_dict(self.owner) else None
        return SavedVariable(
            paths=self.paths, value=self.value, initial=self.history.initial, loaded=loaded
        )

    def is_untouched(self, saved: SavedVariable) -> bool:
        """Return whether the restarted script has not changed the value."""
        return self.digest in (saved["initial"], self.history.restored)

    def may_restore(self, saved: SavedVariable, *, rank_is_new: bool) -> bool:
        """Return whether a resumed loop replaces the current value with the saved one."""
        if self.is_untouched(saved):
            return True
        if self.is_integer:
            return bool(self.value == saved["loaded"])
        if rank_is_new:  # Another rank has saved the value, and each may have its own seed.
            return False
        # An unseeded generator, or a list that it has shuffled, differs in each process.
        return self.is_generator or _sorted(self.indices) == _sorted(
            self._decode_indices(saved["value"])
        )

    def restore(self, saved: SavedVariable) -> None:
        """Restore the value together with its history, which the next restart needs."""
        value = saved["value"]
        if self.is_generator:
            accessors(self.owner).load(value)
        elif self.is_integer:
            setattr(self.owner, self.name, value)
        else:
            self.indices[:] = self._decode_indices(value)
        self.refresh()
        self.history.initial = saved["initial"]
        self.history.restored = self.digest


class Histories:
    """Keeps the history of each variable for as long as its owner exists.

    It belongs to the owner, because a script may put the same sampler into a new loader each epoch.
    """

    def __init__(self) -> None:
        # The keys are IDs, because an owner may be unhashable. Finalizers remove them at any time.
        self._by_owner: dict[int, dict[str, History]] = {}
        # Keeping the generators that do not support weak references prevents a reuse of their IDs.
        self._pinned: list[object] = []

    def of(self, variable: Variable) -> History:
        """Return the history of a variable, which starts with its latest reading if it is new."""
        new = History(variable.indices, variable.digest)
        key = id(variable.owner)
        if key not in self._by_owner:
            try:
                weakref.finalize(variable.owner, self._by_owner.pop, key, None)
            except TypeError:
                if not variable.is_generator:
                    return new  # A strong reference could keep a deleted loader's workers alive.
                self._pinned.append(variable.owner)
                if len(self._pinned) > _MAX_PINNED_GENERATORS:
                    del self._by_owner[id(self._pinned.pop(0))]
        return self._by_owner.setdefault(key, {}).setdefault(variable.name, new)


class Pipeline:
    """The loaders and the variables that an iterable holds when this object is created."""

    def __init__(self, iterable: object, histories: Histories) -> None:
        self.loaders: dict[str, DataLoader[Any]] = {}  # By path. A loader may have several.
        self.has_dataset = False  # Whether there is a `DataLoader` or an `IterableDataset`.
        self._dataset_ids: set[int] = set()
        self._sampler_ids: set[int] = set()
        self.variables: list[Variable] = []
        if isinstance(iterable, (Sequence, dict, *_DATA_TYPES)):
            return  # Its elements are the items of the loop, and do not determine their order.
        for variable in filter(Variable.refresh, self._search(iterable)):
            variable.history = histories.of(variable)
            if variable.history.original_list is variable.indices:
                self.variables.append(variable)

    def refresh(self) -> None:
        """Read all variables again."""
        self.variables = list(filter(Variable.refresh, self.variables))

    def dataset_lengths(self) -> DatasetLengths:
        """Return the length of each map-style dataset, by the path of its loader."""
        return {
            path: length(loader.dataset)
            for path, loader in self.loaders.items()
            if is_indexed(loader)
        }

    def save(self) -> list[SavedVariable]:
        """Return the latest readings that are state."""
        result = []
        for variable in self.variables:
            saved = variable.save()
            has_advanced = saved["loaded"] is not None and saved["loaded"] != variable.value
            # Even an unchanged generator is saved, because it may have been seeded from the clock.
            if variable.digest != saved["initial"] or has_advanced or variable.is_generator:
                result.append(saved)
        return result

    def match(self, values: Iterable[SavedVariable]) -> Iterator[tuple[Variable, SavedVariable]]:
        """Pair each saved value with the variable that has the most of its paths, if any."""
        by_path = {path: variable for variable in self.variables for path in variable.paths}
        for saved in values:
            # Some paths exist only after the first epoch, so a restarted script may lack them.
            if found := [by_path[path] for path in saved["paths"] if path in by_path]:
                yield max(found, key=found.count), saved

    def _search(self, iterable: object) -> Iterable[Variable]:
        """Search breadth-first, without calling properties or attaching a meaning to names.

        A shared object is visited once for each path, so that its variables get all of their paths.
        """
        found: dict[tuple[int, str], Variable] = {}
        walk = Walk([("", iterable)], limit=_MAX_OBJECTS)
        for visit in walk:
            value, path = visit.value, visit.path
            members = _members(value)
            self._classify(value, path, members.values())
            # The members of a container belong to its holder, and its integers are not variables.
            is_container = _is_container(value)
            owner, owner_path = _owner_of(visit)
            # A dataset's own values must not be restored. It is still searched, because Lightning
            # presents a sampler as a dataset.
            if visit.depth and not is_container and _is_indexable(value):
                members = {
                    key: member
                    for key, member in members.items()
                    if _is_searched(member) and not _is_indexable(member)
                }
            ancestors = {id(value), *map(id, visit.holders)}

            for key, member in members.items():
                if id(member) in self._dataset_ids or id(member) in ancestors:
                    continue
                member_path = f"{path}.{key}"
                kind = type(member)
                # Outside a sampler, a list may hold labels, which must stay with their inputs.
                is_index_list = id(owner) in self._sampler_ids and _is_index_list(member)
                if is_index_list or (kind is int and not is_container):
                    variable = Variable(owner, member_path.removeprefix(f"{owner_path}."), member)
                elif is_rng(member) and not isinstance(member, random.SystemRandom):
                    variable = Variable(member, "", member)
                else:
                    if visit.depth + 1 < _MAX_DEPTH and _is_searched(member):
                        walk.enter(visit, [(key, member)])
                    continue
                variable = found.setdefault((id(variable.owner), variable.name), variable)
                variable.paths.append(f"{member_path}:{kind.__module__}.{kind.__name__}")
        return found.values()

    def _classify(self, value: Any, path: str, members: Iterable[Any]) -> None:
        """Record the loaders, the samplers, and the map-style datasets, which are not entered."""
        self.has_dataset |= _has_type(value, DataLoader, IterableDataset)
        for one in (value, *members):  # A wrapper may have copied the attributes of its loader.
            if _has_type(one, Sampler):
                self._sampler_ids.add(id(one))
            # Some wrappers inherit from DataLoader without calling its constructor.
            elif _has_type(one, DataLoader) and "persistent_workers" in vars(one):
                if one is value:
                    self.loaders[path] = value
                self._sampler_ids |= {id(one.sampler), id(one.batch_sampler)} - {id(None)}
                if is_indexed(one):
                    self._dataset_ids.add(id(one.dataset))


def _members(value: Any) -> dict[Any, Any]:
    """Return a container's elements, a Python generator's arguments, or an object's attributes."""
    if _has_type(value, dict):
        kinds = str, int, np.integer, tuple
        return {key: member for key, member in list(value.items()) if isinstance(key, kinds)}
    if _has_type(value, list, tuple):
        return dict(enumerate(value))
    if type(value) is enumerate:
        return {"iterator": unwrap_enumerate(value)}
    if _has_type(value, GeneratorType):
        return arguments_of(value)
    if _has_type(value, class_if_imported("tqdm", "tqdm")):
        return {"iterable": value.iterable}  # The counters of a progress bar order no data.
    members = {  # A counter may have its first value in the class.
        name: member
        for base in reversed(type(value).__mro__)
        for name, member in vars(base).items()
        if type(member) is int and not name.startswith("__")
    }
    return members | dict(fields(value))


def _is_container(value: Any) -> bool:
    return _has_type(value, list, tuple, dict, GeneratorType)


def _owner_of(visit: Visit) -> tuple[Any, str]:
    """Return the nearest object that is no container, and its path."""
    while _is_container(visit.value):
        if not visit.holders:
            return None, ""
        visit = Visit(visit.holders[-1], visit.keys[:-1], visit.holders[:-1])
    return visit.value, visit.path


def _is_searched(value: Any) -> bool:
    """Return whether a member may be part of the pipeline, as opposed to data or a model."""
    if _has_type(value, list, tuple, dict):
        return len(value) <= _MAX_CONTAINER_LENGTH
    if _has_type(value, *_DATA_TYPES) or type(value).__module__.startswith("reknit."):
        return False
    if _has_type(value, Iterator) and not _has_type(value, DataLoader):
        # The counters of a loader's iterator describe workers, which a restart does not preserve.
        return all(base.__module__ != DataLoader.__module__ for base in type(value).__mro__)
    return _has_type(value, Iterable) or _is_indexable(value)


def _is_indexable(value: object) -> bool:
    is_sequential = _has_type(value, IterableDataset, Sampler, DataLoader)
    return not is_sequential and hasattr(type(value), "__getitem__")


def _is_index_list(value: Any) -> bool:
    """Return whether a value is a vector or a nested list of integers."""
    if type(value) is np.ndarray:
        return value.ndim == 1 and value.dtype.kind in "iu"
    if type(value) is Tensor:
        return value.ndim == 1 and value.dtype == int64 and value.is_cpu
    if type(value) is not list:
        return False
    kinds = set(map(type, value))
    if kinds == {list}:
        kinds = {type(index) for batch in value for index in batch}
    return kinds == {int}


def _sorted(indices: Any) -> list[Any]:
    if not isinstance(indices, list):
        indices = indices.tolist()
    return sorted(sorted(batch) if isinstance(batch, list) else batch for batch in indices)


def _has_type(value: object, *kinds: Any) -> bool:
    # Proxies, such as the loaders of Accelerate, deceive `isinstance`.
    return issubclass(type(value), kinds)
