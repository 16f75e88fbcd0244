"""Finds the loaders inside a loop's iterable, and the values that can determine their order.

The *pipeline* of an iterable consists of the iterables that it holds, such as wrappers, loaders,
samplers and streams. The search reads instance attributes without calling properties, and attaches
no meaning to their names.

A *variable* is a random number generator (RNG), an integer or an index list in a pipeline. For
example, ``iterable.loaders[0].sampler.epoch`` has the sampler as its *owner*, the *name* ``epoch``
and the *path* ``.loaders.0.sampler.epoch:builtins.int``. The type suffix keeps a saved value from
being restored into a variable of another type.
"""

from __future__ import annotations

import abc
import collections
import dataclasses
import inspect
import random
import types
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import msgspec
import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, Sampler

from reknit.worker.state.items.items import accessors, is_rng

from . import skipping

# The search runs at the start of each loop, so it is bounded. A variable beyond these limits is
# not saved. A resume reports a resulting change of the order if the skipped items reveal it.
_MAX_DEPTH = 12
_MAX_OBJECTS = 2000
_MAX_CONTAINER_LENGTH = 64  # A longer list or dict holds data, and not loaders.
_MAX_INDICES = 2_000_000  # Index lists are copied twice per epoch.
_CONTAINER_TYPES = (list, tuple, dict)
_DATA_TYPES = (str, bytes, range, np.ndarray, torch.Tensor, nn.Module)


@dataclasses.dataclass(eq=False)
class Variable(abc.ABC):
    """A value that a pipeline can carry from one epoch to the next.

    Its owner and name identify it within a process, and its paths identify it after a restart.
    """

    owner: Any
    name: str
    paths: list[str] = dataclasses.field(default_factory=list, init=False)

    @abc.abstractmethod
    def read(self) -> Any:
        """Return a serializable copy of the value, or ``None`` if its type has changed."""

    @abc.abstractmethod
    def write(self, value: Any) -> None:
        """Restore a result of :meth:`read`."""


class RngVariable(Variable):
    """An RNG. It is its own owner, because it may outlive its loader."""

    def __init__(self, rng: object) -> None:
        super().__init__(owner=rng, name="")  # The owner's only variable needs no name.

    def read(self) -> Any:
        """Return the state of the RNG."""
        return accessors(self.owner).read()

    def write(self, value: Any) -> None:
        """Set the state of the RNG."""
        accessors(self.owner).load(value)


class IntegerVariable(Variable):
    """An integer attribute, such as an epoch counter."""

    def read(self) -> int | None:
        """Return the attribute, or ``None`` if it is no longer an integer."""
        value = getattr(self.owner, self.name, None)
        return value if type(value) is int else None

    def write(self, value: Any) -> None:
        """Assign the attribute."""
        setattr(self.owner, self.name, value)


@dataclasses.dataclass(eq=False)
class IndexListVariable(Variable):
    """A list, an array or a tensor of a sampler, which may shuffle it in place."""

    indices: Any

    def read(self) -> Any:
        """Return the indices as a byte array, or ``None`` if they are no longer an index list."""
        if not _is_index_list(self.indices):
            return None
        # A snapshot would serialize a list element by element on every rank, but stores equal
        # arrays only once. JSON turns even batches of unequal lengths into one flat array.
        encoded = msgspec.json.encode(self._index_list())
        return np.frombuffer(bytearray(encoded), np.uint8)

    def write(self, value: Any) -> None:
        """Overwrite the indices in place."""
        indices = msgspec.json.decode(value.data)
        if torch.is_tensor(self.indices):
            indices = self.indices.new_tensor(indices)
        self.indices[:] = indices

    def is_permutation_of(self, value: Any) -> bool:
        """Return whether an index list has the same elements as a result of :meth:`read`."""
        return bool(_sorted(self._index_list()) == _sorted(msgspec.json.decode(value.data)))

    def _index_list(self) -> Any:
        return self.indices if isinstance(self.indices, list) else self.indices.tolist()


def without_type(path: str) -> str:
    """Return the path of a variable without its type suffix."""
    return path.rpartition(":")[0]


class _Node(NamedTuple):
    """An object that the search has yet to visit."""

    value: Any
    path: str
    ancestors: tuple[int, ...]  # Their IDs, to detect cycles.
    owner: Any  # The nearest ancestor that is not a container.
    name: str  # The path from the owner.


class Pipeline:
    """The loaders and the variables that an iterable holds when this object is created.

    Attributes:
        loaders: The loaders by path. A loader may have several paths, and the path of the iterable
            itself is empty.
        has_dataset: Whether the iterable is or contains a ``DataLoader`` or an ``IterableDataset``.
        variables: The variables, which refer to the script's live objects.
    """

    def __init__(self, iterable: object) -> None:
        search = _Search()
        search.run(iterable)
        self.loaders = search.loaders
        self.has_dataset = search.has_dataset
        self.variables = list(search.variables.values())

    def dataset_lengths(self) -> dict[str, int | None]:
        """Return the length of each map-style dataset, by the path of its loader."""
        return {
            path: skipping.length(loader.dataset)
            for path, loader in self.loaders.items()
            if skipping.is_indexed(loader)
        }

    def find(self, paths: Iterable[str]) -> Variable | None:
        """Return the variable that has the most of these paths.

        Some paths exist only after the first epoch, so a restarted script may lack them. In a tie,
        the variable that was found first is returned. Without any match, the result is ``None``.
        """
        wanted = set(paths)

        def overlap(variable: Variable) -> int:
            return len(wanted.intersection(variable.paths))

        candidates = [variable for variable in self.variables if overlap(variable) > 0]
        return max(candidates, key=overlap, default=None)


class _Search:
    """A breadth-first search of an iterable. It modifies none of the objects that it visits.

    The kind of an object determines which of its members are examined:

    * A loader, a sampler, a stream or a wrapper owns the variables among its attributes.
    * A short list, tuple or dict, or an unstarted Python generator, is a *container*. Its members
      belong to the object that holds it, and its integers are not variables.
    * The map-style dataset of a loader, a module, a tensor and a long container are not entered.
    * Any other indexable member may be a dataset, so only its non-indexable iterables are followed.

    A shared object is visited once for each path, so that its variables get all of their paths.
    """

    def __init__(self) -> None:
        self.loaders: dict[str, DataLoader[Any]] = {}
        self.has_dataset = False
        # By the ID of the owner and the name. IDs are used because objects may be unhashable.
        self.variables: dict[tuple[int, str], Variable] = {}
        self._dataset_ids: set[int] = set()
        self._sampler_ids: set[int] = set()

    def run(self, iterable: object) -> None:
        """Fill the public attributes. Call this once."""
        if isinstance(iterable, (Sequence, *_CONTAINER_TYPES, *_DATA_TYPES)):
            return  # Its elements are the items of the loop, and do not determine their order.

        queue = collections.deque([_Node(iterable, path="", ancestors=(), owner=None, name="")])
        for _ in range(_MAX_OBJECTS):
            if not queue:
                break
            queue.extend(self._visit(queue.popleft()))

    def _visit(self, node: _Node) -> Iterator[_Node]:
        """Record the variables that an object holds directly, and yield the members to search.

        A loader is classified before its members are visited, so its samplers and its dataset are
        known by then.
        """
        members = _members(node.value)
        self._classify(node, members.values())
        is_container = _has_type(node.value, *_CONTAINER_TYPES, types.GeneratorType)
        is_root = not node.ancestors
        may_be_dataset = not is_root and not is_container and _is_indexable(node.value)
        if may_be_dataset:
            members = _non_indexable_iterables(members)

        owner = node.owner if is_container else node.value
        ancestors = (*node.ancestors, id(node.value))
        for key, value in members.items():
            if id(value) in self._dataset_ids or id(value) in ancestors:
                continue
            path = f"{node.path}.{key}"
            name = f"{node.name}.{key}" if is_container else key
            variable = self._variable(owner, name, value, is_attribute=not is_container)
            if variable is not None:
                self._register(variable, path, type(value))
            elif len(ancestors) < _MAX_DEPTH and _is_searched(value):
                yield _Node(value, path, ancestors, owner, name)

    def _classify(self, node: _Node, members: Iterable[Any]) -> None:
        """Update `loaders` and `has_dataset`, and mark the samplers and datasets of the members."""
        if _is_loader(node.value):
            self.loaders[node.path] = node.value
        self.has_dataset |= _has_type(node.value, DataLoader, IterableDataset)
        # A wrapper may have copied the attributes of its loader.
        for member in (node.value, *members):
            self._mark_samplers_and_dataset(member)

    def _register(self, variable: Variable, path: str, kind: type) -> None:
        """Add a variable, or only a further path if it is already known."""
        known = self.variables.setdefault((id(variable.owner), variable.name), variable)
        known.paths.append(f"{path}:{kind.__module__}.{kind.__name__}")

    def _mark_samplers_and_dataset(self, value: Any) -> None:
        """Mark a sampler, which may own index lists, or a loader's samplers and skipped dataset."""
        if _has_type(value, Sampler):
            self._sampler_ids.add(id(value))
        elif _is_loader(value):
            self._sampler_ids.update(
                id(sampler)
                for sampler in (value.sampler, value.batch_sampler)
                if sampler is not None
            )
            if skipping.is_indexed(value):
                self._dataset_ids.add(id(value.dataset))

    def _variable(
        self, owner: Any, name: str, value: Any, *, is_attribute: bool
    ) -> Variable | None:
        """Return the variable for a member of ``owner``, if it can determine the data order."""
        if is_rng(value) and not isinstance(value, random.SystemRandom):  # It has no state.
            return RngVariable(value)
        if type(value) is int and is_attribute:
            return IntegerVariable(owner, name)
        # Outside a sampler, the integers may be labels, which must stay in the order of their
        # inputs.
        if id(owner) not in self._sampler_ids:
            return None
        # A list that was reached by another path need not be examined again.
        if (id(owner), name) in self.variables or _is_index_list(value):
            return IndexListVariable(owner, name, value)
        return None


def _non_indexable_iterables(members: dict[str, Any]) -> dict[str, Any]:
    """Return the members of a possible dataset that are iterable, but not indexable.

    A dataset's own values must not be restored. It is still searched, because Lightning presents a
    sampler as a dataset.
    """
    return {
        key: member
        for key, member in members.items()
        if _is_searched(member) and not _is_indexable(member)
    }


def _members(value: Any) -> dict[str, Any]:
    """Return a container's elements, a generator's arguments, or an object's attributes."""
    if _has_type(value, dict):
        return {
            str(key): member
            for key, member in list(value.items())
            if isinstance(key, str | int | np.integer | tuple)
        }
    if _has_type(value, list, tuple):
        return {str(index): member for index, member in enumerate(value)}
    if type(value) is enumerate:
        return {"iterator": skipping.unwrap_enumerate(value)}
    if _has_type(value, types.GeneratorType):
        is_unstarted = inspect.getgeneratorstate(value) == inspect.GEN_CREATED
        return dict(inspect.getgeneratorlocals(value)) if is_unstarted else {}
    return _attributes(value)


def _attributes(value: object) -> dict[str, Any]:
    """Return the instance attributes and the integers of the class, without calling properties."""
    members: dict[str, Any] = {}
    for base in reversed(type(value).__mro__):  # A counter may have its initial value in the class.
        members |= {
            name: member
            for name, member in vars(base).items()
            if type(member) is int and not name.startswith("__")
        }

    state: Any = object.__getstate__(value)  # With `__slots__`, this is a pair of dicts.
    parts = state if isinstance(state, tuple) else (state,)
    for attributes in parts:
        if attributes is not None:
            members |= attributes
    return members


def _is_searched(value: Any) -> bool:
    """Return whether a member may be part of the pipeline, as opposed to data or a model."""
    if _has_type(value, *_CONTAINER_TYPES):
        return len(value) <= _MAX_CONTAINER_LENGTH
    if _has_type(value, *_DATA_TYPES) or type(value).__module__.startswith("reknit."):
        return False
    if _has_type(value, Iterator) and not _has_type(value, DataLoader):
        # The counters of a loader's iterator describe worker processes, which a restart does not
        # preserve.
        return all(base.__module__ != DataLoader.__module__ for base in type(value).__mro__)
    return _has_type(value, Iterable) or _is_indexable(value)


def _is_loader(value: object) -> bool:
    # Some wrappers inherit from DataLoader without calling its constructor.
    return _has_type(value, DataLoader) and "persistent_workers" in vars(value)


def _is_indexable(value: object) -> bool:
    if _has_type(value, IterableDataset, Sampler, DataLoader):
        return False
    return hasattr(type(value), "__getitem__")


def _is_index_list(value: Any) -> bool:
    """Return whether a value is a vector or a nested list of integers, and small enough to copy."""
    if type(value) is np.ndarray:
        return value.ndim == 1 and value.dtype.kind in "iu" and value.size <= _MAX_INDICES
    if type(value) is torch.Tensor:
        is_vector = value.ndim == 1 and value.dtype == torch.int64
        return is_vector and value.is_cpu and len(value) <= _MAX_INDICES
    if type(value) is not list or len(value) > _MAX_INDICES:
        return False
    kinds = set(map(type, value))
    if kinds == {list} and sum(map(len, value)) <= _MAX_INDICES:
        kinds = {type(index) for batch in value for index in batch}
    return kinds == {int}


def _sorted(indices: Any) -> Any:
    """Sort a list of indices, and each batch if the list is nested."""
    if isinstance(indices, list):
        return sorted(map(_sorted, indices))
    return indices


def _has_type(value: object, *kinds: type) -> bool:
    # Proxies, such as the loaders of Accelerate, deceive `isinstance`.
    return issubclass(type(value), kinds)
