"""Determines the world sizes at which a job can run, from its ranks' reports and failures.

* A *rejected* size is one at which the ranks have reported that they cannot run.
* A *temporary* rejection holds only for the current training state, such as the position of a
  data stream within its epoch.
* A *failed* size is one that is suspected of having caused a failure.
* A failed size is *persistent* if a failure was fatal, or if its failures have lasted for
  `retry_period`, which makes a temporary outage an unlikely cause.
* The *fallback* is the size to which the job returns, normally the last one that has trained.

For example, a job trains with 8 ranks, grows to 12 and crashes before its next step. Size 12 has
failed, so the job restarts with the fallback 8, and avoids 12 for `MIN_BACKOFF` seconds.

The job uses a failed size again as follows::

    the nodes allow   persistent   the size is usable
    another size      either       after the backoff (`SizeLimits.retry_at`)
    no other size     no           after a short pause (`Attempt.retry_pause`), as a last resort
    no other size     yes          after the backoff, during which the job waits for nodes

`record_end` updates the fallback after each attempt. If the attempt has failed, `blame_size` then
decides whether its size has failed. `select_next` applies the result to the next attempt.

All functions are pure. See docs/design/resizing.md.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping
from dataclasses import replace

import msgspec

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
from reknit.services.membership.attempts import Attempt, Attempts
from reknit.services.membership.state import LogState

from . import node_selection

# The minimum seconds for which the job avoids a failed size. A job without another size may wait
# for nodes meanwhile. This exceeds the default ``join_timeout``, so that this wait can time out
# before a retry of the failed size interrupts it.
MIN_BACKOFF = 900.0

_MAX_BACKOFF = 86_400.0
# The backoff is this multiple of the time since the first failure.
_BACKOFF_FACTOR = 3.0
# A script without `State` that has run collectives for longer is assumed to have trained.
_SETUP_SECONDS = 60.0
# The number of restarts without progress that SIGKILL may cause before the size is suspected.
_KILLS_BY_CHANCE = 3


class _Training(enum.Enum):
    """What an ended attempt has shown about the script at its world size."""

    # The script works at this size, which becomes the fallback.
    TRAINED = enum.auto()
    # A script that reports no steps has worked, but may still have been in its setup.
    UNCERTAIN = enum.auto()
    # The script has not trained, so a single failure suffices to suspect the size.
    UNTRAINED = enum.auto()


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
            attempt = replace(attempt, restored_step=event.step)
            attempts = replace(attempts, uses_state=True)
        case SizeLimited(generation=attempt.generation) if event.run == run:
            attempt = replace(
                attempt, announced_limit=event, limit_announcements=attempt.limit_announcements + 1
            )
        case JobScaled(is_manual=True):
            limits = sizes.without_failures(limits)
        case JobRestartRequested() if event.run == run:
            limits = sizes.without_failures(limits)
            # The job may be waiting for nodes because the ranks have rejected the available sizes.
            # The operator may have changed the script since, so let the ranks report them again.
            if attempts.awaiting:
                limits = msgspec.structs.replace(limits, reports=())

    if attempt is attempts.latest and limits is attempts.size_limits:
        return attempts
    return replace(attempts, latest=attempt, size_limits=limits)


def _after_report(attempt: Attempt, report: UsableSizesReported) -> Attempt:
    if report.usable is None or not report.excludes(len(attempt.members)):
        return attempt
    reason = sizes.describe_unusable(report.usable, len(attempt.members))
    return replace(attempt.explained_by(reason), rejection=reason)


def _has_script_failed(attempt: Attempt) -> bool:
    if attempt.lost or attempt.planned_stop_reason:
        return False
    return attempt.has_failed


def _classify(attempts: Attempts, attempt: Attempt) -> _Training:
    """Classify an ended attempt by its steps or, without `reknit.State`, by its working time."""
    is_rejected = attempt.rejection is not None
    if attempts.uses_state:
        if _has_stepped(attempt) and not is_rejected:
            return _Training.TRAINED
        return _Training.UNTRAINED

    if attempt.worked_seconds < MIN_WORK:
        return _Training.UNTRAINED
    has_failed_early = _has_script_failed(attempt) and attempt.worked_seconds < _SETUP_SECONDS
    if has_failed_early or is_rejected:
        return _Training.UNCERTAIN
    return _Training.TRAINED


def _has_stepped(attempt: Attempt) -> bool:
    """Return whether each exited rank passed the restored step and one gradient accumulation.

    Ranks on lost nodes report no steps. If all nodes were lost after the restore, the attempt is
    therefore assumed to have trained, as in `inherit`.
    """
    restored = attempt.restored_step
    if restored is None:
        return False
    return all(
        exit_.last_step > restored and not exit_.in_first_accumulation
        for exit_ in attempt.exits.values()
    )


def _with_saved_size(log_state: LogState) -> Attempts:
    """Make the size of the resumed checkpoint the first fallback, if the nodes allow it.

    For example, a job that saved with 8 ranks is requeued with 12, and can return to 8 if 12 fails.
    If it is requeued with only 4, it gets no fallback. Otherwise, a bug in the script would be
    blamed on size 4, and the job would wait for 8 ranks, time out and be requeued indefinitely.
    """
    attempts = log_state.attempts
    size = log_state.settings.resume_size
    if size is None or attempts.size_limits.fallback is not None:
        return attempts

    rank_counts = node_selection.rank_counts(log_state, sorted(log_state.healthy_nodes))
    nodes = node_selection.select_size(log_state, rank_counts, [size])
    if not nodes:
        return attempts
    limits = msgspec.structs.replace(attempts.size_limits, fallback=size)
    # Only `reknit.State` writes checkpoints, so the script uses it. `_classify` must then count
    # steps, and not mistake the collectives of a long setup for training.
    return replace(attempts, size_limits=limits, fallback_nodes=tuple(nodes), uses_state=True)


def record_end(log_state: LogState, attempt: Attempt) -> Attempts:
    """Make an ended attempt's size the fallback if the attempt has trained.

    While the job has no fallback, it suffices that the script has not failed.
    """
    attempts = _with_saved_size(log_state)
    if attempt.rejection is not None:
        return attempts
    is_first_fallback = attempts.size_limits.fallback is None and not _has_script_failed(attempt)
    if is_first_fallback or _classify(attempts, attempt) is _Training.TRAINED:
        return _with_fallback(attempts, attempt)
    return attempts


def inherit(attempts: Attempts, attempt: Attempt, world: WorldChanged) -> Attempts:
    """Adopt the limits of an attempt from an earlier event log.

    The attempt is assumed to have trained, unless the limits exclude its size.
    """
    limits = sizes.limits_after(attempts.size_limits, world, world.run)
    attempts = replace(attempts, size_limits=limits)
    if sizes.is_usable(limits, len(attempt.members)):
        return _with_fallback(attempts, attempt)
    return attempts


def _with_fallback(attempts: Attempts, attempt: Attempt) -> Attempts:
    """Make the size of an attempt the one to which the job returns."""
    size = len(attempt.members)
    failed = tuple(entry for entry in attempts.size_limits.failed if entry.size != size)
    limits = msgspec.structs.replace(attempts.size_limits, fallback=size, failed=failed)
    nodes = tuple(dict.fromkeys(member.node for member in attempt.members))
    return replace(attempts, size_limits=limits, fallback_nodes=nodes)


def blame_size(
    log_state: LogState, attempt: Attempt, failure: WorkerFailed, *, would_end_run: bool
) -> LogState | None:
    """Count a failure against the attempt's size, or return ``None`` if it has another cause.

    A size can be blamed only if no node was lost, and if the job has a different size to return to.
    In addition, one of these conditions must hold:

    * The size has already failed or been rejected.
    * The script has failed before it trained, or in the same way as in its previous failure.
    * A rank was killed after at least `_KILLS_BY_CHANCE` restarts without progress.
    * The failure would otherwise end the run.

    Even then, a size that may have trained is not blamed if the job would have to wait for nodes.

    `would_end_run` specifies whether the failure ends the run if this function returns ``None``.
    """
    attempts = log_state.attempts
    if attempt.lost or not _can_fall_back(attempts, attempt):
        return None
    training = _classify(attempts, attempt)
    # Before the run ends, the fallback is worth an attempt even without evidence against the size.
    if not would_end_run and not _is_size_suspect(attempts, attempt, failure, training):
        return None

    blamed = replace(log_state, attempts=_avoid_size(attempts, attempt, failure, log_state.clock))
    if training is _Training.UNTRAINED:
        return blamed
    # The ranks may have trained at this size, so the cause may be unrelated. Avoid it only if
    # the job need not wait for nodes: either the present nodes allow a different size, or a scale
    # request lets the service change the number of ranks on each node.
    is_scaled = log_state.scale_request.workers is not None
    if is_scaled or has_alternative(blamed, blamed.healthy_nodes, blamed.clock):
        return blamed
    return None


def _can_fall_back(attempts: Attempts, attempt: Attempt) -> bool:
    """Return whether the job has a usable fallback that differs from the attempt's size."""
    limits = sizes.without_temporary(attempts.size_limits)
    if limits.fallback is None or limits.fallback == len(attempt.members):
        return False
    return sizes.is_usable(limits, limits.fallback)


def _is_size_suspect(
    attempts: Attempts, attempt: Attempt, failure: WorkerFailed, training: _Training
) -> bool:
    """Return whether there is evidence that the attempt's world size has caused its failure."""
    limits = sizes.without_temporary(attempts.size_limits)
    if not sizes.is_usable(limits, len(attempt.members)):
        return True  # The size has already failed or been rejected.
    # A SIGKILL looks external, but may be an out-of-memory kill that the agent has not recognized.
    # The size is therefore suspected if the job keeps restarting without progress.
    if not failure.is_script_failure:
        return attempts.restarts_without_progress >= _KILLS_BY_CHANCE

    has_failed_before_training = training is _Training.UNTRAINED
    is_repeated = failure.signature == attempts.last_signature
    return has_failed_before_training or is_repeated


def _merge_failures(earlier: FailedSize, new: FailedSize, worked_seconds: float) -> FailedSize:
    """Add a new failure to the earlier ones at the same size.

    The result names a node only if every failure was attributed to that node. It is persistent if
    the new failure is, or if the failures have lasted longer than an outage is expected to.
    """
    common_node = new.node if new.node == earlier.node else None
    has_outlasted_outage = new.first_at - earlier.first_at >= retry_period(worked_seconds)
    return msgspec.structs.replace(
        new,
        node=common_node,
        count=earlier.count + new.count,
        first_at=earlier.first_at,
        is_persistent=new.is_persistent or has_outlasted_outage,
    )


def _backoff(failed: FailedSize, now: float) -> float:
    """Return the seconds for which the job avoids a size that has just failed.

    If the size fails again whenever its backoff has expired, the timeline is::

        Failure at   Backoff
               0 s      900 s (the minimum)
             900 s    2,700 s
           3,600 s   10,800 s
    """
    return min(max(_BACKOFF_FACTOR * (now - failed.first_at), MIN_BACKOFF), _MAX_BACKOFF)


def _avoid_size(
    attempts: Attempts, attempt: Attempt, failure: WorkerFailed, now: float
) -> Attempts:
    """Make the job avoid the size of a failed attempt. ``now`` is on the broker's clock."""
    size = len(attempt.members)
    failed = {entry.size: entry for entry in attempts.size_limits.failed}
    node = None if failure.unattributed else attempt.members[failure.rank].node
    entry = FailedSize(
        size, failure.error, node, count=1, first_at=now, is_persistent=failure.fatal
    )
    if earlier := failed.get(size):
        entry = _merge_failures(earlier, entry, attempts.worked_seconds)
    failed[size] = entry

    # A temporary rejection keeps the job at the size with which it is reading a data stream. That
    # size is now avoided, so such a rejection must not prevent the return to the fallback.
    limits = sizes.without_temporary(attempts.size_limits)
    # All sizes share one backoff. With separate ones, size A could become usable again while size B
    # is being tried, and the job would alternate between them forever.
    retry_at = now + _backoff(entry, now)
    limits = msgspec.structs.replace(limits, failed=tuple(failed.values()), retry_at=retry_at)

    # This shorter pause applies only if the nodes allow no other size, so that this one is retried.
    pause = retry_pause(entry.count, attempts.worked_seconds)
    attempt = replace(attempt, has_failed_size=True, retry_pause=pause)
    return replace(attempts, latest=attempt, size_limits=limits)


def select_next(
    log_state: LogState, ready: Iterable[str], live: Iterable[str], broker_time: float
) -> dict[str, int]:
    """Return the ready nodes for the next attempt.

    `ready` nodes can start ranks now, whereas `live` also includes nodes that are not ready yet.
    During its backoff, a failed size is retried only if the live nodes allow no other size.
    """
    limits = sizes.in_effect(log_state.attempts.size_limits, broker_time)
    rank_counts = node_selection.rank_counts(log_state, ready)
    if not has_alternative(log_state, live, broker_time):
        return node_selection.select(log_state, rank_counts, node_selection.last_resort(limits))
    if selected := _select_fallback(log_state, rank_counts, limits):
        return selected
    return node_selection.select(log_state, rank_counts, limits)


def _select_fallback(
    log_state: LogState, rank_counts: Mapping[str, int], limits: SizeLimits
) -> dict[str, int]:
    """Return the nodes for the fallback size, if the latest attempt's size was blamed."""
    previous = log_state.attempts.latest
    if previous is None or not previous.has_failed_size:
        return {}
    if limits.fallback is None or not limits.failed:
        return {}
    return node_selection.select_size(log_state, rank_counts, [limits.fallback])


def has_alternative(log_state: LogState, nodes: Iterable[str], broker_time: float) -> bool:
    """Return whether some of these nodes give a usable size at which the ranks have not failed."""
    limits = sizes.in_effect(log_state.attempts.size_limits, broker_time)
    rank_counts = node_selection.rank_counts(log_state, sorted(nodes))
    return bool(node_selection.select(log_state, rank_counts, limits))


def failure_event(log_state: LogState) -> JobFinished | None:
    """Return the event that ends a run whose ranks reject every size that ``--nnodes`` permits."""
    attempt = log_state.attempts.latest
    if attempt is None or attempt.rejection is None:
        return None
    if node_selection.could_ever_run(log_state):
        return None
    target_size = sum(log_state.targets.values())
    if log_state.targets and sizes.is_usable(log_state.attempts.size_limits, target_size):
        return None  # The agents are changing their numbers of ranks.

    advice = (
        f"--nnodes {log_state.settings.nnodes} allows no usable size, so change --nnodes or "
        "--nproc-per-node"
    )
    return JobFinished(run=log_state.run, outcome="failed", reason=f"{attempt.rejection}; {advice}")
