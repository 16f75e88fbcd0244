"""For which call of which function of the script's are there V processes? Asked at each of its collectives.

    evaluate(model, loader)     goes through a loader, then sums up with the others: it is run once for each
    total = sync(total)         the values come from outside, where there was one process only: refused, with what to do

So each function that may come to a collective notes what there was when it was called (`process_memory.py`). At the
first collective the outermost one is taken that does nothing but measure; it began before any process could know what
others do not. One that trains in another mode (`run_epoch(model, optimizer=None)`) is taken if it has read the batches.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import os
import threading
from collections.abc import Callable
from typing import Any

import torch

from reknit.core.errors import UsageError
from reknit.worker.torchrun_script.batches.rank_shards import RankShards
from reknit.worker.torchrun_script.distributed_model import SteeredModel
from reknit.worker.torchrun_script.loops.inline_evaluation import NAME

from .classify_functions import FunctionKinds
from .each_rank import EachRank, Ended
from .mutable_object import watched
from .process_group import Given, place_in_script
from .process_memory import Memory
from .reachable_objects import the_scripts
from .script_interface import Script
from .stand_in_values import for_a_log, goes_on_without, is_for_a_log, is_gathered_for_a_log

_IDLE = 2
"""Calls in which a function has read no batches, after which it seems to be a small one, called in each step."""
_PLAIN = frozenset({int, bool})
_A_FUNCTION = "put the evaluation, with its loop over the batches and its collectives, into a function of its own"


class _Again(BaseException):
    """The call that was taken begins anew."""


class _Call:
    """A call of a function that may come to a collective."""

    def __init__(self, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self.function, self.args, self.kwargs = function, args, kwargs
        self.each: EachRank | None = None
        self.loaded = self.trained = self.checked = False
        self.adds = False  # it has added something to its rank
        self.taken_for: set[int] = set()  # ranks that it was told before it was known to be run for each
        self.again = False

    def run(self) -> Any:
        """Call it; once more if it has to begin `again`, also if it has caught what told it so."""
        try:
            result = self.function(*self.args, **self.kwargs)
            if not self.again:
                return result
        except _Again:
            if not self.again:
                raise
        assert self.each is not None
        self.taken_for.clear()
        self.each.rewind()
        return self.function(*self.args, **self.kwargs)


class CollectiveScope:
    """See the module; the `Exchange` of a script's process group."""

    def __init__(self) -> None:
        self.shards, self.how_to_evaluate = RankShards(), _A_FUNCTION
        self.was_zero: Callable[[], bool] = lambda: True  # see `Ranks`
        self._joined: Script | None = None
        self._kinds = FunctionKinds()
        self._modules: dict[int, dict[str, Any]] = {}
        self._idle: dict[Any, int] = {}
        self._silent: set[Any] = set()  # functions that have read batches, or trained, and came to no collective
        self._evaluates: set[Any] = set()  # functions that were seen to, though their names say otherwise
        self._open: list[_Call] = []
        self._in: EachRank | None = None  # the call that was taken
        self._stands_for: int | None = None
        self._begun = False
        self._read = self._loose = ""  # where batches were read; by one process, and what came of it is known outside
        self._touched: set[int] = set()
        self._watch = contextlib.ExitStack()
        self._thread = threading.get_ident()
        os.register_at_fork(after_in_child=functools.partial(self.join, None))  # a loader's process is none of them

    def join(self, script: Script | None) -> None:
        """The script has joined its processes; None: it has left them."""
        self._joined = script

    @property
    def _script(self) -> Script:
        assert self._joined is not None
        return self._joined

    # ------------------------------------------------------------------------------------------ what the script calls

    def function(self, function: Any) -> Any:
        """Wrap one of the script's functions; to be called where it is defined."""
        code = function.__code__
        self._kinds.add(code)
        self._modules[id(function.__globals__)] = function.__globals__

        @functools.wraps(function)
        def called(*args: Any, **kwargs: Any) -> Any:
            if torch.compiler.is_compiling():  # it looks through this, and finds the function
                return function(*args, **kwargs)
            busy = self._joined is None or self._in is not None or threading.get_ident() != self._thread
            if busy or (self._kinds.sets_up(code) and not NAME.fullmatch(code.co_name)):
                return function(*args, **kwargs)
            call = _Call(function, args, kwargs)
            self._enter(call)
            try:
                return call.run()
            except Ended:
                assert call.each is not None
                assert call.each.error is not None
                raise call.each.error from None
            finally:
                self._leave(call)

        return called

    def reads(self) -> None:
        """The script reads a batch that it does not train with."""
        if self._joined is None:
            return
        self._joined.at_work()
        if threading.get_ident() != self._thread:
            return
        for call in self._open:
            call.loaded = True
            known = call.trained or call.function.__code__ in self._silent
            if self._in is None and call.each is None and not known:  # no name has told of a collective in it
                self._note(call, late=True)
        self._read = place_in_script()
        self._look_after_values()

    def measures(self) -> None:
        """The script runs its model without gradients, on batches that it has from anywhere."""
        for call in self._open:
            call.loaded = call.loaded or call.each is not None

    def trains(self) -> None:
        """The script computes gradients.

        Raises:
            UsageError: in a function that was taken.
        """
        if self._in is not None and self._in.alone:
            self._in = None  # it has only waited for process 0, or heard what that one says
        if self._in is not None:
            raise UsageError(
                f"{self._in.last}: a collective in a function that also trains",
                hint="in a training step a worker has some of the micro-batches only: leave it out there; to evaluate, "
                f"{_A_FUNCTION}",
            )
        self._loose, self._begun = "", True
        for call in self._open:
            if call.each is not None:
                call.each.end()
            call.trained, call.loaded, call.each = True, False, None  # what it has read was for the training
        self._watch.close()

    # ------------------------------------------------------------------------------------------------ the `Exchange`

    @property
    def size(self) -> int:
        """See `Exchange`."""
        return self._script.size

    def rank(self) -> int:
        """See `Exchange`."""
        process, rank = self.process(), self._script.rank()
        if process is not None:
            return self._script.own(rank, process)
        for call in self._open:
            call.taken_for.add(int(rank))
        return rank

    def summand(self) -> int:
        """What the rank counts in a sum: 0, as for `seed + rank` at the top, unless the process is known."""
        process = self.process()
        for call in self._open if SteeredModel.made else ():
            call.adds = True
            if process is None:
                call.taken_for.add(0)
        return process or 0

    def process(self) -> int | None:
        """As `turn`; also before the first collective of a function that evaluates, once the model is made."""
        if self.turn is None and SteeredModel.made:
            for call in self._open:
                code = call.function.__code__
                if call.each is not None and (
                    call.loaded or code in self._evaluates or self._kinds.only_measures(code)
                ):
                    return call.each.turn
        return self.turn

    @property
    def turn(self) -> int | None:
        """Which process is being run now, where there are others too; else None."""
        if self._stands_for is not None:
            return self._stands_for
        return self._in.turn if self._in is not None else None

    def standing_for(self, rank: int, call: Callable[[], Any], *, everywhere: bool = False) -> Any:
        """Call something as the process of this rank.

        Args:
            rank: of the process.
            call: one of the script's functions.
            everywhere: also where an object of the script's has kept our own number, and with a memory of its own: what
                it changes outside of what it returns is put back. That takes time.
        """
        assert self._stands_for is None
        with contextlib.ExitStack() as stack:
            if everywhere:
                me, touched = int(self._script.rank()), set[int]()
                stack.enter_context(watched(touched))
                modules, own = self._modules.values(), self._script.own
                roots = list(the_scripts(call, self._modules))
                memory = Memory(roots, me=me, size=self.size, modules=modules, touched=touched, own=own)
                stack.callback(memory.enter, me)
                memory.enter(rank)
            else:
                for names in self._modules.values():
                    ours = {
                        name: value
                        for name, value in names.items()
                        if isinstance(value, int) and type(value) not in _PLAIN
                    }
                    stack.callback(names.update, ours)
                    names.update({name: self._script.own(value, rank) for name, value in ours.items()})
            stack.callback(setattr, self, "_stands_for", None)
            self._stands_for = rank
            return call()

    def exchange(self, given: Given, needs: frozenset[int]) -> dict[int, Given]:
        """See `Exchange`."""
        if self._in is None and self._script.computes():
            return self._in_a_step(given)
        if self._in is None:
            call = self._taken(given, of_all=len(needs) == self.size)
            if self._script.in_step() and (call is None or not call.loaded):
                return self._in_a_step(given)
            if call is None:
                return self._without_function(given, needs)
            assert call.each is not None
            self._in = call.each
            self._in.begin(self._script.others(call.function.__qualname__))
        for call in self._open if len(needs) > 1 and given.call != "barrier" else ():
            if call.each is self._in and not call.checked:
                call.checked = True
                self.shards.check(f"{self._in.name}()", call.function, call.args, call.kwargs)
        if given.wanted and given.call != "barrier":
            self._check_rank(self._in)
        outside = self._begun and not any(call.loaded for call in self._open if call.each is self._in)
        if outside and len(needs) == self.size and not self._script.is_state(given):
            for_a_log(given.where, f"what {self._in.name}() sums up was not measured in it", key=self._in.name)
        return self._in.exchange(given, needs)

    # -------------------------------------------------------------------------------------------------------- inside

    def _check_rank(self, each: EachRank) -> None:
        """Raises _Again: the caller's process has computed what it gives with another one's rank."""
        for call in self._open:
            if call.each is each and each.turn == each.me and call.taken_for - {each.me}:
                call.again = True
                if self._begun and call.function.__code__ not in self._silent:
                    self._evaluates.add(call.function.__code__)
                raise _Again

    def _enter(self, call: _Call) -> None:
        self._open.append(call)
        code = call.function.__code__
        if self._kinds.meets(code) and (self._idle.get(code, 0) < _IDLE or not self._script.in_step()):
            self._note(call)

    def _leave(self, call: _Call) -> None:
        self._open.remove(call)
        code = call.function.__code__
        self._idle[code] = 0 if call.loaded else self._idle.get(code, 0) + 1
        taken = call.each is not None and call.each is self._in
        if (call.loaded or call.trained) and not taken:
            self._silent.add(code)  # should it come to one yet, that is refused: to look at everything takes time
        try:
            if call.each is not None:
                call.each.end(undraw=taken and (call.loaded or (call.adds and self._begun)))
        finally:
            if taken:
                self._in = None
            elif call.loaded and self._in is None:
                self._look_after_values()
            if not any(other.each for other in self._open):
                self._watch.close()

    def _note(self, call: _Call, *, late: bool = False) -> None:
        """Keep what there is, so that other processes can begin here.

        Args:
            call: that begins.
            late: it has begun already, with our number as the script knows it.
        """
        if any(other.each is not None and not self._kinds.trains(other.function.__code__) for other in self._open):
            return  # one around it will be taken
        if not any(other.each for other in self._open):
            self._touched.clear()
            self._watch.enter_context(watched(self._touched))
        number, size = int(self._script.rank()), self._script.size
        me = number if late else self._script.me()
        roots = [call.function, call.args, call.kwargs]
        modules, touched = self._modules.values(), self._touched
        memory = Memory(roots, me=number, size=size, modules=modules, touched=touched, own=self._script.own)
        if me != number:
            memory.enter(me)
            call.args = tuple(memory.own(value, me) for value in call.args)
            call.kwargs = {name: memory.own(value, me) for name, value in call.kwargs.items()}
        call.each = EachRank(call.function, call.args, call.kwargs, me=me, size=size, memory=memory)

    def _look_after_values(self) -> None:
        """What was computed from batches is known where no function can be taken: one process has seen them."""
        if all(call.each is None for call in self._open):
            self._loose = self._read

    def _taken(self, given: Given, *, of_all: bool) -> _Call | None:
        """Return the call for which there are V processes; see the module.

        Raises:
            UsageError: it needs values of all, and ours come from batches that only we have seen.
        """
        able = [call for call in self._open if call.each is not None]
        measuring = [call for call in able if not self._kinds.trains(call.function.__code__)]
        loaded = [call for call in able if call.loaded]
        if loaded:
            return next((call for call in measuring if call.loaded), loaded[-1])
        if self._loose and of_all and not self._script.in_step():
            raise UsageError(
                f"{given.where}: a collective over values from the batches that were read at {self._loose}",
                hint=f"there they were read by one process only. To evaluate, {self.how_to_evaluate}; in a training "
                "step leave it out, or start the script with `reknit run --restart`",
            )
        return measuring[0] if measuring else None

    def _in_a_step(self, given: Given) -> dict[int, Given]:
        if given.call == "barrier":
            return {}  # all workers come to the end of each step together
        found = self._script.exchange_in_step(given)
        if found is not None:
            return found
        if not is_for_a_log(given):
            raise UsageError(
                f"{given.where}: {given.call} in a training step, where a worker has some of the micro-batches only",
                hint="only the loss can be had there; measure the rest in a function that goes through a loader of its "
                "own, or start the script with `reknit run --restart`",
            )
        for_a_log(given.where, f"{given.call} after loss.backward()")
        return dict.fromkeys(range(self.size), given)

    def _without_function(self, given: Given, needs: frozenset[int]) -> dict[int, Given]:
        """At the script's top, or in a function that goes on to train: nobody can be run for it."""
        me, of_zero = self._script.me(), self._begun and needs == {0}  # first: it settles who the others are
        others = self._script.others("")
        if of_zero and not (me or self.was_zero() or 0 in others.known(0) or self._script.is_state(given)):
            goes_on_without(given, others)  # it has become rank 0 too late for what that one computes
        others.give(0, me, given)
        for call in self._open:
            if call.each is not None:
                call.each.passed(given)
        while missing := sorted(needs - others.known(0).keys()):
            rank = others.to_run(0, missing)
            if rank is None:
                others.wait()
            elif self._script.is_state(given) or (of_zero and goes_on_without(given, others)):
                others.give(0, rank, dataclasses.replace(given, wanted=True))
            elif self._begun and (is_for_a_log(given) or is_gathered_for_a_log(given)):
                others.give(0, rank, given)
                for_a_log(given.where, given.call)
            else:
                raise UsageError(
                    f"{given.where}: {given.call} needs what other processes have, and there are none",
                    hint="put it into a function of its own, with all that its values come from",
                )
        others.done()
        return dict(others.known(0))
