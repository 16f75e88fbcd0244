"""Gives the attributes of any object the form of a live dictionary, without running its code."""

from __future__ import annotations

import functools
from collections.abc import Iterator, Mapping, MutableMapping
from types import CellType, MemberDescriptorType
from typing import Any

_CELL_CONTENTS = vars(CellType)["cell_contents"]


class Fields(MutableMapping[str, Any]):
    """The values of some descriptors, such as ``__slots__``, followed by those of a dictionary."""

    def __init__(self, described: Mapping[str, tuple[Any, Any]], rest: dict[str, Any]) -> None:
        self._described = described  # Each descriptor, and the object to which it applies.
        self._rest = rest

    @classmethod
    def of_cells(cls, cells: Mapping[str, CellType], rest: dict[str, Any]) -> Fields:
        """Return the variables of a closure, followed by those of a dictionary."""
        return cls({name: (_CELL_CONTENTS, cell) for name, cell in cells.items()}, rest)

    def __getitem__(self, name: str) -> Any:
        if name not in self._described:
            return self._rest[name]
        descriptor, holder = self._described[name]
        try:
            return descriptor.__get__(holder)
        except (AttributeError, ValueError):  # It has not been assigned yet.
            raise KeyError(name) from None

    def __setitem__(self, name: str, value: Any) -> None:
        if name in self._described:
            descriptor, holder = self._described[name]
            descriptor.__set__(holder, value)
        else:
            self._rest[name] = value

    def __delitem__(self, name: str) -> None:
        if name in self._described:
            descriptor, holder = self._described[name]
            descriptor.__delete__(holder)
        else:
            del self._rest[name]

    def __iter__(self) -> Iterator[str]:
        yield from (name for name in self._described if name in self)
        yield from self._rest

    def __len__(self) -> int:
        return sum(1 for _ in self)


class _ComputedFields(Mapping[str, Any]):
    """The values of an object whose ``__dict__`` is a property, as that of ``State`` is."""

    def __init__(self, holder: object) -> None:
        self._holder = holder

    def __getitem__(self, name: str) -> Any:
        return vars(self._holder)[name]

    def __iter__(self) -> Iterator[str]:
        return iter(vars(self._holder))

    def __len__(self) -> int:
        return len(vars(self._holder))


def fields(value: Any) -> Any:
    """Return ``vars(value)`` together with its ``__slots__``. It is empty if it has neither."""
    kind: Any = type(value)
    if kind is Fields:
        return value
    if not kind.__dictoffset__ and type(vars(kind).get("__dict__")) is property:
        return _ComputedFields(value)
    rest = vars(value) if kind.__dictoffset__ else {}
    if slots := slots_of(kind):
        return Fields({name: (descriptor, value) for name, descriptor in slots.items()}, rest)
    return rest


@functools.cache
def slots_of(kind: type) -> dict[str, Any]:
    """Return the descriptor of each name in the ``__slots__`` of a class and its bases."""
    return {
        name: member
        for base in kind.__mro__
        if "__slots__" in vars(base)
        for name, member in vars(base).items()
        if type(member) is MemberDescriptorType
    }
