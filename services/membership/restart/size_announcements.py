"""Explains why a job in restart mode keeps spare nodes, or differs from its requested size.

Ranks can reject a size *temporarily*, for example while they read a data stream. A resize is
*deferred* if only such a rejection prevents it. The agents forward that flag to the ranks.

All functions are pure. `world_sizes` describes the limits on a job's size.
"""

from __future__ import annotations

from collections.abc import Mapping

from reknit._utils.formatting import format_count
from reknit.events import (
    SizeLimited,
    SizeLimits,
)
from reknit.job.run import sizes
from reknit.services.membership.attempts import Attempt
from reknit.services.membership.state import LogState
from reknit.services.membership.targets import target_worker_counts

from . import node_selection


def announce_limit(
    log_state: LogState,
    attempt: Attempt,
    rank_counts: Mapping[str, int],
    limits: SizeLimits,
    *,
    may_grow: bool,
) -> SizeLimited | None:
    """Return the event that explains why a running job keeps its size, unless it was published.

    An event with `reason=None` withdraws the previous explanation.

    Args:
        log_state: The state of the job.
        attempt: The running attempt.
        rank_counts: The number of ranks of each node that is running or waiting.
        limits: The limits that are in effect.
        may_grow: Whether the job may restart for further nodes now, apart from `limits`.
    """
    size = len(attempt.members)
    if log_state.scale_request.workers is not None:
        reason = _describe_rounding(log_state, size, log_state.scale_request.workers, limits)
        is_deferred = _is_scaling_deferred(log_state)
    else:
        reason = _describe_spares(log_state, attempt, rank_counts, limits)
        is_deferred = False
        if reason is not None and may_grow:
            is_deferred = _is_growth_deferred(log_state, size, rank_counts, limits)

    announced = attempt.announced_limit
    if announced is None:
        announced = SizeLimited(log_state.run, attempt.generation, reason=None)
    limited = SizeLimited(log_state.run, attempt.generation, reason, is_deferred)
    return None if limited == announced else limited


def _is_scaling_deferred(log_state: LogState) -> bool:
    """Return whether the nodes would get other targets without the temporary rejections."""
    return target_worker_counts(log_state, lift_temporary=True) != log_state.targets


def _is_growth_deferred(
    log_state: LogState, size: int, rank_counts: Mapping[str, int], limits: SizeLimits
) -> bool:
    """Return whether the job could grow beyond `size` without the temporary rejections."""
    return _largest_size(log_state, rank_counts, sizes.without_temporary(limits)) > size


def _describe_rounding(
    log_state: LogState, size: int, requested: int, limits: SizeLimits
) -> str | None:
    """Explain why the job has settled on a size other than the requested one, if it has."""
    if size == requested or size != sum(log_state.targets.values()):
        return None
    if cause := sizes.reason_against(limits, requested):
        return f"running {format_count(size, 'rank')} instead of {requested}: {cause}"
    return None


def _describe_spares(
    log_state: LogState, attempt: Attempt, rank_counts: Mapping[str, int], limits: SizeLimits
) -> str | None:
    """Explain why the job cannot use its waiting nodes, if a limit prevents that."""
    spares = rank_counts.keys() - attempt.nodes
    if not spares or _largest_size(log_state, rank_counts, limits) > len(attempt.members):
        return None
    if cause := node_selection.reason_against(log_state, rank_counts, limits):
        return f"keeping {format_count(len(spares), 'spare node')}: {cause}"
    return None


def _largest_size(log_state: LogState, rank_counts: Mapping[str, int], limits: SizeLimits) -> int:
    return sum(node_selection.select(log_state, rank_counts, limits).values())
