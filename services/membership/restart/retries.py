"""Decides whether a failed attempt is retried, quarantines a node, or ends the run.

The run's `stop_on_repeat` selects one of two policies:

* If it is false, `max_restarts` limits the total number of restarts, as in torchrun.
* If it is true, `max_restarts` limits the restarts since the job last made progress. The run also
  ends when the script has kept failing for too long (see `FailureSeries`).

An *attempt* is one launch of all ranks. Suppose that under the second policy, three attempts raise
the same exception without progress, and that the job can run without node a:

1. A rank on node a fails. The ranks restart immediately.
2. A rank on node a fails again. The node may be faulty, so it is quarantined, and the ranks restart
   without it after a pause.
3. A rank on node b fails, so the script is at fault. The run ends if its retry period has expired.
"""

from __future__ import annotations

from dataclasses import replace

from reknit._utils.formatting import format_count
from reknit.events import WorkerFailed
from reknit.services.membership import quarantine
from reknit.services.membership.attempts import Attempt, Attempts, FatalFailure
from reknit.services.membership.failure_series import FailureSeries
from reknit.services.membership.state import LogState

from . import node_selection, world_sizes
from .progress import steps_reached


def handle_failure(log_state: LogState, attempt: Attempt, failure: WorkerFailed) -> LogState:
    """Count an ended attempt's failure against its new world size, or else against the job.

    For example, a job that runs out of memory right after a resize returns to its previous size,
    and does not use up a restart. `blame_size` must know whether the run would otherwise end, so
    the ordinary result is computed first, and is discarded if the size is blamed.
    """
    counted = _count_failure(log_state, attempt, failure)
    would_end_run = counted.attempts.fatal_failure is not None
    if blamed := world_sizes.blame_size(log_state, attempt, failure, would_end_run=would_end_run):
        return blamed
    return counted


def _count_failure(log_state: LogState, attempt: Attempt, failure: WorkerFailed) -> LogState:
    """Count a failure against the job, and either permit a restart or give up.

    A signature identifies a failure of the script, so that its repetition can be recognized. An
    external failure, such as the loss of a node, has none. It counts as a restart, but causes
    neither a pause nor a quarantine.
    """
    log_state = _extend_series(log_state, attempt, failure)
    node = attempt.members[failure.rank].node
    is_repeated = _is_repeated(log_state, failure)
    blames_script = is_repeated and not _may_be_faulty(log_state, node, failure)
    if reason := _reason_to_give_up(log_state, failure, blames_script=blames_script):
        log_state = _give_up(log_state, failure, reason)
    else:
        if failure.is_script_failure:
            log_state = _count_against_node(log_state, node, failure, is_repeated=is_repeated)
        log_state = _permit_restart(log_state, attempt, failure)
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
        last_steps=steps_reached(attempt) or before.last_steps,
        restarts_without_progress=before.restarts_without_progress + 1,
    )
    return replace(log_state, attempts=attempts)


def _is_repeated(log_state: LogState, failure: WorkerFailed) -> bool:
    return failure.is_script_failure and failure.signature == log_state.attempts.last_signature


def _may_be_faulty(log_state: LogState, node: str, failure: WorkerFailed) -> bool:
    """Return whether the script has failed only on this node, and can be retried without it.

    If the script is at fault, the failure repeats elsewhere and ends the run.
    """
    series = log_state.attempts.series
    if series is None or failure.unattributed:
        return False
    return series.nodes == {node} and _can_run_without(log_state, node)


def _can_run_without(log_state: LogState, node: str) -> bool:
    other_nodes = log_state.present_nodes.keys() - {node}
    return node_selection.can_run(log_state, other_nodes, log_state.clock)


def _count_against_node(
    log_state: LogState, node: str, failure: WorkerFailed, *, is_repeated: bool
) -> LogState:
    """Count a failure against the node of the failed rank.

    A new kind of failure only adds to the node's count. A repeated failure quarantines the node
    immediately, provided that the script has failed on no other node and can run without this node.
    """
    if failure.unattributed:
        return log_state

    histories = log_state.node_histories
    if not is_repeated:
        alone = not _can_run_without(log_state, node)
        histories = quarantine.record_failure(
            histories, node, log_state.clock, failure.error, alone=alone
        )
    elif _may_be_faulty(log_state, node, failure):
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


def _reason_to_give_up(
    log_state: LogState, failure: WorkerFailed, *, blames_script: bool
) -> str | None:
    """Return why a failure ends the run, or ``None`` if the ranks restart.

    `blames_script` means that the failure has repeated, and that no single node explains it.
    """
    if failure.fatal:
        return "a restart would not help"
    spec = log_state.settings
    if spec.stop_on_repeat:
        if reason := _describe_lack_of_progress(log_state, failure, blames_script=blames_script):
            return f"{reason} (set --max-restarts to keep restarting)"
    elif log_state.restarts >= spec.max_restarts:
        limit = format_count(spec.max_restarts, "restart")
        return f"the limit of {limit} was reached (--max-restarts)"
    return None


def _describe_lack_of_progress(
    log_state: LogState, failure: WorkerFailed, *, blames_script: bool
) -> str | None:
    attempts = log_state.attempts
    limit = log_state.settings.max_restarts
    if attempts.restarts_without_progress >= limit:
        return f"the job made no progress in {format_count(limit, 'restart')}"

    series = attempts.series
    if series is None or not failure.is_script_failure:
        return None
    if not series.is_exhausted(log_state.clock, attempts.worked_seconds, repeated=blames_script):
        return None
    seconds = log_state.clock - series.started_at
    return f"the script failed {series.count} times in {seconds:.0f} s without progress"


def _schedule_retry(log_state: LogState, attempt: Attempt) -> Attempts:
    attempts = log_state.attempts
    spec = log_state.settings
    assert attempts.series is not None
    is_last_restart = not spec.stop_on_repeat and log_state.restarts + 1 == spec.max_restarts
    pause = attempts.series.next_pause(
        log_state.clock, attempts.worked_seconds, is_last_restart=is_last_restart
    )
    series = attempts.series.with_pause(pause)
    return replace(attempts, series=series, latest=replace(attempt, retry_pause=pause))
