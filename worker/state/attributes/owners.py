"""Finds the objects whose attributes may be the state of a training.

The search reads only stored attributes, so it never runs a property or a dataset's ``__getitem__``.
It avoids the objects of most libraries, whose attributes describe connections and caches.
"""

from __future__ import annotations

import argparse
import dataclasses
import functools
import itertools
import sys
import types
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from torch import nn
from torch.utils.data import Dataset, Sampler

from reknit._compat.torch_internals import CHILDREN, DYNAMO_MODULE, own_modules
from reknit.worker.process.fields import fields, slots_of
from reknit.worker.process.object_walker import Walk, named_members
from reknit.worker.state.items._bitsandbytes_compat import REPACKING_FLAG
from reknit.worker.state.items.held_modules import is_from_script
from reknit.worker.state.items.items import has_state_dict
from reknit.worker.state.items.modules import MODULE_ATTRIBUTES

_MAX_DEPTH = 6  # Below a root or a module.
_MAX_OBJECTS = 5000  # For each root, without its modules.
_MAX_CONTAINER_LENGTH = 256

# The integrations save the state of these packages' objects themselves.
_FRAMEWORKS = frozenset(
    (
        "accelerate",
        "bitsandbytes",
        "datasets",
        "deepspeed",
        "lightning",
        "lightning_fabric",
        "pytorch_lightning",
        "reknit",
        "torch",
        "transformers",
    )
)
# These wrappers keep their own bookkeeping, which must not be restored.
WRAPPERS = ("torch.nn.parallel.", f"{DYNAMO_MODULE}.", "deepspeed.")
_NAMESPACES = (types.SimpleNamespace, argparse.Namespace)
_CODE = (type, types.ModuleType, types.FunctionType, types.MethodType, functools.partial)


class Root(NamedTuple):
    """An object from which the search starts.

    Attributes:
        ignored: The attributes that belong to the framework, or that another item saves.
        is_data: Whether the loader uses it, as it does a dataset, a sampler or a collator.
        is_saved: Whether the item saves its changes. Otherwise, they only appear in effects.
        is_replayed: Whether a resume iterates over it again, which repeats what loading changes.
        is_only_loaded: Whether each change counts as loading, as for the data of an evaluation.
    """

    value: Any
    ignored: Collection[str] = ()
    is_data: bool = False
    is_saved: bool = True
    is_replayed: bool = False
    is_only_loaded: bool = False


class Owner(NamedTuple):
    """An object or a class, and the names of the attributes that are not watched."""

    value: Any
    ignored: Collection[str] = ()


def find_owners(
    roots: Mapping[str, Root], excluded: Iterable[object]
) -> dict[str, dict[str, Owner]]:
    """Return the owners of each root by path. An object belongs to the first root that has it."""
    seen = {*map(id, excluded), *(id(root.value) for root in roots.values())}
    return {name: dict(_search(name, root, seen)) for name, root in roots.items()}


def _search(name: str, root: Root, seen: set[int]) -> Iterator[tuple[str, Owner]]:
    # For example, a dataset may be a list.
    value = root.value if has_attributes(root.value) else types.SimpleNamespace(value=root.value)
    # The key of each owner is its whole path, because that of a class does not extend another one.
    walk = Walk([(name, (Owner(value, root.ignored), 0))])
    remaining = _MAX_OBJECTS
    for visit in walk:
        path, (owner, depth) = visit.keys[-1], visit.value
        kind = type(owner.value)
        if issubclass(kind, nn.Module):
            # A callback may replace a child, such as a loss or an activation.
            watched = {CHILDREN} if own_modules(owner.value) else set()
            # reknit clears the flag of bitsandbytes in each process, which a restore must not undo.
            ignored = (MODULE_ATTRIBUTES - watched).union(owner.ignored, [REPACKING_FLAG])
            owner = Owner(owner.value, ignored)
            for key, child in own_modules(owner.value).items():
                if child is not None and id(child) not in seen:
                    seen.add(id(child))
                    walk.enter(visit, [(f"{path}.{key}", (Owner(child), 0))])
            if kind.__module__.startswith(WRAPPERS):
                continue
        yield path, owner
        for base in kind.__mro__:
            if id(base) not in seen and _may_have_class_state(base):
                seen.add(id(base))
                walk.enter(
                    visit, [(f"{base.__module__}.{base.__qualname__}", (Owner(base), depth))]
                )

        members = Walk(
            (f"{path}.{key}", member)
            for key, member in list(fields(owner.value).items())
            if is_watched(owner, key) and key != CHILDREN
        )
        for member in members:
            member_depth = depth + 1 + member.depth
            if member_depth > _MAX_DEPTH or id(member.value) in seen or remaining <= 0:
                continue
            if issubclass(type(member.value), list | tuple | dict):
                remaining -= 1
                members.enter(member, named_members(member.value, _MAX_CONTAINER_LENGTH))
            elif is_helper(member.value, holder=kind):
                remaining -= 1
                seen.add(id(member.value))
                walk.enter(visit, [(member.path, (Owner(member.value), member_depth))])


def is_watched(owner: Owner, name: object) -> bool:
    """Return whether an attribute of an owner is a place."""
    return type(name) is str and name not in owner.ignored and not name.startswith("__")


def has_attributes(value: object) -> bool:
    """Return whether a value has ``__dict__`` or ``__slots__``, unlike code and containers."""
    kind: Any = type(value)  # `isinstance` would run the code of a proxy.
    has_fields = bool(kind.__dictoffset__ or slots_of(kind))
    return has_fields and not issubclass(kind, (*_CODE, list, tuple, dict))


def is_helper(value: object, holder: type = object) -> bool:
    """Return whether an object's attributes may be state, given the class that holds the object."""
    kind = type(value)
    if not has_attributes(value):
        return False
    if issubclass(kind, nn.Module | Sampler) or is_record_class(kind):
        return True
    package = _package(kind)
    if package in _FRAMEWORKS:
        return package == "torch" and issubclass(kind, Dataset)
    # For example, an AdaLoRA model of peft holds peft's allocator of ranks.
    is_related = package in map(_package, holder.__mro__) and package not in sys.stdlib_module_names
    return is_related or issubclass(kind, Dataset) or has_state_dict(kind) or is_transform(kind)


def is_record_class(kind: type) -> bool:
    """Return whether the instances of a class are expected to consist of their attributes."""
    if _package(kind) in _FRAMEWORKS - {"transformers"}:  # Its configurations are dataclasses.
        return False
    return kind in _NAMESPACES or dataclasses.is_dataclass(kind) or is_from_script(kind.__module__)


def is_from_framework(kind: type) -> bool:
    """Return whether a class belongs to torch, reknit or a framework that it integrates with."""
    return _package(kind) in _FRAMEWORKS


def is_transform(kind: type) -> bool:
    """Return whether a class is an augmentation, such as those of torchvision."""
    return "transforms" in kind.__module__.split(".")


def _may_have_class_state(kind: type) -> bool:
    package = _package(kind)
    if issubclass(kind, type):  # It is the metaclass of an owner.
        return False
    return package not in _FRAMEWORKS and package not in sys.stdlib_module_names


def _package(kind: type) -> str:
    return str(kind.__module__).partition(".")[0]


def spread(members: Collection[Any], count: int) -> list[Any]:
    """Return at most about ``count`` members, with the last one, without copying a long list."""
    stride = -(-len(members) // count)
    if stride <= 1:
        return list(members)
    if isinstance(members, list | tuple | range):
        return [*members[:-1:stride], members[-1]]
    return list(itertools.islice(members, count))
