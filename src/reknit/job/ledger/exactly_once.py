"""Verifies that a run used each sample exactly once per epoch, and formats the result.

The history must have no gaps or conflicts, so that each position in an epoch's order was used once.
The indices are not counted here: reknit's own order is a permutation by construction, and the
workers count those of a custom sampler.
"""

from __future__ import annotations

import dataclasses
import enum
import itertools
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any

from reknit._utils.formatting import format_count
from reknit.events.common import Order
from reknit.job.sampling.sample_order import IndexedSchedule, SampleSchedule

from .history import Span, StepHistory, clip, count_steps, describe_steps

_MAX_LISTED_PROBLEMS = 20
_MAX_LISTED_EPOCHS = 5


class Method(enum.StrEnum):
    """How the samples of an epoch are known."""

    BY_CONSTRUCTION = "order"
    SAMPLER_DISTINCT = "drawn"
    SAMPLER_REPEATS = "repeated"
    SAMPLER_UNREPORTED = "unreported"


_DESCRIPTIONS = {
    Method.BY_CONSTRUCTION: "each sample exactly once (by construction)",
    Method.SAMPLER_DISTINCT: "each sample exactly once (counted by the workers)",
    Method.SAMPLER_REPEATS: "each micro-batch once (the sampler repeats some samples)",
    Method.SAMPLER_UNREPORTED: "each micro-batch once (the sampler's order was not reported)",
}


@dataclasses.dataclass
class EpochProof:
    """The committed steps of one epoch, and their samples."""

    epoch: int  # Counted from 0.
    steps: int
    total_steps: int
    samples: int
    is_exactly_once: bool  # False for an incomplete epoch.
    method: Method = Method.BY_CONSTRUCTION


@dataclasses.dataclass
class Proof:
    """The result of `reknit ledger verify`."""

    run: str = ""  # Empty if the event log has no runs.
    outcome: str = ""  # Empty until the run has finished.
    epochs: tuple[EpochProof, ...] = ()
    steps: int = 0  # The committed steps, after rollbacks.
    from_checkpoint: int = 0  # Those of them that only a checkpoint records as verified.
    steps_in_all: int = 0  # The length of the schedule, or 0 if it is unknown.
    samples: int = 0
    rollbacks: int = 0  # Restores after the run had committed steps.
    lost_steps: int = 0  # Recorded steps that rollbacks have discarded.
    generations: int = 0
    computed_again: int = 0  # Micro-batches that were recomputed because their worker failed.
    compared: int = 0  # Micro-batches that two workers computed with equal results.
    duplicates: int = 0  # Steps that were recorded twice with identical contents.
    problems: tuple[str, ...] = ()
    unverified: str = ""  # The steps whose records were lost with the start of the ledger.
    missing: str = ""  # Describes the steps that have not run, which is not a problem.
    claim: str = "every sample"

    @property
    def ok(self) -> bool:
        """Whether the verification found no violations and lacks no records."""
        return not (self.problems or self.unverified)

    def to_dict(self) -> dict[str, Any]:
        """Return the JSON output."""
        return {"ok": self.ok, **dataclasses.asdict(self)}

    def text(self) -> str:
        """Return a readable report, with the verdict first."""
        if not self.run:
            return "the event log has no runs"
        return "\n  ".join(
            [f"run {self.run}: {self._verdict()}", *self._epoch_lines(), *self._details()]
        )

    def _verdict(self) -> str:
        if self.problems:
            return f"VERIFICATION FAILED, {format_count(len(self.problems), 'problem')}"
        if self.unverified:
            return (
                f"{self.unverified} not verified, because the sample ledger is full or has started "
                f"again, as after a takeover; {format_count(self.steps, 'other step')} verified"
            )
        if not (self.steps or self.rollbacks):
            return "no step was committed, so there is nothing to verify"
        contents = "not compared"
        if self.compared:
            contents = f"compared on {format_count(self.compared, 'micro-batch', 'micro-batches')}"
        used = "was used in exactly one committed step"
        has_whole_epochs = all(epoch.steps == epoch.total_steps for epoch in self.epochs)
        if has_whole_epochs and 0 < self.steps == self.steps_in_all:
            used += " per epoch"
        elif self.steps_in_all or self.outcome != "completed":  # Unlike a stream that has ended.
            used = f"so far {used}"
        return f"{self.claim} {used} (checked by position; contents {contents})"

    def _epoch_lines(self) -> Iterator[str]:
        verified = [epoch for epoch in self.epochs if epoch.is_exactly_once]
        if is_summarized := len(verified) > _MAX_LISTED_EPOCHS:
            yield (
                f"epochs {verified[0].epoch + 1}..{verified[-1].epoch + 1}: {len(verified)} "
                f"verified, {format_count(verified[0].samples, 'sample')} each"
            )
        for epoch in self.epochs:
            if not (is_summarized and epoch.is_exactly_once):
                total = epoch.total_steps
                state = _DESCRIPTIONS[epoch.method] if epoch.steps == total else "not complete"
                yield (
                    f"epoch {epoch.epoch + 1}: {epoch.steps} of {format_count(total, 'step')}, "
                    f"{format_count(epoch.samples, 'sample')}, {state}"
                )

    def _details(self) -> Iterator[str]:
        if self.steps:
            steps = format_count(self.steps, "step")
            if self.steps_in_all:
                steps = f"{self.steps} of {format_count(self.steps_in_all, 'step')}"
            if self.samples:
                steps += f", {format_count(self.samples, 'sample')}"
            yield (
                f"{steps}, {format_count(self.generations, 'generation')}, "
                f"{format_count(self.computed_again, 'micro-batch', 'micro-batches')} recomputed"
            )
        if self.from_checkpoint:
            earlier = format_count(self.from_checkpoint, "earlier step")
            yield f"{earlier} verified when the restored checkpoint was saved"
        if self.rollbacks and self.lost_steps:
            yield (
                f"{format_count(self.rollbacks, 'rollback')} to a checkpoint: "
                f"{format_count(self.lost_steps, 'recorded step')} discarded and repeated"
            )
        elif self.rollbacks:
            times = format_count(self.rollbacks, "time")
            yield f"resumed from a checkpoint {times}; no recorded step was lost"
        if self.missing:
            yield self.missing
        for problem in self.problems[:_MAX_LISTED_PROBLEMS]:
            yield f"PROBLEM: {problem}"
        if unlisted := self.problems[_MAX_LISTED_PROBLEMS:]:
            yield f"PROBLEM: and {len(unlisted)} more"


def prove(history: StepHistory | None) -> Proof:
    """Verify the result of `read_history`."""
    if history is None:
        return Proof()
    schedule, finished, recorded = history.schedule, history.finished, history.spans
    counts: dict[str, Any] = dict(history.counts)
    proof = Proof(history.run, finished.outcome if finished else "", **counts)
    spans = [
        Span(0, history.verified_steps, 0),
        *clip(recorded, history.verified_steps, history.end),
    ]
    proof.steps = count_steps(spans)
    proof.from_checkpoint = proof.steps - count_steps(recorded)
    proof.generations = len({span.generation for span in recorded})

    # A ledger that was replaced or is full lacks its oldest records. If there are problems, those
    # records may instead have been rejected.
    next_step = max(history.loaded_steps, history.verified_steps)
    first_recorded = finished.step if finished else 0
    if recorded:
        first_recorded = recorded[0].first
    if schedule and not history.problems and next_step < first_recorded:
        proof.unverified = describe_steps(range(next_step, first_recorded))
        next_step = first_recorded

    problems = history.problems + [conflict.text for conflict in history.conflicts]
    problems += [
        f"record {seq} precedes the first worker's run configuration"
        for seq in history.early_records
    ]
    for first, end, _ in spans[1:]:
        if next_step < first:
            gap = describe_steps(range(next_step, first))
            problems.append(f"no record of {gap}, although step {first} is committed")
        next_step = end
    problems += [
        f"generation {span.generation} committed step {span.first}, although generation "
        f"{before.generation} committed step {before.end - 1}"
        for before, span in itertools.pairwise(recorded)
        if span.generation < before.generation
    ]

    notes = []
    if schedule:
        proof.epochs = tuple(_epochs(history, schedule, spans))
        proof.samples = sum(epoch.samples for epoch in proof.epochs)
        proof.claim = _claim(history, schedule, proof.epochs)
        proof.steps_in_all = 0 if schedule.open_ended else schedule.steps
        end = spans[-1].end
        rest = "its last steps" if schedule.open_ended else f"steps {end}..{schedule.steps - 1}"
        ending = "are not committed yet"
        expected_end = 0
        if finished and finished.outcome == "completed":
            ending = "were never run: the script left the loop early"
            # `finished.step` is 0 if it is unknown.
            expected_end = min(finished.step or proof.steps_in_all, schedule.steps)
        elif finished:
            ending = f"were never run: the run {finished.outcome}"
        if expected_end <= end < proof.steps_in_all:
            notes.append(f"{rest} {ending}")
        elif end < expected_end and (recorded or not proof.unverified):
            problems.append(f"the run completed, but there is no record of {rest}")
    if loaded := history.loaded_steps:
        steps = "step comes" if loaded == 1 else f"{loaded} steps come"
        notes.append(f"the first {steps} from a state that the script loaded itself")
    proof.missing = "; ".join(notes)
    proof.problems = tuple(problems)
    return proof


def _epochs(
    history: StepHistory, schedule: SampleSchedule, spans: list[Span]
) -> Iterator[EpochProof]:
    """Describe each epoch that has committed steps, if its number of samples can be known."""
    length = schedule.steps_per_epoch
    steps, samples = Counter[int](), Counter[int]()
    for span in spans:
        first = span.first
        while first < span.end:
            epoch = first // length
            end = min(span.end, (epoch + 1) * length)
            steps[epoch] += end - first
            if isinstance(schedule, IndexedSchedule):
                samples[epoch] += schedule.span(end - 1)[1] - schedule.span(first)[0]
            first = end

    for epoch, count in steps.items():
        is_complete = count == length
        if schedule.order == Order.CUSTOM_SAMPLER:
            method = Method.SAMPLER_UNREPORTED
            if order := history.orders.get(epoch):
                has_repeats = order.samples != order.distinct
                method = Method.SAMPLER_REPEATS if has_repeats else Method.SAMPLER_DISTINCT
            drawn = order.samples if order and is_complete else 0
            is_exactly_once = is_complete and method == Method.SAMPLER_DISTINCT
            yield EpochProof(epoch, count, length, drawn, is_exactly_once, method)
        elif samples and not schedule.endless:
            yield EpochProof(epoch, count, length, samples[epoch], is_complete)


def _claim(history: StepHistory, schedule: SampleSchedule, epochs: Iterable[EpochProof]) -> str:
    """Name the data that the verdict is about."""
    match schedule.order:
        case Order.GENERATED:
            return "every generated micro-batch"
        case Order.STREAM:
            return "every micro-batch of each stream partition"
        case Order.CUSTOM_SAMPLER:
            if any(epoch.method != Method.SAMPLER_DISTINCT for epoch in epochs):
                return "every micro-batch from the sampler"
            if any(order.samples != schedule.samples for order in history.orders.values()):
                return "every sample from the sampler"
        case _ if dropped := schedule.dropped_samples:
            return f"every sample (except the {dropped} per epoch that drop_last skips)"
    return "every sample"
