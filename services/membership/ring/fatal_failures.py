"""Decides which worker failures end a run in ring mode, and finds their root cause.

The first of these rules that applies ends the run:

1. Before the first step is committed, the script raises, or exits with an error before registering.
2. The latest failure is a `UsageError`, and no worker is left.
3. A worker keeps failing in the same way before the first step.
4. The script keeps failing in one step within `REPEAT_WINDOW`, and the retry period has expired.
5. A worker's weights keep diverging within `DIVERGENCE_WINDOW`.
6. The restart limit is exceeded.
7. No worker is alive, and all agents have given up.

Rules 1 to 5 ignore failures in work items of `reknit.lease`. Rules 3 to 5 need more than
`MAX_RETRIES` failures, including the latest one. `Failure.step` is the step in which a worker
failed, whereas the windows use `Failure.committed`, the progress of the whole run at that time.

The root cause is the first of the related failures in the event log, skipping secondary errors such
as lost connections.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from reknit.events import Member
from reknit.services.membership.participants import Failure
from reknit.services.membership.state import LogState

from . import retries

# Number of restarts allowed after identical failures without progress.
MAX_RETRIES = 3
# Failures at the same step count as repeats if they occur within this many committed steps. The
# other workers may commit further steps between two such failures.
REPEAT_WINDOW = 10
# Replaces `REPEAT_WINDOW` for diverged weights, which can take many steps to recur.
DIVERGENCE_WINDOW = 1000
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


class FatalFailures(NamedTuple):
    """Related failures that end a run."""

    failures: Sequence[Failure]  # In log order, and never empty.
    reason: str  # Why the workers are not restarted.


def root_cause(failures: Sequence[Failure]) -> Failure:
    """Return the first failure that is not a consequence of another failure."""
    for failure in failures:
        if failure.error_type not in _SECONDARY_ERRORS:
            return failure
    return failures[0]


def find_fatal_failures(log_state: LogState, alive: Collection[Member]) -> FatalFailures | None:
    """Return the result of the first rule that ends the run, or ``None`` to keep restarting."""
    if not log_state.failures or log_state.has_completed():
        return None
    fatal = _recurring_failure(log_state) or _restart_limit(log_state)
    if fatal is None and not alive:
        return _all_agents_gave_up(log_state)
    return fatal


def _recurring_failure(log_state: LogState) -> FatalFailures | None:
    """Apply rules 1 to 5, which detect that a restart would only repeat a failure."""
    # The shards service handles the failures in work items of `reknit.lease`.
    failures = [failure for failure in log_state.failures if not failure.leased]
    if not failures:
        return None
    return (
        _before_the_first_step(log_state, failures)
        or _usage_error(log_state, failures)
        or _repeated_startup_failure(log_state, failures)
        or _repeated_step_failure(log_state, failures)
        or _repeated_divergence(failures)
    )


def _before_the_first_step(
    log_state: LogState, failures: Sequence[Failure]
) -> FatalFailures | None:
    """Fail the run on the first error of a script that has never committed a step."""
    if log_state.has_committed:
        return None
    related = [failure for failure in failures if _is_startup_error(failure)]
    if not related:
        return None
    # Without a run configuration, no worker has started a training loop. The script may only use
    # `reknit.lease`, so the message does not mention steps.
    if log_state.terms is None:
        return FatalFailures(related, "not retrying, because the script would fail again")
    return FatalFailures(related, "not retrying, because the script failed before the first step")


def _is_startup_error(failure: Failure) -> bool:
    """Return whether the script raised, or exited with an error code before it registered."""
    if failure.registered:
        return failure.cause == "exception"
    return failure.is_script_error


def _usage_error(log_state: LogState, failures: Sequence[Failure]) -> FatalFailures | None:
    """Fail the run if the latest failure is a `UsageError` and no worker is left.

    While other workers are still running, the error could be specific to one machine.
    """
    last = failures[-1]
    if not last.usage_error:
        return None
    if any(log_state.termination_of(member) is None for member in log_state.members):
        return None
    related = [failure for failure in failures if failure.text == last.text]
    return FatalFailures(related, "not retrying, because the usage error would recur")


def _repeated_startup_failure(
    log_state: LogState, failures: Sequence[Failure]
) -> FatalFailures | None:
    """Fail the run if one worker keeps failing in the same way before the first step."""
    last = failures[-1]
    if log_state.has_committed or last.cause == "external":
        return None
    related = [
        failure
        for failure in failures
        if failure.worker == last.worker and failure.text == last.text
    ]
    if len(related) <= MAX_RETRIES:
        return None

    reason = f"the same failure occurred after each of {MAX_RETRIES} restarts"
    if log_state.terms is not None:
        reason += ", before the first step"
    return FatalFailures(related, reason)


def _repeated_step_failure(
    log_state: LogState, failures: Sequence[Failure]
) -> FatalFailures | None:
    """Fail the run if the script keeps failing in one step, and the retry period has expired."""
    last = failures[-1]
    if not last.is_script_error:
        return None
    recent = latest_failures(failures, window=REPEAT_WINDOW)
    related = [
        failure for failure in recent if failure.is_script_error and failure.step == last.step
    ]
    if len(related) <= MAX_RETRIES or not retries.is_exhausted(log_state):
        return None

    # The message has no count, because other workers may still fail. The run summary reports the
    # total.
    reason = (
        f"step {last.step} failed repeatedly, which indicates a problem in the script or its data"
    )
    return FatalFailures(related, reason)


def _repeated_divergence(failures: Sequence[Failure]) -> FatalFailures | None:
    """Fail the run if the workers' weights diverge again after each restart."""
    last = failures[-1]
    if last.error_type != "Diverged":
        return None
    recent = latest_failures(failures, window=DIVERGENCE_WINDOW)
    related = [
        failure
        for failure in recent
        if failure.error_type == "Diverged" and failure.worker == last.worker
    ]
    if len(related) <= MAX_RETRIES:
        return None

    reason = (
        f"the weights diverged after each of {MAX_RETRIES} restarts. Code after the micro-batch "
        "loop must depend only on values that all workers share (step.loss, step.metrics, "
        "tracked state), not on the time, a file, ring.id or a local loss"
    )
    return FatalFailures(related, reason)


def _restart_limit(log_state: LogState) -> FatalFailures | None:
    if log_state.restarts <= log_state.settings.max_restarts:
        return None
    exits = f"{log_state.restarts} unexpected exits, {log_state.settings.max_restarts} allowed"
    reason = f"restart limit exceeded: {exits} (--max-restarts)"
    return FatalFailures(latest_failures(log_state.failures), reason)


def latest_failures(failures: Sequence[Failure], *, window: int = 0) -> Sequence[Failure]:
    """Return the failures that occurred within `window` committed steps of the latest failure."""
    committed = failures[-1].committed
    return [failure for failure in failures if abs(failure.committed - committed) <= window]


def _all_agents_gave_up(log_state: LogState) -> FatalFailures | None:
    """Fail the run if all agents have exited instead of restarting dead or evicted workers.

    An agent that was killed, lost or drained only interrupts the run.
    """
    if log_state.stop_request is not None or not log_state.nodes:
        return None
    if not all(node.gave_up for node in log_state.nodes.values()):
        return None
    for process in log_state.started_processes.values():
        ending = log_state.termination_of(process)
        if ending is None or ending.is_graceful:
            return None
    return FatalFailures(latest_failures(log_state.failures), "no node can continue")
