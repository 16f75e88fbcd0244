"""The way of a script that comes late through its own iterators, to where the others are in theirs.

What `zip(range(steps), cycle())` or a generator holds cannot travel. So it is given some batch for each round that the
others have behind them in that loop, and the loader's end wherever an epoch ended. What that changes in the script's
variables and in its state is undone.
"""

from __future__ import annotations

import inspect
import itertools
from collections.abc import Iterator
from types import FrameType
from typing import Any

import torch

from reknit.worker.state import serialization
from reknit.worker.state.tracked import Tracked
from reknit.worker.torchrun_script.loops.loop_steering import Around, Loop

from . import iterator_state, script_variables
from .script_place import ScriptPlace


class FastForward:
    """See the module; made before any state is loaded.

    Attributes:
        cycles: one and the same generator of the script's has gone from an epoch into the next.
    """

    def __init__(self, tracked: Tracked) -> None:
        self.cycles = False
        self._tracked = tracked
        self._began = self._epoch()
        self._generators: list[FrameType] = []
        self._state: tuple[Any, bytearray] | None = None
        self._way: Iterator[bool] = iter(())
        self._ended = True
        self._undo: tuple[dict[str, Any], list[dict[str, Any]]] | None = None

    def note_generators(self, at: Around, *, new_epoch: bool) -> None:
        """The loader is asked at the end of an epoch, or for the first batch of the next."""
        found = [one for one in iterator_state.frames_between(at) if one.f_code.co_flags & inspect.CO_GENERATOR]
        if new_epoch:
            self.cycles = any(one in self._generators for one in found)
        self._generators = found

    @property
    def holds_state(self) -> bool:
        """True between `keep_state` and `restore_state`."""
        return self._state is not None

    def keep_state(self) -> None:
        """What the script does on its way changes a state that is the others' already."""
        captured = serialization.capture(self._tracked)
        self._state = captured.layout, bytearray(captured.layout.total)
        serialization.write(captured, self._state[1])

    def restore_state(self) -> None:
        """It is there."""
        if self._state is not None:
            serialization.load(self._tracked, *self._state)
            self._state = None

    def plan(self, at: Around, rounds: range | None, coming: ScriptPlace, *, an_epoch: int, epochs: int) -> None:
        """Say what lies on the way.

        Args:
            at: the loop over the batches.
            rounds: of it that are to be passed, counted from its beginning; None: its body asks for the batches.
            coming: what was taken over from the others.
            an_epoch: rounds.
            epochs: that the run has behind it.
        """
        self.cycles = coming.cycles
        # a generator that is older than the loop sets the sampler's epoch by a count of its own
        ended = min(epochs, self._epoch() - self._began) if self.cycles else 0
        if rounds is None:
            self._way = self._epochs(at.frame, ended)
            return
        own = bool(iterator_state.frames_between(at)) or (at.loop is not None and at.loop.own is not None)
        if own:
            self.keep_state()
            self._undo = (coming.variables, [dict(group) for group in self._groups()]) if coming.begun else None
        passed = self._rounds(at.frame, rounds, an_epoch, coming.variables if own and not coming.begun else {})
        self._way = itertools.chain(self._epochs(at.frame, ended - rounds.stop // an_epoch), passed)

    def _epochs(self, frame: FrameType, count: int) -> Iterator[bool]:
        if count > 0:
            kept, sampler = script_variables.keep(frame), self._tracked.others["sampler"]
            epoch = sampler.state_dict()
            yield from [False] * count
            script_variables.put_back(kept)
            sampler.load_state_dict(epoch)

    def _rounds(self, frame: FrameType, rounds: range, an_epoch: int, variables: dict[str, Any]) -> Iterator[bool]:
        for number in range(rounds.start, rounds.stop + 1):
            if number and not number % an_epoch:
                yield False
            if number < rounds.stop:
                yield True
        self.restore_state()
        script_variables.take_over(frame, variables)

    def passes(self, *, anew: bool, ends: bool) -> bool:
        """The loader is asked, perhaps by an iterator that was made `anew`: True if some batch will do.

        Raises:
            StopIteration: an epoch ended here, and the loader is one that `ends`.
        """
        for batch in self._way:
            ended, self._ended = self._ended, not batch
            if batch:
                return True
            if ends and (ended or not anew):  # who has begun anew unasked need not be told
                raise StopIteration
        return False

    def round_begins(self, frame: FrameType, loop: Loop | None) -> None:
        """The iterator has given an item; what it did for that, the others' values may hold already."""
        if self._undo is None:
            return
        (variables, groups), self._undo = self._undo, None

        def undo() -> None:
            script_variables.take_over(frame, variables)
            for group, before in zip(self._groups(), groups, strict=False):
                group.update(before)

        undo()
        if loop is not None and loop.own is not None:
            loop.own.correction = undo

    def _groups(self) -> list[dict[str, Any]]:
        optimizers = [one for one in self._tracked.others.values() if isinstance(one, torch.optim.Optimizer)]
        return [group for one in optimizers for group in one.param_groups]

    def _epoch(self) -> int:
        return int(self._tracked.others["sampler"].state_dict()["epoch"])
