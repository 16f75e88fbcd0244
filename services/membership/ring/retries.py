"""Applies the retry policy to the failures of a script in ring mode.

Workers fail and restart individually, so an outage of the data source causes one failure per
worker. This module groups those failures into *attempts*, each of which counts as one restart.
Consecutive attempts without progress form a *series*, which determines the pause between them. No
new ring starts during that pause.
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

    For example, with the workers a and b::

        a fails in step 7                  The first attempt of a series.
        b fails in step 7                  The same attempt, because b has not failed in it yet.
        a fails again during the pause     Still the same attempt.
        a fails again after the pause      The second attempt of the series.
        a fails in step 9                  Progress, so a new series starts.

    A failure in step 8 would not prove progress: a script can raise after its micro-batch loop, so
    step 7 may have been committed despite the failure.
    """
    attempt = log_state.ring_attempt
    # `failure.step` is the worker's zero-based step, which equals the number of earlier steps.
    # `failure.committed` is the number of steps in the event log. Either can lag behind.
    completed_steps = max(failure.step, failure.committed)
    if attempt is None or _has_progressed(attempt, completed_steps):
        progress_threshold = max(completed_steps, failure.step + 1)
        return _failed_attempt(log_state, failure, FailureSeries(failure.at), progress_threshold)

    failed_incarnation = attempt.workers.get(failure.worker)
    has_failed_before = failed_incarnation not in (None, failure.incarnation)
    is_pause_over = next_attempt_at(log_state, failure.at) is None
    if has_failed_before and is_pause_over:
        return _failed_attempt(log_state, failure, attempt.series, attempt.step)
    return dataclasses.replace(
        attempt, workers=put(attempt.workers, failure.worker, failure.incarnation)
    )


def _has_progressed(attempt: RingAttempt, completed_steps: int) -> bool:
    """Return whether the run has exceeded the progress threshold, which is `attempt.step`."""
    return completed_steps > attempt.step


def _failed_attempt(
    log_state: LogState, failure: Failure, series: FailureSeries, progress_threshold: int
) -> RingAttempt:
    # The series records no nodes, because ring mode counts their failures in `quarantine`.
    series = series.with_failure(frozenset())
    is_last_restart = log_state.restarts + 1 == log_state.settings.max_restarts
    pause = series.next_pause(failure.at, log_state.worked_seconds, is_last_restart=is_last_restart)
    return RingAttempt(
        series=series,
        step=progress_threshold,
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
    if _has_progressed(attempt, log_state.committed):
        return None

    end = attempt.failed_at + attempt.pause
    # An earlier time means that the broker's clock was set back.
    if attempt.failed_at - CLOCK_TOLERANCE <= broker_time < end:
        return end
    return None


def is_exhausted(log_state: LogState) -> bool:
    """Return whether a job without ``--max-restarts`` has retried a failure for long enough.

    The launcher sets `stop_on_repeat` exactly if that option was not given.
    """
    attempt = log_state.ring_attempt
    if attempt is None or not log_state.settings.stop_on_repeat:
        return False
    # Ring mode does not compare errors. Any failure without progress counts as a repetition.
    return attempt.series.is_exhausted(attempt.failed_at, log_state.worked_seconds, repeated=True)
