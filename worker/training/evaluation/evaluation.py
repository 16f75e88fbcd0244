"""`ring.evaluate`: a dataset measured by all workers together, with the same bits whoever measured what.

The dataset is cut into micro-batches; each has random numbers of its own, so its scores do not depend on who measures
it. Scores go to the log, and everybody folds all of them in order. So there is nothing to agree on and nobody to wait
for: if a worker dies, others measure what is missing; one that replays finds all scores on the log. See `shares` for
who measures what.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager
from typing import Any, Protocol

import torch
import xxhash

from reknit.bus.bus_thread import BusThread
from reknit.config.child_process_env import WorkerContext
from reknit.events import EvaluationFinished, EvaluationPart
from reknit.runtime import _torch_compat
from reknit.runtime.errors import UsageError
from reknit.worker.collective.means import Sums, ordered_means
from reknit.worker.data.batches import Collate, Fetch, length_of, random_numbers_kept, seed_all
from reknit.worker.ring.driver import RingDriver
from reknit.worker.state.tracked import Tracked

from . import scores
from .hang_watchdog import Overdue
from .metric import sums_of
from .score_exchange import Board
from .work_split import Shares

_POST_EVERY = 0.2
_MOST_IN_A_PART = 500
_PATIENCE = 0.5
"""Seconds without word from a member, at least, until the last of its share is measured by others too."""
_LATE = 2.0
"""... and so many times what a micro-batch took here at most."""
_AGAIN = 10.0
"""Seconds after which scores that did not come back from the log are posted again."""
_LOOK = 0.1

Measure = Callable[[Any], Any]


@dataclasses.dataclass(frozen=True, slots=True)
class Place:
    """Where in the run the script is; equal on all workers that call at the same place."""

    stage: str  # `before` the loop over a step's micro-batches, `after` it, or at the `end` of the run
    step: int  # committed steps
    chain: int  # result chain after them


class Whereabouts(Protocol):
    """What an evaluation must know of the run."""

    def place(self) -> Place:
        """Where the script is. Raises UsageError: nowhere that all workers come by."""

    def world(self) -> tuple[int, tuple[str, ...]]:
        """Generation, and members in ring order, of the newest world heard."""

    def raise_if_over(self) -> None:
        """Look whether the script is to go on.

        Raises:
            SystemExit: this worker has left the run, or the run was stopped.
            Exception: what ended the ring.
        """

    def measuring(self, samples: tuple[int, ...]) -> None:
        """A micro-batch of these samples is measured now. Raises as `raise_if_over`."""

    def hangs(self, why: str) -> None:
        """A micro-batch takes too long, and nobody waits for us (called on another thread)."""


class Evaluations:
    """All evaluations of a run."""

    def __init__(
        self, shared: RingDriver, tracked: Tracked, seed: int, *, run_is: Whereabouts, bus: BusThread | None
    ) -> None:
        self._context, self._tracked, self._seed = shared.context, tracked, seed
        self._run_is = run_is
        self._bus = bus
        self._board: Board | None = None
        self._place = Place("", -1, 0)
        self._counts: dict[str, int] = {}

    def evaluate(
        self, dataset: Any, measure: Measure, *, micro_batch: int, name: str, collate: Collate | None
    ) -> dict[str, float]:
        """See `Ring.evaluate`."""
        place = self._run_is.place()
        samples = length_of(dataset, "ring.evaluate")
        if micro_batch < 1:
            raise UsageError(f"micro_batch is {micro_batch}, must be at least 1", hint="check micro_batch")
        if place != self._place:
            self._place, self._counts = place, {}
        number = self._counts.get(name, 0)
        self._counts[name] = number + 1
        key = f"{place.stage}/{place.step}/{name}/{number}/{place.chain:016x}/{samples}/{micro_batch}"
        began = time.monotonic()
        if self._board is None and self._bus is not None:
            self._board = Board(self._bus, self._context, self._run_is.raise_if_over)
        fetch = Fetch(dataset, collate)

        def score(batch: int) -> Sums:
            ids = range(batch * micro_batch, min((batch + 1) * micro_batch, samples))
            self._run_is.measuring(tuple(ids))
            seed_all(batch_seed(self._seed, name, number, place.step, batch))
            fetched = fetch(ids)
            return sums_of(measure(fetched.batch), fetched.size) if fetched.size else {}

        count = -(-samples // micro_batch)
        with untouched(self._tracked), torch.no_grad():
            if self._board is None:
                return ordered_means(score(batch) for batch in range(count))
            self._board.forget(place.step)
            work = _Evaluation(key, place, self._board, self._run_is, self._context)
            means = work.run(count, score)
        if self._context.worker in self._run_is.world()[1][:2]:
            self._board.finish(
                EvaluationFinished(
                    run=self._context.run,
                    evaluation=key,
                    step=place.step,
                    worker=self._context.worker,
                    name=name,
                    means=means,
                    samples=samples,
                    seconds=time.monotonic() - began,
                )
            )
        return means


class _Evaluation:
    """One evaluation as one worker takes part in it."""

    def __init__(self, key: str, place: Place, board: Board, run_is: Whereabouts, context: WorkerContext) -> None:
        self._key, self._step = key, place.step
        self._last = place.stage == "end"
        self._board, self._run_is = board, run_is
        self._context = context
        self._began = time.monotonic()
        self._slowest = 0.0
        self._measured: dict[int, Sums] = {}  # not seen on the sheet yet
        self._unsaid: dict[int, Sums] = {}  # not posted yet
        self._posted = time.monotonic()

    def run(self, count: int, score: Callable[[int], Sums]) -> dict[str, float]:
        """Measure, help and wait until all micro-batches have scores; return the means."""
        limit = self._board.patience
        if not limit or not self._last:
            return self._take_part(count, score)  # membership looks after us
        overdue = Overdue(limit, self._is_known, self._hangs)

        def watched(number: int) -> Sums:
            overdue.begin(number)
            scored = score(number)
            overdue.end()
            return scored

        try:
            return self._take_part(count, watched)
        finally:
            overdue.close()

    def _hangs(self, number: int) -> None:
        self._run_is.hangs(
            f"ring.evaluate after the last step: micro-batch {number} is being measured for more than "
            f"{self._board.patience:g} s, the others have measured it and finished"
        )

    def _is_known(self, number: int) -> bool:
        with self._board.cv:
            return number in self._board.sheet(self._key)

    def _take_part(self, count: int, score: Callable[[int], Sums]) -> dict[str, float]:
        board = self._board
        cut_for, shares = (-1, -1), Shares((), ("",), "")
        while True:
            generation, members = self._run_is.world()
            with board.cv:
                known = board.sheet(self._key)
                if len(known) >= count:
                    return known.means(count)
                if cut_for != (generation, known.voids):
                    cut_for = generation, known.voids
                    shares = Shares([n for n in range(count) if n not in known], members, self._context.worker)
                number = shares.next(_Either(known, self._measured), self._is_late)
            if number is None:
                self._say()
                self._run_is.raise_if_over()
                self._wait(len(known))
                continue
            began = time.monotonic()
            self._measured[number] = self._unsaid[number] = score(number)
            took = time.monotonic() - began
            self._slowest = max(self._slowest, took)
            if len(self._unsaid) >= _MOST_IN_A_PART or time.monotonic() - self._posted + took >= _POST_EVERY:
                self._say()

    def _is_late(self, member: str) -> bool:
        last = max(self._began, self._board.heard(self._key, member))
        return time.monotonic() - last > max(_PATIENCE, _LATE * self._slowest)

    def _say(self) -> None:
        if not self._unsaid:
            return
        self._board.post(
            EvaluationPart(
                run=self._context.run,
                evaluation=self._key,
                step=self._step,
                worker=self._context.worker,
                generation=self._run_is.world()[0],
                scores=scores.pack(self._unsaid),
            )
        )
        self._unsaid = {}
        self._posted = time.monotonic()

    def _wait(self, known: int) -> None:
        """Wait for more on the sheet; what we posted and did not come back in a long while is posted again."""
        board = self._board
        with board.cv:
            now = board.sheet(self._key)
            if len(now) == known:
                board.cv.wait(_LOOK)
            self._measured = {n: s for n, s in self._measured.items() if n not in now}
        if board.connected and time.monotonic() - self._posted > _AGAIN:
            self._unsaid = dict(self._measured)


class _Either(Container[int]):
    """Micro-batches that are on the sheet or on their way there."""

    def __init__(self, known: scores.Sheet, measured: Container[int]) -> None:
        self._known, self._measured = known, measured

    def __contains__(self, number: object) -> bool:
        return number in self._measured or number in self._known


def batch_seed(seed: int, name: str, number: int, step: int, batch: int) -> int:
    """63-bit seed of one micro-batch's random numbers (torch, numpy, random)."""
    return xxhash.xxh3_64_intdigest(f"evaluation/{seed}/{name}/{number}/{step}/{batch}".encode()) >> 1


@contextmanager
def untouched(tracked: Tracked) -> Iterator[None]:
    """Whatever happens inside, afterwards buffers and the states of random generators are as they were."""
    device = torch.accelerator.current_accelerator()
    module: Any = torch.get_device_module(device) if device is not None else None
    on_devices = module is not None and hasattr(module, "get_rng_state_all") and module.is_initialized()
    device_states = module.get_rng_state_all() if on_devices else []
    places = [(p, p.tensor) for p in tracked.places() if p.kind != "parameter" and p.tensor is not None]
    values = {id(tensor): tensor.detach().clone() for _, tensor in places}
    tracked.settings.before_micro_batches()
    try:
        with random_numbers_kept():
            yield
    finally:
        tracked.settings.after_micro_batches()
        with torch.no_grad():
            for place, tensor in places:
                tensor.copy_(values[id(tensor)])
                _torch_compat.own_buffers(place.module)[place.attribute] = tensor  # forward may have assigned another
        if on_devices:
            module.set_rng_state_all(device_states)
