"""Decides whether a run has completed, stopped or failed, and builds the event that ends it.

A run fails if a rule in `fatal_failures` applies, if it has run out of nodes, or if the final
weights contain NaN or cannot be saved.
"""

from __future__ import annotations

import signal
from collections.abc import Collection
from typing import Literal

from reknit._utils.formatting import format_count
from reknit.events import JobFinished, JobStopRequested, Member
from reknit.job.run.lifecycle import describe_nan_weights, describe_unsaved_result
from reknit.services.membership.local_state import LocalObservations
from reknit.services.membership.observations import has_elapsed, node_is_gone
from reknit.services.membership.participants import Termination
from reknit.services.membership.runs import describe_join_timeout
from reknit.services.membership.state import LogState

from .fatal_failures import FatalFailures, find_fatal_failures, latest_failures, root_cause

# Seconds after which an immediate stop ends the run, even if some exits have not been reported.
STOP_TIMEOUT = 5.0


def outcome(
    log_state: LogState, local: LocalObservations, alive: Collection[Member], now: float
) -> JobFinished | None:
    """Return the event that ends the run, or ``None`` if the run continues."""
    if not log_state.open:
        return None
    if fatal := find_fatal_failures(log_state, alive):
        return _failed(log_state, fatal)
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
    root = root_cause(latest_failures(log_state.failures))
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


def _failed(log_state: LogState, fatal: FatalFailures) -> JobFinished:
    root = root_cause(fatal.failures)
    description = f"{root.worker}: {root.text}"
    if root.log:
        description += f" (log: {root.log})"

    # An exception in step 50 proves that 50 steps were committed, even if the workers have exited
    # before they could report the last of those steps.
    last = fatal.failures[-1]
    steps = last.step if last.cause == "exception" else 0
    reason = f"{description}; {fatal.reason}"
    return _finished(log_state, "failed", reason, root_worker=root.worker, min_steps=steps)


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
    """Return whether the script succeeded on every node without joining the ring.

    Unlike `_after_last_node`, this uses the processes' exits, so the agents may still be running.
    """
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
