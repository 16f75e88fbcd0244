"""Records the failures of workers, and counts them toward restarts and quarantines.

    cause of the failure       increments `LogState.restarts`    counts against the node
    exception or error code    once per `RingAttempt`            yes
    crash                      yes                               yes
    external                   yes                               no
    any, in a leased shard     yes                               no

The failure of a worker that waits on a quarantined node never counts as a restart.
"""

from __future__ import annotations

import functools
from typing import Literal

from reknit._utils import frozen
from reknit._utils.errors import EXTERNAL_EXIT_CODES
from reknit.events import (
    WorkerExited,
    WorkerFailed,
)
from reknit.job.status.text import exit_line, failure_line

from . import quarantine
from .participants import (
    Failure,
    WorkerIncarnation,
    key_of,
)
from .ring.run_outcome import attempt_after
from .state import LogState
from .state_updates import (
    count_node_failure,
)

# Limits the size of the state in a long run. Restarts are counted separately.
_KEPT_FAILURES = 256


def count_unexpected_exit(
    log_state: LogState, process: WorkerIncarnation, event: WorkerExited
) -> LogState:
    """Record the failure unless `WorkerFailed` has done so, and update the number of restarts."""
    # Recording the failure may itself quarantine the node, so this must be checked first.
    is_exempt = _is_quarantined_non_member(log_state, event.node, process)
    if not failures_of(log_state, process):
        log_state = record_failure(log_state, process, event)

    if not is_exempt and any(
        failure.counts_as_restart for failure in failures_of(log_state, process)
    ):
        return frozen.replace(log_state, restarts=log_state.restarts + 1)
    return log_state


def failures_of(log_state: LogState, process: WorkerIncarnation) -> list[Failure]:
    """Return the recorded failures of one process."""
    return [failure for failure in log_state.failures if key_of(failure) == process]


def _is_quarantined_non_member(log_state: LogState, node: str, process: WorkerIncarnation) -> bool:
    """Return whether a worker is on a quarantined node and has not joined the job.

    The failure of such a worker does not count toward `--max-restarts`.
    """
    if process in log_state.member_keys:
        return False
    history = log_state.node_histories.get(node)
    return history is not None and log_state.clock < history.quarantined_until


def _cause_of_exit(event: WorkerExited) -> Literal["exit", "crash", "external"]:
    if event.code in EXTERNAL_EXIT_CODES:
        return "external"
    if event.code >= 0 and not event.signal:
        return "exit"
    return "external" if quarantine.is_external(event) else "crash"


def record_failure(
    log_state: LogState, process: WorkerIncarnation, event: WorkerFailed | WorkerExited
) -> LogState:
    """Record a failure, and apply it to the retries, its node's history and the run's progress."""
    failure = _make_failure(log_state, process, event)
    if not failure.leased:  # A failure in a leased shard counts against the shard instead.
        if failure.is_script_error:
            log_state, failure = _count_against_attempt(log_state, failure)
        if failure.cause != "external":
            log_state = _count_against_node(log_state, failure)
    log_state = _infer_commit(log_state, _reported_step(event))
    return frozen.replace(log_state, failures=(*log_state.failures, failure)[-_KEPT_FAILURES:])


def _reported_step(event: WorkerFailed | WorkerExited) -> int | None:
    """Return the step in which a worker has failed, if it is known."""
    step = event.step if isinstance(event, WorkerFailed) else event.last_step
    return step if step >= 0 else None


def _make_failure(
    log_state: LogState, process: WorkerIncarnation, event: WorkerFailed | WorkerExited
) -> Failure:
    name, incarnation = process
    step = _reported_step(event)
    failed_step = log_state.committed if step is None else step
    new_failure = functools.partial(
        Failure,
        worker=name,
        incarnation=incarnation,
        step=failed_step,
        registered=log_state.is_registered(process),
        committed=log_state.committed,
        at=log_state.clock,
        leased=process in log_state.leasing_workers,
    )
    if isinstance(event, WorkerFailed):
        return new_failure(
            text=failure_line(event),
            cause="exception",
            error_type=event.error_type,
            usage_error=event.usage_error,
        )
    return new_failure(text=exit_line(event), cause=_cause_of_exit(event), log=event.log)


def _count_against_attempt(log_state: LogState, failure: Failure) -> tuple[LogState, Failure]:
    """Add a script error to the ring's current group of failures (`RingAttempt`).

    Ring workers restart individually. If eight workers raise in the same step, only one of the
    failures is marked with `counts_as_restart`, so that they use up one restart instead of eight.
    """
    attempt = attempt_after(log_state, failure)
    failure = frozen.replace(failure, counts_as_restart=attempt.counted_process == key_of(failure))
    return frozen.replace(log_state, ring_attempt=attempt), failure


def _count_against_node(log_state: LogState, failure: Failure) -> LogState:
    owner = log_state.workers.get(failure.worker, log_state.started_processes.get(failure.worker))
    if owner is None:
        return log_state
    return count_node_failure(log_state, owner.node, failure.text)


def _infer_commit(log_state: LogState, failed_step: int | None) -> LogState:
    """Record that the run has committed a step, if a worker has failed after the first step.

    A worker can fail before the earlier steps have been reported. Its exception would then look
    like an error before the first step, which ends the run without a retry.
    """
    if failed_step is not None and failed_step > log_state.start_step:
        return frozen.replace(log_state, has_committed=True)
    return log_state
