"""What a script may set on its dataset between two epochs: `dataset.mosaic = False`, another transform."""

from __future__ import annotations

import dis
import functools
import inspect
import random
from collections.abc import Iterable, Iterator, Sequence
from types import FunctionType
from typing import Any

import numpy as np
import torch
from torch.utils.data import Dataset

from reknit.worker.script.resolve_objects import Variable
from reknit.worker.script.value_snapshot import SCALARS
from reknit.worker.torchrun_script.script_state.table_aliases import is_array

_FEW = 64
_MOST_ITEMS, _MOST_BYTES = 2_000_000, 64 << 20
_DEEPEST = 4
_FILLS = ("append", "appendleft", "extend", "add", "put", "setdefault", "update", "pop", "move_to_end")
_SEEDED = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)
"""For each slot anew, whichever object it is."""


def settings(dataset: Any, also: Iterable[str] = ()) -> Iterator[Variable]:
    """Yield its attributes that are plain, tables or callable, also of the datasets in it; none that reading writes.

    Those of the paths in `also` are yielded whatever they hold, and if they have no value yet.
    """
    return (one for one in _attributes(dataset, also) if one.path in also or _is_setting(one.get()))


def contents(dataset: Any, also: Iterable[str] = ()) -> Iterator[Variable]:
    """Yield the other ones likewise, but for the datasets in it."""
    return (one for one in _attributes(dataset, also) if one.path in also or _is_content(one.get()))


def _attributes(dataset: Any, also: Iterable[str], path: str = "the dataset", depth: int = 0) -> Iterator[Variable]:
    yield from (Variable(one, dataset, one[len(path) + 1 :]) for one in also if one.rpartition(".")[0] == path)
    kind: Any = type(dataset)
    for name, value in list(getattr(dataset, "__dict__", {}).items()) if depth < _DEEPEST else ():
        if name.startswith("__") or name in _written_by_reading(kind):
            continue
        yield Variable(f"{path}.{name}", dataset, name)
        for number, part in enumerate(_parts(value)):
            if isinstance(part, Dataset):
                yield from _attributes(part, also, f"{path}.{name}/{number}", depth + 1)


def _parts(value: Any) -> Sequence[Any]:
    return value if type(value) in (list, tuple) and len(value) <= _FEW else [value]


def _is_setting(value: Any) -> bool:
    return is_table(value) or all(type(part) in SCALARS or callable(part) for part in _parts(value))


def _is_content(value: Any) -> bool:
    return not _is_setting(value) and not any(isinstance(part, (Dataset, *_SEEDED)) for part in _parts(value))


def is_table(value: Any) -> bool:
    """True for labels, weights or indices; for what is larger see `dataset_contents`."""
    if type(value) is list:
        return _FEW < len(value) <= _MOST_ITEMS and set(map(type, value)) <= {int, float, bool}
    return is_array(value) and value.nbytes <= _MOST_BYTES


@functools.cache
def _written_by_reading(kind: type) -> frozenset[str]:
    """The number of the file that is open, say: that says nothing on another worker."""
    todo, seen, written = {"__getitem__", "__getitems__", "__len__"}, set[str](), set[str]()
    while todo:
        seen.add(name := todo.pop())
        for base in kind.__mro__:
            found = vars(base).get(name)
            found = found.fget if isinstance(found, property) else found
            if callable(found) and isinstance(function := inspect.unwrap(found), FunctionType):
                written |= _written(function)
                todo |= set(function.__code__.co_names) - seen
    return frozenset(written)


def _written(function: FunctionType) -> set[str]:
    """Attributes that it sets, or names in a line that fills something: a cache."""
    code = [(one, one.positions and one.positions.lineno) for one in dis.get_instructions(function)]
    fills = {line for one, line in code if one.opname in {"STORE_SUBSCR", "STORE_SLICE"} or one.argval in _FILLS}
    return {
        one.argval for one, line in code if one.opname == "STORE_ATTR" or (one.opname == "LOAD_ATTR" and line in fills)
    }
