"""Converts a prefetched batch to plain containers, which ``State`` can save, and back."""

from __future__ import annotations

import collections
import dataclasses
import operator
import sys
from collections.abc import Mapping
from typing import Any

from reknit._utils.errors import StateError
from reknit.checkpoint.formats.non_tensor_codec import Encoder


def pack(batch: Any) -> tuple[Any, ...]:
    """Convert each container to ``(module, class name, contents)``, and each leaf to ``(leaf,)``.

    The containers are mappings, dataclasses, lists and tuples, including named tuples.
    A ``defaultdict`` loses its factory, because code is not saved. A dataclass has its
    attributes that are not fields as a fourth element, unless they cannot be saved.
    """
    kind = type(batch)
    contents: dict[Any, Any] | list[Any]
    if isinstance(batch, Mapping):
        contents = {key: pack(value) for key, value in batch.items()}
    elif dataclasses.is_dataclass(kind):
        names = [field.name for field in dataclasses.fields(kind) if hasattr(batch, field.name)]
        contents = {name: pack(getattr(batch, name)) for name in names}
        attributes = getattr(batch, "__dict__", {})
        extras = {name: value for name, value in attributes.items() if name not in names}
        if not extras or _can_save(extras):
            return kind.__module__, kind.__qualname__, contents, pack(extras)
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

    module, name, contents, *extras = packed
    container = _find_container_class(module, name)
    if isinstance(contents, dict):
        values = {key: unpack(value) for key, value in contents.items()}
        if extras:
            return _build_without_init(container, values | unpack(extras[0]))
        if dataclasses.is_dataclass(container):
            return _build_with_init(container, values)
        return _build_mapping(container, values)

    elements = [unpack(value) for value in contents]
    if hasattr(container, "_fields"):  # A named tuple, whose `__new__` may convert its arguments.
        return tuple.__new__(container, elements)
    return container(elements)


def _can_save(value: Any) -> bool:
    try:
        Encoder(lambda _tensor, _path: 0).encode(pack(value), "batch")
    except (StateError, RecursionError):  # An attribute may refer back to its batch.
        return False
    return True


def _build_mapping(kind: type[Any], values: dict[Any, Any]) -> Any:
    takes_factory = kind.__init__ is collections.defaultdict.__init__
    return kind(None, values) if takes_factory else kind(values)


def _build_without_init(kind: type[Any], attributes: dict[str, Any]) -> Any:
    """Skip the constructor, because ``__post_init__`` has already transformed these values."""
    batch = object.__new__(kind)
    for name, value in attributes.items():
        object.__setattr__(batch, name, value)  # The class may be frozen.
    return batch


def _build_with_init(kind: type[Any], values: dict[str, Any]) -> Any:
    """Call the constructor, which must recreate the attributes that were not saved."""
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
