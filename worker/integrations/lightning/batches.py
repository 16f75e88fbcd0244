"""Converts a batch to plain containers and back, so that ``State`` can save a batch that was fetched ahead."""

from __future__ import annotations

import dataclasses
import operator
import sys
from collections.abc import Mapping
from typing import Any

from reknit._utils.errors import StateError


def pack(batch: Any) -> tuple[Any, ...]:
    """Return a batch in which each mapping, named tuple and dataclass is replaced by its class name and contents."""
    kind = type(batch)
    if isinstance(batch, Mapping):
        return (
            kind.__module__,
            kind.__qualname__,
            {key: pack(value) for key, value in batch.items()},
        )
    if dataclasses.is_dataclass(kind):
        fields = {
            field.name: pack(getattr(batch, field.name))
            for field in dataclasses.fields(kind)
            if field.init
        }
        return kind.__module__, kind.__qualname__, fields
    if isinstance(batch, list | tuple):
        return kind.__module__, kind.__qualname__, [pack(value) for value in batch]
    return (batch,)


def unpack(packed: tuple[Any, ...]) -> Any:
    """Reverse :func:`pack`. This imports nothing, and calls only the constructors of containers.

    Raises:
        StateError: If the class of a container is not defined at the top level of an imported
            module.
    """
    if len(packed) == 1:
        return packed[0]
    module, name, contents = packed
    try:
        kind = operator.attrgetter(name)(sys.modules[module])
    except (AttributeError, KeyError):
        kind = None
    if not isinstance(kind, type) or not (
        issubclass(kind, Mapping | list | tuple) or dataclasses.is_dataclass(kind)
    ):
        raise StateError(
            f"a batch of type {module}.{name} cannot be restored",
            hint="define the class at the top level of a module",
        )
    container: Any = kind
    if isinstance(contents, dict):
        values = {key: unpack(value) for key, value in contents.items()}
        return container(**values) if dataclasses.is_dataclass(kind) else container(values)
    elements = [unpack(value) for value in contents]
    return container(*elements) if hasattr(kind, "_fields") else container(elements)
