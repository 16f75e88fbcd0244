"""Stores a run's committed training steps, and detects conflicting reports of the same step.

Workers report committed steps in `shards.committed` events, which this module calls records. The
`run_histories` module describes how records are combined.

A *slot* is the index of a micro-batch within a step, and a *generation* numbers the membership
changes. A record states, for example: "In generation 2, the steps 10 to 19 were committed. Worker A
computed the slots 0 to 3, and worker B the slots 4 to 7." Its `chains` field holds the rolling hash
after each of those steps.
"""

from __future__ import annotations

import bisect
import dataclasses
import functools
import itertools
import sys
from array import array
from collections.abc import Iterable
from typing import NamedTuple

from reknit._utils.errors import UsageError
from reknit.events import (
    CheckpointRestored,
    JobFinished,
    OrderDrawn,
    Range,
    RunConfiguration,
    StepsCommitted,
)
from reknit.job.sampling.sample_order import SampleSchedule, schedule_of

from .spans import StepSpan, can_compare_all_steps, first_difference, merge_spans


class SlotOwner(NamedTuple):
    """The worker that computed the slots `[first, end)` of a step."""

    worker: str
    first: int
    end: int


@functools.lru_cache(maxsize=8)  # The records of one generation usually have equal ranges.
def owners_of(ranges: tuple[Range, ...]) -> tuple[SlotOwner, ...]:
    """Return each worker's slots, without empty or adjacent ranges."""
    owners: list[SlotOwner] = []
    for assigned in ranges:
        if assigned.first == assigned.end:
            continue
        if owners and owners[-1].worker == assigned.worker and owners[-1].end == assigned.first:
            owners[-1] = owners[-1]._replace(end=assigned.end)
        else:
            owners.append(SlotOwner(assigned.worker, assigned.first, assigned.end))
    return tuple(owners)


@functools.lru_cache(maxsize=8)
def coverage_fault(ranges: tuple[Range, ...], slots: int) -> str | None:
    """Describe any micro-batch of a step that is not assigned to exactly one worker.

    Returns None if the ranges cover `[0, slots)` exactly once.
    """
    covered = 0
    previous_worker = ""
    for worker, first, end in owners_of(ranges):
        if end < first:
            return f"{worker}'s range {first}..{end} ends before it starts"
        if first < covered:
            return (
                f"slots {first}..{min(covered, end) - 1} are assigned to both {previous_worker} "
                f"and {worker}"
            )
        if first > covered:
            return f"slots {covered}..{first - 1} are not assigned to any worker"
        covered = end
        previous_worker = worker
    if covered < slots:
        return f"slots {covered}..{slots - 1} are not assigned to any worker"
    if covered > slots:
        return f"slots {slots}..{covered - 1} do not exist; a step has {slots} slots"
    return None


def record_fault(record: StepsCommitted, schedule: SampleSchedule) -> str | None:
    """Describe what is invalid about a `StepsCommitted` event; None if it is valid."""
    if record.first < 0 or record.last < record.first:
        return f"invalid step range {record.first}..{record.last}"
    if record.slots != schedule.slots:
        return (
            f"the record has {record.slots} slots per step, but the run is configured with "
            f"{schedule.slots}"
        )
    if record.last >= schedule.steps:
        return f"step {record.last} is beyond the run's last step {schedule.steps - 1}"
    if record.chains and len(record.chains) != record.last - record.first + 1:
        return (
            f"the record has {len(record.chains)} rolling hashes for "
            f"{record.last - record.first + 1} steps"
        )
    return coverage_fault(record.ranges, record.slots)


@dataclasses.dataclass(frozen=True, slots=True)
class LedgerRollback:
    """A rollback, which discards the steps of earlier generations from `step` onward."""

    generation: int
    step: int

    def fences(self, generation: int, step: int) -> bool:
        """Return whether this rollback discards a step that the given generation committed."""
        return generation < self.generation and step >= self.step


def end_after_restores(record: StepsCommitted, restores: Iterable[LedgerRollback]) -> int:
    """Return the end of a record's steps, without those that rollbacks have discarded."""
    end = record.last + 1
    for restore in restores:
        if record.generation < restore.generation:
            end = min(end, restore.step)
    return end


@dataclasses.dataclass(frozen=True, slots=True)
class Contradiction:
    """Two conflicting reports of the same training steps in the event log, starting at `step`.

    `generation` is the membership generation of the older report.
    """

    step: int
    generation: int
    text: str


@dataclasses.dataclass(slots=True)
class LedgerCounts:
    """The statistics of a run. `report.Proof` describes the fields of the same names."""

    rollbacks: int = 0
    lost_steps: int = 0
    computed_again: int = 0
    duplicates: int = 0
    compared: int = 0


@dataclasses.dataclass(frozen=True, slots=True)
class Inherited:
    """A reference to the earlier run from whose checkpoint this run resumed at `step`."""

    history: StepHistory
    step: int


class StepHistory:
    """A run's committed training steps, including which workers computed which micro-batches.

    The steps are stored as ordered, non-overlapping ranges (`StepSpan`). Each step has a rolling
    hash, which summarizes the results of all steps so far. To limit memory use, only the latest
    `unmerged_spans` ranges keep all their hashes. Older ranges are merged, and each merged range
    keeps only its last hash.

    A discarded hash may be needed later, for example when a run resumes from an old checkpoint. The
    affected steps are then added to `missing_hash_ranges`, and the caller must rebuild the history
    from the event log, passing those steps as `protected_ranges`.

    `run_histories.Ledger` builds the history in log order. It calls `configure` when a worker
    registers, calls `inherit` if the run resumes an earlier one, and then calls `commit` for each
    record and `restore` for each restore. Invalid records are added to `problems` permanently,
    whereas a later rollback can remove an entry from `contradictions`.
    """

    def __init__(
        self,
        run: str,
        unmerged_spans: int = sys.maxsize,
        protected_ranges: Iterable[tuple[int, int]] = (),
    ) -> None:
        self.run = run
        self.schedule: SampleSchedule | None = None
        self.finished: JobFinished | None = None
        # True in restart mode, which does not track samples.
        self.is_restart_mode = False
        # The order that the script's sampler drew, by epoch.
        self.orders: dict[int, OrderDrawn] = {}

        # The committed steps.
        self.spans: list[StepSpan] = []
        self.known_owners: list[tuple[SlotOwner, ...]] = []
        self._owner_numbers: dict[tuple[SlotOwner, ...], int] = {}
        self.restores: list[LedgerRollback] = []
        # Whether the history has ever contained a step, including inherited ones.
        self.has_had_steps = False
        # Whether this run has committed a step itself.
        self._has_own_steps = False

        # The origin of the steps that precede this run.
        self.inherited: Inherited | None = None
        # Number of steps in a state that the script loaded itself.
        self.script_loaded_steps = 0
        # Number of steps, from step 0 on, that a restored checkpoint records as verified.
        self.verified_steps = 0

        # The limits on memory use.
        self.missing_hash_ranges: set[tuple[int, int]] = set()
        self._unmerged_spans = unmerged_spans
        self._protected_ranges = tuple(protected_ranges)
        # Number of spans at which old spans are merged.
        self._merge_threshold = 2 * unmerged_spans

        # The findings.
        self.counts = LedgerCounts()
        self.problems: list[str] = []
        self.contradictions: list[Contradiction] = []

    @property
    def end(self) -> int:
        """The index of the step that follows the latest committed step."""
        return self.spans[-1].end if self.spans else 0

    def configure(self, terms: RunConfiguration) -> None:
        """Replace the sample schedule. An invalid configuration is reported in `problems`."""
        try:
            self.schedule = schedule_of(terms)
        except UsageError as error:
            self.schedule = None
            self.problems.append(f"the run configuration is invalid: {error}")

    def commit(self, record: StepsCommitted, seq: int) -> None:
        """Add the steps of a `StepsCommitted` event to the run's history.

        An invalid event is reported in `problems`.
        """
        if self.schedule is None:
            self.problems.append(f"record {seq} precedes the first worker's run configuration")
            return
        fault = record_fault(record, self.schedule)
        if fault:
            steps = str(record.first)
            if record.last != record.first:
                steps += f"..{record.last}"
            self.problems.append(
                f"record {seq} (step {steps}, generation {record.generation}): {fault}"
            )
            return
        for order in record.orders:
            self._record_order(order, seq)
        end = end_after_restores(record, self.restores)
        if end <= record.first:
            return  # A rollback has discarded these steps.
        owners_index = self._register_owners(owners_of(record.ranges))
        chains = array("Q", record.chains[: end - record.first])
        span = StepSpan(
            first=record.first,
            end=end,
            generation=record.generation,
            owners_index=owners_index,
            first_seq=seq,
            last_seq=seq,
            chains=chains,
            bypassed_members=record.dead,
        )
        if self._insert_span(span):
            self._has_own_steps = True
            self.counts.computed_again += record.computed_again
            self.counts.compared += record.compared

    def _record_order(self, event: OrderDrawn, seq: int) -> None:
        """Record the order that a sampler produced for an epoch, and check that workers agree."""
        first_order = self.orders.setdefault(event.epoch, event)
        if first_order.digest != event.digest:
            self.problems.append(
                f"record {seq}: the samplers of {event.worker} and {first_order.worker} produced "
                f"different orders for epoch {event.epoch + 1}"
            )

    def _insert_span(self, new: StepSpan) -> bool:
        """Insert a range of committed steps, and return whether any of them was accepted as new."""
        self.has_had_steps = True
        if new.first >= self.end:
            self.spans.append(new)
            if len(self.spans) >= self._merge_threshold:
                self.merge_old_spans(self._unmerged_spans)
            return True

        # Cut the overlap wherever a span starts, ends or starts to differ. For example, an old span
        # [0, 10) and a new span [8, 12) become [0, 8), [8, 10) and [10, 12). Only the middle range
        # has two reports, between which `_resolve` chooses.
        start = bisect.bisect_right(self.spans, new.first, key=lambda span: span.end)
        end = bisect.bisect_left(self.spans, new.end, key=lambda span: span.first)
        overlapping = self.spans[start:end]
        resolved = []
        changed = False
        cuts = {new.first, new.end}
        for old in overlapping:
            self._request_rebuild_if_needed(old, new)
            cuts |= {old.first, old.end, first_difference(old, new)}
        for first, part_end in itertools.pairwise(sorted(cuts)):
            parts = [
                span.part(first, part_end)
                for span in (*overlapping, new)
                if span.first <= first < span.end
            ]
            if len(parts) > 1:
                span, replaced = self._resolve(*parts)
            else:
                span = parts[0]
                replaced = new.first <= first < new.end
            resolved.append(span)
            changed |= replaced
        self.spans[start:end] = resolved
        return changed

    def _request_rebuild_if_needed(self, old: StepSpan, new: StepSpan) -> None:
        if not can_compare_all_steps(old, new):
            self.missing_hash_ranges.add((max(old.first, new.first), min(old.end, new.end)))

    def _resolve(self, old: StepSpan, new: StepSpan) -> tuple[StepSpan, bool]:
        """Choose which of two reports of the same steps to keep, and record any conflict.

        * The same workers and results: the record was published twice, and `old` is kept.
        * Equal hashes from different workers and rings: the steps were recomputed after a
          membership change, and the report of the later ring is kept.
        * Anything else is a contradiction. The report of the later ring, or else `old`, is kept.

        Returns the chosen report, and whether `new` is accepted as a valid recomputation. A
        conflicting report is never accepted, even if it is kept.
        """
        self._request_rebuild_if_needed(old, new)
        same = first_difference(old, new) == old.end
        if same and old.owners_index == new.owners_index:
            self.counts.duplicates += old.end - old.first
            return dataclasses.replace(old, generation=min(old.generation, new.generation)), False

        is_newer = new.ring_version > old.ring_version
        latest = new if is_newer else old
        has_equal_hashes = same and bool(old.chains) and bool(new.chains)
        is_same_ring = old.ring_version == new.ring_version
        if has_equal_hashes and not is_same_ring:
            return latest, is_newer

        self._record_contradiction(old, new)
        # A later restore event may still resolve the conflict in favor of the newer span.
        return latest, False

    def _record_contradiction(self, old: StepSpan, new: StepSpan) -> None:
        difference = "different workers"
        if new.owners_index == old.owners_index:
            difference = "the same workers but different results"
        steps = f"step {new.first} is"
        if new.end - new.first > 1:
            steps = f"steps {new.first}..{new.end - 1} are"
        reports = f"{self._describe_span(old)} and {self._describe_span(new)}"
        text = f"{steps} recorded twice with {difference}: {reports}"
        generation = min(new.generation, old.generation)
        self.contradictions.append(Contradiction(new.first, generation, text))

    def merge_old_spans(self, unmerged_spans: int) -> None:
        """Save memory by merging old step ranges and discarding their hashes.

        Only adjacent ranges with the same micro-batch assignment are merged. The latest
        `unmerged_spans` ranges are kept.
        """
        cut = max(len(self.spans) - unmerged_spans, 0)
        self.spans = merge_spans(self.spans[:cut], self._protected_ranges) + self.spans[cut:]
        self._merge_threshold = len(self.spans) + self._unmerged_spans

    def restore(self, event: CheckpointRestored, seq: int) -> None:
        """Record that training resumed from a checkpoint, and discard the steps after it.

        If generation 3 restores step 100, the steps from 100 on that generations 1 and 2 committed
        are discarded. Steps of generation 3 are kept, even if their record precedes this event.
        """
        restore = LedgerRollback(event.generation, event.step)
        self.restores.append(restore)
        self.verified_steps = max(min(self.verified_steps, event.step), event.verified_steps)
        kept: list[StepSpan] = []
        for span in self.spans:
            cut = span.end
            if restore.fences(span.generation, span.end - 1):
                cut = max(span.first, event.step)
            self.counts.lost_steps += span.end - cut
            if cut > span.first:
                kept.append(span.part(span.first, cut))
        self.spans = kept
        if self.inherited is not None:
            self.inherited = Inherited(self.inherited.history, min(self.inherited.step, event.step))
        if self._has_own_steps:
            self.counts.rollbacks += 1
        self.contradictions = [
            conflict
            for conflict in self.contradictions
            if not restore.fences(conflict.generation, conflict.step)
        ]
        recorded_chain = self.request_hash_before(event.step) if event.chain else 0
        last = self.span_at(event.step - 1)
        if last is not None and recorded_chain and recorded_chain != event.chain:
            self.problems.append(
                f"restore {seq} loaded checkpoint {event.checkpoint} at step {event.step} with "
                f"rolling hash {event.chain:016x}, but record {last.last_seq} has "
                f"{recorded_chain:016x} for that step"
            )

    def span_at(self, step: int) -> StepSpan | None:
        """Return the span that contains a step, or None if the step is not committed."""
        place = bisect.bisect_right(self.spans, step, key=lambda span: span.end)
        if place < len(self.spans) and self.spans[place].first <= step:
            return self.spans[place]
        return None

    def request_hash_before(self, step: int) -> int:
        """Return the rolling hash of all steps before `step`, or 0 if it is unknown.

        If the hash was discarded, its step is added to `missing_hash_ranges`.
        """
        span = self.span_at(step - 1)
        if span is None:
            return 0
        chains = span.part(step - 1, step).chains
        if not chains:
            self.missing_hash_ranges.add((step - 1, step))
            return 0
        return chains[0]

    def inherit(self, earlier: StepHistory, step: int, original_step: int) -> None:
        """Copy the steps of the earlier run from whose checkpoint this run resumed.

        `original_step` is the checkpoint's step number in the earlier run, and `step` is the
        corresponding step number in this run. The two can differ if the global batch size has
        changed.
        """
        self.has_had_steps = True
        self.inherited = Inherited(earlier, step)
        self.orders = earlier.orders | self.orders
        self.known_owners = list(earlier.known_owners)
        self._owner_numbers = dict(earlier._owner_numbers)

        inherited_spans = [
            span.part(span.first, min(span.end, original_step))
            for span in earlier.spans
            if span.first < original_step
        ]
        schedules = (self.schedule, earlier.schedule)
        batches = {schedule.global_batch_size for schedule in schedules if schedule is not None}
        if step == original_step and len(batches) == 1:
            self.spans = inherited_spans
            return

        # The batch size changed, so the same samples have other step numbers. A history with gaps
        # cannot be renumbered, so nothing is inherited from it.
        inherited_steps = sum(span.end - span.first for span in inherited_spans)
        if inherited_spans and inherited_steps == original_step:
            self.spans = [
                dataclasses.replace(
                    inherited_spans[-1], first=0, end=step, first_seq=inherited_spans[0].first_seq
                )
            ]

    def _register_owners(self, owners: tuple[SlotOwner, ...]) -> int:
        """Return the index of an assignment in `known_owners`, and add it if it is new."""
        number = self._owner_numbers.setdefault(owners, len(self.known_owners))
        if number == len(self.known_owners):
            self.known_owners.append(owners)
        return number

    def _describe_span(self, span: StepSpan) -> str:
        assignment = ", ".join(
            f"{worker} {first}..{end - 1}"
            for worker, first, end in self.known_owners[span.owners_index]
        )
        chain = span.chains[0] if span.chains else 0
        return (
            f"record {span.first_seq} (generation {span.generation}, {assignment}, hash "
            f"{chain:016x})"
        )
