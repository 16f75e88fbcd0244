"""Verifies that a run used each sample exactly once per epoch.

Example::

    proof = verify(await bus.backlog(job=job))
    print(proof.text())

The input is the run's history of committed steps, which `run_histories` builds from
`shards.committed` events (*records*). The history must have no gaps or contradictions, and the
sample order of each epoch must not repeat a sample, unless a custom sampler does so. Steps that
a checkpoint lists as already verified need no records. A ledger that was replaced or is full lacks
its oldest records, so the steps before the first record are reported as *not verified*.

If the event log does not fit in memory, use `run_histories.read` and `prove` instead of `verify`.
"""

from __future__ import annotations

import itertools
from array import array
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from reknit.events import (
    Event,
    Logged,
)
from reknit.events.common import Order
from reknit.job.sampling.permutation import permute
from reknit.job.sampling.sample_order import IndexedSchedule, SampleSchedule

from .committed_steps import StepHistory
from .report import EpochProof, Method, Proof
from .run_histories import Ledger
from .spans import StepSpan

# Further problems are only counted.
MAX_PROBLEMS = 20
# Maximum number of sample indices, over all epochs, that a verification generates and counts, at
# one byte each.
MAX_COUNTED = 1 << 25
# Indices per batch, chosen to fit in a CPU core's cache.
_INDICES_PER_BATCH = 1 << 15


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
    problems = history.problems + [conflict.text for conflict in history.steps.contradictions]
    lost = _steps_before_first_record(history)
    problems += [*_find_gaps(history, lost), *_find_stale_records(history)]
    notes = []  # Steps that the proof does not cover. Unlike problems, they do not make it fail.
    epochs: tuple[EpochProof, ...] = ()
    schedule = history.schedule
    spans = _proven_spans(history)
    steps = sum(span.end - span.first for span in spans)
    total_steps = 0 if schedule is None or schedule.open_ended else schedule.steps
    if schedule is not None:
        epochs = _verify_epochs(history, schedule, max_counted)
        problems += [
            f"epoch {proof.epoch + 1}: the order repeats a sample"
            for proof in epochs
            if proof.has_faulty_order
        ]
        completion = _check_completion(history, schedule)
        if completion.problem and (history.steps.spans or not lost):
            problems.append(completion.problem)
        if completion.note:
            notes.append(completion.note)
    if history.script_loaded_steps:
        notes.append(_describe_loaded_steps(history.script_loaded_steps))

    untruncated_problem_count = len(problems) if len(problems) > MAX_PROBLEMS else None
    outcome = history.finished.outcome if history.finished else ""
    return Proof(
        run=history.run,
        outcome=outcome,
        epochs=epochs,
        steps=steps,
        from_checkpoint=steps - sum(span.end - span.first for span in history.steps.spans),
        steps_in_all=total_steps,
        samples=sum(proof.samples for proof in epochs),
        rollbacks=history.counts.rollbacks,
        lost_steps=history.counts.lost_steps,
        generations=len({span.generation for span in history.steps.spans}),
        computed_again=history.counts.computed_again,
        compared=history.counts.compared,
        duplicates=history.steps.duplicates,
        problems=_truncate(problems),
        untruncated_problem_count=untruncated_problem_count,
        unverified=_describe_steps(lost) if lost else "",
        missing="; ".join(notes),
        claim=_claim(schedule, epochs, history),
    )


def _truncate(problems: list[str]) -> tuple[str, ...]:
    if len(problems) <= MAX_PROBLEMS:
        return tuple(problems)
    return (*problems[:MAX_PROBLEMS], f"and {len(problems) - MAX_PROBLEMS} more")


def _describe_loaded_steps(count: int) -> str:
    first_steps = "the first step comes" if count == 1 else f"the first {count} steps come"
    return f"{first_steps} from a state that the script loaded itself"


def _proven_spans(history: StepHistory) -> list[StepSpan]:
    """Return the committed steps, including those that only a checkpoint records as verified.

    Use only `first` and `end` of each span. A checkpoint's span has placeholders in other fields.
    """
    if not history.verified_steps:
        return history.steps.spans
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
        for span in history.steps.spans
        if span.end > stored.end
    ]
    return [stored, *later]


# The claims for data without sample indices.
_CLAIMS = {
    Order.GENERATED: "every generated micro-batch",
    Order.STREAM: "every micro-batch of each stream partition",
}


def _claim(
    schedule: SampleSchedule | None, epochs: tuple[EpochProof, ...], history: StepHistory
) -> str:
    """Return the phrase that names the verified data in the report, such as "every sample"."""
    if schedule is None:
        return "every sample"
    if schedule.order == Order.CUSTOM_SAMPLER:
        if any(epoch.method != Method.SAMPLER_DISTINCT for epoch in epochs):
            return "every micro-batch from the sampler"
        uses_all = all(reported.samples == schedule.samples for reported in history.orders.values())
        return "every sample" if uses_all else "every sample from the sampler"
    if schedule.order in _CLAIMS:
        return _CLAIMS[schedule.order]
    if schedule.dropped_samples:
        return (
            f"every sample (except the {schedule.dropped_samples} per epoch that drop_last skips)"
        )
    return "every sample"


def _steps_before_first_record(history: StepHistory) -> range:
    """Return the steps that precede all records, unless a restored state accounts for them."""
    first = max(history.script_loaded_steps, history.verified_steps)
    if history.problems:
        return range(0)  # These steps may have records, which were rejected as invalid.
    if history.steps.spans:
        return range(first, history.steps.spans[0].first)
    if history.schedule is not None and history.finished is not None:
        return range(first, history.finished.step)
    return range(0)


def _describe_steps(steps: range) -> str:
    return f"step {steps[0]}" if len(steps) == 1 else f"steps {steps[0]}..{steps[-1]}"


def _find_gaps(history: StepHistory, lost: range) -> Iterator[str]:
    next_step = history.script_loaded_steps
    for span in _proven_spans(history):
        gap = range(next_step, span.first)
        if gap and gap != lost:
            yield f"no record of {_describe_steps(gap)}, although step {span.first} is committed"
        next_step = span.end


def _find_stale_records(history: StepHistory) -> Iterator[str]:
    """Describe each step that an older generation has committed after a newer one."""
    for before, span in itertools.pairwise(history.steps.spans):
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
    history: StepHistory, schedule: SampleSchedule, max_counted: int
) -> tuple[EpochProof, ...]:
    """Verify each epoch with the method that the run's sample order permits."""
    if schedule.order == Order.CUSTOM_SAMPLER:
        return _verify_sampler_epochs(history, schedule)
    if isinstance(schedule, IndexedSchedule) and not schedule.endless:
        return _verify_indexed_epochs(schedule, _proven_spans(history), max_counted)
    return ()  # The number of samples per epoch is unknown.


def _verify_indexed_epochs(
    schedule: IndexedSchedule, spans: Sequence[StepSpan], max_counted: int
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
        samples = sum(_sample_count(schedule, first, end) for first, end in segments)
        complete = steps == steps_per_epoch and samples == schedule.samples_per_epoch
        fits_budget = schedule.samples <= budget
        is_exactly_once = complete
        if complete and fits_budget:
            budget -= schedule.samples
            is_exactly_once = _all_distinct(schedule, epoch)
        # An incomplete epoch is not verified, and reports the method that would have applied.
        method = Method.COUNTED if fits_budget else Method.BY_CONSTRUCTION
        proofs.append(EpochProof(epoch, steps, steps_per_epoch, samples, is_exactly_once, method))
    return tuple(proofs)


def _sample_count(schedule: IndexedSchedule, first: int, end: int) -> int:
    """Return the number of samples in the steps `[first, end)` of an epoch."""
    first_position, _ = schedule.span(first)
    _, end_position = schedule.span(end - 1)
    return end_position - first_position


def _verify_sampler_epochs(
    history: StepHistory, schedule: SampleSchedule
) -> tuple[EpochProof, ...]:
    """Verify the epochs of a custom sampler, using the sample counts that workers reported."""
    steps_per_epoch = schedule.steps_per_epoch
    proofs = []
    for epoch, segments in _by_epoch(_proven_spans(history), steps_per_epoch):
        steps = sum(end - first for first, end in segments)
        reported = history.orders.get(epoch)
        if reported is None:
            proofs.append(
                EpochProof(
                    epoch,
                    steps,
                    steps_per_epoch,
                    samples=0,
                    is_exactly_once=False,
                    method=Method.SAMPLER_UNREPORTED,
                )
            )
            continue

        is_complete = steps == steps_per_epoch
        is_distinct = reported.samples == reported.distinct
        is_exactly_once = is_complete and is_distinct
        samples = reported.samples if is_complete else 0
        method = Method.SAMPLER_DISTINCT if is_distinct else Method.SAMPLER_REPEATS
        proofs.append(EpochProof(epoch, steps, steps_per_epoch, samples, is_exactly_once, method))
    return tuple(proofs)


def _all_distinct(schedule: IndexedSchedule, epoch: int) -> bool:
    """Regenerate an epoch's sample indices, and return whether they are all distinct."""
    if schedule.order != Order.SHUFFLED:
        return True
    seen = np.zeros(schedule.samples, dtype=np.bool_)
    for start in range(0, schedule.samples_per_epoch, _INDICES_PER_BATCH):
        positions = np.arange(
            start, min(start + _INDICES_PER_BATCH, schedule.samples_per_epoch), dtype=np.uint64
        )
        ids = permute(positions, schedule.samples, schedule.seed, epoch)
        if ids.min() < 0 or ids.max() >= schedule.samples:
            return False
        seen[ids] = True
    return int(seen.sum()) == schedule.samples_per_epoch


class _Completion(NamedTuple):
    problem: str = ""  # Set if a completed run lacks the records of its last steps.
    note: str = ""  # Describes the steps that have not run, which is not an error.


def _check_completion(history: StepHistory, schedule: SampleSchedule) -> _Completion:
    """Check whether all training steps of a run were committed."""
    count = max(history.steps.end, history.verified_steps)
    if count >= schedule.steps:
        return _Completion()
    finished = history.finished
    if schedule.open_ended:  # The data or the script determines the last step.
        problem = ""
        if finished is not None and finished.outcome == "completed" and count < finished.step:
            problem = "the run completed, but there is no record of its last steps"
        return _Completion(problem=problem)

    rest = f"steps {count}..{schedule.steps - 1}"
    if finished is None:
        return _Completion(note=f"{rest} are not committed yet")
    if finished.outcome != "completed":
        return _Completion(note=f"{rest} were never run: the run {finished.outcome}")
    # `finished.step` is the number of steps that the script ran, or 0 if it is unknown.
    if 0 < finished.step <= count:
        return _Completion(note=f"{rest} were never run: the script left the loop early")
    return _Completion(problem=f"the run completed, but there is no record of {rest}")
