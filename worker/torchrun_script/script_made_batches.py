"""Batches that a script makes itself: `get_batch("train")`, `loader.next_batch()`; each process has its own.

What a process gets must not depend on who stands for it. Two kinds are told apart by trying them out:

* The batch depends on random numbers only (`torch.randint` over a long text). Each draw has a seed of its own.
* What gives it goes on from batch to batch: a position that begins at `rank * size`, a generator, a stream. Then a
  worker has one for each process that it stands for, made as the script has made its own (`Sources`), and gone through
  from its beginning: so whoever takes over a process comes to the same place.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import io
from collections import deque
from collections.abc import Callable
from typing import Any, Protocol

from reknit.core.errors import UsageError
from reknit.core.events import Content
from reknit.core.samples.sample_order import ENDLESS, Course, slot_seed
from reknit.worker.data import content_digest
from reknit.worker.data.batches import Batches, random_numbers_kept, seed_all

from .batches.recreate_batch_sources import Sources
from .batches.script_loader_adapter import Slot
from .distributed_model import SteeredModel

Draw = Callable[[Any], Any]
"""Asks what gives batches for the next one."""


class StandingFor(Protocol):
    """See `CollectiveScope.standing_for`."""

    def __call__(self, rank: int, call: Callable[[], Any], *, everywhere: bool = False) -> Any:
        """Call something as the process of this rank."""


_PEEKS = 8
"""Batches that a script may have taken before it trains, to look at them."""
_FAR = 256
"""Batches that are gone through again without much ado."""
_LOOKS = frozenset({0, 1, 2, 4, 8, 16})
"""Steps before which a worker looks whether its batches depend on random numbers alone."""
_PLAIN = (int, float, bool, str)
RESTART = "or start the script with `reknit run --restart`"


@dataclasses.dataclass(slots=True)
class Round:
    """What a process works on in a round.

    Attributes:
        batch: as the script made it.
        seed: of what the round draws itself, dropout say; None outside of the training.
    """

    batch: Any
    seed: int | None = None


def _digest(batch: Any) -> int:
    """Of what a batch holds, whether the script has it as one or in several variables."""
    return content_digest.digest(list(batch) if isinstance(batch, tuple) else batch)


class _Stream:
    """What gives one process its batches, and how far it is.

    Args:
        source: made anew.
        ask: it for the next batch, of this number.
        kept: batches that are at hand, should they be asked for again.
    """

    def __init__(self, source: Any, ask: Callable[[Any, int], Any], kept: int) -> None:
        self.source, self._ask = source, ask
        self.number = 0  # of the next
        self._last: deque[tuple[int, Any]] = deque(maxlen=kept)

    def has(self, number: int) -> bool:
        """True if it need not begin anew for this batch."""
        return number >= self.number or any(there == number for there, _ in self._last)

    def get(self, number: int) -> Any:
        """The batch of this number."""
        while self.number <= number:
            try:
                batch = self._ask(self.source, self.number)
            except StopIteration as error:
                raise UsageError(
                    f"what gives a process its batches has come to its end after {self.number}",
                    hint=f"let it go on for as long as the script trains: `while True: yield …`, {RESTART}",
                ) from error
            self._last.append((self.number, batch))
            self.number += 1
        return next(batch for there, batch in self._last if there == number)


class DrawPlace:
    """A place in the script where a batch is made. To those who steer it is like a loader (`batch_feed.Feed`).

    Args:
        place: `file:line`.
        sources: see there.
        number: which process the script has taken itself for.
        size: how many processes there are.
        stands_for: calls something as another process.

    Attributes:
        source, draw: of the newest call.
        value: the batch that the script has made itself, before the first step.
        asked: the script waits for a batch, so all that it draws from is as that batch needs it.
        expected: the `probe` of a state that was taken over, until it is compared; else 0.
        pulls, first_for, endless: see `Feed`.
        epoch: a number that the run's seeds are made of; named as a sampler's, and so a part of the state.
    """

    endless = False

    def __init__(
        self,
        place: str,
        sources: Sources,
        *,
        number: int,
        size: int,
        stands_for: StandingFor,
    ) -> None:
        self.place = place
        self.source: Any = None
        self.draw: Draw = lambda _: None
        self.value: Any = None
        self.pulls = self.epoch = self.expected = 0
        self.asked = False
        self.first_for: frozenset[str] = frozenset()
        self._stands_for, self._sources = stands_for, sources
        self._number, self._size = number, size
        self._everywhere = False
        self._first = 0  # digest of the first process's first batch
        self._peeked = 0  # batches that each process has taken before it trained
        self._given: deque[Any] = deque(maxlen=_PEEKS)  # what the script has made itself, the newest of it
        self._make: Callable[[], Any] | None = None  # None: each batch is one of its own
        self._running: dict[int, _Stream] = {}
        self._now: dict[str, Any] = {}  # what the object of the newest batch's process holds
        self._shown: dict[str, Any] = {}
        self._rounds = 1

    @property
    def loader(self) -> DrawPlace:
        """See `Feed`."""
        return self

    @property
    def dataset(self) -> DrawPlace:
        """What tells one loader's batches from those of another."""
        return self

    def set_epoch(self, epoch: int) -> None:
        """A run that is resumed has the seed that it began with."""
        self.epoch = epoch

    def plain(self) -> Round:
        """The script's own batch."""
        self._given.append(self.value)
        return Round(self.value)

    def steps_of(self, rounds: int) -> OwnSteps:
        """See `loader_of_steps.HasSteps`: training goes on with these batches.

        Raises:
            UsageError: nobody else could make them.
        """
        self.epoch, self._rounds = SteeredModel.made[0].seed, rounds
        if not self._is_random():
            self._find_out()
        if self._size > 1:  # does the number of another process come from where only a thorough search finds it?
            found = set[int]()
            for self._everywhere in (False, True):
                self._running.clear()
                found.add(_digest(self.batch(1, 0)))
            self._everywhere = len(found) > 1
            source = self.source if self._make is None else self._running[1].source
            self._sources.shards.check(f"what makes the batches at {self.place}", self.draw, (source,), {})
            if self._make is not None and _digest(self.batch(0, 0)) in found:
                raise UsageError(
                    f"the batches that {self.place} makes are the same in each process",
                    hint="have each process begin at a place of its own, which it takes from its rank",
                )
            self._running.clear()
        self._now = {}
        self._given.clear()
        self.value = None
        return OwnSteps(self, rounds)

    def batch(self, rank: int, number: int) -> Any:
        """The batch of this number, from 0 on, of a process."""
        if self._make is None:
            return self._ask(rank, self.source, number)
        number += self._peeked
        stream = self._running.get(rank)
        if stream is None or not stream.has(number):
            stream = self._running[rank] = self._begun(rank)
        batch = stream.get(number)
        table = getattr(stream.source, "__dict__", {})
        self._now = {name: value for name, value in table.items() if type(value) in _PLAIN}
        return batch

    def check_steady(self) -> None:
        """Look whether the same random numbers give the same batch as when this was first called.

        Raises:
            UsageError: they don't.
        """
        now = _digest(self.batch(0, 0)) if self._make is None else 0
        self._first = self._first or now
        if now != self._first:
            raise UsageError(
                f"the batches that {self.place} draws depend on something that changes in the run",
                hint=f"each worker would draw from something else; {RESTART}",
            )

    def probe(self) -> int:
        """Return a digest of what certain random numbers draw now, to go along with the state; 0: it is not known."""
        if self._make is not None or not self.asked:
            return 0
        with random_numbers_kept():
            return self.expected or _digest(self.batch(0, 0))

    def check_taken_over(self) -> None:
        """The script is where a state was taken. Raises UsageError: it draws from something else than it did there."""
        expected, self.expected = self.expected, 0
        if _digest(self.batch(0, 0)) != expected:
            raise UsageError(
                f"{self.place} draws other batches than when the run's state was taken: what it draws from has "
                "changed, and does not go along",
                hint="choose the data by the number of the step, in the function that draws; for other data begin a "
                f"new run with --init-from; {RESTART}",
            )

    def is_far(self, rank: int, number: int) -> bool:
        """True if many batches must be gone through to come to this one."""
        number += self._peeked
        stream = self._running.get(rank)
        there = stream.number if stream is not None and stream.has(number) else 0
        return self._make is not None and number - there > _FAR

    def _ask(self, rank: int, source: Any, number: int) -> Any:
        seed_all(slot_seed(self.epoch, number, rank))
        return self._stands_for(rank, functools.partial(self.draw, source), everywhere=self._everywhere)

    def _begun(self, rank: int) -> _Stream:
        assert self._make is not None
        with contextlib.redirect_stdout(io.StringIO()):
            source = self._stands_for(rank, self._make, everywhere=True)
        return _Stream(source, functools.partial(self._ask, rank), max(_PEEKS, 2 * self._rounds))

    # ------------------------------------------------------------------------------------------------- finding out

    def _is_random(self) -> bool:
        """Do the same random numbers give the same batch?"""
        make = self._sources.again(self.source)
        with contextlib.redirect_stdout(io.StringIO()):
            source = self.source if make is None else self._stands_for(0, make, everywhere=True)
            other = source if make is None else self._stands_for(1, make, everywhere=True)
        found = [_digest(self._ask(0, one, 0)) for one in (source, source, other)]
        if found[0] != found[1] or not found[0]:
            return False
        if found[2] != found[0]:  # whoever takes over for a process would draw from its own part
            raise UsageError(
                f"{self.place} draws its batches at random from data of which each process has a part of its own",
                hint=f"let each process draw from all of the data, {RESTART}",
            )
        return True

    def _find_out(self) -> None:
        """See that what is made anew gives what the script got.

        Raises:
            UsageError: it does not.
        """
        self._make = self._sources.again(self.source)
        hint = f"make each batch of random numbers alone, or use a DataLoader with a DistributedSampler; {RESTART}"
        if self._make is None:
            raise UsageError(
                f"the batches that {self.place} makes go on from one to the next, and it isn't known how they began: "
                "the other processes' can't be made",
                hint=hint,
            )
        wanted = [_digest(batch) for batch in self._given]
        stream, met = self._begun(self._number), list[int]()
        while len(met) < _PEEKS + self.pulls:
            met.append(_digest(stream.get(stream.number)))
            if met[-len(wanted) :] == wanted:
                self._peeked = len(met) - self.pulls
                return
        raise UsageError(
            f"the batches that {self.place} makes came out differently when they were begun anew: the other "
            "processes' can't be made",
            hint=hint,
        )

    def show(self) -> None:
        """The script finds its own object where this process's is: a position that it saves, say."""
        here = getattr(self.source, "__dict__", None)
        if isinstance(here, dict):
            here.update(self._now)
            self._shown = self._now

    def check(self) -> None:
        """A step begins.

        Raises:
            UsageError: the script has changed that object itself.
        """
        here = getattr(self.source, "__dict__", {})
        changed = [name for name, value in self._shown.items() if here.get(name, value) != value]
        if changed:
            raise UsageError(
                f"{changed[0]} of what gives the batches at {self.place} was changed between two of them",
                hint=f"reknit makes each process's batches from their beginning: leave it alone in training, {RESTART}",
            )


class OwnSteps:
    """The steps of a run whose batches are made at a place; see `loader_of_steps.Steps`."""

    batch = 1

    def __init__(self, place: DrawPlace, rounds: int) -> None:
        self.sampler, self._rounds = place, rounds

    def place(self, batch: Any) -> Any:
        """It is where the script has made it."""
        return batch

    def batches(self, *, size: int, epochs: int) -> Batches:  # noqa: ARG002 - nobody knows how many there are
        """What the ring goes through."""
        return OwnBatches(self.sampler, self._rounds, slots=size)


class OwnBatches(Batches):
    """What each process makes in each step.

    Args:
        place: where.
        rounds: batches that a process has in a step.
        slots: processes.
    """

    def __init__(self, place: DrawPlace, rounds: int, slots: int) -> None:
        super().__init__(None, Course(ENDLESS * slots * rounds, rounds, slots, 1, 0, order="draws"))
        self._place, self._rounds = place, rounds
        self._step = -1

    @property
    def size(self) -> int:
        """All count alike, as under `DistributedDataParallel`."""
        return self._rounds

    def content(self, _seconds: float, /) -> Content:
        """There is nothing to compare."""
        return Content()

    def auditable(self, step: int, /) -> bool:
        """True if another worker's can be made without great effort."""
        return not self._place.is_far(-1, step * self._rounds)

    def far(self, step: int, slot: int, /) -> bool:
        """See `Batches`."""
        return self._place.is_far(slot, step * self._rounds)

    def fetch(self, step: int, slot: int) -> Slot:
        """The batches of a process for a step."""
        if step != self._step:
            self._place.check()
            if step in _LOOKS:
                self._place.check_steady()
            self._step = step
        numbers = range(step * self._rounds, (step + 1) * self._rounds)
        rounds = [Round(self._place.batch(slot, n), slot_seed(self.course.seed, n, slot)) for n in numbers]
        self.seed_all(slot_seed(self.course.seed, step, slot))
        return Slot(rounds)
