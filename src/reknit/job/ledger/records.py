"""Validates `shards.committed` events (*records*), in which workers report committed steps.

A *slot* is the index of a micro-batch within a step, and a *generation* numbers the membership
changes. A record states, for example: "In generation 2, the steps 10 to 19 were committed. Worker A
computed the slots 0 to 3, and worker B the slots 4 to 7." Its `chains` field holds the rolling hash
after each of those steps.
"""

from __future__ import annotations

import functools
from typing import NamedTuple

from reknit._utils.formatting import format_count
from reknit.events import Range, StepsCommitted
from reknit.job.sampling.sample_order import SampleSchedule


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

    Returns None if the ranges cover `[0, slots)` exactly once, in ascending order.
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
            f"{format_count(record.last - record.first + 1, 'step')}"
        )
    return coverage_fault(record.ranges, record.slots)
