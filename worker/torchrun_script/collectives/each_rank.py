"""A function of the script's, run once for each of the V processes that the script believes in.

`correct / count` after two `all_reduce`, a loss divided by the number of processes, a share divided by the length of
the dataset: each is right only if there really are V processes. So at the first collective whose values are needed the
others are run too, from the function's call on, as threads that take turns: one runs at a time, until it needs
something that another one has not given yet. Each has its own number, its share of the data, and its own memory
(`process_memory.py`). The caller's own process runs on in the caller's thread, and only what it needs is run at all.
"""

from __future__ import annotations

import contextvars
import ctypes
import functools
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

from reknit.core.errors import UsageError

from .mute_other_processes import OutputOfOthers
from .process_group import Given
from .process_memory import Memory
from .thread_settings import ThreadSettings

_AGAIN = 0.5


class Others(Protocol):
    """Processes of the same call that other workers run; what counts is what is `known` here, also of our own."""

    def give(self, number: int, rank: int, given: Given) -> None:
        """Tell them what a process that was run here brings to the collective of this number."""

    def known(self, number: int) -> Mapping[int, Given]:
        """What processes have brought to it, by rank."""

    def to_run(self, number: int, missing: Sequence[int]) -> int | None:
        """Return which of the processes that miss at a collective is to be run here now; None: wait for the others."""

    def wait(self) -> None:
        """Wait until more is known, or some time has gone by; raises what ends the script."""

    def done(self) -> None:
        """The call is over here."""


class Nobody:
    """There are no other workers."""

    def __init__(self) -> None:
        self._known: dict[int, dict[int, Given]] = {}

    def give(self, number: int, rank: int, given: Given) -> None:
        """See `Others`."""
        self._known.setdefault(number, {}).setdefault(rank, given)

    def known(self, number: int) -> Mapping[int, Given]:
        """See `Others`."""
        return self._known.get(number, {})

    def to_run(self, number: int, missing: Sequence[int]) -> int | None:  # noqa: ARG002 - all are run here
        """See `Others`."""
        return missing[0]

    def wait(self) -> None:
        """See `Others`."""

    def done(self) -> None:
        """See `Others`."""


class Ended(BaseException):
    """Unwinds what a process still has open; nobody needs it any more."""


class _Process:
    """One of the others, in its thread."""

    def __init__(self) -> None:
        self.go = threading.Semaphore(0)
        self.thread = threading.Thread()
        self.done = False
        self.needs: tuple[int, frozenset[int]] = 0, frozenset()
        self.error: BaseException | None = None


class EachRank:
    """One call of a function, for which the other processes are run as far as they are needed.

    Args:
        function, args, kwargs: what is called; numbers of processes among the arguments are each one's own.
        me: who the caller is.
        size: how many processes there are, V.
        memory: what they share, as it is at the call.

    Attributes:
        name: of the function.
        turn: which process runs now.
        error: what another one than the caller's has raised; then that one is unwound by `Ended`.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        *,
        me: int,
        size: int,
        memory: Memory,
    ) -> None:
        self.turn = me
        self._function, self._args, self._kwargs = function, args, kwargs
        self.name = getattr(function, "__qualname__", repr(function))
        self.me, self._size = me, size
        self._memory = memory
        self._others: Others = Nobody()
        self._passed: list[Given] = []
        self._met = [0] * size
        self._last = [""] * size  # place of each one's newest collective
        self._running: dict[int, _Process] = {}
        self._shares = False
        self._back = threading.Semaphore(0)
        self.error: BaseException | None = None
        self._ending = False
        self._settings = ThreadSettings()
        self._output = OutputOfOthers(lambda: self.turn != me)

    @property
    def last(self) -> str:
        """Place of the caller's newest collective."""
        return self._last[self.me]

    @property
    def alone(self) -> bool:
        """No other process was run here, or is heard of."""
        return not self._running and not self._shares

    def passed(self, given: Given) -> None:
        """The caller's process came by a collective before it was known that there are others in this call."""
        self._passed.append(given)

    def begin(self, others: Others) -> None:
        """From now on there are.

        Args:
            others: processes that other workers run.
        """
        self._others = others
        for number, given in enumerate(self._passed):
            others.give(number, self.me, given)
        self._met[self.me] = len(self._passed)

    def rewind(self) -> None:
        """The caller's process begins anew; it has given nothing yet that others need."""
        self._memory.rewind()
        self._met[self.me] = 0

    def exchange(self, given: Given, needs: frozenset[int]) -> dict[int, Given]:
        """See `Exchange.exchange`."""
        rank = self.turn
        self._shares = self._shares or len(needs) == self._size
        if self._ending or self.error is not None:
            raise Ended
        number, self._last[rank] = self._met[rank], given.where
        self._met[rank] += 1
        self._others.give(number, rank, given)
        if rank == self.me:
            try:
                while missing := self._missing(number, needs):
                    self._go_on(number, missing)
            finally:
                self._let(self.me)
        else:
            process = self._running[rank]
            process.needs = number, needs
            while self._missing(number, needs):
                self._back.release()
                process.go.acquire()
                if self._ending:
                    raise Ended
        found = dict(self._others.known(number))
        for other, theirs in found.items():
            if theirs.call != given.call:
                raise UsageError(
                    f"process {rank} calls {given.call} at {given.where}, but process {other} calls {theirs.call} at "
                    f"{theirs.where}: under torchrun they would wait for each other forever",
                    hint="all processes must come to the same collectives in the same order",
                )
        return found

    def _missing(self, number: int, needs: frozenset[int]) -> list[int]:
        """Return who has not given yet what is needed at a collective."""
        return sorted(needs - self._others.known(number).keys())

    def _go_on(self, number: int, missing: Sequence[int]) -> None:
        """Run one of the others until it has given something, or wait for those elsewhere."""
        rank = self._others.to_run(number, missing)
        while rank is not None and (process := self._running.get(rank)) is not None:
            if process.done:
                raise UsageError(
                    f"process {rank} has left {self.name}() without the collective for which process {self.me} waits "
                    f"at {self._last[self.me]}; its last one was at {self._last[rank] or 'no place'}",
                    hint="all processes must come to the same collectives: look for one under `if rank == …`",
                )
            waits = self._missing(*process.needs)
            if not waits:
                break
            rank = self._others.to_run(process.needs[0], waits)
        if rank is None:
            self._others.wait()
        else:
            self._run(rank)

    def _let(self, rank: int) -> None:
        """It is this one's turn."""
        self._memory.enter(rank)
        self.turn = rank

    def _run(self, rank: int) -> None:
        """Have another process run until it waits for something or is done."""
        self._let(rank)
        process = self._running.get(rank)
        if process is None:
            process = self._running[rank] = _Process()
            live = functools.partial(contextvars.copy_context().run, self._live, rank, process)
            process.thread = threading.Thread(target=live, name=f"process {rank} of {self.name}", daemon=True)
            self._output.start()
            process.thread.start()
        else:
            process.go.release()
        try:
            self._back.acquire()
        except BaseException:  # a signal's: nothing may go on beside the caller
            self._ending = True
            self._stop(process)
            raise
        if process.error is not None:
            self.error = process.error
            raise Ended

    def _live(self, rank: int, process: _Process) -> None:
        """A process from the function's call to its end (on its thread)."""
        try:
            with self._settings.applied():
                args = [self._memory.own(value, rank) for value in self._args]
                self._function(*args, **{name: self._memory.own(value, rank) for name, value in self._kwargs.items()})
        except Ended:
            pass
        except BaseException as error:  # noqa: BLE001 - it is the script's, and raised where the script called
            error.add_note(f"in process {rank} of {self._size}: {self.name}() is run once for each")
            process.error = error
        finally:
            process.done = True
            self._back.release()

    def _stop(self, process: _Process) -> None:
        """Wait for the end of a process that has its turn; it is told again to end if that takes long."""
        while not self._back.acquire(timeout=_AGAIN):
            if process.thread.ident is not None:
                ctypes.pythonapi.PyThreadState_SetAsyncExc(
                    ctypes.c_ulong(process.thread.ident), ctypes.py_object(Ended)
                )

    def end(self, *, undraw: bool = False) -> None:
        """The caller's process has left the function: end what still runs, each with its own memory.

        Args:
            undraw: see `Memory.undraw`.
        """
        self._ending = True
        for rank, process in self._running.items():
            if not process.done:
                self._let(rank)
                process.go.release()
                self._stop(process)
            process.thread.join()
        self._others.done()
        self._let(self.me)
        self._memory.leave()
        if undraw:
            self._memory.undraw()
        self._output.stop()
