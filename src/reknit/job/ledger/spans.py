"""Ranges of committed training steps, and pure functions that compare and merge them."""

from __future__ import annotations

import dataclasses
from array import array
from collections.abc import Iterable, Sequence


@dataclasses.dataclass(frozen=True, slots=True)
class StepSpan:
    """The consecutive steps `[first, end)`, all computed with the same micro-batch assignment."""

    first: int
    end: int
    generation: int
    # Identifies the assignment, which `SpanStore.owners` returns.
    owners_index: int
    # Sequence number of the record with the first step.
    first_seq: int
    # Sequence number of the record with the last step.
    last_seq: int
    # Rolling hashes of the last steps. Earlier ones were discarded or never reported.
    chains: array[int]
    # Number of failed members that the ring bypassed. Higher means later within a generation.
    bypassed_members: int = 0

    @property
    def ring_version(self) -> tuple[int, int]:
        """A key that orders spans by how recently their ring was formed."""
        return self.generation, self.bypassed_members

    def part(self, first: int, end: int) -> StepSpan:
        """Return a copy of this span that is restricted to the steps `[first, end)`.

        For example, the span `[0, 10)` with 3 hashes has those of the steps 7 to 9. Its part
        `[5, 9)` keeps the first two.
        """
        first_hashed_step = self.end - len(self.chains)
        chains = self.chains[max(first - first_hashed_step, 0) : max(end - first_hashed_step, 0)]
        return dataclasses.replace(self, first=first, end=end, chains=chains)


def can_compare_all_steps(old: StepSpan, new: StepSpan) -> bool:
    """Return whether the hashes and the record number of each overlapping step are known."""
    first = max(old.first, new.first)
    end = min(old.end, new.end)
    is_merged = old.first_seq != old.last_seq
    has_all_hashes = all(len(span.part(first, end).chains) >= end - first for span in (old, new))
    return has_all_hashes and not is_merged


def first_difference(old: StepSpan, new: StepSpan) -> int:
    """Return the first step at which two overlapping spans have different rolling hashes.

    If no hash differs, the result is the end of the steps that both reports cover.
    """
    first = max(old.first, new.first)
    end = min(old.end, new.end)
    old_hashes = old.part(first, end).chains
    new_hashes = new.part(first, end).chains
    comparable = min(len(old_hashes), len(new_hashes))
    # A span keeps the hashes of its last steps, so they are aligned at the end.
    for offset in range(-comparable, 0):
        if old_hashes[offset] != new_hashes[offset]:
            return end + offset
    return end


def merge_spans(
    spans: Iterable[StepSpan], protected_ranges: Sequence[tuple[int, int]]
) -> list[StepSpan]:
    """Merge consecutive spans with the same assignment, and keep only the last hash of each.

    A span that overlaps a protected range `[first, end)` stays unchanged.
    """

    def is_protected(span: StepSpan) -> bool:
        return any(first < span.end and span.first < end for first, end in protected_ranges)

    merged: list[StepSpan] = []
    for span in spans:
        if is_protected(span):
            merged.append(span)
        elif merged and not is_protected(merged[-1]) and _can_merge(merged[-1], span):
            merged[-1] = dataclasses.replace(
                merged[-1], end=span.end, last_seq=span.last_seq, chains=span.chains[-1:]
            )
        else:
            merged.append(dataclasses.replace(span, chains=span.chains[-1:]))
    return merged


def _can_merge(earlier: StepSpan, later: StepSpan) -> bool:
    # `bypassed_members` may differ. It only decides between overlapping reports, and an overlap
    # with a merged span makes the ledger rebuild those steps without merging.
    is_contiguous = earlier.end == later.first and earlier.generation == later.generation
    return is_contiguous and earlier.owners_index == later.owners_index
