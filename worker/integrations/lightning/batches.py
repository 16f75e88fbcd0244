"""Converts a prefetched batch to plain containers, which ``State`` can save, and back."""

from __future__ import annotations

import collections
import dataclasses
import operator
import sys
from collections.abc import Mapping
from typing import Any

from reknit._utils.errors import StateError


def pack(batch: Any) -> tuple[Any, ...]:
    """Convert each container to ``(module, class name, contents)``, and each leaf to ``(leaf,)``.

    The containers are mappings, dataclasses, lists and tuples, including named tuples.
    A ``defaultdict`` loses its factory, because code is not saved.
    """
    kind = type(batch)
    contents: dict[Any, Any] | list[Any]
    if isinstance(batch, Mapping):
        contents = {key: pack(value) for key, value in batch.items()}
    elif dataclasses.is_dataclass(kind):
        names = [field.name for field in dataclasses.fields(kind) if hasattr(batch, field.name)]
        contents = {name: pack(getattr(batch, name)) for name in names}
    elif isinstance(batch, list | tuple):
        contents = [pack(value) for value in batch]
    else:
        return (batch,)
    return kind.__module__, kind.__qualname__, contents


def unpack(packed: tuple[Any, ...]) -> Any:
    """Reverse :func:`pack`. This imports nothing, and calls only the constructors of containers.

    Raises:
        StateError: If the class of a container is not defined at the top level of an imported
            module.
    """
    if len(packed) == 1:
        return packed[0]

    module, name, contents = packed
    container = _find_container_class(module, name)
    if isinstance(contents, dict):
        values = {key: unpack(value) for key, value in contents.items()}
        if dataclasses.is_dataclass(container):
            return _build_dataclass(container, values)
        if container is collections.defaultdict:
            return collections.defaultdict(None, values)
        return container(values)

    elements = [unpack(value) for value in contents]
    if hasattr(container, "_fields"):  # A named tuple.
        return container(*elements)
    return container(elements)


def _build_dataclass(kind: type[Any], values: dict[str, Any]) -> Any:
    assigned_later = {field.name for field in dataclasses.fields(kind) if not field.init}
    batch = kind(**{name: value for name, value in values.items() if name not in assigned_later})
    for name in assigned_later & values.keys():
        object.__setattr__(batch, name, values[name])  # The class may be frozen.
    return batch


def _find_container_class(module: str, name: str) -> type[Any]:
    try:
        kind = operator.attrgetter(name)(sys.modules[module])
    except (AttributeError, KeyError):
        kind = None
    if not isinstance(kind, type) or not _is_container(kind):
        raise StateError(
            f"a batch of type {module}.{name} cannot be restored",
            hint="define the class at the top level of a module",
        )
    return kind


def _is_container(kind: type) -> bool:
    return issubclass(kind, Mapping | list | tuple) or dataclasses.is_dataclass(kind)
