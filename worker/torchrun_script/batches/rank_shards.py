"""Shards that a script has cut out by its rank (`loops.find_rank_shards`): a worker has only its own process's.

So what is run for other processes must not read one that was cut before it began.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import dis
import functools
import inspect
import sys
import weakref
from collections.abc import Callable, Iterator
from types import CodeType, FrameType, FunctionType, GeneratorType
from typing import Any

from torch.utils.data import DataLoader, Dataset, Sampler

from reknit.core.errors import UsageError
from reknit.worker.script import resolve_objects
from reknit.worker.torchrun_script.ranks import Rank

from .shard_copies import OpenCall, copies, is_data

_KEPT = 4
"""Values of one place: a function may cut the data for training, validation and test."""
_FEW = 64
"""Items of a container up to which it is looked into."""


@dataclasses.dataclass(frozen=True, slots=True)
class _Shard:
    held: Callable[[], Any]  # the data; or a bound such as `rank * each`, or the object whose attribute that is
    bound: str  # its name, with a dot before it if it is an attribute
    inside: tuple[OpenCall, ...]


class RankShards:
    """See the module."""

    def __init__(self) -> None:
        self._places: dict[str, collections.deque[_Shard]] = {}

    def note(self, value: Any, place: str, ranks: tuple[str, ...], variable: str, frame: FrameType) -> bool:
        """The script has computed something in `frame`; True if it is a shard. See `find_rank_shards` for the rest."""
        if not (type(value) in (int, slice) if variable else is_data(value)):
            return False
        if not any(isinstance(_evaluated(one, frame), Rank) for one in ranks):  # that of a matrix, say
            return False
        holder, dot, name = variable.rpartition(".")
        kept = _evaluated(holder, frame) if holder else value
        held: Callable[[], Any] = lambda: kept  # noqa: E731 - lists and numbers have no weak references
        with contextlib.suppress(TypeError):
            held = weakref.ref(kept)
        inside = tuple(map(OpenCall, resolve_objects.of_the_script(frame)))
        self._places.setdefault(place, collections.deque(maxlen=_KEPT)).append(_Shard(held, dot + name, inside))
        return True

    def check(self, what: str, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """This call is to be made for other processes. Raises UsageError: it reads a shard that it has not cut."""
        if not self._places:
            return
        shards = [(place, one, one.held()) for place, many in self._places.items() for one in many]
        found = {(id(held), one.bound): place for place, one, held in reversed(shards) if held is not None}
        given = dict(zip(function.__code__.co_varnames, args, strict=False)) | kwargs
        for place, one, held in shards:
            if any(call.code is function.__code__ for call in one.inside):
                found.pop((id(held), one.bound), None)
            elif not one.bound:
                for copy in copies(one.inside, sys._getframe(), function.__code__, given):  # noqa: SLF001 - in the script's
                    found.setdefault((id(copy), ""), place)
        for holder, name, value in _reads(function, given) if found else ():
            keys = (id(value), ""), (id(value), name if holder is None else ""), (id(holder), f".{name}")
            if place := next((found[key] for key in keys if key in found), ""):
                raise UsageError(
                    f"{what} reads {name}, which {place} has cut out for one process by its rank, and a worker stands "
                    "for several",
                    hint="give the function all of the data and cut there, or take a DistributedSampler; or start the "
                    "script with `reknit run --restart`",
                )


def _evaluated(text: str, frame: FrameType) -> Any:
    with contextlib.suppress(Exception):  # it may have no value on this way through the script
        return eval(text, frame.f_globals, frame.f_locals)  # noqa: S307 - a name from the script's own source
    return None


def _reads(function: Any, given: dict[str, Any]) -> Iterator[tuple[Any, str, Any]]:
    """Yield holder, name and value of what a call can read: of objects, the attributes that its code names."""
    todo: list[tuple[Any, str, Any]] = [(None, "", function), *((None, *one) for one in given.items())]
    seen: dict[int, Any] = {}
    named = {"__iter__", "__next__", "__getitem__", "__call__"}
    objects: list[tuple[Any, set[str]]] = []
    while todo:
        holder, name, value = todo.pop()
        yield holder, name, value
        if id(value) not in seen:
            seen[id(value)] = value
            if isinstance(value, FunctionType | GeneratorType):
                todo += [(None, *one) for one in _variables(value, named).items()]
            elif isinstance(value, dict | list | tuple):
                items = value.values() if isinstance(value, dict) else value
                todo += [(value, name, one) for one in (items if len(value) <= _FEW else ())]
            elif inspect.ismethod(value):
                todo += [(None, name, value.__func__), (None, name, value.__self__)]
            elif isinstance(value, DataLoader | Dataset | Sampler) and resolve_objects.is_a_librarys(type(value)):
                todo += [(value, name, one) for one in vars(value).values()]
            elif not resolve_objects.is_a_librarys(type(value)) or type(value).__name__.endswith("Namespace"):
                objects.append((value, set()))
        for one, done in () if todo else objects:
            todo += [(one, new, resolve_objects.attribute(one, new)) for new in sorted(named - done)]
            done.update(named)


def _variables(one: Any, named: set[str]) -> dict[str, Any]:
    """What a function or generator of the script's reads outside of itself; `named` takes the attributes in it."""
    if isinstance(one, GeneratorType):
        code, frame = one.gi_code, one.gi_frame
        module, own = (frame.f_globals, dict(frame.f_locals)) if frame else ({}, {})
    else:
        one = inspect.unwrap(one)
        if not isinstance(one, FunctionType):
            return {}
        code, module = one.__code__, one.__globals__
        own = dict(zip(code.co_freevars, map(resolve_objects.contents, one.__closure__ or ()), strict=True))
    if not resolve_objects.has_source(code):
        return {}
    named |= _loaded(code, ("LOAD_ATTR", "LOAD_METHOD"))
    return {name: module[name] for name in sorted(_loaded(code, ("LOAD_GLOBAL",)) & module.keys())} | own


@functools.cache
def _loaded(code: CodeType, operations: tuple[str, ...]) -> frozenset[str]:
    inner = [_loaded(one, operations) for one in code.co_consts if isinstance(one, CodeType)]
    return frozenset(one.argval for one in dis.get_instructions(code) if one.opname in operations).union(*inner)
