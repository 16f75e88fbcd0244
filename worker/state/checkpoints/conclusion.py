"""Concludes a checkpoint: the ranks exchange their errors once none of them is writing it.

Rank 0 commits in the background after each writer has stored a *report* that lists its files. The
ranks therefore learn of a failed commit only when they conclude the next checkpoint. A *final*
checkpoint, which ends a training, is not cancelled after a write error.
"""

from __future__ import annotations

from reknit.worker.state.group import Group

from .committer import Committer
from .pending import PendingCheckpoint, SaveOutcome
from .rank_queue import RankQueue
from .stall_watch import StallWatch


def conclude_oldest(
    group: Group, queue: RankQueue, committer: Committer, stalls: StallWatch
) -> None:
    """Dequeue the oldest checkpoint, and act on the errors of all ranks. This is collective."""
    previous = queue.last_concluded
    pending = queue.conclude_oldest()
    stalls.checkpoint_concluded()

    # One all-reduce carries the outcomes of both checkpoints.
    has_write_failed, has_previous_commit_failed = group.maximum(
        [pending.last_error is not None, _has_commit_failed(group, previous)]
    )
    if previous is not None and has_previous_commit_failed:
        # The checkpoint service would remove its files only after a later commit.
        committer.discard(previous)
    if has_write_failed:
        _conclude_failed(group, queue, committer, pending)
    else:
        _conclude_written(queue, committer, pending)


def _has_commit_failed(group: Group, concluded: PendingCheckpoint | None) -> bool:
    """Return whether this rank knows of a failed commit, which only rank 0 can."""
    if concluded is None or group.rank != 0:
        return False
    return concluded.outcome is SaveOutcome.NO_KNOWN_COMMIT


def _conclude_written(queue: RankQueue, committer: Committer, pending: PendingCheckpoint) -> None:
    """Let the commit proceed with the existing reports. Only a final one may be retried."""
    if not queue.is_final(pending):
        committer.stop_retrying(pending)
    committer.expect_no_more_reports(pending)


def _conclude_failed(
    group: Group, queue: RankQueue, committer: Committer, pending: PendingCheckpoint
) -> None:
    """Share a rank's error in a collective, and cancel the checkpoint unless it is final."""
    error = group.first(pending.last_error, str)
    if not pending.is_committed:  # A retry may have succeeded.
        committer.fail(pending, error)
    if not queue.is_final(pending):
        committer.cancel(pending)
