"""The sample ledger, which verifies that each sample was used exactly once per epoch.

Example::

    proof = verify(await bus.backlog(job=job))
    print(proof.text())

Each run has one history of committed steps, which is built from `shards.committed` events
(*records*):

* A `checkpoint.restored` event rolls the history back. Later steps from earlier generations are
  discarded, even if their records arrive afterward.
* Identical records are deduplicated. They occur when a worker dies before its record is
  acknowledged.
* If two records of a step have equal rolling hashes but different workers and generations, the step
  was recomputed with a bitwise identical result, and the newer record is used.
* Any other overlap is a contradiction.
* Steps that a restored checkpoint records as verified need no record, so a run can resume without
  its event log.

Use `read` for an event log that does not fit in memory.
"""

from __future__ import annotations

import itertools
import sys
from array import array
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence

import numpy as np

from reknit._utils.errors import UsageError
from reknit.events import (
    CheckpointRestored,
    Event,
    JobFinished,
    JobSubmitted,
    Logged,
    StepsCommitted,
    Terms,
    WorkerRegistered,
    WorldChanged,
)
from reknit.job.sampling.permutation import permute
from reknit.job.sampling.sample_order import SampleSchedule

from .committed_steps import StepHistory
from .report import EpochProof, Proof
from .spans import StepSpan

# Further problems are only counted.
MAX_PROBLEMS = 20
# Maximum number of sample indices, over all epochs, that a verification generates and counts, at
# one byte each.
MAX_COUNTED = 1 << 25
# Indices per batch, chosen to fit in a CPU core's cache.
_INDICES_PER_BATCH = 1 << 15
# Number of recent `StepsCommitted` events that `read` keeps in full, to compare them with late
# duplicates.
UNMERGED_SPANS = 2048
# The event categories that `Ledger.add` uses.
LEDGER_AREAS = ("checkpoint", "job", "shards", "worker", "world")


class Ledger:
    """Builds the history of committed steps for each run in an event log.

    With a finite `unmerged_spans`, memory use does not grow with the length of a run. See
    `StepHistory` for details.
    """

    def __init__(
        self, unmerged_spans: int = sys.maxsize, protected_ranges: Iterable[tuple[int, int]] = ()
    ) -> None:
        self.histories: dict[str, StepHistory] = {}
        self._terms: dict[tuple[str, int], Terms] = {}
        self._unmerged_spans = unmerged_spans
        self._protected_ranges = tuple(protected_ranges)

    @property
    def missing_hash_ranges(self) -> set[tuple[int, int]]:
        """The step ranges whose hashes were needed, but had been discarded to save memory.

        If there are any, read the event log again and pass them as `protected_ranges`.
        """
        return {
            steps for history in self.histories.values() for steps in history.missing_hash_ranges
        }

    def history(self, run: str = "") -> StepHistory | None:
        """Return the history of a run, by default the latest, or None if the event log has no runs.

        Raises:
            UsageError: If the event log has no run with the given ID.
        """
        if run and run not in self.histories:
            raise UsageError(
                f"the event log has no run {run!r}",
                hint=f"available runs: {', '.join(self.histories) or 'none'}",
            )
        if run:
            return self.histories[run]
        return next(reversed(self.histories.values()), None)

    def add(self, event: Event, seq: int) -> None:
        """Apply the next event of the log. Unrelated events are ignored."""
        match event:
            case JobSubmitted(run=run):
                self._history_for(run).is_restart_mode = event.mode != "ring"
            case WorkerRegistered():
                self._terms[event.worker, event.incarnation] = event.terms
                history = self._history_for(event.run)
                if history.schedule is None:
                    history.configure(event.terms)
            case WorldChanged(mode="ring", run=run, status="running", members=members):
                self._set_schedule_from_members(
                    self._history_for(run),
                    [(member.worker, member.incarnation) for member in members],
                )
            case StepsCommitted():
                self._history_for(event.run).commit(event, seq)
            case CheckpointRestored():
                self._restore(event, seq)
            case JobFinished():
                self._history_for(event.run).finished = event
            case _:
                pass

    def _history_for(self, run: str) -> StepHistory:
        if run not in self.histories:
            self.histories[run] = StepHistory(run, self._unmerged_spans, self._protected_ranges)
        return self.histories[run]

    def _set_schedule_from_members(
        self, history: StepHistory, members: list[tuple[str, int]]
    ) -> None:
        # The first worker to register may have been rejected, so use the configuration of an
        # admitted worker.
        if history.has_had_steps:
            return
        for member in members:
            if member in self._terms:
                history.configure(self._terms[member])
                return

    def _restore(self, event: CheckpointRestored, seq: int) -> None:
        """Apply a restore. A run's first restore also determines the origin of earlier steps."""
        history = self._history_for(event.run)
        if event.step > 0 and not event.memory and not history.has_had_steps:
            resumed = self._find_resumed_run(history, event)
            if resumed is not None:
                history.inherit(resumed, event.step, _original_step(event))
            elif not event.checkpoint:
                history.script_loaded_steps = event.step
        history.restore(event, seq)

    def _find_resumed_run(
        self, history: StepHistory, event: CheckpointRestored
    ) -> StepHistory | None:
        """Return the latest run that can have written the restored checkpoint.

        A run with the checkpoint's rolling hash is preferred. Otherwise, a run with a compatible
        sample order is returned, so that the different hash is reported as a problem.
        """
        earlier = [other for other in reversed(self.histories.values()) if other is not history]
        before = _original_step(event)
        compatible = [
            other
            for other in earlier
            if _is_continuation(history.schedule, other.schedule, event)
            and other.request_hash_before(before)
        ]
        for other in compatible:
            if other.request_hash_before(before) == event.chain:
                return other
        return compatible[0] if compatible else None


def _original_step(event: CheckpointRestored) -> int:
    """Return the checkpoint's step count in the numbering of the run that wrote it."""
    is_renumbered = event.counted >= 0
    return event.counted if is_renumbered else event.step


def _is_continuation(
    schedule: SampleSchedule | None, earlier: SampleSchedule | None, event: CheckpointRestored
) -> bool:
    """Return whether a resumed run starts with the first sample after its checkpoint.

    Changing the number of epochs or the batch size does not change the sample order.
    """
    if schedule is None or earlier is None:
        return False
    try:
        return schedule.resume_step(earlier, _original_step(event)) == event.step
    except UsageError:
        return False


async def read(
    log: Callable[[Callable[[Logged], None]], Awaitable[object]],
    unmerged_spans: int = UNMERGED_SPANS,
) -> Ledger:
    """Build the ledger from an event log of any length, in bounded memory.

    `log(sink)` must pass all events to `sink` in order. In rare cases it is called more than once.
    """
    protected_ranges: set[tuple[int, int]] = set()
    while True:
        ledger = Ledger(unmerged_spans, protected_ranges)

        def add_logged(logged: Logged, ledger: Ledger = ledger) -> None:
            ledger.add(logged.event, logged.seq)

        await log(add_logged)
        if ledger.missing_hash_ranges <= protected_ranges:
            return ledger
        protected_ranges |= ledger.missing_hash_ranges


def verify(
    events: Iterable[Event | Logged], run: str = "", *, max_counted: int = MAX_COUNTED
) -> Proof:
    """Verify that a run, by default the latest, used each sample exactly once per epoch.

    Args:
        events: The job's whole event log in order, as plain events or with their sequence numbers.
        run: ID of the run to verify.
        max_counted: Maximum number of sample indices to generate and count. Further epochs rely on
            the sample order being a permutation by construction.
    """
    ledger = Ledger()
    for number, item in enumerate(events, start=1):
        if isinstance(item, Event):
            ledger.add(item, number)
        else:
            ledger.add(item.event, item.seq)
    return prove(ledger.history(run), max_counted)


def prove(history: StepHistory | None, max_counted: int = MAX_COUNTED) -> Proof:
    """Verify from a run's committed steps that each sample was used exactly once per epoch.

    `history` is None if the event log has no runs.
    """
    if history is None:
        return Proof()
    problems = history.problems + [conflict.text for conflict in history.contradictions]
    problems += [*_find_gaps(history), *_find_stale_records(history)]
    missing = ""
    epochs: tuple[EpochProof, ...] = ()
    schedule = history.schedule
    spans = _proven_spans(history)
    steps = sum(span.end - span.first for span in spans)
    total_steps = 0
    if schedule is not None:
        if not schedule.open_ended:
            total_steps = schedule.steps
        if schedule.order == "drawn":  # The script's sampler determines the order.
            epochs = _verify_drawn_epochs(history, schedule)
        elif schedule.order != "stream" and not schedule.endless:
            # Otherwise the sample count is unknown.
            epochs = _verify_epochs(schedule, spans, max_counted)
            repeats = [
                proof.epoch for proof in epochs if proof.steps == proof.of and not proof.once
            ]
            problems += [f"epoch {epoch + 1}: the order repeats a sample" for epoch in repeats]
        completion_problems, missing = _check_completion(history, schedule)
        problems += completion_problems
    if history.script_loaded_steps:
        loaded = (
            f"the first {history.script_loaded_steps} steps come from a state that the script "
            "loaded itself"
        )
        missing = f"{missing}; {loaded}" if missing else loaded
    if len(problems) > MAX_PROBLEMS:
        problems = [*problems[:MAX_PROBLEMS], f"and {len(problems) - MAX_PROBLEMS} more"]

    outcome = history.finished.outcome if history.finished else ""
    return Proof(
        run=history.run,
        outcome=outcome,
        epochs=epochs,
        steps=steps,
        from_checkpoint=steps - sum(span.end - span.first for span in history.spans),
        steps_in_all=total_steps,
        samples=sum(proof.samples for proof in epochs),
        rollbacks=history.counts.rollbacks,
        lost_steps=history.counts.lost_steps,
        generations=len({span.generation for span in history.spans}),
        computed_again=history.counts.computed_again,
        compared=history.counts.compared,
        duplicates=history.counts.duplicates,
        problems=tuple(problems),
        missing=missing,
        claim=_claim(schedule, epochs, history),
    )


def _proven_spans(history: StepHistory) -> list[StepSpan]:
    """Return the committed steps, including those that only a checkpoint records as verified."""
    if not history.verified_steps:
        return history.spans
    stored = StepSpan(
        first=0,
        end=history.verified_steps,
        generation=0,
        owners_index=0,
        first_seq=0,
        last_seq=0,
        chains=array("Q"),
    )
    later = [
        span.part(max(span.first, stored.end), span.end)
        for span in history.spans
        if span.end > stored.end
    ]
    return [stored, *later]


# The keys are values of `events.common.Order` for data without sample indices.
_CLAIMS = {
    "draws": "every generated micro-batch",
    "stream": "every micro-batch of each stream partition",
}


def _claim(
    schedule: SampleSchedule | None, epochs: tuple[EpochProof, ...], history: StepHistory
) -> str:
    """Return the phrase that names the verified data in the report, such as "every sample"."""
    if schedule is None:
        return "every sample"
    if schedule.order == "drawn":
        if any(epoch.how != "drawn" for epoch in epochs):
            return "every micro-batch from the sampler"
        uses_all = all(drawn.samples == schedule.samples for drawn in history.orders.values())
        return "every sample" if uses_all else "every sample from the sampler"
    if schedule.order in _CLAIMS:
        return _CLAIMS[schedule.order]
    if schedule.dropped_samples:
        return (
            f"every sample (except the {schedule.dropped_samples} per epoch that drop_last skips)"
        )
    return "every sample"


def _find_gaps(history: StepHistory) -> Iterator[str]:
    next_step = history.script_loaded_steps
    for span in _proven_spans(history):
        if next_step < span.first:
            if next_step + 1 == span.first:
                steps = f"step {next_step}"
            else:
                steps = f"steps {next_step}..{span.first - 1}"
            problem = f"no record of {steps}, although step {span.first} is committed"
            if next_step == 0:
                problem += (
                    ": the earlier part of the event log was lost, or the sample ledger is full"
                )
            yield problem
        next_step = span.end


def _find_stale_records(history: StepHistory) -> Iterator[str]:
    """Describe each step that an older generation has committed after a newer one."""
    for before, span in itertools.pairwise(history.spans):
        if span.generation < before.generation:
            yield (
                f"record {span.first_seq} commits step {span.first} in generation "
                f"{span.generation}, although record {before.last_seq} committed step "
                f"{before.end - 1} in generation {before.generation}"
            )


def _by_epoch(
    spans: Sequence[StepSpan], steps_per_epoch: int
) -> Iterator[tuple[int, list[tuple[int, int]]]]:
    """Yield each epoch with its committed steps `[first, end)`, relative to the epoch's start.

    With 10 steps per epoch, the span `[8, 13)` yields `(0, [(8, 10)])` and `(1, [(0, 3)])`.
    """
    segments: dict[int, list[tuple[int, int]]] = {}
    for span in spans:
        for epoch in range(span.first // steps_per_epoch, (span.end - 1) // steps_per_epoch + 1):
            epoch_start = epoch * steps_per_epoch
            first = max(span.first - epoch_start, 0)
            end = min(span.end - epoch_start, steps_per_epoch)
            segments.setdefault(epoch, []).append((first, end))
    yield from segments.items()


def _verify_epochs(
    schedule: SampleSchedule, spans: Sequence[StepSpan], max_counted: int
) -> tuple[EpochProof, ...]:
    """Verify the epochs of a run whose sample order reknit determines.

    The indices of complete epochs are regenerated and counted until `max_counted` is used up. Later
    epochs rely on the order being a permutation.
    """
    steps_per_epoch = schedule.steps_per_epoch
    proofs = []
    budget = max_counted
    for epoch, segments in _by_epoch(spans, steps_per_epoch):
        steps = sum(end - first for first, end in segments)
        samples = sum(
            min(end * schedule.batch, schedule.samples_per_epoch) - first * schedule.batch
            for first, end in segments
        )
        complete = steps == steps_per_epoch and samples == schedule.samples_per_epoch
        counted = schedule.samples <= budget
        once = complete
        if complete and counted:
            budget -= schedule.samples
            once = _all_distinct(schedule, epoch)
        method = "counted" if counted else "order"
        proofs.append(EpochProof(epoch, steps, steps_per_epoch, samples, once, method))
    return tuple(proofs)


def _verify_drawn_epochs(history: StepHistory, schedule: SampleSchedule) -> tuple[EpochProof, ...]:
    """Verify the epochs of a custom sampler, using the sample counts that workers reported."""
    steps_per_epoch = schedule.steps_per_epoch
    proofs = []
    for epoch, segments in _by_epoch(_proven_spans(history), steps_per_epoch):
        steps = sum(end - first for first, end in segments)
        drawn = history.orders.get(epoch)
        if drawn is None:
            proofs.append(
                EpochProof(epoch, steps, steps_per_epoch, samples=0, once=False, how="unreported")
            )
            continue

        is_complete = steps == steps_per_epoch
        is_distinct = drawn.samples == drawn.distinct
        once = is_complete and is_distinct
        samples = drawn.samples if is_complete else 0
        method = "drawn" if is_distinct else "repeated"
        proofs.append(EpochProof(epoch, steps, steps_per_epoch, samples, once, method))
    return tuple(proofs)


def _all_distinct(schedule: SampleSchedule, epoch: int) -> bool:
    """Regenerate an epoch's sample indices, and return whether they are all distinct."""
    if schedule.order != "shuffled":
        return True
    seen = np.zeros(schedule.samples, dtype=np.bool_)
    for begin in range(0, schedule.samples_per_epoch, _INDICES_PER_BATCH):
        positions = np.arange(
            begin, min(begin + _INDICES_PER_BATCH, schedule.samples_per_epoch), dtype=np.uint64
        )
        ids = permute(positions, schedule.samples, schedule.seed, epoch)
        if ids.min() < 0 or ids.max() >= schedule.samples:
            return False
        seen[ids] = True
    return int(seen.sum()) == schedule.samples_per_epoch


def _check_completion(history: StepHistory, schedule: SampleSchedule) -> tuple[list[str], str]:
    """Check whether all training steps of a run were committed.

    Returns a list of problems, which is non-empty if a completed run lacks steps, and a description
    of the steps that have not run.
    """
    count = max(history.end, history.verified_steps)
    if count >= schedule.steps:
        return [], ""
    finished = history.finished
    if schedule.open_ended:  # The data or the script determines the last step.
        problems = []
        if finished is not None and finished.outcome == "completed" and count < finished.step:
            problems.append("the run completed, but there is no record of its last steps")
        return problems, ""

    rest = f"steps {count}..{schedule.steps - 1}"
    if finished is None:
        return [], f"{rest} are not committed yet"
    if finished.outcome != "completed":
        return [], f"{rest} were never run: the run {finished.outcome}"
    last_step = schedule.steps - 1
    has_ended_early = 0 < finished.step < last_step
    if has_ended_early and count >= finished.step:
        return [], f"{rest} were never run: the script left the loop early"
    return [f"the run completed, but there is no record of {rest}"], ""
