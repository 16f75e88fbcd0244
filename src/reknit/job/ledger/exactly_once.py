"""The sample ledger, which verifies from the event log that each sample was used exactly once per epoch.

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
from reknit.job.sampling.sample_order import SampleSchedule, schedule_of

from .committed_steps import Span, StepHistory
from .report import EpochProof, Proof

MAX_PROBLEMS = 20  # Further problems are only counted.
MAX_COUNTED = 1 << 25
"""Maximum number of sample indices, over all epochs, that a verification generates and counts, at
one byte each.
"""
_CHUNK = 1 << 15  # Indices per batch, chosen to fit in a CPU core's cache.
RECENT = 2048
"""Number of recent `StepsCommitted` events that `read` keeps in full, to compare them with late
duplicates.
"""
# The event categories that `Ledger.add` uses.
AREAS = ("checkpoint", "job", "shards", "worker", "world")


class Ledger:
    """Builds the history of committed steps for each run in an event log.

    With a finite `recent`, memory use does not grow with the length of a run. See `StepHistory` for
    details.
    """

    def __init__(self, recent: int = sys.maxsize, keep: Iterable[tuple[int, int]] = ()) -> None:
        self.lines: dict[str, StepHistory] = {}
        self._terms: dict[tuple[str, int], Terms] = {}
        self._recent, self._keep = recent, tuple(keep)

    @property
    def missed(self) -> set[tuple[int, int]]:
        """The step ranges whose hashes were needed for verification but had been discarded to save memory.

        If there are any, read the event log again and pass them as `keep`.
        """
        return {steps for line in self.lines.values() for steps in line.missed}

    def line(self, run: str = "") -> StepHistory | None:
        """Return the history of a run, by default the latest, or None if the event log has no runs.

        Raises:
            UsageError: If the event log has no run with the given ID.
        """
        if run and run not in self.lines:
            raise UsageError(
                f"the event log has no run {run!r}",
                hint=f"available runs: {', '.join(self.lines) or 'none'}",
            )
        return self.lines[run or next(reversed(self.lines))] if self.lines else None

    def add(self, event: Event, seq: int) -> None:
        """Update the history of committed training steps with the next event, ignoring unrelated events."""
        match event:
            case JobSubmitted(run=run):
                self._of(run).restart = event.mode != "ring"
            case WorkerRegistered():
                self._terms[event.worker, event.incarnation] = event.terms
                self._adopt(self._of(event.run), event.terms)
            case WorldChanged(mode="ring", run=run, status="running", members=members):
                self._adopt_from_world(self._of(run), [(m.worker, m.incarnation) for m in members])
            case StepsCommitted():
                self._of(event.run).commit(event, seq)
            case CheckpointRestored():
                self._restore(event, seq)
            case JobFinished():
                self._of(event.run).finished = event
            case _:
                pass

    def _of(self, run: str) -> StepHistory:
        if run not in self.lines:
            self.lines[run] = StepHistory(run, self._recent, self._keep)
        return self.lines[run]

    def _adopt(self, line: StepHistory, terms: Terms) -> None:
        if line.schedule is None:
            try:
                line.schedule = schedule_of(terms)
            except UsageError as error:
                line.problems.append(f"the run configuration is invalid: {error}")

    def _adopt_from_world(self, line: StepHistory, members: list[tuple[str, int]]) -> None:
        # The first worker to register may have been rejected, so use the configuration of an
        # admitted worker.
        if not line.begun:
            terms = next((self._terms[m] for m in members if m in self._terms), None)
            if terms is not None:
                line.schedule = None
                self._adopt(line, terms)

    def _restore(self, event: CheckpointRestored, seq: int) -> None:
        line = self._of(event.run)
        if event.step > 0 and not event.memory and not line.begun:
            donor = self._donor(line, event)
            if donor is not None:
                line.inherit(donor, event.step, _original_step(event))
            elif not event.checkpoint:
                line.before = event.step
        line.restore(event, seq)

    def _donor(self, line: StepHistory, event: CheckpointRestored) -> StepHistory | None:
        earlier = [other for other in reversed(self.lines.values()) if other is not line]
        before = _original_step(event)
        compatible = [
            other
            for other in earlier
            if _is_continuation(line.schedule, other.schedule, event) and other.chain_before(before)
        ]
        same_chain = [other for other in compatible if other.chain_before(before) == event.chain]
        return next(iter(same_chain or compatible), None)


def _original_step(event: CheckpointRestored) -> int:
    """Return the checkpoint's step count in the numbering of the run that wrote it."""
    return event.step if event.counted < 0 else event.counted


def _is_continuation(
    schedule: SampleSchedule | None, earlier: SampleSchedule | None, event: CheckpointRestored
) -> bool:
    """Return whether a resumed run starts with the first sample that the earlier run's checkpoint had not used.

    Changing the number of epochs or the batch size does not change the sample order.
    """
    if schedule is None or earlier is None:
        return False
    try:
        return schedule.after(earlier, _original_step(event)) == event.step
    except UsageError:
        return False


async def read(
    log: Callable[[Callable[[Logged], None]], Awaitable[object]], recent: int = RECENT
) -> Ledger:
    """Build the history of committed training steps from an event log of any length, in bounded memory.

    `log(sink)` must pass all events to `sink` in order. In rare cases it is called more than once.
    """
    keep: set[tuple[int, int]] = set()
    while True:
        ledger = Ledger(recent, keep)

        def take(logged: Logged, ledger: Ledger = ledger) -> None:
            ledger.add(logged.event, logged.seq)

        await log(take)
        if ledger.missed <= keep:
            return ledger
        keep |= ledger.missed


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
    return prove(ledger.line(run), max_counted)


def prove(line: StepHistory | None, max_counted: int = MAX_COUNTED) -> Proof:
    """Verify from a run's history of committed steps that each sample was used exactly once per epoch.

    `line` is the history, or None if the event log has no runs.
    """
    if line is None:
        return Proof()
    problems = line.problems + [c.text for c in line.contradictions]
    problems += [*_find_gaps(line), *_find_stale_records(line)]
    missing = ""
    epochs: tuple[EpochProof, ...] = ()
    schedule = line.schedule
    spans = _proven_spans(line)
    steps = sum(span.end - span.first for span in spans)
    if schedule is not None:
        if schedule.order == "drawn":
            epochs = _drawn_epochs(line, schedule)
        elif schedule.order != "stream" and not schedule.endless:
            # Otherwise the sample count is unknown.
            epochs = _epochs(schedule, spans, max_counted)
            repeats = [e.epoch for e in epochs if e.steps == e.of and not e.once]
            problems += [f"epoch {epoch + 1}: the order repeats a sample" for epoch in repeats]
        ended, missing = _check_completion(line, schedule)
        problems += ended
    if line.before:
        loaded = f"the first {line.before} steps come from a state that the script loaded itself"
        missing = f"{missing}; {loaded}" if missing else loaded
    if len(problems) > MAX_PROBLEMS:
        problems = [*problems[:MAX_PROBLEMS], f"and {len(problems) - MAX_PROBLEMS} more"]
    return Proof(
        run=line.run,
        outcome=line.finished.outcome if line.finished else "",
        epochs=epochs,
        steps=steps,
        from_checkpoint=steps - sum(span.end - span.first for span in line.spans),
        steps_in_all=schedule.steps if schedule and not schedule.open_ended else 0,
        samples=sum(e.samples for e in epochs),
        rollbacks=line.rollbacks,
        lost_steps=line.lost_steps,
        generations=len({span.generation for span in line.spans}),
        computed_again=line.computed_again,
        compared=line.compared,
        duplicates=line.duplicates,
        problems=tuple(problems),
        missing=missing,
        claim=_claim(schedule, epochs, line),
    )


def _proven_spans(line: StepHistory) -> list[Span]:
    """Return the committed steps, including those that only a restored checkpoint records as verified."""
    if not line.verified:
        return line.spans
    stored = Span(
        first=0,
        end=line.verified,
        generation=0,
        owner=0,
        record=0,
        last_record=0,
        chains=array("Q"),
    )
    later = [
        span.part(max(span.first, stored.end), span.end)
        for span in line.spans
        if span.end > stored.end
    ]
    return [stored, *later]


_CLAIMS = {
    "draws": "every generated micro-batch",
    "stream": "every micro-batch of each stream partition",
}


def _claim(
    schedule: SampleSchedule | None, epochs: tuple[EpochProof, ...], line: StepHistory
) -> str:
    """Return the phrase that names the verified data in the report, such as "every sample"."""
    if schedule is not None and schedule.order == "drawn":
        if any(epoch.how != "drawn" for epoch in epochs):
            return "every micro-batch from the sampler"
        uses_all = all(drawn.samples == schedule.samples for drawn in line.orders.values())
        return "every sample" if uses_all else "every sample from the sampler"
    if schedule is not None and schedule.order in _CLAIMS:
        return _CLAIMS[schedule.order]
    if schedule is not None and schedule.left_out:
        return f"every sample (except the {schedule.left_out} per epoch that drop_last skips)"
    return "every sample"


def _find_gaps(line: StepHistory) -> Iterator[str]:
    at = line.before
    for span in _proven_spans(line):
        if at < span.first:
            steps = f"step {at}" if at + 1 == span.first else f"steps {at}..{span.first - 1}"
            lost = (
                ""
                if at
                else ": the earlier part of the event log was lost, or the sample ledger is full"
            )
            yield f"no record of {steps}, although step {span.first} is committed{lost}"
        at = span.end


def _find_stale_records(line: StepHistory) -> Iterator[str]:
    for before, span in itertools.pairwise(line.spans):
        if span.generation < before.generation:
            yield (
                f"record {span.record} commits step {span.first} in generation {span.generation}, "
                f"although record {before.last_record} committed step {before.end - 1} in "
                f"generation {before.generation}"
            )


def _by_epoch(spans: Sequence[Span], size: int) -> Iterator[tuple[int, list[tuple[int, int]]]]:
    """Yield each epoch that has committed steps, with their ranges `[first, end)` relative to the epoch's start."""
    segments = (
        (epoch, max(span.first - epoch * size, 0), min(span.end - epoch * size, size))
        for span in spans
        for epoch in range(span.first // size, (span.end - 1) // size + 1)
    )
    for epoch, found in itertools.groupby(segments, lambda segment: segment[0]):
        yield epoch, [(first, end) for _, first, end in found]


def _epochs(
    schedule: SampleSchedule, spans: Sequence[Span], max_counted: int
) -> tuple[EpochProof, ...]:
    size = schedule.steps_per_epoch
    proofs = []
    budget = max_counted
    for epoch, segments in _by_epoch(spans, size):
        steps = sum(end - first for first, end in segments)
        samples = sum(
            min(end * schedule.batch, schedule.taken) - first * schedule.batch
            for first, end in segments
        )
        complete = steps == size and samples == schedule.taken
        counted = schedule.samples <= budget
        if complete and counted:
            budget -= schedule.samples
        once = complete and (not counted or _all_distinct(schedule, epoch))
        proofs.append(
            EpochProof(epoch, steps, size, samples, once, "counted" if counted else "order")
        )
    return tuple(proofs)


def _drawn_epochs(line: StepHistory, schedule: SampleSchedule) -> tuple[EpochProof, ...]:
    """Verify the epochs of a custom sampler, using the total and distinct sample counts that workers reported."""
    size = schedule.steps_per_epoch
    proofs = []
    for epoch, segments in _by_epoch(_proven_spans(line), size):
        steps = sum(end - first for first, end in segments)
        drawn = line.orders.get(epoch)
        complete = steps == size and drawn is not None
        once = complete and drawn is not None and drawn.samples == drawn.distinct
        samples = drawn.samples if complete and drawn is not None else 0
        how = (
            "unreported"
            if drawn is None
            else "drawn"
            if drawn.samples == drawn.distinct
            else "repeated"
        )
        proofs.append(EpochProof(epoch, steps, size, samples, once, how))
    return tuple(proofs)


def _all_distinct(schedule: SampleSchedule, epoch: int) -> bool:
    """Regenerate an epoch's sample indices as the workers do, and return whether they are all distinct."""
    if schedule.order != "shuffled":
        return True
    seen = np.zeros(schedule.samples, dtype=np.bool_)
    for begin in range(0, schedule.taken, _CHUNK):
        positions = np.arange(begin, min(begin + _CHUNK, schedule.taken), dtype=np.uint64)
        ids = permute(positions, schedule.samples, schedule.seed, epoch)
        if ids.min() < 0 or ids.max() >= schedule.samples:
            return False
        seen[ids] = True
    return int(seen.sum()) == schedule.taken


def _check_completion(line: StepHistory, schedule: SampleSchedule) -> tuple[list[str], str]:
    """Check whether all training steps of a run were committed.

    Returns a list of problems, which is non-empty if a completed run lacks steps, and a description
    of the steps that have not run.
    """
    count = max(line.end, line.verified)
    if count >= schedule.steps:
        return [], ""
    finished = line.finished
    if schedule.open_ended:  # The data or the script determines the last step.
        lost = finished is not None and finished.outcome == "completed" and count < finished.step
        return ["the run completed, but there is no record of its last steps"] if lost else [], ""
    rest = f"steps {count}..{schedule.steps - 1}"
    if finished is None:
        return [], f"{rest} are not committed yet"
    if finished.outcome != "completed":
        return [], f"{rest} were never run: the run {finished.outcome}"
    if 0 < finished.step < schedule.steps - 1 and count >= finished.step:
        return [], f"{rest} were never run: the script left the loop early"
    return [f"the run completed, but there is no record of {rest}"], ""
