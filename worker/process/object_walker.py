"""Traverses the Python objects that are reachable from some roots, without running their code."""

from __future__ import annotations

import collections
import contextlib
import functools
import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from types import FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

from .fields import Fields, fields

Members = Iterable[tuple[Any, Any]]
"""Some keys or attribute names with their values."""

_MAX_OBJECTS = 2_000
_MAX_ITEMS = 100  # Per container.


class Visit(NamedTuple):
    """An object, and the keys that lead to it. The first key is the name of its root."""

    value: Any
    keys: tuple[Any, ...]
    holders: tuple[Any, ...]  # The objects on the way, starting with the root.

    @property
    def path(self) -> str:
        """The keys, separated by dots. Checkpoints contain such paths."""
        return ".".join(map(format, self.keys))

    @property
    def depth(self) -> int:
        """The number of keys after the root's name."""
        return len(self.holders)


class Walk:
    """Iterates over some roots, and over the members that the caller passes to `enter`.

    Args:
        seen: The IDs of the objects to skip, to which the walk adds each visited one. Without it,
            an object is visited once for each path.
        limit: The maximum number of visits.
    """

    def __init__(
        self,
        roots: Members,
        *,
        seen: set[int] | None = None,
        limit: float = math.inf,
        depth_first: bool = False,
    ) -> None:
        self._queue = collections.deque(Visit(value, (name,), ()) for name, value in roots)
        self._seen = seen
        self._remaining = limit
        self._is_depth_first = depth_first

    def __iter__(self) -> Iterator[Visit]:
        while self._queue and self._remaining > 0:
            visit = self._queue.popleft()
            if self._seen is not None:
                if id(visit.value) in self._seen:
                    continue
                self._seen.add(id(visit.value))
            self._remaining -= 1
            yield visit

    def enter(self, visit: Visit, members: Members) -> None:
        """Also visit some members of a visited object."""
        holders = (*visit.holders, visit.value)
        visits = [Visit(member, (*visit.keys, key), holders) for key, member in members]
        if self._is_depth_first:
            self._queue.extendleft(reversed(visits))
        else:
            self._queue.extend(visits)

    @property
    def is_complete(self) -> bool:
        """Whether no object remains to be visited."""
        return not self._queue


def named_members(
    container: Any, max_length: int, *, with_enums: bool = False
) -> list[tuple[str | int, Any]]:
    """Return the members whose keys are equal in all processes, unless a container is too long."""
    if len(container) > max_length:
        return []
    pairs = dict.items(container) if isinstance(container, dict) else enumerate(container)
    if with_enums:
        return [(key, member) for key, member in pairs if isinstance(key, str | int)]
    return [(key, member) for key, member in pairs if type(key) in (str, int)]


def reachable(
    roots: Mapping[str, Any], max_depth: int, descend: Callable[[Any], bool]
) -> Iterator[Visit]:
    """Visit each object in the attributes, containers and closures of some roots, breadth first.

    The walk visits only the first `_MAX_ITEMS` items of a container, and enters a Python module
    only if that module is a root.

    Args:
        descend: Returns whether to visit the attributes or items of an object.
    """
    walk = Walk(roots.items(), seen=set(), limit=_MAX_OBJECTS)
    for visit in walk:
        yield visit
        is_other_module = visit.depth and issubclass(type(visit.value), ModuleType)
        with contextlib.suppress(Exception):  # A proxy, or a subclass of dict, may raise anything.
            if visit.depth < max_depth and not is_other_module and descend(visit.value):
                walk.enter(visit, _members(visit.value))


def _members(value: Any) -> Members:
    if isinstance(value, dict):
        # The keys of an optimizer's state are parameters, which take milliseconds to format.
        return [
            (str(key if isinstance(key, str | int | float) else position), item)
            for position, (key, item) in enumerate(itertools.islice(value.items(), _MAX_ITEMS))
        ]
    if isinstance(value, list | tuple):
        return enumerate(value[:_MAX_ITEMS])
    if isinstance(value, functools.partial):
        return [("func", value.func), *_members(value.args), *value.keywords.items()]
    if isinstance(value, MethodType):
        return [("", value.__self__)]
    members = list(fields(value).items())
    if isinstance(value, FunctionType):
        cells = zip(value.__code__.co_freevars, value.__closure__ or (), strict=True)
        members += Fields.of_cells(dict(cells), {}).items()
    return [(key, item) for key, item in members if not key.startswith("__")]
