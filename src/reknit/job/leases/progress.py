"""Summarizes the progress of leases for `reknit status`, the dashboard and the final summary."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from . import ranges
from .state import Leases


class LeaseProgress(Struct):
    """How many shards of a lease are completed, in progress, unassigned or failed."""

    lease: str
    shards: int
    done: int
    held: int
    free: int
    failed_shards: int
    workers: int
    late: int  # The completions that were ignored.


def progress_of(leases: Leases) -> list[LeaseProgress]:
    """Return the progress of each current lease."""
    return [
        LeaseProgress(
            lease=name,
            shards=lease.total_shards,
            done=ranges.size(lease.completed_shards),
            held=sum(ranges.size(assignment.shards) for assignment in lease.assignments),
            free=ranges.size(lease.returned_shards + lease.new_shards + lease.shards_to_retry),
            failed_shards=ranges.size(lease.failed_shards),
            workers=len(
                {assignment.holder for assignment in lease.assignments} | lease.requests.keys()
            ),
            late=lease.ignored_completions,
        )
        for name, lease in leases.current_leases.items()
    ]


def describe_resumed(before: Leases, now: Leases) -> str:
    """Describe the newly opened leases that an earlier run has partly completed, if any."""
    opened = [
        f"resuming lease {entry.lease}: an earlier run completed {entry.done:,} of "
        f"{entry.shards:,} shards"
        for entry in progress_of(now)
        if entry.done and entry.lease not in before.current_leases
        if not now.leases[entry.lease].refusals
    ]
    if opened:
        return f"{'; '.join(opened)}; to process all shards again, add --resume never"
    return ""


def short_summaries(progress: Sequence[LeaseProgress]) -> list[str]:
    """Return a short string such as ``name 3/10`` for each lease that has unfinished shards."""
    return [
        f"{entry.lease} {entry.done}/{entry.shards}"
        for entry in progress
        if entry.done < entry.shards
    ]


def summary_lines(progress: Sequence[LeaseProgress]) -> list[str]:
    """Return a line for each lease with its numbers of completed, held and failed shards."""
    lines = []
    for entry in progress:
        line = f"{entry.lease}: {entry.done:,} of {entry.shards:,} shards done"
        if entry.held:
            line += f", {entry.held:,} held by {entry.workers} workers"
        if entry.failed_shards:
            line += f", {entry.failed_shards:,} failed (see reknit shards show {entry.lease})"
        lines.append(line)
    return lines
