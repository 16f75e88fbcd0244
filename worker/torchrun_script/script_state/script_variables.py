"""Plain values that a script keeps in its variables: counters, meters, the best accuracy so far.

A worker goes through the script's round once for each of its micro-batches, and the values must count one round: so
they are put back before the next one.

    kept = keep(frame)      a round begins
    put_back(kept)          it begins again

What has changed since training began goes along to workers that come later:

    first = marks(frame)    … export(frame, first) …    take_over(frame, data)
"""

from __future__ import annotations

import collections
import contextlib
import ctypes
import functools
import operator
import sys
from collections.abc import Callable, Iterable, Iterator
from types import FrameType, ModuleType
from typing import Any

import msgspec
import torch

from reknit.worker.process import script_snapshot
from reknit.worker.script import value_snapshot
from reknit.worker.script.resolve_objects import UNKNOWN, Variable

_SCALARS = (int, float, str, bool, type(None), complex, bytes)
_SMALL = 64
"""Numbers in a tensor up to which it is a counter rather than data."""
_LONG = 1000
"""Items of a container up to which they are copied; a list that is longer is cut to the length that it had."""
_MANY = 10_000
"""Items of a table or a list up to which large tensors are sought in it: those of a model have their place there."""
_DEEPEST = 4
_MOST = 3000
"""Values that are looked at."""
_LIKE_OWN = ("timm.utils.", "horovod.")
"""Libraries whose objects hold what scripts write down themselves elsewhere: meters, the best so far."""
_MISSING: Any = object()
_Container = (list, dict, set, collections.deque)


class _Names(msgspec.Struct):
    """Names by the type of their values: as a rule the same in each step, and most need no second look."""

    all: frozenset[str]
    scalars: list[str]
    small: list[str]  # tuples and tensors, which may be
    holders: list[str]


class _Space(msgspec.Struct):
    """Where names have values: a function that is being run, a module, an object of the script's."""

    path: str
    holder: Any  # frame, object, or a module's dict
    names: dict[str, Any]
    by_type: _Names


class _Table(msgspec.Struct):
    """A container of the script's."""

    path: str
    items: Any


class Kept(msgspec.Struct):
    """What the script's variables held."""

    spaces: list[tuple[_Space, dict[str, Any], frozenset[str]]]  # with plain values and counters, and all names
    containers: list[tuple[Any, Any]]  # with a copy, or the length of a long list
    tensors: list[tuple[torch.Tensor, int, torch.Tensor]]  # with version and copy


def keep(frame: FrameType | None) -> Kept:
    """Note what a script holds, in all functions from this frame outwards."""
    kept = Kept([], [], [])
    for one in _walk(frame):
        if isinstance(one, _Space):
            names, by_type = one.names, one.by_type
            plain = dict(zip(by_type.scalars, map(names.get, by_type.scalars), strict=True))
            for name in by_type.small:
                if _is_small(value) if isinstance(value := names.get(name), torch.Tensor) else _is_plain(value):
                    plain[name] = value
            kept.spaces.append((one, plain, by_type.all))
        elif not isinstance(one, _Table):
            kept.tensors.append((one, value_snapshot.version(one), one.clone()))
        elif len(one.items) <= _LONG:
            kept.containers.append((one.items, one.items.copy()))
        elif isinstance(one.items, list):
            kept.containers.append((one.items, len(one.items)))
    return kept


def changes(kept: Kept) -> Callable[[], None]:
    """Return what makes the changes since then once more, and no others."""
    again: list[Callable[[], object]] = []
    for space, before, _ in kept.spaces:
        names = space.holder.f_locals if isinstance(space.holder, FrameType) else space.names
        new = [name for name, value in before.items() if names.get(name, value) is not value]
        again += [functools.partial(Variable("", space.holder, name).set, names[name]) for name in new]
    for one, was in kept.containers:
        if isinstance(one, dict):
            items = {key: value for key, value in one.items() if was.get(key, _MISSING) is not value}
            again += [functools.partial(operator.setitem, one, key, value) for key, value in items.items()]
        elif isinstance(one, list) and len(one) > (length := was if isinstance(was, int) else len(was)):
            again.append(functools.partial(one.extend, one[length:]))
        elif not isinstance(was, int) and not _holds(one, was):
            again.append(functools.partial(put_back, Kept([], [(one, one.copy())], [])))
    other = [tensor for tensor, version, _ in kept.tensors if value_snapshot.version(tensor) != version]
    again += [functools.partial(tensor.copy_, tensor.clone()) for tensor in other]

    def make() -> None:
        for change in again:
            change()

    return make


def put_back(kept: Kept) -> None:
    """Make plain values what they were."""
    for container, before in kept.containers:
        if isinstance(before, int):
            del container[before:]
        elif not _holds(container, before):
            value_snapshot.refill(container, before)
    for tensor, version, copy in kept.tensors:
        if value_snapshot.version(tensor) != version:
            with torch.no_grad():
                tensor.copy_(copy)
    for space, before, there in kept.spaces:
        if isinstance(space.holder, FrameType):
            _put_back_locals(space.holder, before)
            continue
        space.names.update({name: value for name, value in before.items() if space.names.get(name) is not value})
        if not isinstance(space.holder, dict):
            for name in [name for name, value in space.names.items() if name not in there and _is_plain(value)]:
                del space.names[name]


@contextlib.contextmanager
def as_it_was(kept: Kept | None, frame: FrameType | None) -> Iterator[None]:
    """In here the script's values are those of the time when they were kept; None: they are that already."""
    if kept is None:
        yield
        return
    now = keep(frame)
    put_back(kept)
    try:
        yield
    finally:
        put_back(now)


def _put_back_locals(frame: FrameType, before: dict[str, Any]) -> None:
    names = frame.f_locals
    changed = {name: value for name, value in before.items() if names.get(name, _MISSING) is not value}
    names.update(changed)
    if changed and sys.version_info < (3, 13):  # there `f_locals` is a copy, which has to be written back
        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(0))


def marks(frame: FrameType | None) -> dict[str, object]:
    """Something for each variable that is equal as long as it holds the same."""
    return {one.path: value_snapshot.mark(one.get()) for one in variables(frame)}


def export(frame: FrameType | None, first: dict[str, object], now: dict[str, object] | None = None) -> dict[str, Any]:
    """Path -> value of what has changed since `marks` were taken; `now` is filled with the present ones."""
    found = {}
    for one in variables(frame):
        value = one.get()
        mark = value_snapshot.mark(value)
        if now is not None:
            now[one.path] = mark
        if mark is not None and first.get(one.path, _MISSING) != mark:
            coded = value_snapshot.encode(value, one.path)
            if coded is not None:
                found[one.path] = coded
    return found


def take_over(frame: FrameType | None, coming: dict[str, Any]) -> None:
    """Put values in place that another worker has exported at the same place of the script."""
    unset = [one for one in every(frame, coming) if isinstance(one.holder, FrameType | dict) and one.get() is UNKNOWN]
    here = {one.path: one for one in (*variables(frame), *unset)}
    for path, coded in coming.items():
        value = value_snapshot.decoded(coded)
        if path in here and value_snapshot.mark(here[path].get()) != value_snapshot.mark(value):
            value_snapshot.put(here[path], value)


def variables(frame: FrameType | None) -> Iterator[Variable]:
    """Those that can go along: plain values and containers of them."""
    for one in every(frame):
        value = one.get()
        plain = not value_snapshot.has_parameters(value) if isinstance(value, _Container) else _is_plain(value)
        if _is_small(value) if isinstance(value, torch.Tensor) else plain:
            yield one


def every(frame: FrameType | None, also: Iterable[str] = ()) -> Iterator[Variable]:
    """All variables and attributes; `also` those of these paths that have no value yet."""
    for one in _walk(frame):
        if isinstance(one, _Space):
            new = [path[len(one.path) :] for path in also if path.startswith(one.path)]
            for name in dict.fromkeys([*one.names, *filter(str.isidentifier, new)]):
                if name != "__builtins__" and not _LAZY[type(one.names.get(name))]:
                    yield Variable(f"{one.path}{name}", one.holder, name)


def modules(frame: FrameType | None) -> list[tuple[str, torch.nn.Module]]:
    """The networks in the script's variables, each with where it hangs."""
    found: list[tuple[str, torch.nn.Module]] = []
    for _ in _walk(frame, found):
        pass
    return found


def large_tensors(frame: FrameType | None) -> list[tuple[str, Any, Any, torch.Tensor]]:
    """Tensors in tables, lists and attributes of the script's: path, what holds it, its name or number there, itself.

    What a function has in a variable is what it works on, and is left out. Small ones are there if large ones are
    beside them in a table, which may be too large to go along as a whole.
    """
    found = []
    for one in _walk(frame):
        holder: Any
        if isinstance(one, _Space):
            held: list[tuple[Any, Any]] = [] if isinstance(one.holder, FrameType | dict) else list(one.names.items())
            path, holder = one.path, one.names
        elif isinstance(one, _Table) and one.path and isinstance(one.items, dict | list) and len(one.items) <= _MANY:
            held = list(one.items.items() if isinstance(one.items, dict) else enumerate(one.items))
            path, holder = f"{one.path}/", one.items
        else:
            continue
        tensors = [(name, value) for name, value in held if isinstance(value, torch.Tensor) and not value.requires_grad]
        large = [(name, value) for name, value in tensors if value.numel() > _SMALL]
        for name, value in tensors if large and isinstance(one, _Table) else large:
            found.append((f"{path}{name}", holder, name, value))
    return found


def _walk(
    frame: FrameType | None, networks: list[tuple[str, torch.nn.Module]] | None = None
) -> Iterator[_Space | _Table | torch.Tensor]:
    """Everything that a script can see from a frame on and that may hold plain values, each once.

    Args:
        frame: the innermost function.
        networks: takes what is found of them.
    """
    seen: set[int] = set()
    todo: collections.deque[tuple[str, Any, int]] = collections.deque()
    for space in _functions_and_modules(frame):
        seen.add(id(space.names))
        yield space
        todo += _inside(space, 0)
    while todo and len(seen) < _MOST:
        path, value, depth = todo.popleft()
        if id(value) in seen:
            continue
        seen.add(id(value))
        if isinstance(value, torch.Tensor):
            if _is_small(value):
                yield value
        elif networks is not None and isinstance(value, torch.nn.Module):
            networks.append((path, value))
        elif isinstance(value, torch.optim.Optimizer):
            yield from (_Table("", group) for group in value.param_groups)
        if isinstance(value, _Container):
            yield _Table(path, value)
            if len(value) <= _SMALL and depth < _DEEPEST:
                items = list(value.items() if isinstance(value, dict) else enumerate(value))
                todo += [(f"{path}/{name}", one, depth + 1) for name, one in items if _may_hold(name, type(one))]
        elif (found := _opened(path, value)) is not None and id(found.names) not in seen:
            seen.add(id(found.names))
            yield found
            todo += _inside(found, depth + 1)


def _opened(path: str, value: Any) -> _Space | None:
    """What has variables of the script's in it."""
    if isinstance(value, ModuleType) and _OWN_MODULE[value]:
        return _space(f"{value.__name__}:", vars(value), vars(value))
    return _space(f"{path}.", value, vars(value)) if OWN_CLASS[type(value)] and hasattr(value, "__dict__") else None


def _space(path: str, holder: Any, names: dict[str, Any]) -> _Space:
    now = dict(names)  # other threads may make some
    return _Space(path, holder, names, _by_type(tuple(now), tuple(map(type, now.values()))))


@functools.lru_cache(maxsize=_MOST)
def _by_type(names: tuple[str, ...], kinds: tuple[type, ...]) -> _Names:
    both = list(zip(names, kinds, strict=True))
    scalars = [name for name, kind in both if _SCALAR[kind]]
    small = [name for name, kind in both if issubclass(kind, tuple | torch.Tensor)]
    return _Names(frozenset(names), scalars, small, [name for name, kind in both if _may_hold(name, kind)])


def _may_hold(name: Any, kind: type) -> bool:
    return _OPENED[kind] and not _LAZY[kind] and not str(name).startswith("__")


def _functions_and_modules(frame: FrameType | None) -> Iterator[_Space]:
    modules: dict[int, dict[str, Any]] = {}
    while frame is not None:
        if OWN_FILE[frame.f_code.co_filename]:
            modules[id(frame.f_globals)] = frame.f_globals
            if frame.f_code.co_name != "<module>":
                yield _space(f"{frame.f_code.co_qualname}().", frame, frame.f_locals)
        frame = frame.f_back
    for names in modules.values():
        yield _space(f"{names.get('__name__', '')}:", names, names)


def _inside(space: _Space, depth: int) -> list[tuple[str, Any, int]]:
    """What is no plain value itself, and may hold some."""
    return [
        (f"{space.path}{name}", value, depth)
        for name in (space.by_type.holders if depth <= _DEEPEST else ())
        if type(value := space.names.get(name)) is not ModuleType or _OWN_MODULE[value]
    ]


class _Known(dict[Any, bool]):
    """Something about types, modules or files that is found out once: it is asked of each variable in each step."""

    def __init__(self, find: Callable[[Any], bool]) -> None:
        super().__init__()
        self._find = find

    def __missing__(self, one: Any) -> bool:
        found = self[one] = self._find(one)
        return found


def _are_objects(kind: Any) -> bool:
    """True for objects whose attributes are variables of the script's; those of models and datasets are none."""
    if issubclass(kind, type | torch.nn.Module | torch.utils.data.Dataset):
        return False
    return _is_own(kind) or issubclass(kind, torch.optim.lr_scheduler.LRScheduler)


def _is_own(kind: Any) -> bool:
    if kind.__module__.startswith(_LIKE_OWN):
        return True
    if kind.__module__ in {"argparse", "types"}:
        return kind.__name__ in {"Namespace", "SimpleNamespace"}
    module = sys.modules.get(kind.__module__)
    return kind.__module__ == "__main__" or is_the_scripts(getattr(module, "__file__", None) or "")


def is_the_scripts(file: str) -> bool:
    """True for a file of the user's."""
    return file.endswith(".py") and script_snapshot.is_the_users(file)


def _is_plain(value: Any) -> bool:
    if _SCALAR[type(value)]:
        return True
    return isinstance(value, tuple) and len(value) <= _SMALL and all(_SCALAR[type(item)] for item in value)


def _is_small(value: torch.Tensor) -> bool:
    return value.numel() <= _SMALL and value.layout == torch.strided and not value.requires_grad and not value.is_meta


def _holds(container: Any, before: Any) -> bool:
    """True if a container has the very items that its copy has."""
    if isinstance(container, set):
        return bool(container == before)
    if isinstance(container, dict):
        same = len(container) == len(before)
        return same and all(
            a is b for pair in zip(container.items(), before.items(), strict=True) for a, b in zip(*pair, strict=True)
        )
    return len(container) == len(before) and all(a is b for a, b in zip(container, before, strict=True))


OWN_FILE = _Known(is_the_scripts)
_OWN_MODULE = _Known(lambda module: is_the_scripts(getattr(module, "__file__", None) or ""))
_SCALAR = _Known(lambda kind: issubclass(kind, _SCALARS))
OWN_CLASS = _Known(_are_objects)
_LAZY = _Known(value_snapshot.is_lazy)
_HOLDERS = (*_Container, torch.Tensor, torch.nn.Module, torch.optim.Optimizer, ModuleType)
_OPENED = _Known(lambda kind: not _SCALAR[kind] and (issubclass(kind, _HOLDERS) or OWN_CLASS[kind]))
"""False for what needs no second look: numbers, and functions and classes, of which a module is full."""
