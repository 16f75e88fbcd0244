"""What a script may set on its dataset between two epochs: `dataset.mosaic = False`, another transform."""

from __future__ import annotations

import dis
import functools
import inspect
from collections.abc import Iterable, Iterator
from types import FunctionType
from typing import Any

from torch.utils.data import Dataset

from reknit.worker.script.resolve_objects import Variable
from reknit.worker.script.value_snapshot import SCALARS

_FEW = 64
_DEEPEST = 4


def settings(dataset: Any, also: Iterable[str] = (), path: str = "the dataset", depth: int = 0) -> Iterator[Variable]:
    """Yield its attributes that are plain or callable, and those of the datasets in it; none that reading writes.

    Those of the paths in `also` are yielded even if they have no value yet.
    """
    yield from (Variable(one, dataset, one[len(path) + 1 :]) for one in also if one.rpartition(".")[0] == path)
    kind: Any = type(dataset)
    for name, value in list(getattr(dataset, "__dict__", {}).items()) if depth < _DEEPEST else ():
        parts = value if type(value) in (list, tuple) and len(value) <= _FEW else [value]
        if name.startswith("__") or name in _written_by_reading(kind):
            continue
        if all(type(part) in SCALARS or callable(part) for part in parts):
            yield Variable(f"{path}.{name}", dataset, name)
        for number, part in enumerate(parts):
            if isinstance(part, Dataset):
                yield from settings(part, also, f"{path}.{name}/{number}", depth + 1)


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
                written |= {one.argval for one in dis.get_instructions(function) if one.opname == "STORE_ATTR"}
                todo |= set(function.__code__.co_names) - seen
    return frozenset(written)
