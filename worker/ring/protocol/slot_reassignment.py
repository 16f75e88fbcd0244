"""Reassigns the micro-batches (*slots*) of workers that have dropped out of a step."""

from __future__ import annotations

import collections
import itertools
from collections.abc import Collection, Mapping, Sequence

from reknit.events import Range
from reknit.job.sampling import micro_batch_assignment
from reknit.worker.ring.collective.step_agreement import (
    nonempty_ranges,
)


def reassign_slots(
    previous: Sequence[Range],
    ring: Sequence[str],
    current: Collection[str],
    slots: int,
    idle: Sequence[str] = (),
) -> tuple[tuple[Range, ...], int]:
    """Assign the micro-batch slots of failed workers to their ring neighbors.

    Other workers keep their slots.

    If idle members are located between the owners on both sides of a gap, they take the gap.
    Otherwise the owner before the gap takes its first half, and the owner after it takes the second
    half. If the ring was reordered, all slots are split evenly among the surviving owners.

    Args:
        previous: The previous assignment, in slot order.
        ring: The members of the new ring, in ring order.
        current: The members that are up to date.
        idle: The up-to-date members that have no slots and may take some.

    Returns:
        The new assignment, and the number of slots that have changed owners.
    """
    candidates = [worker for worker in ring if worker in current]
    survivors = [owner for owner in nonempty_ranges(previous) if owner.worker in candidates]
    if not survivors:
        return nonempty_ranges(micro_batch_assignment.split(slots, candidates)), slots

    ranks = {worker: rank for rank, worker in enumerate(ring)}
    in_slot_order = [owner.worker for owner in survivors]
    in_ring_order = sorted(in_slot_order, key=lambda worker: ranks[worker])
    if in_slot_order == in_ring_order:
        owners = _fill_gaps(survivors, idle, ranks, slots)
    else:
        owners = nonempty_ranges(micro_batch_assignment.split(slots, in_ring_order))
    moved = _assigned_slots(owners) - _assigned_slots(survivors)
    return owners, len(moved)


def _assigned_slots(owners: Sequence[Range]) -> set[tuple[str, int]]:
    return {(owner.worker, slot) for owner in owners for slot in range(owner.first, owner.end)}


def _fill_gaps(
    survivors: Sequence[Range], idle: Sequence[str], ranks: Mapping[str, int], slots: int
) -> tuple[Range, ...]:
    """Divide each gap between the survivors' ranges among its idle members, or its neighbors."""
    counts = collections.Counter({owner.worker: owner.end - owner.first for owner in survivors})
    for left, right in itertools.pairwise([None, *survivors, None]):
        gap_start = 0
        gap_end = slots
        takers = list(idle)
        if left is not None:
            gap_start = left.end
            takers = [worker for worker in takers if ranks[worker] > ranks[left.worker]]
        if right is not None:
            gap_end = right.first
            takers = [worker for worker in takers if ranks[worker] < ranks[right.worker]]
        if gap_start >= gap_end:
            continue

        if not takers:
            takers = [neighbor.worker for neighbor in (left, right) if neighbor is not None]
        for share in micro_batch_assignment.split(gap_end - gap_start, takers):
            counts[share.worker] += share.end - share.first

    owners = []
    first = 0
    for worker in ranks:
        owners.append(Range(worker=worker, first=first, end=first + counts[worker]))
        first += counts[worker]
    return nonempty_ranges(owners)
