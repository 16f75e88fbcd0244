"""Applies the retry policy to the failures of a script in ring mode.

Workers fail and restart individually, so an outage of the data source causes one failure per
worker. This module groups those failures into attempts. Only an attempt counts as a restart, and no
new ring starts before the next one is due.
"""

from __future__ import annotations

import dataclasses

from reknit.services.membership.failure_series import FailureSeries
from reknit.services.membership.participants import Failure, key_of
from reknit.services.membership.quarantine import CLOCK_TOLERANCE
from reknit.services.membership.state import LogState, RingAttempt
from reknit.services.membership.state_updates import put


def with_failure(log_state: LogState, failure: Failure) -> RingAttempt:
    """Return the latest attempt after a failure of the script.

    A failure beyond the step of the latest attempt follows progress, and starts a new series. If a
    worker that has already failed in that attempt fails again after its restart and the pause, this
    is the next attempt of the same series. Any other failure belongs to the latest attempt.

    Steps are numbered from 0, so the index of a step equals the number of steps before it.
    `attempt.step` is the number of steps that the run must exceed to have made progress. After a
    failure in step 7, it is 8: a failure in step 7 or 8 continues the series, and one in step 9
    starts a new series.
    """
    attempt = log_state.ring_attempt
    completed_steps = max(failure.step, failure.committed)
    if attempt is None or completed_steps > attempt.step:
        # The failing step may itself be committed, because a script can raise after its micro-batch
        # loop.
        reached = max(failure.step + 1, failure.committed)
        return _failed_attempt(log_state, failure, FailureSeries(failure.at), reached)

    failed_incarnation = attempt.workers.get(failure.worker)
    has_failed_before = failed_incarnation not in (None, failure.incarnation)
    if has_failed_before and next_attempt_at(log_state, failure.at) is None:
        return _failed_attempt(log_state, failure, attempt.series, attempt.step)
    return dataclasses.replace(
        attempt, workers=put(attempt.workers, failure.worker, failure.incarnation)
    )


def _failed_attempt(
    log_state: LogState, failure: Failure, series: FailureSeries, step: int
) -> RingAttempt:
    # The series records no nodes, because ring mode counts their failures in `quarantine`.
    series = series.with_failure(frozenset())
    is_last_restart = log_state.restarts + 1 == log_state.settings.max_restarts
    pause = series.next_pause(failure.at, log_state.worked_seconds, is_last_restart=is_last_restart)
    return RingAttempt(
        series=series,
        step=step,
        failed_at=failure.at,
        pause=pause,
        counted_process=key_of(failure),
        workers={failure.worker: failure.incarnation},
    )


def next_attempt_at(log_state: LogState, broker_time: float) -> float | None:
    """Return the broker time before which no new ring starts, or ``None`` if it may start now."""
    attempt = log_state.ring_attempt
    if attempt is None or not attempt.pause:
        return None
    if log_state.committed > attempt.step:
        return None

    end = attempt.failed_at + attempt.pause
    # An earlier time means that the broker's clock was set back.
    if attempt.failed_at - CLOCK_TOLERANCE <= broker_time < end:
        return end
    return None


def is_exhausted(log_state: LogState) -> bool:
    """Return whether a job without ``--max-restarts`` has retried a failure for long enough."""
    attempt = log_state.ring_attempt
    if attempt is None or not log_state.settings.stop_on_repeat:
        return False
    # Ring mode does not compare errors. Any failure without progress counts as a repetition.
    return attempt.series.is_exhausted(attempt.failed_at, log_state.worked_seconds, repeated=True)
