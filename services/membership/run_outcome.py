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

from reknit._utils.formatting import format_count
from reknit.events import JobFinished, JobStopRequested, Member
from reknit.job.run.lifecycle import describe_nan_weights, describe_unsaved_result

from .observations import node_is_gone
from .restart.missing_nodes import describe_timeout
from .ring import ring_retries
from .state import Failure, LocalObservations, LogState

RETRIES = 3  # Number of restarts allowed after identical failures without progress.
# Failures at the same step count as repeats if they occur within this many committed steps.
REPEAT_WINDOW = 10
# Replaces `REPEAT_WINDOW` for diverged weights, which can take many steps to recur.
DIVERGENCE_WINDOW = 1000
# Seconds after which an immediate stop ends the run, even if some exits have not been reported.
STOP_TIMEOUT = 5.0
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


def outcome(
    log_state: LogState, local: LocalObservations, alive: Collection[Member], now: float
) -> JobFinished | None:
    """Return the event that ends the run, or ``None`` if the run continues."""
    if not log_state.open:
        return None
    failed = failure_of(log_state, alive)
    if failed is not None:
        return failed
    if log_state.completed() and not alive:
        return _completed(log_state)
    if log_state.stop is not None and (
        _is_stop_overdue(log_state, local, now) or (not alive and _all_ended(log_state, local, now))
    ):
        reason = log_state.stop.reason or "a stop was requested"
        missing = log_state.stop.missing_nodes
        return _finished(
            log_state, "failed" if missing else "stopped", reason, missing_nodes=missing
        )
    if _never_joined(log_state):
        return _finished(log_state, "completed", "the script exited with code 0 on every node")
    return _after_last_node(log_state)


def _after_last_node(log_state: LogState) -> JobFinished | None:
    """End a run whose last agent has exited by itself.

    An agent that was asked to leave only interrupts the run.
    """
    last = log_state.last_exit
    if last is None or not all(node.left for node in log_state.nodes.values()):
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
    """Return for how many nodes the other nodes are waiting.

    A node whose workers are starting is not missing.
    """
    is_training = log_state.world is not None and log_state.world.status == "running"
    is_leasing = any(process in log_state.living for process in log_state.leasing)
    if log_state.spec is None or is_training or is_leasing:
        return 0
    present = [
        name
        for name, node in log_state.nodes.items()
        if not node.left and not node_is_gone(local, name, now)
    ]
    return max(0, log_state.spec.min_nodes - len(present)) if present else 0


def stop_for_missing_nodes(
    log_state: LogState, local: LocalObservations, now: float
) -> JobStopRequested | None:
    """Return the request that makes the workers save and exit, once nodes have been missing for `join_timeout`."""
    if log_state.spec is None or log_state.stop is not None or local.missing_since is None:
        return None
    if not 0 < log_state.spec.join_timeout <= now - local.missing_since:
        return None
    awaited = format_count(count_missing_nodes(log_state, local, now), "more node")
    return JobStopRequested(
        reason=describe_timeout(log_state.spec.join_timeout, awaited), missing_nodes=True
    )


def failure_of(log_state: LogState, alive: Collection[Member]) -> JobFinished | None:
    """Return the event that fails the run if its failures are unrecoverable, or ``None``."""
    if not log_state.failures or log_state.completed():
        return None
    rules = [
        _before_the_first_step,
        _usage_error,
        _repeated_startup_failure,
        _repeated_step_failure,
        _repeated_divergence,
        _restart_limit,
    ]
    ours = dataclasses.replace(
        log_state, failures=tuple(f for f in log_state.failures if not f.leased)
    )
    for rule in rules if alive else [*rules, _all_agents_gave_up]:
        seen = log_state if rule in (_restart_limit, _all_agents_gave_up) else ours
        burst, reason = rule(seen) if seen.failures else ((), "")
        if burst:
            # The root cause is the first failure that is not a consequence of another.
            root = next((f for f in burst if f.error_type not in _SECONDARY_ERRORS), burst[0])
            log = f" (log: {root.log})" if root.log else ""
            text = f"{root.worker}: {root.text}{log}; {reason}"
            # A worker raises in a step only after the earlier steps are committed, but their
            # records may be lost.
            steps = burst[-1].step if burst[-1].cause == "exception" else 0
            return _finished(log_state, "failed", text, root_worker=root.worker, min_steps=steps)
    return None


def _before_the_first_step(log_state: LogState) -> tuple[Sequence[Failure], str]:
    if log_state.has_committed:
        return (), ""
    burst = [
        f
        for f in log_state.failures
        if f.cause == "exception" or (not f.registered and f.cause == "exit")
    ]
    # No worker has started a training loop, so the job may only use leases.
    if log_state.terms is None:
        return burst, "not retrying, because the script would fail again"
    return burst, "not retrying, because the script failed before the first step"


def _usage_error(log_state: LogState) -> tuple[Sequence[Failure], str]:
    """Return the failures and the reason to fail the run, if a `UsageError` occurred and no worker is left.

    While other workers are still running, the error could be specific to one machine.
    """
    last = log_state.failures[-1]
    if not last.usage_error or any(
        log_state.ending(member) is None for member in log_state.members
    ):
        return (), ""
    return [
        f for f in log_state.failures if f.text == last.text
    ], "not retrying, because the usage error would recur"


def _repeated_startup_failure(log_state: LogState) -> tuple[Sequence[Failure], str]:
    last = log_state.failures[-1]
    if log_state.has_committed or last.cause == "external":
        return (), ""
    burst = [f for f in log_state.failures if f.worker == last.worker and f.text == last.text]
    if len(burst) <= RETRIES:
        return (), ""
    when = "" if log_state.terms is None else ", before the first step"
    return burst, f"the same failure occurred after each of {RETRIES} restarts{when}"


def _repeated_step_failure(log_state: LogState) -> tuple[Sequence[Failure], str]:
    last = log_state.failures[-1]
    burst = [
        f
        for f in log_state.failures
        if f.is_script_error
        and f.step == last.step
        and abs(f.committed - last.committed) <= REPEAT_WINDOW
    ]
    if (
        not last.is_script_error
        or len(burst) <= RETRIES
        or not ring_retries.is_exhausted(log_state)
    ):
        return (), ""
    # The message has no count, because other workers may still fail. The run summary reports the
    # total.
    return (
        burst,
        f"step {last.step} failed repeatedly, which indicates a problem in the script or its data",
    )


def _repeated_divergence(log_state: LogState) -> tuple[Sequence[Failure], str]:
    """Fail the run if the workers' weights diverge again after each restart."""
    last = log_state.failures[-1]
    burst = [
        f
        for f in log_state.failures
        if f.error_type == "Diverged"
        and f.worker == last.worker
        and abs(f.committed - last.committed) <= DIVERGENCE_WINDOW
    ]
    if last.error_type != "Diverged" or len(burst) <= RETRIES:
        return (), ""
    return burst, (
        f"the weights diverged after each of {RETRIES} restarts. Code after the micro-batch loop "
        "must depend only on values that all workers share (step.loss, step.metrics, tracked "
        "state), not on the time, a file, ring.id or a local loss"
    )


def _restart_limit(log_state: LogState) -> tuple[Sequence[Failure], str]:
    if log_state.spec is None or log_state.restarts <= log_state.spec.max_restarts:
        return (), ""
    exits = f"{log_state.restarts} unexpected exits, {log_state.spec.max_restarts} allowed"
    return _latest_failures(log_state), f"restart limit exceeded: {exits} (--max-restarts)"


def _latest_failures(log_state: LogState) -> Sequence[Failure]:
    """Return the worker failures that occurred at the same training progress as the most recent failure."""
    return [f for f in log_state.failures if f.committed == log_state.failures[-1].committed]


def _all_agents_gave_up(log_state: LogState) -> tuple[Sequence[Failure], str]:
    """Fail the run if all agents have given up after their workers died or were evicted.

    An agent that was killed, lost or asked to leave only interrupts the run.
    """
    gave_up = bool(log_state.nodes) and all(node.gave_up for node in log_state.nodes.values())
    endings = [log_state.ending(started) for started in log_state.started.values()]
    if (
        log_state.stop is not None
        or not gave_up
        or not all(e and e.how in ("died", "evicted") for e in endings)
    ):
        return (), ""
    return _latest_failures(log_state), "no node can continue"


def _completed(log_state: LogState) -> JobFinished:
    done = [e for e in log_state.endings.values() if e.complete]
    hashes = sorted({e.state_hash for e in done if e.state_hash})
    step = max(e.step for e in done)
    if parameter := next((e.nan_parameter for e in done if e.nan_parameter), ""):
        return _finished(log_state, "failed", describe_nan_weights(parameter), min_steps=step)
    if unsaved := describe_unsaved_result([e.save_error for e in done]):
        return _finished(log_state, "failed", unsaved, min_steps=step)
    differ = f"; their final states differ: {', '.join(hashes)}" if len(hashes) > 1 else ""
    reason = f"{len(done)} worker{'s' if len(done) > 1 else ''} finished at step {step}{differ}"
    return _finished(log_state, "completed", reason, state_hash=hashes[0] if hashes else "")


def _is_stop_overdue(log_state: LogState, local: LocalObservations, now: float) -> bool:
    """Return whether an immediate stop was requested more than `STOP_TIMEOUT` seconds ago."""
    at_once = log_state.stop is not None and log_state.stop.at_once
    return at_once and local.stop_since is not None and now - local.stop_since > STOP_TIMEOUT


def _all_ended(log_state: LogState, local: LocalObservations, now: float) -> bool:
    """Return whether every started process has ended or is on a lost node."""
    return all(node_is_gone(local, node, now) for node in log_state.living.values())


def _never_joined(log_state: LogState) -> bool:
    """Return whether the script succeeded on every node without joining the ring."""
    if log_state.spec is None or log_state.workers or not log_state.nodes:
        return False
    endings = [log_state.ending(started) for started in log_state.started.values()]
    clean = [
        e
        for e in endings
        if e and (e.code == 0 or (e.asked_to_leave and e.code == 128 + signal.SIGTERM))
    ]
    if all(e.asked_to_leave for e in clean):
        return False  # No script has reached its end.
    expected = sum(node.nproc for node in log_state.nodes.values())
    return len(log_state.nodes) >= log_state.spec.min_nodes and len(clean) == len(endings) >= max(
        expected, 1
    )


def _finished(
    log_state: LogState,
    how: str,
    reason: str,
    *,
    root_worker: str = "",
    state_hash: str = "",
    min_steps: int = 0,
    missing_nodes: bool = False,
) -> JobFinished:
    return JobFinished(
        run=log_state.run,
        outcome=how,  # type: ignore[arg-type]
        reason=reason,
        step=max(log_state.committed, min_steps),
        state_hash=state_hash,
        root_worker=root_worker,
        missing_nodes=missing_nodes,
    )
