"""Decides whether a run has completed, stopped or failed, and finds the root cause of a failure.

A run fails if the script raises before the first step is committed, if the same step fails
repeatedly, if the restart limit is exceeded, or if the final weights contain NaN or cannot be
saved. The root cause is the first of the related failures in the event log, skipping secondary
errors such as lost connections.
"""

from __future__ import annotations

import dataclasses
import signal
from collections.abc import Collection, Sequence
from typing import Literal, NamedTuple

from reknit._utils.formatting import format_count
from reknit.events import JobFinished, JobStopRequested, Member
from reknit.job.run.lifecycle import describe_nan_weights, describe_unsaved_result
from reknit.services.membership.local_state import LocalObservations
from reknit.services.membership.observations import has_elapsed, node_is_gone
from reknit.services.membership.participants import Failure, Termination
from reknit.services.membership.runs import describe_join_timeout
from reknit.services.membership.state import LogState

from . import retries

# Number of restarts allowed after identical failures without progress.
MAX_RETRIES = 3
# Failures at the same step count as repeats if they occur within this many committed steps.
REPEAT_WINDOW = 10
# Replaces `REPEAT_WINDOW` for diverged weights, which can take many steps to recur.
DIVERGENCE_WINDOW = 1000
# Seconds after which an immediate stop ends the run, even if some exits have not been reported.
STOP_TIMEOUT = 5.0
# Exceptions that are usually a consequence of another process's failure.
_SECONDARY_ERRORS = frozenset(
    {
        "BrokenPipeError",
        "ConnectionAbortedError",
        "ConnectionError",
        "ConnectionRefusedError",
        "ConnectionResetError",
        "ControlPlaneUnreachable",
        "RingBroken",
        "RunFailed",
        "StaleGeneration",
        "StaleWorld",
    }
)


class _FatalFailures(NamedTuple):
    """Related failures that end a run."""

    failures: Sequence[Failure]  # In log order, and never empty.
    reason: str  # Why the workers are not restarted.


def outcome(
    log_state: LogState, local: LocalObservations, alive: Collection[Member], now: float
) -> JobFinished | None:
    """Return the event that ends the run, or ``None`` if the run continues."""
    if not log_state.open:
        return None
    failed = failure_of(log_state, alive)
    if failed is not None:
        return failed
    if log_state.has_completed() and not alive:
        return _completed(log_state)
    if log_state.stop_request is not None and _has_stopped(log_state, local, alive, now):
        return _end_after_stop(log_state, log_state.stop_request)
    if _never_joined(log_state):
        return _finished(log_state, "completed", "the script exited with code 0 on every node")
    return _after_last_node(log_state)


def _end_after_stop(log_state: LogState, stop: JobStopRequested) -> JobFinished:
    reason = stop.reason or "a stop was requested"
    if stop.missing_nodes:
        return _finished(log_state, "failed", reason, missing_nodes=True)
    return _finished(log_state, "stopped", reason)


def _after_last_node(log_state: LogState) -> JobFinished | None:
    """Return the event that ends a run without remaining nodes, or ``None`` if it stays open.

    The run completes if the scripts have exited without ever registering a worker. It fails if the
    last agent has stopped restarting its failed workers, unless a lost node may still return. If
    the last node was preempted or drained, the run stays open, so that new nodes can resume it.
    """
    last = log_state.last_exit
    if last is None or log_state.present_nodes:
        return None
    if last.done and not log_state.workers:
        return _finished(log_state, "completed", "all scripts exited")
    if not last.gave_up or any(node.lost for node in log_state.nodes.values()):
        return None
    if not log_state.failures:
        return _finished(log_state, "failed", f"{last.node}: {last.reason}")
    root = _latest_failures(log_state)[0]
    return _finished(log_state, "failed", f"{root.worker}: {root.text}", root_worker=root.worker)


def count_missing_nodes(log_state: LogState, local: LocalObservations, now: float) -> int:
    """Return how many more nodes a waiting job needs to reach the minimum of ``--nnodes``.

    A node counts as soon as its agent responds, even if its workers are still starting. The result
    is 0 while workers train or process work items of `reknit.lease`. It is also 0 if no node
    responds, because an interrupted run occupies no machines and need not time out.
    """
    is_leasing = any(
        process in log_state.live_process_nodes for process in log_state.leasing_workers
    )
    if log_state.is_running or is_leasing:
        return 0
    responsive = [name for name in log_state.present_nodes if not node_is_gone(local, name, now)]
    if not responsive:
        return 0
    return max(0, log_state.settings.min_nodes - len(responsive))


def stop_for_missing_nodes(
    log_state: LogState, local: LocalObservations, now: float
) -> JobStopRequested | None:
    """Return a request to save and exit once nodes have been missing for `join_timeout`."""
    timeout = log_state.settings.join_timeout
    if log_state.stop_request is not None or timeout <= 0:
        return None
    if not has_elapsed(local.missing_since, timeout, now):
        return None
    awaited = format_count(count_missing_nodes(log_state, local, now), "more node")
    return JobStopRequested(reason=describe_join_timeout(timeout, awaited), missing_nodes=True)


def failure_of(log_state: LogState, alive: Collection[Member]) -> JobFinished | None:
    """Return the event that fails the run if its failures are unrecoverable, or ``None``."""
    if not log_state.failures or log_state.has_completed():
        return None
    fatal = _find_fatal_failures(log_state)
    if fatal is None and not alive:
        fatal = _all_agents_gave_up(log_state)
    if fatal is None:
        return None

    root = _root_cause(fatal.failures)
    description = f"{root.worker}: {root.text}"
    if root.log:
        description += f" (log: {root.log})"

    # An exception in step 50 proves that 50 steps were committed, even if the workers have exited
    # before they could report the last of those steps.
    last = fatal.failures[-1]
    steps = last.step if last.cause == "exception" else 0
    reason = f"{description}; {fatal.reason}"
    return _finished(log_state, "failed", reason, root_worker=root.worker, min_steps=steps)


def _root_cause(failures: Sequence[Failure]) -> Failure:
    """Return the first failure that is not a consequence of another failure."""
    for failure in failures:
        if failure.error_type not in _SECONDARY_ERRORS:
            return failure
    return failures[0]


def _find_fatal_failures(log_state: LogState) -> _FatalFailures | None:
    """Return the result of the first rule that ends the run, or ``None`` to keep restarting."""
    rules = (
        _before_the_first_step,
        _usage_error,
        _repeated_startup_failure,
        _repeated_step_failure,
        _repeated_divergence,
    )
    # The shards service handles the failures in work items of `reknit.lease`. Here, they only count
    # toward the restart limit.
    failures = tuple(failure for failure in log_state.failures if not failure.leased)
    if failures:
        without_leases = dataclasses.replace(log_state, failures=failures)
        for rule in rules:
            if fatal := rule(without_leases):
                return fatal
    return _restart_limit(log_state)


def _before_the_first_step(log_state: LogState) -> _FatalFailures | None:
    """Fail the run on the first error of a script that has never committed a step."""
    if log_state.has_committed:
        return None
    failures = [failure for failure in log_state.failures if _is_startup_error(failure)]
    if not failures:
        return None
    # Without a run configuration, no worker has started a training loop. The script may only use
    # `reknit.lease`, so the message does not mention steps.
    if log_state.terms is None:
        return _FatalFailures(failures, "not retrying, because the script would fail again")
    return _FatalFailures(failures, "not retrying, because the script failed before the first step")


def _is_startup_error(failure: Failure) -> bool:
    if failure.registered:
        return failure.cause == "exception"
    return failure.is_script_error


def _usage_error(log_state: LogState) -> _FatalFailures | None:
    """Fail the run if a `UsageError` occurred and no worker is left.

    While other workers are still running, the error could be specific to one machine.
    """
    last = log_state.failures[-1]
    if not last.usage_error:
        return None
    if any(log_state.termination_of(member) is None for member in log_state.members):
        return None
    failures = [failure for failure in log_state.failures if failure.text == last.text]
    return _FatalFailures(failures, "not retrying, because the usage error would recur")


def _repeated_startup_failure(log_state: LogState) -> _FatalFailures | None:
    """Fail the run if one worker keeps failing in the same way before the first step."""
    last = log_state.failures[-1]
    if log_state.has_committed or last.cause == "external":
        return None
    failures = [
        failure
        for failure in log_state.failures
        if failure.worker == last.worker and failure.text == last.text
    ]
    if len(failures) <= MAX_RETRIES:
        return None

    reason = f"the same failure occurred after each of {MAX_RETRIES} restarts"
    if log_state.terms is not None:
        reason += ", before the first step"
    return _FatalFailures(failures, reason)


def _repeated_step_failure(log_state: LogState) -> _FatalFailures | None:
    """Fail the run if the script keeps failing in one step, and the retry period has expired."""
    last = log_state.failures[-1]
    if not last.is_script_error:
        return None
    recent = _latest_failures(log_state, window=REPEAT_WINDOW)
    failures = [
        failure for failure in recent if failure.is_script_error and failure.step == last.step
    ]
    if len(failures) <= MAX_RETRIES or not retries.is_exhausted(log_state):
        return None

    # The message has no count, because other workers may still fail. The run summary reports the
    # total.
    reason = (
        f"step {last.step} failed repeatedly, which indicates a problem in the script or its data"
    )
    return _FatalFailures(failures, reason)


def _repeated_divergence(log_state: LogState) -> _FatalFailures | None:
    """Fail the run if the workers' weights diverge again after each restart."""
    last = log_state.failures[-1]
    if last.error_type != "Diverged":
        return None
    recent = _latest_failures(log_state, window=DIVERGENCE_WINDOW)
    failures = [
        failure
        for failure in recent
        if failure.error_type == "Diverged" and failure.worker == last.worker
    ]
    if len(failures) <= MAX_RETRIES:
        return None

    reason = (
        f"the weights diverged after each of {MAX_RETRIES} restarts. Code after the micro-batch "
        "loop must depend only on values that all workers share (step.loss, step.metrics, "
        "tracked state), not on the time, a file, ring.id or a local loss"
    )
    return _FatalFailures(failures, reason)


def _restart_limit(log_state: LogState) -> _FatalFailures | None:
    if log_state.restarts <= log_state.settings.max_restarts:
        return None
    exits = f"{log_state.restarts} unexpected exits, {log_state.settings.max_restarts} allowed"
    reason = f"restart limit exceeded: {exits} (--max-restarts)"
    return _FatalFailures(_latest_failures(log_state), reason)


def _latest_failures(log_state: LogState, *, window: int = 0) -> Sequence[Failure]:
    """Return the failures that occurred within `window` committed steps of the latest failure."""
    committed = log_state.failures[-1].committed
    return [
        failure for failure in log_state.failures if abs(failure.committed - committed) <= window
    ]


def _all_agents_gave_up(log_state: LogState) -> _FatalFailures | None:
    """Fail the run if all agents have given up after their workers died or were evicted.

    An agent that was killed, lost or asked to leave only interrupts the run.
    """
    if log_state.stop_request is not None or not log_state.nodes:
        return None
    if not all(node.gave_up for node in log_state.nodes.values()):
        return None
    for process in log_state.started_processes.values():
        ending = log_state.termination_of(process)
        if ending is None or ending.is_graceful:
            return None
    return _FatalFailures(_latest_failures(log_state), "no node can continue")


def _completed(log_state: LogState) -> JobFinished:
    """End a run that has applied its last step. NaN or unsaved weights still make it fail."""
    endings = [ending for ending in log_state.endings.values() if ending.complete]
    step = max(ending.step for ending in endings)
    for ending in endings:
        if ending.nan_parameter:
            reason = describe_nan_weights(ending.nan_parameter)
            return _finished(log_state, "failed", reason, min_steps=step)
    if unsaved := describe_unsaved_result([ending.save_error for ending in endings]):
        return _finished(log_state, "failed", unsaved, min_steps=step)

    reason = f"{format_count(len(endings), 'worker')} finished at step {step}"
    hashes = {ending.state_hash for ending in endings if ending.state_hash}
    if len(hashes) > 1:
        reason += f"; their final states differ: {', '.join(sorted(hashes))}"
    return _finished(log_state, "completed", reason, state_hash=min(hashes, default=""))


def _has_stopped(
    log_state: LogState, local: LocalObservations, alive: Collection[Member], now: float
) -> bool:
    """Return whether all processes have ended or are lost, or an immediate stop is overdue."""
    assert log_state.stop_request is not None
    is_overdue = local.ring.stop_since is not None and now - local.ring.stop_since > STOP_TIMEOUT
    if log_state.stop_request.at_once and is_overdue:
        return True
    if alive:
        return False
    return all(node_is_gone(local, node, now) for node in log_state.live_process_nodes.values())


def _never_joined(log_state: LogState) -> bool:
    """Return whether the script succeeded on every node without joining the ring."""
    if log_state.workers or len(log_state.nodes) < log_state.settings.min_nodes:
        return False
    if len(log_state.started_processes) < sum(node.nproc for node in log_state.nodes.values()):
        return False

    has_script_ended = False
    for process in log_state.started_processes.values():
        ending = log_state.termination_of(process)
        if ending is None or not _is_clean_exit(ending):
            return False
        if not ending.asked_to_leave:
            has_script_ended = True
    return has_script_ended


def _is_clean_exit(ending: Termination) -> bool:
    if ending.code == 128 + signal.SIGTERM:
        return ending.asked_to_leave
    return ending.code == 0


def _finished(
    log_state: LogState,
    how: Literal["completed", "stopped", "failed"],
    reason: str,
    *,
    root_worker: str = "",
    state_hash: str = "",
    min_steps: int = 0,
    missing_nodes: bool = False,
) -> JobFinished:
    return JobFinished(
        run=log_state.run,
        outcome=how,
        reason=reason,
        step=max(log_state.committed, min_steps),
        state_hash=state_hash,
        root_worker=root_worker,
        missing_nodes=missing_nodes,
    )
