"""Counts and describes a job's active and spare workers, which are always reported separately."""

from __future__ import annotations

from collections.abc import Sequence

from reknit._utils.formatting import format_count
from reknit.events import Member

ADD_WORKERS_HINT = (
    "start workers on running nodes with `reknit scale N`, or start another node with `reknit run`"
)
"""The suggestion that is shown when a job is waiting for workers."""


def count_spares(members: Sequence[Member], slots: int) -> int:
    """Return the number of designated spares, or of workers without a slot if that is higher."""
    spares = sum(member.role == "spare" for member in members)
    return max(spares, len(members) - slots) if slots else spares


def describe_group_size(members: Sequence[Member], slots: int) -> str:
    """Describe the size of a worker group, such as `1 worker` or `2 workers and 1 spare`."""
    spares = count_spares(members, slots)
    return format_worker_counts(len(members) - spares, spares)


def format_worker_counts(active: int, spares: int = 0) -> str:
    """Format the numbers of active and spare workers, such as `2 workers and 1 spare`."""
    workers = format_count(active, "worker")
    if spares:
        return f"{workers} and {format_count(spares, 'spare')}"
    return workers
