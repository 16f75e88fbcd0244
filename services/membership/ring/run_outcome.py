"""Decides when a failed script is retried, and whether a run has completed, stopped or failed.

Workers fail and restart individually, so an outage of the data source causes one failure per
worker. Those failures form one *attempt*, which counts as one restart. Consecutive attempts without
progress form a *series*, which determines the pause in which no new ring starts.
"""

from __future__ import annotations

import functools
import signal
from collections.abc import Collection, Sequence

from reknit._utils.formatting import format_count
from reknit.events import JobFinished, Member
from reknit.job.run.lifecycle import (
    REPEAT_AFTER_TRAINING,
    describe_nan_weights,
    describe_unsaved_result,
)
from reknit.job.status.text import describe_unverified
from reknit.services.membership.failure_series import FailureSeries
from reknit.services.membership.observations import LocalObservations
from reknit.services.membership.quarantine import CLOCK_TOLERANCE
from reknit.services.membership.state import key_of

from .state import Failure, RingAttempt, RingState

STOP_TIMEOUT = 5.0  # Seconds after which an immediate stop ends the run despite unreported exits.
MAX_RETRIES = 3  # The number of restarts after identical failures without progress.
# Failures count as repeats within this many committed steps, because the other workers may commit
# steps in between. Diverged weights can take many steps to recur.
REPEAT_WINDOW = 10
DIVERGENCE_WINDOW = 1000

_SETUP_FAILS = "the replacements failed repeatedly in the script's setup, before they could join"

# Exceptions that are usually a consequence of another process's failure.
_SECONDARY_ERRORS = {
    "BrokenPipeError",
    "ConnectionAbortedError",
    "ConnectionError",
    "ConnectionRefusedError",
    "ConnectionResetError",
    "ControlPlaneUnreachable",
    "RingBroken",
    "RunFailed",
    "StaleWorld",
}


def count_against_attempt(log_state: RingState, failure: Failure) -> None:
    """Add a failure of the script to the latest attempt, or start a new attempt.

    For example, with the workers a and b::

        a fails in step 7                  The first attempt of a series.
        b fails in step 7                  The same attempt, because b has not failed in it yet.
        a fails again during the pause     Still the same attempt.
        a fails again after the pause      The second attempt of the series.
        a fails in step 9                  Progress, so a new series starts.

    A failure in step 8 would not prove progress: a script can raise after its micro-batch loop, so
    step 7 may have been committed despite the failure.
    """
    attempt, now = log_state.ring_attempt, log_state.clock
    name, incarnation = key = key_of(failure)
    # Both the worker's step and the event log can lag behind.
    if not attempt or max(failure.step, failure.committed) > attempt.step:
        series, step = FailureSeries(now), max(failure.step + 1, failure.committed)
    elif attempt.workers.get(name) in (None, incarnation) or next_attempt_at(log_state, now):
        attempt.workers[name] = incarnation
        failure.counts_as_restart = attempt.counted_process == key
        return
    else:
        series, step = attempt.series, attempt.step
    series = series.with_failure()
    is_last = log_state.limited_restarts + 1 == log_state.spec.max_restarts
    pause = series.next_pause(now, log_state.worked_seconds, is_last_restart=is_last)
    log_state.ring_attempt = RingAttempt(series, step, now, pause, key, {name: incarnation})


def next_attempt_at(log_state: RingState, broker_time: float) -> float | None:
    """Return the broker time before which no new ring starts, or ``None`` if it may start now."""
    attempt = log_state.ring_attempt
    if not attempt or not attempt.pause or log_state.committed > attempt.step:
        return None
    end = attempt.failed_at + attempt.pause
    # An earlier time means that the broker's clock was set back.
    return end if attempt.failed_at - CLOCK_TOLERANCE <= broker_time < end else None


def outcome(  # noqa: PLR0911 - One return per way to end.
    log_state: RingState, local: LocalObservations, alive: Collection[Member]
) -> JobFinished | None:
    """Return the event that ends an open run, or ``None`` if the run continues."""
    finished = functools.partial(JobFinished, log_state.run, step=log_state.committed)
    if log_state.completions:
        if not alive:
            return _after_last_step(log_state)
    elif log_state.failures and (
        end := _recurring_failure(log_state) or _no_restarts_left(log_state, alive)
    ):
        return end

    if stop := log_state.stop_request:
        nodes = log_state.live_process_nodes.values()
        has_stopped = not alive and all(local.is_gone(node) for node in nodes)
        if has_stopped or (stop.at_once and local.has_elapsed(local.stop_since, STOP_TIMEOUT)):
            reason = stop.reason or "a stop was requested"
            return finished(
                "failed" if stop.missing_nodes else "stopped",
                reason,
                missing_nodes=stop.missing_nodes,
            )
    if _has_succeeded_without_ring(log_state):
        return finished("completed", "the script exited with code 0 on every node")

    last = log_state.last_exit
    if not last or log_state.present_nodes:
        return None
    if last.done and not log_state.workers:
        return finished("completed", "all scripts exited")
    # New nodes can resume a run that was preempted or drained, and a lost node may return.
    if not last.gave_up or any(node.lost for node in log_state.nodes.values()):
        return None
    if not log_state.failures:
        return finished("failed", f"{last.node}: {last.reason}")
    root = _root_cause(_latest(log_state.failures))
    return finished("failed", f"{root.worker}: {root.text}", root_worker=root.worker)


def _after_last_step(log_state: RingState) -> JobFinished:
    """Complete the run, unless its weights are suspect, or its script or its final save failed."""
    endings = log_state.completions
    step = max(ending.step for ending in endings)
    nans = (describe_nan_weights(each.nan_parameter) for each in endings if each.nan_parameter)
    failed = functools.partial(
        JobFinished, log_state.run, "failed", step=max(log_state.committed, step)
    )
    if error := next(nans, None):
        return failed(error)
    if suspect := log_state.suspect:  # A worker that had missed the rollback has kept its state.
        return failed(
            f"{describe_unverified(suspect)}, which were not repeated; delete the checkpoints "
            f"after step {suspect.good_step} with `reknit checkpoints rm`, and resume the run"
        )
    unsaved = describe_unsaved_result([each.save_error for each in endings])
    advice = unsaved or REPEAT_AFTER_TRAINING
    if main := next((each for each in endings if each.script_error), None):
        return failed(f"{main.worker}: {main.script_error}; {advice}", root_worker=main.worker)
    if all(each.relies_on_main for each in endings):
        return failed(f"the main process was lost after the last step; {advice}")
    if unsaved:
        return failed(unsaved)
    reason = f"{format_count(len(endings), 'worker')} finished at step {step}"
    hashes = sorted({ending.state_hash for ending in endings if ending.state_hash})
    if len(hashes) > 1:
        reason += f"; their final states differ: {', '.join(hashes)}"
    return JobFinished(
        log_state.run,
        "completed",
        reason,
        step=log_state.committed,
        state_hash=min(hashes, default=""),
        main_node=_node_of_running_script(log_state),
    )


def _node_of_running_script(log_state: RingState) -> str:
    """Return the node of the main process, unless its script has ended with the training."""
    endings = log_state.completions
    if any(each.ends_script or each.interrupted for each in endings):
        return ""
    main = next(each for each in endings if not each.relies_on_main)
    return log_state.workers[main.worker].node


def _has_succeeded_without_ring(log_state: RingState) -> bool:
    """Return whether all scripts have exited cleanly without registering, not all on request."""
    nodes, processes = log_state.nodes.values(), log_state.started_processes.values()
    if (
        log_state.workers
        or len(nodes) < log_state.spec.min_nodes
        or len(processes) < sum(node.nproc for node in nodes)
    ):
        return False
    has_script_ended = False
    # The other workers process the shards of a worker that a lease has rejected.
    accepted = (each for each in processes if key_of(each) not in log_state.announced_refusals)
    for ending in map(log_state.termination_of, accepted):
        if ending and ending.asked_to_leave and ending.code in (0, 128 + signal.SIGTERM):
            continue
        if not ending or ending.code != 0:
            return False
        has_script_ended = True
    return has_script_ended


def _recurring_failure(log_state: RingState) -> JobFinished | None:  # noqa: PLR0911 - One per rule.
    """Fail the run if a restart would only repeat a failure."""
    # The shards service handles the failures in work items of `reknit.lease`.
    failures = [failure for failure in log_state.failures if not failure.leased]
    if not failures:
        return None
    last = failures[-1]
    identical = [failure for failure in failures if failure.text == last.text]

    # Without a run configuration, the script may only use `reknit.lease`, which has no steps.
    if not log_state.has_committed and (related := list(filter(_is_startup_error, failures))):
        cause = "failed before the first step" if log_state.terms else "would fail again"
        return _failed(log_state, related, f"not retrying, because the script {cause}")

    # While other workers are still running, the error could be specific to one machine.
    if last.usage_error and all(map(log_state.termination_of, log_state.members)):
        return _failed(log_state, identical, "not retrying, because the usage error would recur")

    related = [failure for failure in identical if failure.worker == last.worker]
    if not log_state.has_committed and last.cause != "external" and len(related) > MAX_RETRIES:
        when = ", before the first step" if log_state.terms else ""
        reason = f"the same failure occurred after each of {MAX_RETRIES} restarts{when}"
        return _failed(log_state, related, reason)

    recent = _latest(failures, REPEAT_WINDOW)
    related = [each for each in recent if each.is_script_error and each.step == last.step]
    if last in related and len(related) > MAX_RETRIES and _has_retried_enough(log_state):
        # The message has no count, because other workers may still fail.
        reason = (
            f"step {last.step} failed repeatedly, which indicates a problem in the script or its "
            "data"
        )
        if not last.registered and log_state.terms:
            reason = _SETUP_FAILS
            related = [each for each in related if not each.registered]
        return _failed(log_state, related, reason)

    recent = _latest(failures, DIVERGENCE_WINDOW)
    related = [
        each for each in recent if each.error_type == "Diverged" and each.worker == last.worker
    ]
    if last in related and len(related) > MAX_RETRIES:
        reason = (
            f"the weights diverged after each of {MAX_RETRIES} restarts. Code after the "
            "micro-batch loop must depend only on values that all workers share (step.loss, "
            "step.metrics, tracked state), not on the time, a file, ring.id or a local loss"
        )
        return _failed(log_state, related, reason)
    return None


def _is_startup_error(failure: Failure) -> bool:
    return failure.cause == "exception" if failure.registered else failure.is_script_error


def _has_retried_enough(log_state: RingState) -> bool:
    """Return whether the retry period of a job without ``--max-restarts`` has expired."""
    attempt = log_state.ring_attempt
    if not attempt or not log_state.spec.stop_on_repeat:
        return False
    # Ring mode does not compare errors. Any failure without progress counts as a repetition.
    return attempt.series.is_exhausted(attempt.failed_at, log_state.worked_seconds, repeated=True)


def _no_restarts_left(log_state: RingState, alive: Collection[Member]) -> JobFinished | None:
    """Fail the run at its restart limit, or if all agents have stopped restarting their workers."""
    restarts, limit = log_state.limited_restarts, log_state.spec.max_restarts
    nodes = log_state.nodes.values()
    endings = map(log_state.termination_of, log_state.started_processes.values())
    if restarts > limit:
        since = " without a new step" if log_state.spec.stop_on_repeat else ""
        reason = (
            f"restart limit exceeded: {restarts} unexpected exits{since}, {limit} allowed "
            "(--max-restarts)"
        )
    elif (
        nodes
        and not (alive or log_state.stop_request)
        and all(node.gave_up for node in nodes)  # A lost or drained agent only interrupts the run.
        and all(ending and not ending.is_graceful for ending in endings)
    ):
        reason = "no node can continue"
    else:
        return None
    return _failed(log_state, _latest(log_state.failures), reason)


def _latest(failures: Sequence[Failure], window: int = 0) -> list[Failure]:
    """Return the failures within `window` committed steps of the latest one."""
    return [each for each in failures if abs(each.committed - failures[-1].committed) <= window]


def _root_cause(failures: Sequence[Failure]) -> Failure:
    """Return the first failure, preferring one that is not a consequence of another."""
    return min(failures, key=lambda failure: failure.error_type in _SECONDARY_ERRORS)


def _failed(log_state: RingState, related: Sequence[Failure], reason: str) -> JobFinished:
    root, last = _root_cause(related), related[-1]
    where = f" (log: {root.log})" if root.log else ""
    # An exception in step 50 proves that 50 steps were committed, even if none reported the last.
    step = max(log_state.committed, last.step if last.cause == "exception" else 0)
    reason = f"{root.worker}: {root.text}{where}; {reason}"
    return JobFinished(log_state.run, "failed", reason, step=step, root_worker=root.worker)
