"""Implements ``Ring.evaluate``, a distributed evaluation whose result is independent of the worker count.

Each micro-batch has its own seed, so its metrics (called *scores*) are the same on any worker. The
workers publish their scores to the event log, and each worker sums all scores in micro-batch order.
If a worker fails, the other workers evaluate its micro-batches. A worker that replays the step
reads the scores from the event log.
"""

from __future__ import annotations

import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Container
from typing import Any, NoReturn

import torch
import xxhash

from reknit._compat import stdlib_internals
from reknit._utils import log
from reknit._utils.errors import ControlPlaneUnreachable, UsageError
from reknit.bus.bus import Received
from reknit.bus.bus_thread import BusThread
from reknit.checkpoint import policy
from reknit.config.child_process_env import WorkerContext
from reknit.events import (
    CheckpointRestored,
    EvaluationDiffers,
    EvaluationFinished,
    EvaluationPart,
    JobSubmitted,
    WorkerFailed,
)
from reknit.worker.process import script_misuse
from reknit.worker.process.global_generators import seed_all
from reknit.worker.ring.collective.means import Sums, ordered_means
from reknit.worker.ring.data.batches import Collate, Fetch, length_of
from reknit.worker.ring.gradients.module_buffers import preserve_buffers_and_rng
from reknit.worker.ring.runtime.driver import RingDriver

from .evaluation_scores import Difference, ScoreTable, WorkSplit, pack, unpack
from .step_api import to_sums
from .step_loop import RunPosition, StepLoop

_PUBLISH_INTERVAL = 0.2
_MAX_SCORES_PER_EVENT = 500
_MIN_STEAL_DELAY = 0.5
"""The minimum seconds without a result from a peer before this worker takes over its last
micro-batch.
"""
_STEAL_DELAY_FACTOR = 2.0
"""The delay before taking over a peer's last micro-batch, as a multiple of this worker's slowest
micro-batch.
"""
_REPUBLISH_AFTER = 10.0
"""The time in seconds after which scores that have not appeared in the event log are published
again.
"""
_POLL_SECONDS = 0.1

Measure = Callable[[Any], Any]


class Evaluator:
    """Implements ``Ring.evaluate``, which distributes the evaluation of a dataset over all workers."""

    def __init__(self, loop: StepLoop) -> None:
        self._loop = loop
        self._context = loop.job.context
        self._scores: ScoreExchange | None = None
        self._position = RunPosition("", -1, 0)
        self._counts: dict[str, int] = {}  # The number of evaluations at `_position`, by name.

    def evaluate(
        self,
        dataset: Any,
        measure: Measure,
        *,
        micro_batch: int,
        name: str,
        collate: Collate | None,
    ) -> dict[str, float]:
        """Implement :meth:`Ring.evaluate`, and take the checkpoint for ``--keep-best``."""
        keep_best = self._context.keep_best
        try:
            means = self._means(dataset, measure, micro_batch, name, collate)
            if (value := policy.value_of(keep_best, name, means)) is not None:
                self._loop.replica.save_evaluated(
                    value, next_step_started=self._loop.stage == "before"
                )
            elif keep_best:
                wanted, returned = policy.metric_of(keep_best), ", ".join(sorted(means))
                script_misuse.warn_once(
                    "keep_best",
                    f"--keep-best has no effect: the evaluation returned {returned}, but not "
                    f"{wanted}",
                )
            return means
        finally:
            self._loop.report_back_in_script()

    def _means(
        self, dataset: Any, measure: Measure, micro_batch: int, name: str, collate: Collate | None
    ) -> dict[str, float]:
        loop = self._loop
        context = self._context
        position = loop.position()
        samples = length_of(dataset, "ring.evaluate")
        if micro_batch < 1:
            raise UsageError(
                f"micro_batch must be at least 1, got {micro_batch}",
                hint="set micro_batch to the number of samples to evaluate at a time",
            )
        if position != self._position:
            self._position = position
            self._counts = {}
        number = self._counts.get(name, 0)
        self._counts[name] = number + 1
        key = f"{position.stage}/{position.step}/{name}/{number}/{position.chain:016x}/{samples}/{micro_batch}"
        started = time.monotonic()
        if self._scores is None and loop.job.bus is not None:
            self._scores = ScoreExchange(loop.job.bus, context, position.step, loop.raise_if_ended)
        fetch = Fetch(dataset, collate)

        def score(batch: int) -> Sums:
            ids = range(batch * micro_batch, min((batch + 1) * micro_batch, samples))
            loop.report_busy(tuple(ids))
            seed_all(batch_seed(loop.batches.schedule.seed, name, number, position.step, batch))
            fetched = fetch(ids)
            return to_sums(measure(fetched.batch), fetched.size) if fetched.size else {}

        count = -(-samples // micro_batch)
        with preserve_buffers_and_rng(loop.replica.tracked), torch.no_grad():
            if self._scores is None:
                return ordered_means(score(batch) for batch in range(count))
            self._scores.discard_before(position.step)
            means = _Evaluation(key, position, self._scores, loop, context).run(count, score)
        # Two workers publish the result, in case one of them fails.
        if context.worker in _members(loop)[:2]:
            self._scores.finish(
                EvaluationFinished(
                    run=context.run,
                    evaluation=key,
                    step=position.step,
                    worker=context.worker,
                    name=name,
                    means=means,
                    samples=samples,
                    seconds=time.monotonic() - started,
                )
            )
        return means


def _members(loop: StepLoop) -> tuple[str, ...]:
    return loop.job.members or (loop.job.context.worker,)


class _Evaluation:
    """Runs this worker's share of one distributed evaluation, and collects the results of the other workers."""

    def __init__(
        self,
        key: str,
        position: RunPosition,
        scores: ScoreExchange,
        loop: StepLoop,
        context: WorkerContext,
    ) -> None:
        self._key = key
        self._step = position.step
        self._after_last_step = position.stage == "end"
        self._scores = scores
        self._loop = loop
        self._context = context
        self._started_at = time.monotonic()
        self._slowest = 0.0
        self._measured: dict[int, Sums] = {}  # This worker's scores that are not in the table yet.
        self._unpublished: dict[int, Sums] = {}
        self._published_at = time.monotonic()

    def run(self, count: int, score: Callable[[int], Sums]) -> dict[str, float]:
        """Evaluate micro-batches until the workers have covered all of them, and return the mean of each metric."""
        limit = self._scores.hang_timeout
        if not limit or not self._after_last_step:
            # The membership service detects a hang in the next step.
            return self._score_all(count, score)
        watchdog = HangWatchdog(limit, self._is_known, self._on_hang)

        def watched(number: int) -> Sums:
            watchdog.begin(number)
            scored = score(number)
            watchdog.end()
            return scored

        try:
            return self._score_all(count, watched)
        finally:
            watchdog.close()

    def _on_hang(self, number: int) -> None:
        reason = (
            f"ring.evaluate is stuck after the last step: micro-batch {number} has taken more than "
            f"{self._scores.hang_timeout:g} s, and the other workers have already finished it"
        )
        assert self._loop.job.bus is not None
        _exit_after_hang(self._loop.job.bus, self._loop.driver, self._loop.index, reason)

    def _is_known(self, number: int) -> bool:
        with self._scores.cv:
            return number in self._scores.table(self._key)

    def _score_all(self, count: int, score: Callable[[int], Sums]) -> dict[str, float]:
        scores = self._scores
        split_for = (-1, -1)
        split = WorkSplit((), ("",), "")
        while True:
            generation = self._loop.job.generation
            members = _members(self._loop)
            with scores.cv:
                table = scores.table(self._key)
                if len(table) >= count:
                    return table.means(count)
                if split_for != (generation, table.invalidations):
                    split_for = generation, table.invalidations
                    split = WorkSplit(
                        [n for n in range(count) if n not in table], members, self._context.worker
                    )
                number = split.next(_EvaluatedBatches(table, self._measured), self._is_late)
            if number is None:
                self._publish()
                self._loop.raise_if_ended()
                self._wait(len(table))
                continue
            started = time.monotonic()
            self._measured[number] = self._unpublished[number] = score(number)
            duration = time.monotonic() - started
            self._slowest = max(self._slowest, duration)
            if (
                len(self._unpublished) >= _MAX_SCORES_PER_EVENT
                or time.monotonic() - self._published_at + duration >= _PUBLISH_INTERVAL
            ):
                self._publish()

    def _is_late(self, member: str) -> bool:
        last = max(self._started_at, self._scores.last_seen(self._key, member))
        return time.monotonic() - last > max(_MIN_STEAL_DELAY, _STEAL_DELAY_FACTOR * self._slowest)

    def _publish(self) -> None:
        if not self._unpublished:
            return
        self._scores.post(
            EvaluationPart(
                run=self._context.run,
                evaluation=self._key,
                step=self._step,
                worker=self._context.worker,
                generation=self._loop.job.generation,
                scores=pack(self._unpublished),
            )
        )
        self._unpublished = {}
        self._published_at = time.monotonic()

    def _wait(self, num_known: int) -> None:
        """Wait for more evaluation results, and schedule this worker's unacknowledged ones to be published again."""
        scores = self._scores
        with scores.cv:
            latest = scores.table(self._key)
            if len(latest) == num_known:
                scores.cv.wait(_POLL_SECONDS)
            self._measured = {n: s for n, s in self._measured.items() if n not in latest}
        if scores.connected and time.monotonic() - self._published_at > _REPUBLISH_AFTER:
            self._unpublished = dict(self._measured)


class _EvaluatedBatches(Container[int]):
    """The set of micro-batches whose evaluation results were either received or computed by this worker."""

    def __init__(self, table: ScoreTable, measured: Container[int]) -> None:
        self._known = table
        self._measured = measured

    def __contains__(self, number: object) -> bool:
        return number in self._measured or number in self._known


def batch_seed(seed: int, name: str, number: int, step: int, batch: int) -> int:
    """Return the 63-bit seed of an evaluation's micro-batch."""
    return (
        xxhash.xxh3_64_intdigest(f"evaluation/{seed}/{name}/{number}/{step}/{batch}".encode()) >> 1
    )


_log = log.get("evaluation")


def _read_run(
    bus: BusThread, job: str, run: str, raise_if_ended: Callable[[], None]
) -> list[Received]:
    """Return the submission of a run, and its finished evaluations.

    While the broker is unavailable, this function retries until ``raise_if_ended`` raises an
    exception.
    """
    while True:
        try:
            backlog = bus.call(
                lambda bus: bus.backlog(job=job, areas=("job.submitted", "evaluation.finished"))
            )
        except ControlPlaneUnreachable:
            raise_if_ended()
            continue
        return [
            one
            for one in backlog
            if isinstance(one.event, JobSubmitted | EvaluationFinished) and one.event.run == run
        ]


def _first_needed(run_events: list[Received], step: int) -> int:
    """Return the sequence number from which a worker reads scores.

    It would compute any omitted score itself.
    """
    earlier = [
        one.seq
        for one in run_events
        if not isinstance(one.event, EvaluationFinished) or one.event.step < step
    ]
    # The first scores of an evaluation can overtake the result of the previous one.
    return min(earlier[-2:], default=1)


class ScoreExchange:
    """Exchanges per-micro-batch evaluation results (scores) between workers through the event log.

    Attributes:
        cv: Guards the tables, and is notified when one of them changes.
        hang_timeout: The time in seconds that a micro-batch may take after the last step, or 0 for
            no limit.
    """

    def __init__(
        self, bus: BusThread, context: WorkerContext, step: int, raise_if_ended: Callable[[], None]
    ) -> None:
        self.cv = threading.Condition()
        self._bus = bus
        self._job = context.job
        self._run = context.run
        self._worker = context.worker
        self._tables: dict[str, ScoreTable] = {}
        self._steps: dict[str, int] = {}
        self._last_seen: dict[tuple[str, str], float] = {}
        self._finished: set[str] = set()
        self._restored: list[tuple[int, int]] = []
        self._min_step = step
        run_events = _read_run(bus, context.job, context.run, raise_if_ended)
        submitted = next(
            (one.event for one in run_events if isinstance(one.event, JobSubmitted)), None
        )
        start = _first_needed(run_events, step)
        self.hang_timeout = submitted.ring_stuck_after if submitted is not None else 0.0
        bus.follow(
            self._on_event,
            job=context.job,
            areas=("evaluation", "checkpoint.restored"),
            from_seq=start,
        )

    @property
    def connected(self) -> bool:
        """Whether the broker is reachable."""
        return self._bus.connected

    def table(self, evaluation: str) -> ScoreTable:
        """Return the table of per-micro-batch results of an evaluation.

        Hold ``cv`` while reading it.
        """
        return self._tables.setdefault(evaluation, ScoreTable())

    def last_seen(self, evaluation: str, worker: str) -> float:
        """Return the monotonic time at which a worker's latest evaluation results arrived, or 0 if none have."""
        return self._last_seen.get((evaluation, worker), 0.0)

    def post(self, part: EvaluationPart) -> None:
        """Publish the evaluation results of some micro-batches, or queue them while the broker is unavailable."""
        self._bus.post(self._job, part)

    def finish(self, event: EvaluationFinished) -> None:
        """Publish the result of an evaluation.

        The broker deduplicates the events of several workers.
        """
        with self.cv:
            if event.evaluation in self._finished:
                return
        # The ID is sent in a header, and the evaluation's name can contain any character.
        digest = xxhash.xxh3_128_hexdigest(event.evaluation.encode("utf-8", "surrogatepass"))
        self._bus.post(self._job, event, id=f"finished/{event.run}/{digest}")

    def discard_before(self, step: int) -> None:
        """Discard the stored results of evaluations that ran before training step ``step``."""
        with self.cv:
            self._min_step = max(self._min_step, step)
            old = [e for e, at_step in self._steps.items() if at_step < self._min_step]
            for evaluation in old:
                del self._steps[evaluation]
                self._tables.pop(evaluation, None)
            self._last_seen = {
                key: at for key, at in self._last_seen.items() if key[0] in self._steps
            }
            self._finished &= self._steps.keys()

    def _on_event(self, received: Received) -> None:
        event = received.event
        if isinstance(event, CheckpointRestored) and event.run == self._run:
            self._invalidate(event.generation, event.step)
        elif isinstance(event, EvaluationPart | EvaluationFinished) and event.run == self._run:
            with self.cv:
                if event.step >= self._min_step:
                    self._steps[event.evaluation] = event.step
                    self._add(event)
                    self.cv.notify_all()

    def _add(self, event: EvaluationPart | EvaluationFinished) -> None:
        if isinstance(event, EvaluationFinished):
            self._finished.add(event.evaluation)
            return
        if any(
            event.generation < generation and event.step >= step
            for generation, step in self._restored
        ):
            return  # These scores belong to steps that a restore has voided.
        self._last_seen[event.evaluation, event.worker] = time.monotonic()
        try:
            scores = unpack(event.scores)
        except ValueError as error:
            _log.error(
                "ignored invalid evaluation results",
                evaluation=event.evaluation,
                worker=event.worker,
                reason=str(error),
            )
            return
        differences = self.table(event.evaluation).add(event.worker, event.generation, scores)
        if differences and event.worker == self._worker:
            self._report_differences(event, differences)

    def _report_differences(self, part: EvaluationPart, differences: list[Difference]) -> None:
        first = differences[0]
        _log.error(
            "a different worker computed different metrics for the same micro-batch",
            evaluation=part.evaluation,
            micro_batches=len(differences),
            worker=first.first,
            reason=f"micro-batch {first.number}: {first.detail}",
        )
        self._bus.post(
            self._job,
            EvaluationDiffers(
                run=part.run,
                evaluation=part.evaluation,
                step=part.step,
                micro_batches=tuple(d.number for d in differences),
                worker=part.worker,
                first=first.first,
                detail=first.detail,
            ),
        )

    def _invalidate(self, generation: int, step: int) -> None:
        with self.cv:
            self._restored.append((generation, step))
            for evaluation, at_step in self._steps.items():
                if at_step >= step:
                    self.table(evaluation).invalidate_before(generation)
            self.cv.notify_all()


_FLUSH_TIMEOUT = 3.0


class HangWatchdog:
    """Detects a hang in an evaluation after the last step.

    During training, the membership service detects a hung worker because the others wait for it in
    the next step. After the last step the other workers exit, and the run would never end.

    Args:
        limit: The time in seconds that a micro-batch may take.
        is_scored: Returns whether another worker has scored a micro-batch. Only then does the limit
            apply.
        on_hang: Called with the index of the micro-batch, on the watchdog's thread.
    """

    def __init__(
        self, limit: float, is_scored: Callable[[int], bool], on_hang: Callable[[int], object]
    ) -> None:
        self._limit = limit
        self._is_scored = is_scored
        self._on_hang = on_hang
        self._current: tuple[int, float] | None = None
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="overdue", daemon=True)
        self._thread.start()

    def begin(self, number: int) -> None:
        """Start timing a micro-batch."""
        self._current = (number, time.monotonic())

    def end(self) -> None:
        """Stop timing the micro-batch."""
        self._current = None

    def close(self) -> None:
        """Stop the watchdog's thread."""
        self._closed.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._closed.wait(min(1.0, self._limit / 4)):
            current = self._current
            if (
                current is not None
                and time.monotonic() - current[1] > self._limit
                and self._is_scored(current[0])
            ):
                self._on_hang(current[0])
                return


def _exit_after_hang(bus: BusThread, driver: RingDriver, step: int, reason: str) -> NoReturn:
    """Print and publish the stack of the training thread, and exit with status 1."""
    frames = stdlib_internals.thread_stack(threading.main_thread().ident or 0)
    stack = "".join(traceback.StackSummary.extract(reversed(frames)).format())
    print(  # noqa: T201
        f"Traceback of the main thread (most recent call last):\n{stack}reknit: {reason}",
        file=sys.stderr,
        flush=True,
    )
    failed = WorkerFailed(
        worker=driver.worker,
        incarnation=driver.state.incarnation,
        error=reason,
        traceback=f"{stack}{reason}",
        step=step,
    )
    bus.post(driver.context.job, failed)
    bus.close(_FLUSH_TIMEOUT)
    os._exit(1)
