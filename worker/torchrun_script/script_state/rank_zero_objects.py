"""What process 0 alone has made before training, a writer or a saver: whoever stands in for it has it meanwhile.

`if saver is not None: saver.save(…)` asks for no rank. So the variables have something in them while this worker stands
in, and what they held before when the first one is back.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from types import FunctionType
from typing import Any

_MISSING: Any = object()
_FILLED = (list, dict, set)


class RankZeroObject:
    """Variables that one statement of the script gives values to in process 0 only.

    Args:
        make: gives them to this process, too; its closure and module are where they are.
        names: `writer`, or `self.writer`.
    """

    def __init__(self, make: Callable[[], None], names: Sequence[str]) -> None:
        assert isinstance(make, FunctionType)
        self._make, self.names = make, names
        self._elsewhere: list[Any] | None = None  # what the variables hold when they don't hold what they do now

    def take(self) -> None:
        """This worker stands in for process 0."""
        if self._elsewhere is not None:
            self._swap()
            return
        self._elsewhere = [self._held(name) for name in self.names]
        with contextlib.suppress(Exception):  # whoever needs it says what is lacking
            self._make()

    def give_back(self) -> None:
        """It does so no more."""
        if self._elsewhere is not None:
            self._swap()

    def has_filled(self, name: str) -> bool:
        """True if this variable was None when it was taken."""
        return any(one == name and was is None for one, was in zip(self.names, self._elsewhere or (), strict=False))

    def _swap(self) -> None:
        assert self._elsewhere is not None
        now = [self._held(name) for name in self.names]
        for name, value in zip(self.names, self._elsewhere, strict=True):
            there = self._get(name)
            if type(value) in _FILLED and type(there) is type(value):  # others may hold it, too
                there.clear()
                there.extend(value) if isinstance(there, list) else there.update(value)
            else:
                self._set(name, value)
        self._elsewhere = now

    def _held(self, name: str) -> Any:
        """What a variable holds; of a list or a table a copy, for the script may put more into it."""
        value = self._get(name)
        return value.copy() if type(value) in _FILLED else value

    def _cell(self, name: str) -> Any:
        free = self._make.__code__.co_freevars
        return (self._make.__closure__ or ())[free.index(name)] if name in free else None

    def _get(self, name: str) -> Any:
        holder, _, last = name.rpartition(".")
        if holder:
            return getattr(self._get(holder), last, _MISSING)
        cell = self._cell(name)
        if cell is None:
            return self._make.__globals__.get(name, _MISSING)
        try:
            return cell.cell_contents
        except ValueError:  # it has no value yet
            return _MISSING

    def _set(self, name: str, value: Any) -> None:
        holder, _, last = name.rpartition(".")
        cell = None if holder else self._cell(name)
        with contextlib.suppress(AttributeError, KeyError, ValueError):
            if holder and value is _MISSING:
                delattr(self._get(holder), last)
            elif holder:
                setattr(self._get(holder), last, value)
            elif cell is None and value is _MISSING:
                del self._make.__globals__[name]
            elif cell is None:
                self._make.__globals__[name] = value
            elif value is _MISSING:
                del cell.cell_contents
            else:
                cell.cell_contents = value
