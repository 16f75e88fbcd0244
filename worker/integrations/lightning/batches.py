"""Converts a prefetched batch to plain containers, which ``State`` can save, and back.

A constructor may transform its arguments, for example by normalizing images, and must not do so a
second time. A custom container is therefore restored in one of two ways:

* A named tuple, or a dataclass whose attributes were all saved, is built without its constructor.
* Any other class is built by its constructor, which can recreate the attributes that were not
  saved. The restore fails if the constructor changes the saved contents.
"""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Callable, Mapping
from typing import Any

import torch

from reknit._utils.errors import StateError
from reknit.checkpoint.codec import Encoder
from reknit.worker.device.checksums import checksums
from reknit.worker.integrations.trainers import existing_attributes
from reknit.worker.state.attributes.functions import look_up
from reknit.worker.state.attributes.modules import class_name


def pack(
    batch: Any, warn: Callable[[str], None] | None = None, enclosing: tuple[int, ...] = ()
) -> tuple[Any, ...]:
    """Convert containers to ``(module, class name, contents, extras)``, and leaves to ``(leaf,)``.

    Only a dataclass that can be built without its constructor has ``extras``. A ``defaultdict``
    loses its factory, because code is not saved.
    """
    kind = type(batch)
    if not _is_container(kind) or id(batch) in enclosing:
        return (batch,)
    names = class_name(batch)
    if warn:
        try:
            _find_class(*names)
        except StateError as error:
            warn(f"{error}; {error.hint}")  # An error would end a job that may never resume.
    contents = _map(lambda child: pack(child, warn, (*enclosing, id(batch))), _contents(batch))
    # If a child loses an attribute, this class's constructor may be what assigns it.
    if dataclasses.is_dataclass(kind) and _loses_nothing(batch):
        return (*names, contents, pack(_extras(batch), warn))
    return (*names, contents, None)


def unpack(packed: tuple[Any, ...]) -> Any:
    """Reverse :func:`pack`. This imports nothing, and calls only the constructors of containers."""
    if len(packed) == 1:
        return packed[0]
    module, name, contents, extras = packed
    kind = _find_class(module, name)
    contents = _map(unpack, contents)
    if kind in (dict, list, tuple):
        return kind(contents)
    if extras:
        non_fields, items = unpack(extras)
        return _build_without_init(kind, contents | non_fields, items)
    if issubclass(kind, tuple) and hasattr(kind, "_fields"):
        return tuple.__new__(kind, contents)  # A named tuple's `__new__` may convert its arguments.

    failure = f"a batch of type {module}.{name} cannot be restored: its constructor"
    hint = "use a dict, or a dataclass that holds only tensors and plain values"
    expected = _fingerprint(contents)
    try:
        batch = _build_with_init(kind, contents)
    except Exception as error:
        raise StateError(f"{failure} raised {error!r}", hint=hint) from error
    if _fingerprint(_contents(batch)) != expected:
        raise StateError(f"{failure} changes the saved values", hint=hint)
    return batch


def _extras(batch: Any) -> list[dict[Any, Any]]:
    """Return the attributes of a dataclass that are not fields, and its items if it is a dict."""
    fields = _contents(batch)
    attributes = getattr(batch, "__dict__", {})
    non_fields = {name: value for name, value in attributes.items() if name not in fields}
    return [non_fields, dict(batch) if isinstance(batch, dict) else {}]


def _loses_nothing(value: Any, enclosing: tuple[int, ...] = ()) -> bool:
    """Return whether all attributes can be saved, at every depth."""
    if id(value) in enclosing:  # An attribute refers back to its batch.
        return False
    if not _is_container(type(value)):
        try:
            Encoder(lambda _tensor, _path: 0).encode(value, "batch")
        except StateError:
            return False
        return True
    children: Any = value.items() if isinstance(value, Mapping) else value
    if dataclasses.is_dataclass(value):
        children = (_contents(value), _extras(value))
    elif getattr(value, "__dict__", None):
        return False
    return all(_loses_nothing(child, (*enclosing, id(value))) for child in children)


def _contents(batch: Any) -> dict[Any, Any] | list[Any]:
    if dataclasses.is_dataclass(batch):
        return existing_attributes(batch, *(field.name for field in dataclasses.fields(batch)))
    return dict(batch.items()) if isinstance(batch, Mapping) else list(batch)


def _map(function: Callable[[Any], Any], contents: dict[Any, Any] | list[Any]) -> Any:
    if isinstance(contents, dict):
        return {key: function(value) for key, value in contents.items()}
    return [function(value) for value in contents]


def _fingerprint(contents: Any) -> str:
    def hash_tensor(tensor: torch.Tensor, _path: str) -> int:
        return hash((tensor.shape, tensor.dtype, *checksums([tensor])))

    return repr(Encoder(hash_tensor).encode(pack(contents), "batch"))


def _build_without_init(kind: type[Any], attributes: dict[str, Any], items: dict[Any, Any]) -> Any:
    """Skip the constructor, because ``__post_init__`` has already transformed these values."""
    bases = (collections.OrderedDict, dict, object)
    base: Any = next(base for base in bases if issubclass(kind, base))
    batch = base.__new__(kind)
    for name, value in attributes.items():
        object.__setattr__(batch, name, value)  # The class may be frozen.
    for key, value in items.items():
        base.__setitem__(batch, key, value)
    return batch


def _build_with_init(kind: type[Any], values: Any) -> Any:
    """Call the constructor, which must recreate the attributes that were not saved."""
    if kind.__init__ is collections.defaultdict.__init__:
        return kind(None, values)
    if not dataclasses.is_dataclass(kind):
        return kind(values)

    assigned_later = {field.name for field in dataclasses.fields(kind) if not field.init}
    batch = kind(**{name: value for name, value in values.items() if name not in assigned_later})
    for name in assigned_later & values.keys():
        object.__setattr__(batch, name, values[name])  # The class may be frozen.
    return batch


def _find_class(module: str, name: str) -> type[Any]:
    kind = look_up((module, name))
    if not isinstance(kind, type) or not _is_container(kind):
        raise StateError(
            f"a batch of type {module}.{name} cannot be restored",
            hint="define the class at the top level of a module",
        )
    return kind


def _is_container(kind: type) -> bool:
    return issubclass(kind, Mapping | list | tuple) or dataclasses.is_dataclass(kind)
