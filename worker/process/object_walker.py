"""Traverses the Python objects that are reachable from a set of root objects.

The traversal follows stored attributes and container items, and never evaluates a property.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import itertools
from collections.abc import Callable, Iterator, Mapping
from types import CellType, FunctionType, MethodType, ModuleType
from typing import Any

_MAX_OBJECTS = 2_000
_MAX_ITEMS = 100  # Per container.


def walk(
    roots: Mapping[str, Any],
    max_depth: int,
    descend: Callable[[Any], bool] = lambda _value: True,
    max_objects: int = _MAX_OBJECTS,
) -> Iterator[tuple[str, str, Any]]:
    """Yield the root's name, the dotted path and the value of each object, breadth first.

    The walk visits only the first `_MAX_ITEMS` items of a container, and enters a Python module
    only if that module is a root. Each object is yielded once, but a number, string or None is
    yielded for each path.

    Args:
        roots: The objects to start from, keyed by name.
        max_depth: The maximum number of attributes or items between a root and a value.
        descend: Returns whether to visit the attributes or items of an object.
        max_objects: The walk stops after this many distinct objects.
    """
    seen: set[int] = set()
    todo = collections.deque((name, "", value, 0) for name, value in roots.items())
    while todo and len(seen) < max_objects:
        root, path, value, depth = todo.popleft()
        if id(value) in seen and not isinstance(value, bool | int | float | str | None):
            continue
        seen.add(id(value))
        yield root, path, value
        if depth >= max_depth:
            continue

        children: list[tuple[str, Any]] = []
        with contextlib.suppress(Exception):  # A proxy, or a subclass of dict, may raise anything.
            if descend(value):
                children = _children(value, depth)
        for key, child in children:
            child_path = f"{path}.{key}" if path else key
            todo.append((root, child_path, child, depth + 1))


def _children(value: Any, depth: int) -> list[tuple[str, Any]]:
    if isinstance(value, ModuleType) and depth > 0:
        return []
    if isinstance(value, dict):
        # The keys of an optimizer's state are parameters, which take milliseconds to format.
        return [
            (str(key if isinstance(key, str | int | float) else position), item)
            for position, (key, item) in enumerate(itertools.islice(value.items(), _MAX_ITEMS))
        ]
    if isinstance(value, list | tuple):
        return [(str(number), item) for number, item in enumerate(value[:_MAX_ITEMS])]
    if isinstance(value, functools.partial):
        return [("func", value.func), *_children(value.args, depth), *value.keywords.items()]
    if isinstance(value, MethodType):
        return [("", value.__self__)]

    attributes = getattr(value, "__dict__", None) or {}
    children = list(attributes.items())
    if isinstance(value, FunctionType) and value.__closure__:
        cells = zip(value.__code__.co_freevars, value.__closure__, strict=True)
        children += [(name, cell.cell_contents) for name, cell in cells if _has_value(cell)]
    return [(key, item) for key, item in children if not key.startswith("__")]


def _has_value(cell: CellType) -> bool:
    try:
        return cell.cell_contents is not None
    except ValueError:  # The variable has not been assigned yet.
        return False
