"""What gives a script its batches, and how another one like it is made: for the processes that a worker stands for."""

from __future__ import annotations

import functools
import random
import weakref
from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from .rank_shards import RankShards


class Sources:
    """How the script has made what gives its batches; `shards`: what cannot be made again."""

    def __init__(self, shards: RankShards | None = None) -> None:
        self.shards = shards or RankShards()
        self._made: dict[int, tuple[weakref.ref[Any], Callable[[], Any]]] = {}  # by the ids of objects that live
        self._last: dict[Any, tuple[Any, Callable[[], Any]]] = {}  # of each place, where it can't be known if one lives

    def note(self, make: Callable[[], Any]) -> Any:
        """Make it, and remember how; also of several at once."""
        chance = torch.get_rng_state(), np.random.get_state(), random.getstate()

        def again() -> Any:
            torch.set_rng_state(chance[0])  # an order that it draws is the same in each process
            np.random.set_state(chance[1])
            random.setstate(chance[2])
            return make()

        made, code = make(), getattr(make, "__code__", make)
        if isinstance(made, tuple | list):
            for place, one in enumerate(made):
                self._note((code, place), one, functools.partial(_part, again, place))
        else:
            self._note((code, 0), made, again)
        return made

    def _note(self, place: Any, made: Any, again: Callable[[], Any]) -> None:
        number, known = id(made), self._made
        try:
            known[number] = weakref.ref(made, lambda _: known.pop(number, None)), again
        except TypeError:
            self._last[place] = made, again

    def again(self, source: Any) -> Callable[[], Any] | None:
        """Return what makes another one like this."""
        if id(source) in self._made:
            return self._made[id(source)][1]
        return next((again for made, again in self._last.values() if made is source), None)


def _part(make: Callable[[], Any], place: int) -> Any:
    return make()[place]
