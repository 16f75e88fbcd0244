"""Implements ``Ring.evaluate``, whose result is independent of the number of workers.

Each micro-batch has its own seed, so its metrics (called *scores*) are the same on any worker. The
workers publish their scores to the event log, and each worker sums all scores in micro-batch order.
A worker that has finished its share *steals* (also evaluates) the micro-batches of slow or failed
peers. A worker that replays the step reads the scores from the event log.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Container
from typing import Any

import torch
import xxhash

from reknit._utils.errors import UsageError
from reknit.config.child_process_env import WorkerContext
from reknit.events import EvaluationFinished, EvaluationPart, Scores
from reknit.worker.process.global_generators import seed_all
from reknit.worker.ring.collective.means import Sums, ordered_means
from reknit.worker.ring.data.batches import Collate, Fetch, length_of
from reknit.worker.ring.gradients.module_buffers import preserve_buffers_and_rng

from .evaluation_scores import ScoreTable, WorkSplit
from .evaluation_watchdog import HangWatchdog, exit_after_hang
from .score_exchange import ScoreExchange
from .score_outbox import ScoreOutbox
from .script_position import ScriptPosition, current_position, report_back_in_script, report_busy
from .slot_recorder import to_sums
from .step_loop import StepLoop

_MIN_STEAL_DELAY = 0.5
"""The minimum seconds without a result from a peer before its last micro-batch is stolen."""
_STEAL_DELAY_FACTOR = 2.0
"""The delay before stealing, as a multiple of the duration of this worker's slowest micro-batch."""
_POLL_SECONDS = 0.1
_RESULT_PUBLISHERS = 2
"""The number of workers that publish the result of an evaluation, in case one of them fails."""

Measure = Callable[[Any], Any]


class Evaluator:
    """Distributes the evaluation of a dataset over all workers.

    The script can evaluate in three *stages*: "before" or "after" a step's micro-batch loop, or at
    the "end" of the run. All workers must make the same calls in the same step and stage.
    """

    def __init__(self, loop: StepLoop) -> None:
        self._loop = loop
        self._context = loop.job.context
        self._exchange: ScoreExchange | None = None
        self._position: ScriptPosition | None = None
        # The number of evaluations at `_position`, by name.
        self._evaluations_by_name: dict[str, int] = {}

    def evaluate(
        self,
        dataset: Any,
        measure: Measure,
        *,
        micro_batch: int,
        name: str,
        collate: Collate | None,
    ) -> dict[str, float]:
        """Implement :meth:`Ring.evaluate`."""
        try:
            return self._compute_means(dataset, measure, micro_batch, name, collate)
        finally:
            report_back_in_script(self._loop)

    def _next_ordinal(self, position: ScriptPosition, name: str) -> int:
        """Count an evaluation, and return how many of that name preceded it at this position."""
        if position != self._position:
            self._position = position
            self._evaluations_by_name = {}
        ordinal = self._evaluations_by_name.get(name, 0)
        self._evaluations_by_name[name] = ordinal + 1
        return ordinal

    def _compute_means(
        self, dataset: Any, measure: Measure, micro_batch: int, name: str, collate: Collate | None
    ) -> dict[str, float]:
        """Evaluate a dataset, together with the peers if any, and publish the means."""
        loop = self._loop
        context = self._context
        position = current_position(loop)
        samples = length_of(dataset, "ring.evaluate")
        if micro_batch < 1:
            raise UsageError(
                f"micro_batch must be at least 1, got {micro_batch}",
                hint="set micro_batch to the number of samples to evaluate at a time",
            )

        ordinal = self._next_ordinal(position, name)
        # All workers derive the same key for this call, and exchange their scores under it.
        key = (
            f"{position.stage}/{position.step}/{name}/{ordinal}/"
            f"{position.chain:016x}/{samples}/{micro_batch}"
        )
        started = time.monotonic()
        if self._exchange is None and loop.job.bus is not None:
            self._exchange = ScoreExchange(
                loop.job.bus, context, position.step, loop.raise_if_ended
            )
        fetch = Fetch(dataset, collate)

        def score(batch: int) -> Sums:
            ids = range(batch * micro_batch, min((batch + 1) * micro_batch, samples))
            report_busy(loop, tuple(ids))
            seed_all(batch_seed(loop.batches.schedule.seed, name, ordinal, position.step, batch))
            fetched = fetch(ids)
            if not fetched.size:
                return {}
            return to_sums(measure(fetched.batch), fetched.size)

        count = math.ceil(samples / micro_batch)
        with preserve_buffers_and_rng(loop.replica.tracked), torch.no_grad():
            if self._exchange is None:
                return ordered_means(score(batch) for batch in range(count))
            self._exchange.discard_before(position.step)
            means = _Evaluation(key, position, self._exchange, loop, context).run(count, score)

        if context.worker in _members(loop)[:_RESULT_PUBLISHERS]:
            self._exchange.finish(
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
    """Runs this worker's share of one evaluation, and collects the scores of its peers.

    Only the scores from the event log count, so that all workers use the same ones.
    """

    def __init__(
        self,
        key: str,
        position: ScriptPosition,
        exchange: ScoreExchange,
        loop: StepLoop,
        context: WorkerContext,
    ) -> None:
        self._key = key
        self._step = position.step
        self._after_last_step = position.stage == "end"
        self._exchange = exchange
        self._loop = loop
        self._context = context
        self._started_at = time.monotonic()
        self._slowest_batch_seconds = 0.0
        self._outbox = ScoreOutbox(self._post)

    def run(self, count: int, score: Callable[[int], Sums]) -> dict[str, float]:
        """Score micro-batches until all of them are covered, and return each metric's mean."""
        limit = self._exchange.hang_timeout
        if limit is None or not self._after_last_step:
            # Either hangs have no time limit, or the membership service detects them in the next
            # step.
            return self._score_all(count, score)

        watchdog = HangWatchdog(limit, self._is_scored, self._on_hang)

        def watched(batch_index: int) -> Sums:
            watchdog.start_batch(batch_index)
            scored = score(batch_index)
            watchdog.end_batch()
            return scored

        try:
            return self._score_all(count, watched)
        finally:
            watchdog.close()

    def _on_hang(self, batch_index: int) -> None:
        reason = (
            f"ring.evaluate is stuck after the last step: micro-batch {batch_index} has taken "
            f"more than {self._exchange.hang_timeout:g} s, and the other workers have already "
            "finished it"
        )
        assert self._loop.job.bus is not None
        assert self._loop.round_index is not None
        exit_after_hang(self._loop.job.bus, self._loop.driver, self._loop.round_index, reason)

    def _is_scored(self, batch_index: int) -> bool:
        with self._exchange.locked_table(self._key) as table:
            return batch_index in table

    def _score_all(self, count: int, score: Callable[[int], Sums]) -> dict[str, float]:
        """Score this worker's share, and then steal or wait until the table is complete."""
        exchange = self._exchange
        split: WorkSplit | None = None
        split_version: tuple[int, int] | None = None
        while True:
            generation = self._loop.job.generation
            members = _members(self._loop)
            with exchange.locked_table(self._key) as table:
                num_known = len(table)
                if num_known >= count:
                    return table.means(count)

                # The work is split again after a membership change or a rollback.
                version = (generation, table.invalidations)
                if split is None or version != split_version:
                    split_version = version
                    missing = [batch for batch in range(count) if batch not in table]
                    split = WorkSplit(missing, members, self._context.worker)
                batch_index = split.next(_EvaluatedBatches(table, self._outbox), self._is_late)

            if batch_index is None:
                self._exchange_scores(num_known)
            else:
                self._score_batch(batch_index, score)

    def _score_batch(self, batch_index: int, score: Callable[[int], Sums]) -> None:
        started = time.monotonic()
        sums = score(batch_index)
        duration = time.monotonic() - started
        self._slowest_batch_seconds = max(self._slowest_batch_seconds, duration)
        self._outbox.add(batch_index, sums, duration)

    def _is_late(self, member: str) -> bool:
        """Return whether a peer has published no score for so long that it may have failed."""
        last_seen = max(self._started_at, self._exchange.last_seen(self._key, member))
        delay = max(_MIN_STEAL_DELAY, _STEAL_DELAY_FACTOR * self._slowest_batch_seconds)
        return time.monotonic() - last_seen > delay

    def _exchange_scores(self, num_known: int) -> None:
        """Publish this worker's scores, wait briefly for new ones, and requeue any lost ones."""
        self._outbox.flush()
        self._loop.raise_if_ended()
        self._exchange.wait_for_scores(self._key, num_known, _POLL_SECONDS)
        with self._exchange.locked_table(self._key) as table:
            self._outbox.acknowledge(table)
        if self._exchange.connected:
            self._outbox.requeue_overdue()

    def _post(self, scores: tuple[Scores, ...]) -> None:
        part = EvaluationPart(
            run=self._context.run,
            evaluation=self._key,
            step=self._step,
            worker=self._context.worker,
            generation=self._loop.job.generation,
            scores=scores,
        )
        self._exchange.post(part)


class _EvaluatedBatches(Container[int]):
    """The micro-batches whose scores this worker has either received or computed."""

    def __init__(self, table: ScoreTable, outbox: ScoreOutbox) -> None:
        self._table = table
        self._outbox = outbox

    def __contains__(self, batch_index: object) -> bool:
        return batch_index in self._outbox or batch_index in self._table


def batch_seed(seed: int, name: str, ordinal: int, step: int, batch: int) -> int:
    """Return the 63-bit seed of an evaluation's micro-batch."""
    key = f"evaluation/{seed}/{name}/{ordinal}/{step}/{batch}"
    return xxhash.xxh3_64_intdigest(key.encode()) >> 1
