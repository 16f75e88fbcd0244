"""Learns at which world sizes a job in restart mode can run, from its ranks' reports and from their failures.

All functions are pure. See docs/design/resizing.md.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping

import msgspec

from reknit._utils.formatting import format_count
from reknit.events import (
    Event,
    FailedSize,
    JobFinished,
    JobRestartRequested,
    JobScaled,
    MilestoneReached,
    SizeLimited,
    SizeLimits,
    UsableSizesReported,
    WorkerFailed,
    WorldChanged,
)
from reknit.job.run import sizes
from reknit.job.run.retries import MIN_WORK, retry_pause, retry_period
from reknit.services.membership.admission import target_worker_counts
from reknit.services.membership.state import Attempt, Attempts, LogState

from . import node_selection

MIN_BACKOFF = 900.0
"""Seconds for which the job avoids a failed size.

This exceeds the default ``join_timeout``, so that a wait can end.
"""
_MAX_BACKOFF = 86_400.0
_BACKOFF_FACTOR = 3.0  # The backoff is this multiple of the time since the first failure.
# A script without `State` that has run collectives for longer is assumed to have trained.
_SETUP_SECONDS = 60.0
# The number of restarts without progress that SIGKILL may cause before the size is suspected.
_KILLS_BY_CHANCE = 3


def apply(attempts: Attempts, event: Event, run: str) -> Attempts:
    """Apply one event. Return the same object if the event has no effect."""
    attempt = attempts.latest
    if attempt is None:
        return attempts
    limits = sizes.limits_after(attempts.size_limits, event, run)
    match event:
        case UsableSizesReported(generation=attempt.generation) if event.run == run:
            attempt = _after_report(attempt, event)
        case MilestoneReached(generation=attempt.generation, milestone="restore") if (
            event.run == run
        ):
            attempt = dataclasses.replace(attempt, restored_step=event.step)
            attempts = dataclasses.replace(attempts, uses_state=True)
        case SizeLimited(generation=attempt.generation) if event.run == run:
            attempt = dataclasses.replace(
                attempt, limited=event, limit_announcements=attempt.limit_announcements + 1
            )
        case JobScaled(alert=""):
            limits = sizes.without_failures(limits)
        case JobRestartRequested() if event.run == run:
            limits = sizes.without_failures(limits)
            # Only an attempt can show whether the operator has removed the restriction.
            if attempts.awaiting:
                limits = msgspec.structs.replace(limits, reports=())
    if attempt is attempts.latest and limits is attempts.size_limits:
        return attempts
    return dataclasses.replace(attempts, latest=attempt, size_limits=limits)


def _after_report(attempt: Attempt, report: UsableSizesReported) -> Attempt:
    if report.usable is None or not report.excludes(len(attempt.members)):
        return attempt
    reason = sizes.describe_unusable(report.usable, len(attempt.members))
    attempt = dataclasses.replace(attempt, rejection=reason)
    # The report does not explain the loss of a node.
    return (
        attempt
        if attempt.failure is not None or attempt.lost
        else dataclasses.replace(attempt, planned=reason)
    )


def _has_script_failed(attempt: Attempt) -> bool:
    return attempt.has_failed and not attempt.lost and not attempt.planned


def _has_trained(attempts: Attempts, attempt: Attempt) -> bool:
    if not attempts.uses_state:
        return attempt.worked_seconds >= (
            _SETUP_SECONDS if _has_script_failed(attempt) else MIN_WORK
        )
    restored = attempt.restored_step
    if restored is None:
        return False
    return all(
        exit_.last_step > restored and not exit_.in_first_accumulation
        for exit_ in attempt.exits.values()
    )


def _present_nodes(log_state: LogState) -> list[str]:
    staying = {
        name for name, node in log_state.nodes.items() if not node.left and not node.draining
    }
    return sorted(staying - log_state.attempts.dead_agents - log_state.attempts.unhealthy)


def _with_saved_size(log_state: LogState) -> Attempts:
    """Make the size of the resumed checkpoint the first fallback, if the nodes allow it.

    The job never waits for that size, because a broken script would then time out and be requeued
    without an end.
    """
    assert log_state.spec is not None
    attempts = log_state.attempts
    size = log_state.spec.resume_size
    if size is None or attempts.size_limits.fallback is not None:
        return attempts
    counts = node_selection.rank_counts(log_state, _present_nodes(log_state))
    nodes = node_selection.select_size(log_state, counts, [size])
    if not nodes:
        return attempts
    limits = msgspec.structs.replace(attempts.size_limits, fallback=size)
    # Only `State` writes checkpoints, so the duration of a long setup must not count as training.
    return dataclasses.replace(
        attempts, size_limits=limits, fallback_nodes=tuple(nodes), uses_state=True
    )


def record_end(log_state: LogState, attempt: Attempt) -> Attempts:
    """Make the size of an attempt that has ended the fallback if it has trained, or is the first that did not fail."""
    attempts = _with_saved_size(log_state)
    is_first = attempts.size_limits.fallback is None and not _has_script_failed(attempt)
    if attempt.rejection is None and (is_first or _has_trained(attempts, attempt)):
        return _with_fallback(attempts, attempt)
    return attempts


def inherit(attempts: Attempts, attempt: Attempt, world: WorldChanged) -> Attempts:
    """Adopt the limits of an attempt from an earlier event log, and assume that it has trained unless they deny it."""
    limits = sizes.limits_after(attempts.size_limits, world, world.run)
    attempts = dataclasses.replace(attempts, size_limits=limits)
    return (
        _with_fallback(attempts, attempt)
        if sizes.is_usable(limits, len(attempt.members))
        else attempts
    )


def _with_fallback(attempts: Attempts, attempt: Attempt) -> Attempts:
    """Make the size of an attempt the one to which the job returns."""
    size = len(attempt.members)
    failed = tuple(one for one in attempts.size_limits.failed if one.size != size)
    limits = msgspec.structs.replace(attempts.size_limits, fallback=size, failed=failed)
    nodes = tuple(dict.fromkeys(member.node for member in attempt.members))
    return dataclasses.replace(attempts, size_limits=limits, fallback_nodes=nodes)


def blame_size(
    log_state: LogState, attempt: Attempt, failure: WorkerFailed, *, would_end_run: bool
) -> LogState | None:
    """Count a failure against the attempt's world size, or return None if it counts against the script or a node."""
    attempts = log_state.attempts
    if not _may_have_caused(attempts, attempt, failure, would_end_run=would_end_run):
        return None
    blamed = dataclasses.replace(
        log_state, attempts=_record_failure(attempts, attempt, failure, log_state.clock)
    )
    # Uncertain evidence justifies an attempt at another size, but not a wait for nodes.
    can_resize = log_state.scaled is not None or has_alternative(
        blamed, _present_nodes(blamed), blamed.clock
    )
    return blamed if can_resize or not _may_have_trained(attempts, attempt) else None


def _may_have_trained(attempts: Attempts, attempt: Attempt) -> bool:
    return not attempts.uses_state and attempt.worked_seconds >= MIN_WORK


def _may_have_caused(
    attempts: Attempts, attempt: Attempt, failure: WorkerFailed, *, would_end_run: bool
) -> bool:
    limits = sizes.without_temporary(attempts.size_limits)
    size = len(attempt.members)
    if (
        limits.fallback is None
        or limits.fallback == size
        or not sizes.is_usable(limits, limits.fallback)
    ):
        return False
    if attempt.lost:
        return False
    if would_end_run or not sizes.is_usable(limits, size):
        return True
    # The agent cannot always recognize that a rank was killed for its memory.
    if not failure.signature:
        return attempts.restarts_without_progress >= _KILLS_BY_CHANCE
    return not _may_have_trained(attempts, attempt) or failure.signature == attempts.last_signature


def _record_failure(
    attempts: Attempts, attempt: Attempt, failure: WorkerFailed, now: float
) -> Attempts:
    """Make the job avoid the size of a failed attempt. ``now`` is on the broker's clock."""
    size = len(attempt.members)
    failed = {one.size: one for one in attempts.size_limits.failed}
    earlier = failed.get(size)
    count = 1 if earlier is None else earlier.count + 1
    first_at = now if earlier is None else earlier.first_at
    outlasts_outage = count > 1 and now - first_at >= retry_period(attempts.worked_seconds)
    node = None if failure.unattributed else attempt.members[failure.rank].node
    if earlier is not None and earlier.node != node:
        node = None
    failed[size] = FailedSize(
        size, failure.error, node, count, first_at, failure.fatal or outlasts_outage
    )
    backoff = min(max(_BACKOFF_FACTOR * (now - first_at), MIN_BACKOFF), _MAX_BACKOFF)
    # The attempt has not trained, so the position of a stream does not tie the job to this size.
    limits = sizes.without_temporary(attempts.size_limits)
    # All sizes share the backoff. Otherwise, the first could expire before the last has failed,
    # without an end.
    limits = msgspec.structs.replace(limits, failed=tuple(failed.values()), retry_at=now + backoff)
    pause = retry_pause(count, attempts.worked_seconds)
    attempt = dataclasses.replace(attempt, has_failed_size=True, retry_pause=pause)
    return dataclasses.replace(attempts, latest=attempt, size_limits=limits)


def select_next(
    log_state: LogState, ready: Iterable[str], live: Iterable[str], broker_time: float
) -> dict[str, int]:
    """Return the ready nodes for the next attempt.

    A failed size is retried only if the live nodes allow no other.
    """
    limits = sizes.in_effect(log_state.attempts.size_limits, broker_time)
    counts = node_selection.rank_counts(log_state, ready)
    if not has_alternative(log_state, live, broker_time):
        return node_selection.select(log_state, counts, node_selection.last_resort(limits))
    previous = log_state.attempts.latest
    selected: dict[str, int] = {}
    if (
        previous is not None
        and previous.has_failed_size
        and limits.failed
        and limits.fallback is not None
    ):
        selected = node_selection.select_size(log_state, counts, [limits.fallback])
    return selected or node_selection.select(log_state, counts, limits)


def has_alternative(log_state: LogState, nodes: Iterable[str], broker_time: float) -> bool:
    """Return whether some of these nodes give a usable size at which the ranks have not failed."""
    limits = sizes.in_effect(log_state.attempts.size_limits, broker_time)
    return bool(
        node_selection.select(
            log_state, node_selection.rank_counts(log_state, sorted(nodes)), limits
        )
    )


def failed_end(log_state: LogState) -> JobFinished | None:
    """Return the event that ends a run whose ranks reject every size that ``--nnodes`` permits."""
    assert log_state.spec is not None
    attempt = log_state.attempts.latest
    if attempt is None or attempt.rejection is None or node_selection.could_ever_run(log_state):
        return None
    if log_state.targets and sizes.is_usable(
        log_state.attempts.size_limits, sum(log_state.targets.values())
    ):
        return None  # The agents are changing their numbers of ranks.
    advice = (
        f"--nnodes {log_state.spec.nnodes} allows no usable size, so change --nnodes or "
        "--nproc-per-node"
    )
    return JobFinished(run=log_state.run, outcome="failed", reason=f"{attempt.rejection}; {advice}")


def announce_limit(
    log_state: LogState,
    attempt: Attempt,
    counts: Mapping[str, int],
    limits: SizeLimits,
    *,
    may_grow: bool,
) -> SizeLimited | None:
    """Return the event that explains why a running job keeps its size, unless it has been published.

    Args:
        log_state: The state of the job.
        attempt: The running attempt.
        counts: The number of ranks of each node that is running or waiting.
        limits: The limits that are in effect.
        may_grow: Whether a restart for further nodes would pay now.
    """
    size = len(attempt.members)
    lasting = sizes.without_temporary(limits)
    reason = None
    is_deferred = False
    if log_state.scaled is not None:
        is_rounded = size != log_state.scaled and size == sum(log_state.targets.values())
        if is_rounded and (cause := sizes.reason_against(limits, log_state.scaled)):
            reason = f"running {format_count(size, 'rank')} instead of {log_state.scaled}: {cause}"
        is_deferred = target_worker_counts(log_state, lift_temporary=True) != log_state.targets
    elif spares := counts.keys() - attempt.nodes:
        is_largest = sum(node_selection.select(log_state, counts, limits).values()) <= size
        if is_largest and (cause := node_selection.reason_against(log_state, counts, limits)):
            reason = f"keeping {format_count(len(spares), 'spare node')}: {cause}"
            is_deferred = (
                may_grow and sum(node_selection.select(log_state, counts, lasting).values()) > size
            )
    announced = attempt.limited or SizeLimited(log_state.run, attempt.generation, None)
    limited = SizeLimited(log_state.run, attempt.generation, reason, is_deferred)
    return None if limited == announced else limited
