"""Stores the history of a run's committed training steps, and detects conflicting reports of the same step.

Workers report committed steps in `shards.committed` events, which this module calls records. The
`exactly_once` module describes how records are combined.
"""

from __future__ import annotations

import bisect
import dataclasses
import functools
import itertools
import sys
from array import array
from collections.abc import Iterable

from reknit.events import CheckpointRestored, JobFinished, OrderDrawn, Range, StepsCommitted
from reknit.job.sampling.sample_order import SampleSchedule


@functools.lru_cache(maxsize=8)  # The records of one generation usually have equal ranges.
def owners_of(ranges: tuple[Range, ...]) -> tuple[tuple[str, int, int], ...]:
    """Return the micro-batch range `(worker, first, end)` of each worker, merging adjacent and dropping empty ones."""
    owners: list[tuple[str, int, int]] = []
    for r in ranges:
        if r.first == r.end:
            continue
        if owners and owners[-1][0] == r.worker and owners[-1][2] == r.first:
            owners[-1] = (r.worker, owners[-1][1], r.end)
        else:
            owners.append((r.worker, r.first, r.end))
    return tuple(owners)


@functools.lru_cache(maxsize=8)
def coverage_fault(ranges: tuple[Range, ...], slots: int) -> str:
    """Check that each micro-batch of a step is assigned to exactly one worker, and describe any violation.

    Returns an empty string if the ranges cover `[0, slots)` exactly once.
    """
    at = 0
    before = ""
    for worker, first, end in owners_of(ranges):
        if end < first:
            return f"{worker}'s range {first}..{end} ends before it starts"
        if first < at:
            return f"slots {first}..{min(at, end) - 1} are assigned to both {before} and {worker}"
        if first > at:
            return f"slots {at}..{first - 1} are not assigned to any worker"
        at = end
        before = worker
    if at < slots:
        return f"slots {at}..{slots - 1} are not assigned to any worker"
    return f"slots {slots}..{at - 1} do not exist; a step has {slots} slots" if at > slots else ""


def record_fault(record: StepsCommitted, schedule: SampleSchedule | None) -> str:
    """Validate a `StepsCommitted` event, and return a description of the problem or an empty string."""
    if record.first < 0 or record.last < record.first:
        return f"invalid step range {record.first}..{record.last}"
    if schedule is not None and record.slots != schedule.slots:
        return (
            f"the record has {record.slots} slots per step, but the run is configured with "
            f"{schedule.slots}"
        )
    if schedule is not None and record.last >= schedule.steps:
        return f"step {record.last} is beyond the run's last step {schedule.steps - 1}"
    if record.chains and len(record.chains) != record.last - record.first + 1:
        return (
            f"the record has {len(record.chains)} rolling hashes for "
            f"{record.last - record.first + 1} steps"
        )
    return coverage_fault(record.ranges, record.slots)


@dataclasses.dataclass(frozen=True, slots=True)
class Restore:
    """A rollback to a checkpoint, which discards the steps from `step` onward that earlier generations committed."""

    generation: int
    step: int

    def fences(self, generation: int, step: int) -> bool:
        """Return whether this rollback to a checkpoint discards a step that was committed in the given generation."""
        return generation < self.generation and step >= self.step


def end_after_restores(record: StepsCommitted, restores: Iterable[Restore]) -> int:
    """Return the end of a record's steps, without those that the given rollbacks to a checkpoint have discarded."""
    return min([record.last + 1, *(r.step for r in restores if record.generation < r.generation)])


@dataclasses.dataclass(frozen=True, slots=True)
class Contradiction:
    """Two conflicting reports of the same training steps in the event log, starting at `step`.

    `generation` is the membership generation of the older report.
    """

    step: int
    generation: int
    text: str


@dataclasses.dataclass(frozen=True, slots=True)
class Span:
    """The consecutive training steps `[first, end)`, computed by the same workers with the same micro-batch split."""

    first: int
    end: int
    generation: int
    owner: int  # Index of the assignment in `StepHistory.known_owners`.
    record: int  # Sequence number of the record with the first step.
    last_record: int  # Sequence number of the record with the last step.
    # Rolling hashes of the last steps. Earlier ones were discarded or never reported.
    chains: array[int]
    # Number of failed members that the ring bypassed. Higher means later within a generation.
    dead: int = 0

    def part(self, first: int, end: int) -> Span:
        """Return a copy of this range of committed training steps, restricted to the steps `[first, end)`."""
        dropped = self.end - len(self.chains)
        chains = self.chains[max(first - dropped, 0) : max(end - dropped, 0)]
        return dataclasses.replace(self, first=first, end=end, chains=chains)


@dataclasses.dataclass(frozen=True, slots=True)
class Inherited:
    """A reference to the earlier run from whose checkpoint this run resumed at `step`."""

    line: StepHistory
    step: int


class StepHistory:
    """The history of a run's committed training steps, including which workers computed which micro-batches.

    The steps are stored as ordered, non-overlapping ranges (`Span`). Each step has a rolling hash,
    which summarizes the results of all steps so far. To limit memory use, only the latest `recent`
    ranges keep all their hashes. Older ranges are merged, and each merged range keeps only its last
    hash.

    A discarded hash may be needed later, for example when a run resumes from an old checkpoint. The
    affected steps are then added to `missed`, and the caller must rebuild the history from the
    event log, passing those steps as `keep`.
    """

    def __init__(
        self, run: str, recent: int = sys.maxsize, keep: Iterable[tuple[int, int]] = ()
    ) -> None:
        self.run = run
        self.schedule: SampleSchedule | None = None
        self.finished: JobFinished | None = None
        self.spans: list[Span] = []
        self.missed: set[tuple[int, int]] = set()
        self.known_owners: list[tuple[tuple[str, int, int], ...]] = []
        self._owner_numbers: dict[tuple[tuple[str, int, int], ...], int] = {}
        self._recent, self._keep = recent, tuple(keep)
        self._full = 2 * recent  # Number of spans at which old spans are merged.
        self.restores: list[Restore] = []
        # The order that the script's sampler drew, by epoch.
        self.orders: dict[int, OrderDrawn] = {}
        self.rollbacks = self.lost_steps = self.computed_again = self.duplicates = self.compared = 0
        self.before = 0  # Number of steps in a state that the script loaded itself.
        # Number of steps, from step 0 on, that a restored checkpoint records as verified.
        self.verified = 0
        self.inherited: Inherited | None = None
        self.restart = False  # True in restart mode, which does not track samples.
        # Whether the history has ever contained a step, including inherited ones.
        self.begun = False
        self._stepped = False  # Whether this run has committed a step itself.
        self.problems: list[str] = []
        self.contradictions: list[Contradiction] = []

    @property
    def end(self) -> int:
        """The index of the next training step, which is one more than that of the latest committed step."""
        return self.spans[-1].end if self.spans else 0

    def commit(self, record: StepsCommitted, seq: int) -> None:
        """Add the steps of a `StepsCommitted` event to the run's history.

        An invalid event is reported in `problems`.
        """
        if self.schedule is None:
            self.problems.append(f"record {seq} precedes the first worker's run configuration")
            return
        fault = record_fault(record, self.schedule)
        if fault:
            steps = (
                f"{record.first}"
                if record.first == record.last
                else f"{record.first}..{record.last}"
            )
            self.problems.append(
                f"record {seq} (step {steps}, generation {record.generation}): {fault}"
            )
            return
        for order in record.orders:
            self.drew(order, seq)
        end = end_after_restores(record, self.restores)
        if end <= record.first:
            return  # A rollback has discarded these steps.
        owner = self._owner(owners_of(record.ranges))
        chains = array("Q", record.chains[: end - record.first])
        if self._put(
            Span(record.first, end, record.generation, owner, seq, seq, chains, record.dead)
        ):
            self._stepped = True
            self.computed_again += record.computed_again
            self.compared += record.compared

    def drew(self, event: OrderDrawn, seq: int) -> None:
        """Record the sample order that a worker's sampler produced for an epoch, and check that all workers agree."""
        known = self.orders.setdefault(event.epoch, event)
        if known.digest != event.digest:
            self.problems.append(
                f"record {seq}: the samplers of {event.worker} and {known.worker} produced "
                f"different orders for epoch {event.epoch + 1}"
            )

    def _put(self, new: Span) -> bool:
        """Insert a range of committed steps into the run's history, and return whether the history changed."""
        self.begun = True
        if new.first >= self.end:
            self.spans.append(new)
            if len(self.spans) >= self._full:
                self.join(self._recent)
            return True
        start = bisect.bisect_right(self.spans, new.first, key=lambda span: span.end)
        end = bisect.bisect_left(self.spans, new.end, key=lambda span: span.first)
        overlapping = self.spans[start:end]
        found = []
        changed = False
        cuts = {new.first, new.end}
        for old in overlapping:
            cuts |= {old.first, old.end, self._first_difference(old, new)}
        for first, last in itertools.pairwise(sorted(cuts)):
            parts = [
                span.part(first, last)
                for span in (*overlapping, new)
                if span.first <= first < span.end
            ]
            span, replaced = (
                self._resolve(*parts)
                if len(parts) > 1
                else (parts[0], new.first <= first < new.end)
            )
            found.append(span)
            changed |= replaced
        self.spans[start:end] = found
        return changed

    def _first_difference(self, old: Span, new: Span) -> int:
        """Return the first step at which two reports of the same steps have different rolling hashes.

        If no hash differs, the result is the end of the steps that both reports cover.
        """
        first = max(old.first, new.first)
        end = min(old.end, new.end)
        a = old.part(first, end).chains
        b = new.part(first, end).chains
        known = min(len(a), len(b))
        # A merged span has lost the details.
        if known < end - first or old.record != old.last_record:
            self.missed.add((first, end))
        pairs = zip(a[len(a) - known :], b[len(b) - known :], strict=True)
        return next((step for step, (x, y) in enumerate(pairs, end - known) if x != y), end)

    def _resolve(self, old: Span, new: Span) -> tuple[Span, bool]:
        """Choose which of two reports of the same training steps to keep, and record any conflict between them.

        Returns the chosen report and whether it changes the history.
        """
        same = self._first_difference(old, new) == old.end
        if same and old.owner == new.owner:
            self.duplicates += old.end - old.first
            return dataclasses.replace(old, generation=min(old.generation, new.generation)), False
        newer = (new.generation, new.dead) > (old.generation, old.dead)
        if (
            same
            and old.chains
            and new.chains
            and (old.generation, old.dead) != (new.generation, new.dead)
        ):
            return (new, True) if newer else (old, False)
        what = (
            "the same workers but different results"
            if new.owner == old.owner
            else "different workers"
        )
        one = new.end - new.first == 1
        steps = f"step {new.first} is" if one else f"steps {new.first}..{new.end - 1} are"
        text = f"{steps} recorded twice with {what}: {self._name(old)} and {self._name(new)}"
        self.contradictions.append(
            Contradiction(new.first, min(new.generation, old.generation), text)
        )
        # A later restore event may still resolve the conflict in favor of the newer span.
        return new if newer else old, False

    def join(self, recent: int) -> None:
        """Reduce the memory use of the step history by merging old step ranges and discarding their hashes.

        Only adjacent ranges with the same micro-batch assignment are merged. The latest `recent`
        ranges are kept.
        """
        cut = max(len(self.spans) - recent, 0)
        old = self.spans[:cut]
        self.spans = self.spans[cut:]
        joined: list[Span] = []
        after_kept = True
        for span in old:
            kept = any(first < span.end and span.first < end for first, end in self._keep)
            last = span if kept or after_kept else joined[-1]  # A span never merges with itself.
            if (last.end, last.generation, last.owner) == (span.first, span.generation, span.owner):
                joined[-1] = dataclasses.replace(
                    last, end=span.end, last_record=span.last_record, chains=span.chains[-1:]
                )
            else:
                joined.append(span if kept else dataclasses.replace(span, chains=span.chains[-1:]))
            after_kept = kept
        self.spans = joined + self.spans
        self._full = len(self.spans) + self._recent

    def restore(self, event: CheckpointRestored, seq: int) -> None:
        """Record that training resumed from a checkpoint, and discard the steps that had been committed after it."""
        restore = Restore(event.generation, event.step)
        self.restores.append(restore)
        self.verified = max(min(self.verified, event.step), event.verified_steps)
        kept: list[Span] = []
        for span in self.spans:
            cut = (
                max(span.first, event.step)
                if restore.fences(span.generation, span.end - 1)
                else span.end
            )
            self.lost_steps += span.end - cut
            if cut > span.first:
                kept.append(span.part(span.first, cut))
        self.spans = kept
        if self.inherited is not None:
            self.inherited = Inherited(self.inherited.line, min(self.inherited.step, event.step))
        self.rollbacks += self._stepped
        self.contradictions = [
            c for c in self.contradictions if not restore.fences(c.generation, c.step)
        ]
        before = self.chain_before(event.step) if event.chain else 0
        last = self.at(event.step - 1)
        if last is not None and before and before != event.chain:
            self.problems.append(
                f"restore {seq} loaded checkpoint {event.checkpoint} at step {event.step} with "
                f"rolling hash {event.chain:016x}, but record {last.last_record} has "
                f"{before:016x} for that step"
            )

    def at(self, step: int) -> Span | None:
        """Return the range of committed steps that contains a training step, or None if the step is not committed."""
        place = bisect.bisect_right(self.spans, step, key=lambda span: span.end)
        return (
            self.spans[place]
            if place < len(self.spans) and self.spans[place].first <= step
            else None
        )

    def chain_before(self, step: int) -> int:
        """Return the rolling hash that summarizes training up to and including step `step - 1`, or 0 if unknown."""
        span = self.at(step - 1)
        if span is None:
            return 0
        chains = span.part(step - 1, step).chains
        if not chains:
            self.missed.add((step - 1, step))
        return chains[0] if chains else 0

    def inherit(self, earlier: StepHistory, step: int, counted: int) -> None:
        """Initialize this history with the steps of the earlier run from whose checkpoint this run resumed.

        `counted` is the checkpoint's step number in the earlier run, and `step` is the
        corresponding step number in this run. The two can differ if the global batch size has
        changed.
        """
        self.begun, self.inherited = True, Inherited(earlier, step)
        self.orders = earlier.orders | self.orders
        self.known_owners, self._owner_numbers = (
            list(earlier.known_owners),
            dict(earlier._owner_numbers),
        )
        inherited_spans = [
            span.part(span.first, min(span.end, counted))
            for span in earlier.spans
            if span.first < counted
        ]
        batches = {line.schedule.batch for line in (self, earlier) if line.schedule is not None}
        if step == counted and len(batches) == 1:
            self.spans = inherited_spans
        elif 0 < counted == sum(span.end - span.first for span in inherited_spans):
            # The batch size changed, so the step numbers differ, but the same samples were used.
            self.spans = [
                dataclasses.replace(
                    inherited_spans[-1], first=0, end=step, record=inherited_spans[0].record
                )
            ]

    def _owner(self, owners: tuple[tuple[str, int, int], ...]) -> int:
        number = self._owner_numbers.setdefault(owners, len(self.known_owners))
        if number == len(self.known_owners):
            self.known_owners.append(owners)
        return number

    def _name(self, span: Span) -> str:
        assignment = ", ".join(
            f"{w} {first}..{end - 1}" for w, first, end in self.known_owners[span.owner]
        )
        return (
            f"record {span.record} (generation {span.generation}, {assignment}, hash "
            f"{(span.chains or [0])[0]:016x})"
        )
