"""Shares the scores of a distributed evaluation between workers through the event log."""

from __future__ import annotations

import contextlib
import dataclasses
import threading
import time
from collections.abc import Callable, Iterator

import xxhash

from reknit._utils import log
from reknit._utils.errors import ControlPlaneUnreachable
from reknit.bus.bus import Received
from reknit.bus.bus_thread import BusThread
from reknit.config.child_process_env import WorkerContext
from reknit.events import (
    CheckpointRestored,
    EvaluationDiffers,
    EvaluationFinished,
    EvaluationPart,
    JobSubmitted,
)

from .evaluation_scores import ScoreMismatch, ScoreTable, unpack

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
            received
            for received in backlog
            if isinstance(received.event, JobSubmitted | EvaluationFinished)
            and received.event.run == run
        ]


def _hang_timeout(run_events: list[Received]) -> float | None:
    for received in run_events:
        if isinstance(received.event, JobSubmitted):
            return received.event.ring_stuck_after or None
    return None


def _first_needed(run_events: list[Received], step: int) -> int:
    """Return the position in the event log from which a worker at ``step`` reads scores.

    A worker that joins late skips the scores of old evaluations. Skipping too many only costs
    time, because the worker evaluates any micro-batch for which it has no score.
    """
    earlier = [
        received.seq
        for received in run_events
        if isinstance(received.event, JobSubmitted)
        or (isinstance(received.event, EvaluationFinished) and received.event.step < step)
    ]
    # Start two results back, because the first scores of an evaluation can precede the result of
    # the previous one in the log.
    return min(earlier[-2:], default=1)


@dataclasses.dataclass(slots=True)
class _EvaluationRecord:
    """What the event log contains about one evaluation."""

    step: int
    table: ScoreTable = dataclasses.field(default_factory=ScoreTable)
    # The arrival time of each worker's latest scores.
    last_seen: dict[str, float] = dataclasses.field(default_factory=dict)
    # Whether its result was published. A rollback keeps this flag: the key contains the rolling
    # hash, so it recurs only after the same sequence of all-reduce results.
    is_finished: bool = False


class ScoreExchange:
    """Exchanges per-micro-batch evaluation results (scores) between workers through the event log.

    The bus thread fills the tables, and the training thread reads them. This worker's own scores
    also arrive through the log, so all workers see the same first score for a micro-batch.

    The constructor blocks until the broker is reachable, and subscribes to the event log. For each
    evaluation, the training thread calls `discard_before`, and then `post` and `wait_for_scores`
    until `locked_table` has all scores. `finish` publishes the means.

    An ``evaluation`` argument is the *key* that all workers derive for one call of
    ``ring.evaluate``. It includes the step, the evaluation's name and the run's rolling hash. After
    a rollback, `_invalidate` drops the stored scores, and `_is_voided` rejects late arrivals.

    Args:
        step: The step of this worker's first evaluation. Earlier evaluations are ignored.
        raise_if_ended: Raises an exception to end the constructor's wait if the run has ended.

    Attributes:
        hang_timeout: The time in seconds that a micro-batch may take after the last step, or None
            for no limit. The constructor reads it from the run's submission for the caller.
    """

    def __init__(
        self, bus: BusThread, context: WorkerContext, step: int, raise_if_ended: Callable[[], None]
    ) -> None:
        # Guards the records, and is notified when one of them changes.
        self._condition = threading.Condition()
        self._bus = bus
        self._job = context.job
        self._run = context.run
        self._worker = context.worker
        self._records: dict[str, _EvaluationRecord] = {}  # By the key of the evaluation.
        # The generation and the step of each restore. See `_is_voided`.
        self._restored: list[tuple[int, int]] = []
        # Events of evaluations before this step are ignored.
        self._min_step = step

        run_events = _read_run(bus, context.job, context.run, raise_if_ended)
        self.hang_timeout = _hang_timeout(run_events)
        bus.follow(
            self._on_event,
            job=context.job,
            areas=("evaluation", "checkpoint.restored"),
            from_seq=_first_needed(run_events, step),
        )

    @property
    def connected(self) -> bool:
        """Whether the broker is reachable."""
        return self._bus.connected

    @contextlib.contextmanager
    def locked_table(self, evaluation: str) -> Iterator[ScoreTable]:
        """Provide an evaluation's scores, which the bus thread cannot modify inside the block."""
        with self._condition:
            record = self._records.get(evaluation)
            yield ScoreTable() if record is None else record.table

    def wait_for_scores(self, evaluation: str, num_known: int, timeout: float) -> None:
        """Wait for an event, unless the number of scores already differs from ``num_known``."""
        with self.locked_table(evaluation) as table:
            if len(table) == num_known:
                self._condition.wait(timeout)

    def last_seen(self, evaluation: str, worker: str) -> float:
        """Return the monotonic time at which a worker's latest scores arrived, or else 0."""
        with self._condition:
            record = self._records.get(evaluation)
            return 0.0 if record is None else record.last_seen.get(worker, 0.0)

    def post(self, part: EvaluationPart) -> None:
        """Publish some scores, or queue them while the broker is unavailable."""
        self._bus.post(self._job, part)

    def finish(self, event: EvaluationFinished) -> None:
        """Publish the result of an evaluation.

        The broker deduplicates the events of several workers.
        """
        with self._condition:
            record = self._records.get(event.evaluation)
            if record is not None and record.is_finished:
                return
        # The ID is sent in a header, and the evaluation's key can contain any character.
        digest = xxhash.xxh3_128_hexdigest(event.evaluation.encode("utf-8", "surrogatepass"))
        self._bus.post(self._job, event, id=f"finished/{event.run}/{digest}")

    def discard_before(self, step: int) -> None:
        """Discard the stored results of evaluations that ran before training step ``step``."""
        with self._condition:
            self._min_step = step  # It decreases if this worker rejoins a rolled-back run.
            self._records = {
                key: record
                for key, record in self._records.items()
                if record.step >= self._min_step
            }

    def _on_event(self, received: Received) -> None:
        event = received.event
        if isinstance(event, CheckpointRestored) and event.run == self._run:
            self._invalidate(event.generation, event.step)
        elif isinstance(event, EvaluationPart | EvaluationFinished) and event.run == self._run:
            with self._condition:
                if event.step >= self._min_step:
                    self._add(event)
                    self._condition.notify_all()

    def _is_voided(self, part: EvaluationPart) -> bool:
        """Return whether the scores belong to a step that a restore has rolled back."""
        return any(
            part.generation < generation and part.step >= step
            for generation, step in self._restored
        )

    def _add(self, event: EvaluationPart | EvaluationFinished) -> None:
        record = self._records.setdefault(event.evaluation, _EvaluationRecord(event.step))
        if isinstance(event, EvaluationFinished):
            record.is_finished = True
            return
        if self._is_voided(event):
            return

        record.last_seen[event.worker] = time.monotonic()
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
        differences = record.table.add(event.worker, event.generation, scores)
        if differences and event.worker == self._worker:
            self._report_differences(event, differences)

    def _report_differences(self, part: EvaluationPart, differences: list[ScoreMismatch]) -> None:
        first = differences[0]
        _log.error(
            "a different worker computed different metrics for the same micro-batch",
            evaluation=part.evaluation,
            micro_batches=len(differences),
            worker=first.first_worker,
            reason=f"micro-batch {first.number}: {first.detail}",
        )
        self._bus.post(
            self._job,
            EvaluationDiffers(
                run=part.run,
                evaluation=part.evaluation,
                step=part.step,
                micro_batches=tuple(difference.number for difference in differences),
                worker=part.worker,
                first=first.first_worker,
                detail=first.detail,
            ),
        )

    def _invalidate(self, generation: int, step: int) -> None:
        """Drop the scores that a restore to ``step`` in ``generation`` has rolled back."""
        with self._condition:
            self._restored.append((generation, step))
            for record in self._records.values():
                if record.step >= step:
                    record.table.invalidate_before(generation)
            self._condition.notify_all()
