"""Decides whether a failed attempt is retried, quarantines a node, or ends the run.

An *attempt* is one launch of all ranks. The *series* consists of the script's failures since the
job last made progress. `event_handlers` records any progress before it calls `handle_failure`.
Progress resets `series`, `last_signature` and `restarts_without_progress`.

A failure ends the run of a script that is not known to resume. Otherwise, there are two policies:

* With `--max-restarts`, `stop_on_repeat` is false, and `max_restarts` limits the total `restarts`,
  as in torchrun.
* Without that option, `stop_on_repeat` is true, and `max_restarts` limits
  `restarts_without_progress`. The run also ends when the series outlasts the *retry period*, which
  grows with the time that the run has trained (see `FailureSeries`).

Suppose that under the second policy, three attempts raise the same exception without progress, and
that the job can run without node a:

1. A rank on node a fails. The ranks restart immediately.
2. A rank on node a fails again. The node may be faulty, so it is quarantined, and the ranks restart
   without it after a pause.
3. A rank on node b fails, so the script is at fault. The run ends if its retry period has expired.
"""

from __future__ import annotations

import enum
from dataclasses import replace

from reknit._utils.formatting import format_count
from reknit.events import WorkerFailed
from reknit.job.run.retries import NOT_KNOWN_TO_RESUME
from reknit.services.membership import quarantine
from reknit.services.membership.attempts import Attempt, Attempts, FatalFailure
from reknit.services.membership.failure_series import FailureSeries
from reknit.services.membership.state import LogState

from . import node_selection, world_sizes
from .progress import steps_reached

_RESTART_IS_USELESS = "a restart would not help"


class _Blame(enum.Enum):
    """What the repetition of a failure indicates about its cause."""

    UNKNOWN = enum.auto()  # The failure is external, or differs from the previous failure.
    NODE = enum.auto()  # It has repeated on a single node, which the job can run without.
    SCRIPT = enum.auto()  # It has repeated, and a quarantine is impossible or would not help.


def handle_failure(log_state: LogState, attempt: Attempt, failure: WorkerFailed) -> LogState:
    """Count an ended attempt's failure against its new world size, or else against the job.

    For example, a job that runs out of memory right after a resize returns to its previous size,
    and does not use up a restart. `blame_size` must know whether the run would otherwise end, so
    the ordinary result is computed first, and is discarded if the size is blamed.
    """
    if not _may_restart(log_state, attempt, failure):
        reason = _RESTART_IS_USELESS if failure.fatal else NOT_KNOWN_TO_RESUME
        return _give_up(log_state, failure, reason)

    counted = _count_failure(log_state, attempt, failure)
    would_end_run = counted.attempts.fatal_failure is not None
    if blamed := world_sizes.blame_size(log_state, attempt, failure, would_end_run=would_end_run):
        return blamed
    return counted


def _may_restart(log_state: LogState, attempt: Attempt, failure: WorkerFailed) -> bool:
    """Return whether the script is known to resume, or an elastic job has lost a node."""
    spec = log_state.settings
    if spec.known_to_resume:
        return True
    node = attempt.members[failure.rank].node
    has_left = node in attempt.lost or log_state.has_left(node)
    return spec.may_resize and has_left and not failure.is_script_failure


def _count_failure(log_state: LogState, attempt: Attempt, failure: WorkerFailed) -> LogState:
    """Count a failure against the job, and either permit a restart or give up.

    A signature identifies a failure of the script, so that its repetition can be recognized. An
    external failure, such as the loss of a node, has none. It counts as a restart, but causes
    neither a pause nor a quarantine.
    """
    # The decisions below need a series that includes this failure.
    log_state = _extend_series(log_state, attempt, failure)
    node = attempt.members[failure.rank].node
    blame = _assign_blame(log_state, node, failure)
    if reason := _reason_to_give_up(log_state, failure, blame):
        log_state = _give_up(log_state, failure, reason)
    else:
        if failure.is_script_failure:
            log_state = _count_against_node(log_state, node, failure, blame)
        log_state = _permit_restart(log_state, attempt, failure)
    # This must be last, because the decisions above compare with the previous `last_signature`
    # and `restarts_without_progress`.
    return _remember_failure(log_state, attempt, failure)


def _give_up(log_state: LogState, failure: WorkerFailed, reason: str) -> LogState:
    attempts = replace(log_state.attempts, fatal_failure=FatalFailure(failure, reason))
    return replace(log_state, attempts=attempts)


def _permit_restart(log_state: LogState, attempt: Attempt, failure: WorkerFailed) -> LogState:
    if failure.is_script_failure:
        log_state = replace(log_state, attempts=_schedule_retry(log_state, attempt))
    attempts = replace(log_state.attempts, fatal_failure=None)
    return replace(log_state, attempts=attempts, restarts=log_state.restarts + 1)


def _remember_failure(log_state: LogState, attempt: Attempt, failure: WorkerFailed) -> LogState:
    before = log_state.attempts
    attempts = replace(
        before,
        last_signature=failure.signature,
        # The next attempt's steps are compared with these to detect progress.
        last_steps=steps_reached(attempt) or before.last_steps,
        restarts_without_progress=before.restarts_without_progress + 1,
    )
    return replace(log_state, attempts=attempts)


def _assign_blame(log_state: LogState, node: str, failure: WorkerFailed) -> _Blame:
    attempts = log_state.attempts
    is_repeated = failure.is_script_failure and failure.signature == attempts.last_signature
    if not is_repeated:
        return _Blame.UNKNOWN
    if attempts.series is None or failure.unattributed:
        return _Blame.SCRIPT
    if attempts.series.nodes == {node} and _can_run_without(log_state, node):
        return _Blame.NODE
    return _Blame.SCRIPT


def _can_run_without(log_state: LogState, node: str) -> bool:
    other_nodes = log_state.present_nodes.keys() - {node}
    return node_selection.can_run(log_state, other_nodes, log_state.clock)


def _count_against_node(
    log_state: LogState, node: str, failure: WorkerFailed, blame: _Blame
) -> LogState:
    """Add a new kind of failure to the node's count, or quarantine a node that is blamed."""
    if failure.unattributed:
        return log_state

    histories = log_state.node_histories
    if blame is _Blame.UNKNOWN:
        alone = not _can_run_without(log_state, node)
        histories = quarantine.record_failure(
            histories, node, log_state.clock, failure.error, alone=alone
        )
    elif blame is _Blame.NODE:
        reason = f"the same failure occurred twice: {failure.error}"
        histories = quarantine.quarantine_node(histories, node, log_state.clock, reason)
    return replace(log_state, node_histories=histories)


def _extend_series(log_state: LogState, attempt: Attempt, failure: WorkerFailed) -> LogState:
    """Add a failure of the script to the series, with all nodes on which it has occurred."""
    if not failure.is_script_failure:
        return log_state

    nodes = set()
    if not failure.unattributed:
        nodes.add(attempt.members[failure.rank].node)
    for exit_ in attempt.exits.values():
        if exit_.error is not None and exit_.error.origin == failure.signature:
            nodes.add(exit_.node)

    series = log_state.attempts.series
    if series is None:
        series = FailureSeries(started_at=log_state.clock)
    attempts = replace(log_state.attempts, series=series.with_failure(nodes))
    return replace(log_state, attempts=attempts)


def _reason_to_give_up(log_state: LogState, failure: WorkerFailed, blame: _Blame) -> str | None:
    """Return why a failure ends the run, or ``None`` if the ranks restart."""
    if failure.fatal:
        return _RESTART_IS_USELESS
    spec = log_state.settings
    if spec.stop_on_repeat:
        if reason := _describe_lack_of_progress(log_state, failure, blame):
            return f"{reason} (set --max-restarts to keep restarting)"
    elif log_state.restarts >= spec.max_restarts:
        limit = format_count(spec.max_restarts, "restart")
        return f"the limit of {limit} was reached (--max-restarts)"
    return None


def _describe_lack_of_progress(
    log_state: LogState, failure: WorkerFailed, blame: _Blame
) -> str | None:
    attempts = log_state.attempts
    limit = log_state.settings.max_restarts
    if attempts.restarts_without_progress >= limit:
        return f"the job made no progress in {format_count(limit, 'restart')}"

    series = attempts.series
    if series is None or not failure.is_script_failure:
        return None
    blames_script = blame is _Blame.SCRIPT
    if not series.is_exhausted(log_state.clock, attempts.worked_seconds, repeated=blames_script):
        return None
    seconds = log_state.clock - series.started_at
    return f"the script failed {series.count} times in {seconds:.0f} s without progress"


def _schedule_retry(log_state: LogState, attempt: Attempt) -> Attempts:
    """Store the pause before the restart in the failed attempt, for `reconfiguration` to apply."""
    attempts = log_state.attempts
    spec = log_state.settings
    assert attempts.series is not None
    is_last_restart = not spec.stop_on_repeat and log_state.restarts + 1 == spec.max_restarts
    pause = attempts.series.next_pause(
        log_state.clock, attempts.worked_seconds, is_last_restart=is_last_restart
    )
    series = attempts.series.with_pause(pause)
    return replace(attempts, series=series, latest=replace(attempt, retry_pause=pause))
