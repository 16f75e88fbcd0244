"""Decides whether a failed attempt is retried or ends the run.

A failure ends the run of a script that is not known to resume. Otherwise, there are two policies:

* With `--max-restarts`, `max_restarts` limits all restarts, as in torchrun.
* Without it, `stop_on_repeat` is set, and `max_restarts` limits the restarts without progress. The
  run also ends when the series of failures outlasts its retry period.

Suppose that under the second policy, three attempts raise the same exception without progress:

1. A rank on node a fails. The ranks restart immediately.
2. A rank on node a fails again, after the retry period. Instead of ending, the job tries once
   without that node, if it can. See `bad_nodes`.
3. A rank on node b fails, so the script is at fault, and the run ends.

A numerical fault causes a *rollback* instead, which is a planned restart from an earlier step. See
docs/design/state.md.
"""

from __future__ import annotations

from msgspec.structs import replace

from reknit._utils.formatting import format_count
from reknit.events import (
    HistoryRequest,
    JobFinished,
    NodeFault,
    NumericalFaultReported,
    StepRanges,
    WorkerExited,
    WorkerFailed,
)
from reknit.events.worker import FailureCause
from reknit.job.run.history import (
    checks_after,
    describe_failure,
    describe_fault,
)
from reknit.job.run.retries import explain_no_restart
from reknit.job.run.sizes import in_effect, without_failures
from reknit.services.membership.failure_series import FailureSeries

from . import bad_nodes
from .root_cause import DEVICE_ERRORS, is_accelerator_error, is_out_of_memory, nodes_failing_alike
from .state import Attempt, RestartState, StepRange
from .world_sizes import blame_size, can_run, could_ever_run, last_resort

# An attempt that runs for this long has made progress, if its step counts cannot show that. A
# deadlock lasts until a collective times out, so this must exceed torch's default timeouts (at most
# 30 minutes).
PROGRESS_SECONDS = 3600.0
# Suppose that a run returns from a NaN at step 105 to step 100, and a new fault occurs at step 108,
# before a later state is saved. Each fault appears transient, so this could repeat forever.
MAX_ROLLBACKS_WITHOUT_PROGRESS = 4
_RESTART_IS_USELESS = "a restart would not help"
_USAGE_CODE = 2  # Of argparse and click.


def handle_failure(log_state: RestartState, attempt: Attempt, failure: WorkerFailed) -> None:
    """Record the failure of an ended attempt, and decide whether the run restarts or ends.

    The failure counts against the world size if a resize may have caused it, and otherwise against
    the job's limit on restarts.
    """
    spec, now = log_state.spec, log_state.clock
    node = attempt.members[failure.rank].node
    log_state.hang_expiries += attempt.has_hang_expired
    # The default that `--slurm` sets for `--stuck-after` may be too short for a healthy script. The
    # user has not chosen it, so it must not end the job, and is disabled at its second expiry.
    has_default_expired = attempt.has_hang_expired and bool(spec.resumable_stuck_after)
    if has_default_expired:
        log_state.series = None  # The time spent in the hang must not use up the retry period.
        log_state.stuck_factor = 0 if log_state.hang_expiries > 1 else 1
    is_evidence = _is_evidence(log_state, attempt, failure)
    if is_evidence:
        _blame(log_state, failure, {node, *nodes_failing_alike(attempt, failure)})
        bad_nodes.start_trial(log_state, would_end_run=False)

    is_device_error = failure.signature in DEVICE_ERRORS
    has_left = node in attempt.lost or log_state.has_left(node)
    may_shrink = spec.may_resize and has_left and not failure.is_script_failure
    if not (spec.known_to_resume or may_shrink):
        exit_ = attempt.exits.get(failure.worker)
        if exit_ and spec.max_restarts and not failure.fatal:
            attempt.has_failed_to_start = exit_.before_first_collective
        # A hardware error needs no trial, because it already earns the script its one restart, even
        # on the same node.
        is_unclear = is_accelerator_error(failure.signature) and not is_device_error
        if attempt.has_failed_to_start and is_evidence and is_unclear:
            _start_last_trial(log_state, node)
        _give_up(log_state, failure, _explain_end(log_state, failure, exit_))
        return

    # An external failure, such as the loss of a node, causes no pause.
    series = None
    if failure.is_script_failure and not has_default_expired:
        series = (log_state.series or FailureSeries(now)).with_failure()
    reason = _reason_to_give_up(log_state, attempt, failure, series)
    # If only the retry period has ended and the job can exclude the node, it tries once more.
    if reason and is_evidence and not _reason_to_give_up(log_state, attempt, failure, None):
        _start_last_trial(log_state, node)
        reason = None if _can_exclude(log_state, node) else reason

    # A job that runs out of memory after a resize returns to its size without using up a restart.
    if not is_device_error and blame_size(log_state, attempt, failure, would_end_run=bool(reason)):
        # The node has worked at the previous size, so the new size is at fault. Blaming no node
        # withdraws the fault that was recorded above.
        if is_evidence and node in log_state.fallback_nodes:
            _blame(log_state, failure, nodes=set())
        return
    log_state.series = series or log_state.series
    log_state.last_signature = failure.signature
    log_state.last_steps = _steps_reached(attempt) or log_state.last_steps
    log_state.restarts_without_progress += 1
    if reason:
        _give_up(log_state, failure, reason)
        return
    log_state.restarts += 1
    if not series:
        return

    is_last = not spec.stop_on_repeat and log_state.restarts == spec.max_restarts
    attempt.retry_pause = series.next_pause(now, log_state.worked_seconds, is_last_restart=is_last)
    series.total_pause += attempt.retry_pause


def _is_evidence(log_state: RestartState, attempt: Attempt, failure: WorkerFailed) -> bool:
    """Return whether a failure counts against its node. The table in `bad_nodes` has the rules."""
    if failure.cause is FailureCause.HANG:
        return not failure.unattributed
    if not failure.is_script_failure:
        return False
    has_progressed = not log_state.restarts_without_progress
    return not (has_progressed and is_out_of_memory(attempt.exits[failure.worker]))


def _blame(log_state: RestartState, failure: WorkerFailed, nodes: set[str]) -> None:
    signature = failure.signature
    fault = NodeFault(
        "device" if signature in DEVICE_ERRORS else "failure",
        log_state.clock,
        failure.error,
        failure.rank,
        # All hangs share one signature, because the stack may differ each time.
        "hang" if failure.cause is FailureCause.HANG else signature,
    )
    bad_nodes.record_fault(log_state, fault, nodes)


def _start_last_trial(log_state: RestartState, node: str) -> None:
    """Start a trial instead of ending the run, unless the job has no other nodes to try."""
    faults = log_state.node_faults
    bad_nodes.start_trial(log_state, would_end_run=True)
    if not _can_exclude(log_state, node):
        log_state.node_faults = faults


def _can_exclude(log_state: RestartState, node: str) -> bool:
    verdicts = bad_nodes.judge(log_state, log_state.clock)
    if node not in verdicts:
        return False
    if log_state.spec.exit_on_bad_node and verdicts[node].is_conclusive:
        return True
    limits = last_resort(in_effect(log_state.size_limits, log_state.clock))
    return can_run(log_state, log_state.healthy_nodes - verdicts.keys(), limits)


def reconsider_failed_start(log_state: RestartState, attempt: Attempt) -> None:
    """Give a script that is not known to resume its one restart, if a bad node broke its start.

    The evidence may be the result of a check, which arrives after the root cause.
    """
    if attempt.has_failed_to_start and not log_state.restarts and bad_suspects(log_state):
        log_state.pending_end = None
        log_state.restarts += 1


def bad_suspects(log_state: RestartState) -> set[str]:
    """Return the suspects of the latest attempt's failure that are faulty or on trial."""
    attempt, verdicts = log_state.attempt, bad_nodes.judge(log_state, log_state.clock)
    assert attempt
    bad = {node for node, each in verdicts.items() if each.is_hardware or each.is_conclusive}
    return bad.intersection(member.node for member in attempt.suspects)


def _explain_end(log_state: RestartState, failure: WorkerFailed, exit_: WorkerExited | None) -> str:
    """Return why a script that is not known to resume is not restarted."""
    if exit_ and exit_.code == _USAGE_CODE:
        return "that code usually means that the script has rejected its arguments"
    return _RESTART_IS_USELESS if failure.fatal else explain_no_restart(log_state.spec)


def _reason_to_give_up(
    log_state: RestartState, attempt: Attempt, failure: WorkerFailed, series: FailureSeries | None
) -> str | None:
    if failure.fatal:
        return _RESTART_IS_USELESS
    limit, now = log_state.spec.max_restarts, log_state.clock
    restarts = format_count(limit, "restart")
    if not log_state.spec.stop_on_repeat:
        is_reached = log_state.restarts >= limit
        return f"the limit of {restarts} was reached (--max-restarts)" if is_reached else None

    # A second hang is a repetition even if its stack, and thus its signature, differs.
    hangs_again = attempt.has_hang_expired and log_state.hang_expiries > 1
    is_repeated = hangs_again or failure.signature == log_state.last_signature
    if log_state.restarts_without_progress >= limit:
        reason = f"the job made no progress in {restarts}"
    elif series and series.is_exhausted(now, log_state.worked_seconds, repeated=is_repeated):
        seconds = now - series.started_at
        reason = f"the script failed {series.count} times in {seconds:.0f} s without progress"
    else:
        return None
    if hangs_again:
        return f"{reason} (if it needs more time, as for an evaluation, raise --stuck-after)"
    return f"{reason} (set --max-restarts to keep restarting)"


def _give_up(log_state: RestartState, failure: WorkerFailed, reason: str) -> None:
    if not log_state.pending_end:  # A timeout of the wait for nodes takes precedence.
        log_state.pending_end = JobFinished(
            log_state.run,
            "failed",
            f"{failure.error}; {reason}",
            root_worker="" if failure.unattributed else failure.worker,
            unattributed=failure.unattributed,
        )


def failure_of_run(log_state: RestartState, live_nodes: set[str]) -> JobFinished | None:
    """Return the event that ends a failed run, or ``None`` if the run may continue."""
    attempt = log_state.attempt
    if log_state.pending_end or not attempt:
        return log_state.pending_end

    if report := attempt.fault_report:
        has_lost_node = attempt.nodes - live_nodes and not log_state.stop_request
        can_exclude_device = any(
            _can_exclude(log_state, node)
            for node in attempt.nodes & log_state.failed_device_checks.keys()
        )
        is_explained = has_lost_node or attempt.has_unhealthy_node or can_exclude_device
        if _is_looping(log_state) or (report.blocks_training and not is_explained):
            reason = describe_failure(report.fault)
            return JobFinished(log_state.run, "failed", reason, numerical_fault=report.fault)

    if attempt.rejection and not could_ever_run(log_state):
        reason = (
            f"{attempt.rejection}; --nnodes {log_state.spec.nnodes} allows no usable size, so "
            "change --nnodes or --nproc-per-node"
        )
        return JobFinished(log_state.run, "failed", reason)
    return None


def record_requested_restart(log_state: RestartState, attempt: Attempt, reason: str) -> None:
    """Plan a stop for `reknit restart`, and forget the failures, which the user may have fixed."""
    if not attempt.must_stop:
        attempt.planned_stop_reason = reason
    attempt.retry_pause = 0.0
    log_state.forgive_failures()
    log_state.size_limits = without_failures(log_state.size_limits)
    if log_state.awaiting:  # An edited script may accept the sizes that the ranks have rejected.
        log_state.size_limits = replace(log_state.size_limits, reports=())


# ----------------------------------------------------------------------------------------- Progress


def record_end(log_state: RestartState, attempt: Attempt) -> None:
    """Record the work of an attempt that has ended. Its progress forgives the earlier failures."""
    log_state.worked_seconds += attempt.worked_seconds
    # The time for which the ranks may have hung is not progress.
    seconds = log_state.clock - attempt.started_at - log_state.spec.stuck_after
    ran_long = seconds >= PROGRESS_SECONDS
    reached, previous = _steps_reached(attempt), log_state.last_steps
    if not reached:
        # If a script that reports its steps exits without one, it has failed in its setup.
        has_progressed = ran_long and not (previous and attempt.exits)
    elif not previous:
        has_progressed = reached.slowest > 0
    else:
        # The other ranks stop slightly before or after the failing rank, so two failures whose
        # ranges of steps overlap may be the same one. A long attempt that ends before the previous
        # failure's step also counts as progress, because a job that has lost its snapshots must
        # catch up.
        is_catching_up = ran_long and reached.fastest < previous.slowest
        has_progressed = reached.slowest > previous.fastest or is_catching_up
    if has_progressed:
        log_state.forgive_failures()


def _steps_reached(attempt: Attempt) -> StepRange | None:
    exits = [exit_ for exit_ in attempt.exits.values() if exit_.last_step >= 0]
    if not exits:
        return None
    # The failure may be in any step that was queued on an accelerator.
    return StepRange(
        min(exit_.last_step for exit_ in exits),
        max(exit_.last_step + exit_.queued_steps for exit_ in exits),
    )


# ---------------------------------------------------------------------------------------- Rollbacks


def record_fault(log_state: RestartState, attempt: Attempt, report: NumericalFaultReported) -> None:
    """Record a numerical fault. Every agent reports it, possibly after the next attempt's start."""
    if attempt.generation != report.generation or attempt.fault_report:
        return
    log_state.numerical_checks = checks_after(log_state.numerical_checks, report)
    for node in filter(report.requires_health_check, attempt.by_node):
        log_state.blamed[node] = attempt.generation
    if not report.ends_attempt:
        return

    fault = report.fault
    attempt.fault_report = report
    # The ranks' exits are no failures, whether they precede or follow this report.
    attempt.excuse_exits(describe_fault(fault))
    if fault.good_step > log_state.rollback_step:
        log_state.rollbacks_without_progress = 0
    log_state.rollbacks_without_progress += 1
    log_state.rollback_step = fault.good_step


def skip_instead(log_state: RestartState, end: JobFinished | None) -> HistoryRequest | None:
    """Return the skip with which a run continues instead of failing with `end`, if there is one."""
    if not (end and end.numerical_fault) or _is_looping(log_state):
        return None
    report = log_state.attempt and log_state.attempt.fault_report
    if not (report and report.outcome == "skippable" and report.fault.skip_steps):
        return None
    steps = StepRanges.of([report.fault.skip_steps])
    return HistoryRequest(f"{report.run}-{report.generation}", skip_steps=steps)


def _is_looping(log_state: RestartState) -> bool:
    return log_state.rollbacks_without_progress > MAX_ROLLBACKS_WITHOUT_PROGRESS
