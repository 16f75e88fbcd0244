"""Notices that some code has advanced an iterator, or changed an object of another library.

Such a value can be neither described nor restored, so it has only a *trace*, which consists of the
objects that it holds. An object that reads its state from deeper ones can change without a trace.
"""

from __future__ import annotations

import array
import collections
import gc
import io
import operator
from collections.abc import Iterator
from types import CellType, GeneratorType
from typing import Any

from reknit._compat.stdlib_internals import native_fields
from reknit.worker.process.fields import fields
from reknit.worker.process.object_walker import Walk
from reknit.worker.state.items.items import accessors

from .descriptions import SCALARS, is_generator
from .owners import has_attributes, is_from_framework

_MAX_VISITS = 64
_MAX_LENGTH = 1024  # Of a container or a buffer whose members count.
_CONTAINERS = (list, tuple, dict, set, collections.deque)
_BUFFERS = (bytearray, array.array)


def is_traced(value: Any) -> bool:
    """Return whether an opaque value has a trace. The integrations know their frameworks."""
    if is_iterator(value) or type(value) in _BUFFERS:
        return True
    return has_attributes(value) and not is_from_framework(type(value))


def is_iterator(value: Any) -> bool:
    """Return whether a value is an iterator other than a file."""
    return issubclass(type(value), Iterator) and not issubclass(type(value), io.IOBase)


class Trace:
    """What an opaque value holds when this object is created."""

    def __init__(self, value: Any) -> None:
        self._objects: list[Any] = []  # They stay alive, so that no new one gets the same ID.
        self._states: list[Any] = []
        walk = Walk([("", value)], seen=set(), limit=_MAX_VISITS)
        for visit in walk:
            members = self._read(visit.value, is_root=not visit.depth)
            self._objects += members
            walk.enter(visit, (("", each) for each in members if type(each) not in SCALARS))

    def _read(self, value: Any, *, is_root: bool) -> list[Any]:
        """Record the state of a value, and return the objects that it holds."""
        kind = type(value)
        if issubclass(kind, _CONTAINERS):
            self._states.append(len(value))
            return gc.get_referents(value) if len(value) <= _MAX_LENGTH else []
        if kind in _BUFFERS:
            self._states.append((len(value), bytes(value[:_MAX_LENGTH])))
        elif kind is GeneratorType:
            self._states.append(value.gi_frame and value.gi_frame.f_lasti)
            return gc.get_referents(value)
        elif kind is CellType:
            return gc.get_referents(value)
        elif is_iterator(value) and not has_attributes(value):
            self._states.append(native_fields(value))
            return gc.get_referents(value)
        elif is_generator(value):
            self._states.append(repr(accessors(value).read()))
        elif is_root or is_iterator(value):
            return list(fields(value).values())
        return []

    def differs_from(self, other: Trace) -> bool:
        """Return whether the value has changed between two of its traces."""
        if self._states != other._states or len(self._objects) != len(other._objects):
            return True
        return any(map(operator.is_not, self._objects, other._objects))
