"""What each of V processes would have to itself, where they share one: the memory of the script's own objects.

Processes that are run one after the other on one worker (`each_rank.py`) hold the same model, meters, lists and random
generators. So whatever was there when the function was called has a version for each: `Memory.enter` puts another
process's in place. What they make themselves nobody else sees. Only what differs from the beginning is kept.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
import torch

from .mutable_object import Cell, Value, all_equal, equal, equal_states
from .reachable_objects import Finder

_NUMBERS = frozenset((int, bool))


class Memory:
    """The versions of everything that a function can reach, one for each process that was run.

    Args:
        roots: the function and what it is called with.
        me: the process that runs now, at the function's call.
        size: how many processes there are.
        modules: the dictionaries of the script's own modules.
        touched: see `watched`.
        own: returns a value as the process of a rank has it: the script's own number is that one's there.
    """

    def __init__(
        self,
        roots: Iterable[Any],
        *,
        me: int,
        size: int,
        modules: Iterable[dict[str, Any]],
        touched: set[int],
        own: Callable[[Any, int], Any] = lambda value, _: value,
    ) -> None:
        self._own = own
        self._here, self._me, self._size = me, me, size
        self._chance = _generators()
        dtype = Value(torch.get_default_dtype, torch.set_default_dtype)
        modules = list(modules)
        finder = Finder(frozenset(map(id, modules)), touched)
        finder.look([*roots, *modules])
        self._cells: list[Cell] = [*self._chance, dtype, *finder.cells]
        self._first = [cell.take() for cell in self._cells]
        self._versions: dict[int, dict[int, Any]] = {}
        self._beginnings: dict[int, dict[int, Any]] = {}

    def enter(self, rank: int) -> None:
        """Put in place what a process has: what it left, or for the first time how all began."""
        if rank == self._here:
            return
        ours = {
            place: kept for place, cell in enumerate(self._cells) if (kept := cell.take()) is not self._first[place]
        }
        self._versions[self._here] = ours
        theirs = self._versions.get(rank)
        if theirs is None:
            theirs = self._beginnings[rank] = self._beginning(rank)
        for place in sorted(ours.keys() | theirs.keys()):
            self._cells[place].put(theirs.get(place, self._first[place]))
        self._here = rank

    def rewind(self) -> None:
        """The process that runs has what it began with."""
        began = self._beginnings.get(self._here, {})
        for place, cell in enumerate(self._cells):
            if cell.take() is not (kept := began.get(place, self._first[place])):
                cell.put(kept)

    def leave(self) -> None:
        """The call is over: where our own number stood there is what was there before."""
        for place, there in self._beginnings.get(self._here, {}).items():
            now, first = self._cells[place].take(), self._first[place]
            has_items = self._cells[place].has_items
            if has_items and isinstance(now, dict):
                self._cells[place].put(
                    {key: first[key] if _is(there, key, value) else value for key, value in now.items()}
                )
            elif has_items and isinstance(now, list) and len(now) == len(first):
                self._cells[place].put(
                    [old if new is value else value for old, new, value in zip(first, there, now, strict=True)]
                )
            elif now is there:
                self._cells[place].put(first)

    def own(self, value: Any, rank: int) -> Any:
        """Return a value as a process has it: it may be the number that the script knows itself by."""
        return self._own(value, rank) if _numbered((value,)) else value

    def undraw(self) -> None:
        """Put back the generators that everybody draws from: the processes have drawn different amounts."""
        for cell, first in zip(self._chance, self._first, strict=False):
            cell.put(first)

    def _beginning(self, rank: int) -> dict[int, Any]:
        """Where the script has kept its own number, the process has another one."""
        found: dict[int, Any] = {}
        for place, first in enumerate(self._first):
            has_items = self._cells[place].has_items
            if has_items and isinstance(first, dict):
                changed = (
                    {key: self.own(value, rank) for key, value in first.items()} if _numbered(first.values()) else {}
                )
                if first.get("num_replicas") == self._size and first.get("rank") == self._me:  # a sampler's share
                    changed["rank"] = rank
                if first.get("persistent_workers") is True and first.get("_iterator") is not None:
                    changed["_iterator"] = None  # a loader's processes serve one at a time
                if changed:
                    found[place] = first | changed
            elif has_items and isinstance(first, list) and _numbered(first):
                found[place] = [self.own(value, rank) for value in first]
            elif not has_items and _numbered((first,)):
                found[place] = self.own(first, rank)
        return found


def _is(table: dict[Any, Any], key: Any, value: Any) -> bool:
    return key in table and table[key] is value


def _numbered(values: Iterable[Any]) -> bool:
    """True if one may be the number that the script knows itself by, which is no plain one."""
    return any(issubclass(kind, int) and kind not in _NUMBERS for kind in set(map(type, values)))


def _generators() -> list[Cell]:
    """Those that everybody draws from."""
    cells: list[Cell] = [
        Value(torch.get_rng_state, torch.set_rng_state, torch.equal),
        Value(random.getstate, random.setstate, equal),
        Value(lambda: np.random.get_state(legacy=False), np.random.set_state, equal_states),
    ]
    device = torch.accelerator.current_accelerator()
    module: Any = torch.get_device_module(device) if device is not None else None
    if module is not None and hasattr(module, "get_rng_state_all") and module.is_initialized():
        cells.append(Value(module.get_rng_state_all, module.set_rng_state_all, all_equal))
    return cells
