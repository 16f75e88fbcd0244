"""Stores committed training steps, and detects conflicting reports of the same step.

The module `records` defines the terms *record*, *slot* and *generation*.
"""

from __future__ import annotations

import bisect
import dataclasses
import itertools
from array import array
from collections.abc import Iterable

from reknit.events import StepsCommitted

from .records import SlotOwner, owners_of
from .spans import StepSpan, can_compare_all_steps, first_difference, merge_spans


@dataclasses.dataclass(frozen=True, slots=True)
class LedgerRollback:
    """A rollback, which discards the steps of earlier generations from `step` onward."""

    generation: int
    step: int

    def fences(self, generation: int, step: int) -> bool:
        """Return whether this rollback discards a step that the given generation committed."""
        return generation < self.generation and step >= self.step


@dataclasses.dataclass(frozen=True, slots=True)
class Contradiction:
    """Two conflicting reports of the same training steps in the event log, starting at `step`.

    `generation` is the membership generation of the older report.
    """

    step: int
    generation: int
    text: str


class SpanStore:
    """The committed steps of one run. Callers only read its public attributes.

    The steps are stored as ordered, non-overlapping ranges (`StepSpan`). Each step has a rolling
    hash, which summarizes the results of all steps so far. To limit memory use, only the latest
    `unmerged_spans` ranges keep all their hashes. Older ranges are merged, and each merged range
    keeps only its last hash.

    A discarded hash may be needed later, for example when a run resumes from an old checkpoint. The
    affected steps are then added to `missing_hash_ranges`, and the caller must rebuild the history
    from the event log, passing those steps as `protected_ranges`.
    """

    def __init__(self, unmerged_spans: int, protected_ranges: Iterable[tuple[int, int]]) -> None:
        self.spans: list[StepSpan] = []
        self.contradictions: list[Contradiction] = []
        self.duplicates = 0  # Number of steps that were recorded twice with identical contents.
        self.missing_hash_ranges: set[tuple[int, int]] = set()

        # Many spans share an assignment, so each assignment is stored once.
        self._known_owners: list[tuple[SlotOwner, ...]] = []
        self._owner_numbers: dict[tuple[SlotOwner, ...], int] = {}

        self._unmerged_spans = unmerged_spans
        self._protected_ranges = tuple(protected_ranges)
        # Number of spans at which old spans are merged.
        self._merge_threshold = 2 * unmerged_spans

    @property
    def end(self) -> int:
        """The index of the step that follows the latest committed step."""
        return self.spans[-1].end if self.spans else 0

    def owners(self, span: StepSpan) -> tuple[SlotOwner, ...]:
        """Return the workers that computed the slots of a span's steps."""
        return self._known_owners[span.owners_index]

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

    def add(self, record: StepsCommitted, seq: int, *, end: int) -> bool:
        """Add a valid record's steps before `end`, and return whether any was accepted as new."""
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
        )
        return self._insert_span(span)

    def _insert_span(self, new: StepSpan) -> bool:
        """Insert a range of committed steps, and return whether any of them was accepted as new."""
        if new.first >= self.end:
            self.spans.append(new)
            if len(self.spans) >= self._merge_threshold:
                self._merge_old_spans()
            return True

        # Cut the overlap wherever a span starts, ends or starts to differ. For example, an old span
        # [0, 10) and a new span [8, 12) become [0, 8), [8, 10) and [10, 12). Only the middle range
        # has two reports, between which `_resolve` chooses.
        start_index = bisect.bisect_right(self.spans, new.first, key=lambda span: span.end)
        end_index = bisect.bisect_left(self.spans, new.end, key=lambda span: span.first)
        overlapping = self.spans[start_index:end_index]
        resolved = []
        has_accepted_steps = False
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
                span, is_accepted = self._resolve(*parts)
            else:
                span = parts[0]
                is_accepted = new.first <= first < new.end
            resolved.append(span)
            has_accepted_steps |= is_accepted
        self.spans[start_index:end_index] = resolved
        return has_accepted_steps

    def _request_rebuild_if_needed(self, old: StepSpan, new: StepSpan) -> None:
        if not can_compare_all_steps(old, new):
            self.missing_hash_ranges.add((max(old.first, new.first), min(old.end, new.end)))

    def _resolve(self, old: StepSpan, new: StepSpan) -> tuple[StepSpan, bool]:
        """Choose which of two reports of the same steps to keep, and record any conflict.

        A ring is *later* if it has a higher generation, or has bypassed more failed members within
        the same generation.

        * The same workers and results: the record was published twice. `old` is kept with the
          lower of the two generations, so that the order of arrival does not affect a rollback.
        * Equal hashes from different workers and rings: the steps were recomputed after a
          membership change, and the report of the later ring is kept.
        * Anything else is a contradiction. The report of the later ring, or else `old`, is kept.

        Returns the chosen report, and whether `new` is accepted as a valid recomputation. A
        conflicting report is never accepted, even if it is kept.
        """
        no_hash_differs = first_difference(old, new) == old.end
        if no_hash_differs and old.owners_index == new.owners_index:
            self.duplicates += old.end - old.first
            return dataclasses.replace(old, generation=min(old.generation, new.generation)), False

        is_newer = new.ring_version > old.ring_version
        latest = new if is_newer else old
        has_equal_hashes = no_hash_differs and bool(old.chains) and bool(new.chains)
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

    def _merge_old_spans(self) -> None:
        """Save memory by merging old step ranges and discarding their hashes.

        Only adjacent ranges with the same micro-batch assignment are merged. The latest
        `unmerged_spans` ranges are kept.
        """
        cut = max(len(self.spans) - self._unmerged_spans, 0)
        self.spans = merge_spans(self.spans[:cut], self._protected_ranges) + self.spans[cut:]
        self._merge_threshold = len(self.spans) + self._unmerged_spans

    def roll_back(self, rollback: LedgerRollback) -> int:
        """Discard the rolled-back steps and their contradictions. Return the number of steps."""
        lost_steps = 0
        kept: list[StepSpan] = []
        for span in self.spans:
            cut = span.end
            if rollback.fences(span.generation, span.end - 1):
                cut = max(span.first, rollback.step)
            lost_steps += span.end - cut
            if cut > span.first:
                kept.append(span.part(span.first, cut))
        self.spans = kept
        self.contradictions = [
            conflict
            for conflict in self.contradictions
            if not rollback.fences(conflict.generation, conflict.step)
        ]
        return lost_steps

    def copy_from(self, earlier: SpanStore, *, end: int) -> None:
        """Fill this empty store with the steps of `earlier` that precede `end`."""
        self._known_owners = list(earlier._known_owners)
        self._owner_numbers = dict(earlier._owner_numbers)
        self.spans = [
            span.part(span.first, min(span.end, end)) for span in earlier.spans if span.first < end
        ]

    def discard_spans(self) -> None:
        """Discard all stored steps."""
        self.spans.clear()

    def covers(self, first: int, end: int) -> bool:
        """Return whether all steps in `[first, end)` are stored."""
        overlaps = (min(span.end, end) - max(span.first, first) for span in self.spans)
        return sum(overlap for overlap in overlaps if overlap > 0) >= end - first

    def renumber(self, *, new_end: int) -> None:
        """Replace the steps of this non-empty store with a single span `[0, new_end)`.

        After a change of the batch size, the same samples have different step numbers. Only the
        last hash remains valid, because the earlier ones belong to the old step boundaries.
        """
        first_seq = self.spans[0].first_seq
        last = self.spans[-1]
        self.spans = [
            dataclasses.replace(
                last, first=0, end=new_end, first_seq=first_seq, chains=last.chains[-1:]
            )
        ]

    def _register_owners(self, owners: tuple[SlotOwner, ...]) -> int:
        """Return the index of an assignment in `_known_owners`, and add it if it is new."""
        number = self._owner_numbers.setdefault(owners, len(self._known_owners))
        if number == len(self._known_owners):
            self._known_owners.append(owners)
        return number

    def _describe_span(self, span: StepSpan) -> str:
        assignment = ", ".join(
            f"{worker} {first}..{end - 1}" for worker, first, end in self.owners(span)
        )
        chain = span.chains[0] if span.chains else 0
        return (
            f"record {span.first_seq} (generation {span.generation}, {assignment}, hash "
            f"{chain:016x})"
        )
