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
import functools
import operator
import sys
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import torch

from reknit._utils.errors import StateError
from reknit.checkpoint.formats.non_tensor_codec import Encoder
from reknit.worker.state.tensors.checksums import checksums

_CONSTRUCTOR_HINT = "use a dict, or a dataclass that holds only tensors and plain values"


def pack(batch: Any) -> tuple[Any, ...]:
    """Convert containers to ``(module, class name, contents, extras)``, and leaves to ``(leaf,)``.

    The containers are mappings, dataclasses, lists and tuples, including named tuples.
    A ``defaultdict`` loses its factory, because code is not saved.

    For a dataclass that can be built without its constructor, ``extras`` holds the attributes that
    are not fields, and the items if the dataclass is also a dict. Otherwise, ``extras`` is None.
    """
    return _pack(batch, enclosing_ids=frozenset()).value


class _Packed(NamedTuple):
    value: tuple[Any, ...]
    is_complete: bool  # Whether `value` includes all attributes, at every depth.


def _pack(batch: Any, enclosing_ids: frozenset[int]) -> _Packed:
    kind = type(batch)
    # An attribute may refer back to its batch. It becomes a leaf, which `_can_save` rejects.
    if not _is_container(kind) or id(batch) in enclosing_ids:
        return _Packed((batch,), is_complete=True)

    pack_child = functools.partial(_pack, enclosing_ids=enclosing_ids | {id(batch)})
    children = _map(pack_child, _contents(batch))
    contents = _map(lambda child: child.value, children)
    packed_children = children.values() if isinstance(children, dict) else children
    are_children_complete = all(child.is_complete for child in packed_children)

    attributes = getattr(batch, "__dict__", {})
    extras = None
    if dataclasses.is_dataclass(kind):
        non_fields = {name: value for name, value in attributes.items() if name not in contents}
        items = dict(batch) if isinstance(batch, dict) else {}
        packed_extras = pack_child((non_fields, items))
        are_children_complete = are_children_complete and packed_extras.is_complete
        # If a child has lost an attribute, this class's constructor may be what assigns it.
        if are_children_complete and _can_save(packed_extras.value):
            extras = packed_extras.value

    loses_attributes = bool(attributes) and extras is None
    is_complete = are_children_complete and not loses_attributes
    return _Packed((kind.__module__, kind.__qualname__, contents, extras), is_complete)


def unpack(packed: tuple[Any, ...]) -> Any:
    """Reverse :func:`pack`. This imports nothing, and calls only the constructors of containers.

    Raises:
        StateError: If the class of a container is not defined at the top level of an imported
            module, or if its constructor is needed but does not reproduce the contents.
    """
    if len(packed) == 1:
        return packed[0]

    module, name, packed_contents, extras = packed
    kind = _find_container_class(module, name)
    contents = _map(unpack, packed_contents)
    if kind in (dict, list, tuple):
        return kind(contents)
    if extras is not None:
        non_fields, items = unpack(extras)
        return _build_without_init(kind, contents | non_fields, items)
    if issubclass(kind, tuple) and hasattr(kind, "_fields"):
        return tuple.__new__(kind, contents)  # A named tuple's `__new__` may convert its arguments.
    return _build_and_verify(kind, contents)


def check_classes(packed: tuple[Any, ...]) -> None:
    """Raise ``StateError`` if :func:`unpack` would not find a class. No constructor is called."""
    if len(packed) == 1:
        return
    module, name, contents, extras = packed
    _find_container_class(module, name)
    _map(check_classes, contents)
    if extras is not None:
        check_classes(extras)


def _contents(batch: Any) -> dict[Any, Any] | list[Any]:
    if dataclasses.is_dataclass(batch):
        names = [field.name for field in dataclasses.fields(batch)]
        return {name: getattr(batch, name) for name in names if hasattr(batch, name)}
    return dict(batch.items()) if isinstance(batch, Mapping) else list(batch)


def _map(function: Callable[[Any], Any], contents: dict[Any, Any] | list[Any]) -> Any:
    if isinstance(contents, dict):
        return {key: function(value) for key, value in contents.items()}
    return [function(value) for value in contents]


def _can_save(packed: tuple[Any, ...]) -> bool:
    try:
        Encoder(lambda _tensor, _path: 0).encode(packed, "batch")
    except StateError:
        return False
    return True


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


def _build_and_verify(kind: type[Any], contents: Any) -> Any:
    """Call the constructor, and check that it has not transformed the contents a second time."""
    failure = f"a batch of type {kind.__module__}.{kind.__qualname__} cannot be restored"
    expected = _fingerprint(contents)
    try:
        batch = _build_with_init(kind, contents)
    except Exception as error:
        raise StateError(
            f"{failure}: its constructor raised {error!r}", hint=_CONSTRUCTOR_HINT
        ) from error
    if _fingerprint(_contents(batch)) != expected:
        raise StateError(
            f"{failure}: its constructor changes the saved values", hint=_CONSTRUCTOR_HINT
        )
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
