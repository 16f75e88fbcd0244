"""Shutdown logic for workers and the agent.

Workers get a grace period to exit, and then receive SIGKILL. For example, after a stop signal:

1. `leave` sets the agent's phase to `draining`, and `request_exit` marks running workers `ending`.
2. `enforce_deadlines` kills each worker that exceeds the grace period, and marks it `killed`.
3. `exit_if_idle` publishes `node.left` and ends the agent once no worker or pending save remains.

At the end of a run, `finish` replaces the first step. The agent exits from one of these phases::

    phase       cause                                workers
    draining    The node leaves, or the run stops.   They get the grace period.
    finishing   Training has reached its end.        The members' scripts run to their end.
    failing     The run has failed before that.      They get at most `FAIL_FAST_SECONDS`.
    running     Ring mode: no outcome has arrived.   They have already exited.

All functions are pure: they return the new state and the actions that the agent must perform.
"""

from __future__ import annotations

from dataclasses import replace

from reknit._utils.errors import MISSING_NODES_EXIT_CODE
from reknit._utils.formatting import exception_line
from reknit.events import AgentLeft, JobFinished

from . import saving
from .actions import End, Kill, Post, PrintMessage, RequestExit
from .inputs import Ticked
from .state import AgentDecision, AgentState
from .worker_record import WorkerRecord

REAP_SECONDS = 120.0
"""Seconds after SIGKILL before a process is considered stuck in the kernel.

Releasing a GPU can take a minute.
"""
REAP_SECONDS_WHILE_LEAVING = 5.0
"""Replaces `REAP_SECONDS` when the agent is about to exit, and no successor needs the device."""
FAIL_FAST_SECONDS = 5.0
"""Maximum grace period, in seconds, for workers to exit after the run has failed."""
LINGER_SECONDS = 30.0
"""Seconds that an agent whose workers have finished waits for the outcome of the run."""
GIVE_UP_SECONDS = 5.0
"""Seconds that an agent whose workers have failed permanently waits for the outcome of the run."""


def request_exit(
    state: AgentState, record: WorkerRecord, now: float, seconds: float, reason: str
) -> AgentDecision:
    """Ask a worker to exit gracefully.

    The worker is killed if it is still running after `seconds`.
    """
    deadline = now + seconds
    decision = AgentDecision(state)
    match record.phase:
        case "waiting":
            record = replace(record, phase="empty", stop_reason=reason)
        case "forking":
            # The request is sent as soon as the process exists.
            record = replace(record, stop_reason=reason, respawn=False, deadline=deadline)
        case "alive":
            record = replace(
                record, phase="ending", stop_reason=reason, respawn=False, deadline=deadline
            ).with_participation(leaving=True)
            decision = decision.then(RequestExit(record.worker))
        case "ending":
            deadline = min(record.deadline, deadline)
            record = replace(record, stop_reason=reason, respawn=False, deadline=deadline)
        case _:
            record = replace(record, respawn=False)
    return decision.with_record(record)


def kill(
    state: AgentState,
    record: WorkerRecord,
    now: float,
    reason: str | None,
    *,
    respawn: bool = False,
) -> AgentDecision:
    """Kill a worker's process. If `respawn` is set, a new process replaces it.

    A `waiting` worker has no process, so its start is canceled regardless of `respawn`.

    During a fork, this only records the reason. The handler of `Forked` kills the new process if
    `skip_grace` is set, and requests its exit if it should no longer run.
    """
    if record.phase == "waiting":
        return AgentDecision(state.with_record(replace(record, phase="empty", stop_reason=reason)))
    if record.phase not in {"alive", "ending"}:
        return AgentDecision(
            state.with_record(replace(record, stop_reason=reason, respawn=respawn))
        )
    dying = replace(
        record, phase="killed", stop_reason=reason, respawn=respawn, killed_at=now
    ).with_participation(evicted_at=None)
    return AgentDecision(state.with_record(dying), (Kill(record.worker),))


def leave(state: AgentState, now: float, reason: str) -> AgentDecision:
    """Drain the node by stopping its workers gracefully, unless they are already being stopped.

    This also interrupts a `finishing` node, which then no longer reports its work as done.
    """
    if state.phase in {"draining", "failing"}:
        return AgentDecision(state)
    if state.phase == "finishing":  # A save that is in progress gets the whole grace period.
        state = replace(state, saving=replace(state.saving, exiting_since=now))
    state = replace(state, phase="draining", exit_reason=reason)
    message = PrintMessage(f"{state.node} is leaving: {reason}")
    return request_exit_all(state, now, state.config.grace, reason).preceded_by(message)


def leave_if_stalled(state: AgentState, tick: Ticked) -> AgentDecision:
    """In ring mode, drain a node that has had no broker and no step for `join_timeout` seconds."""
    has_timeout = state.training_mode == "ring" and state.config.join_timeout > 0
    if not has_timeout or state.phase != "running":
        return AgentDecision(state)
    if tick.connected or tick.ring_step is None:
        return AgentDecision(replace(state, stalled_since=None))
    since = state.stalled_since
    if since is None or tick.ring_step > state.ring_step:
        since = tick.now
    state = replace(state, stalled_since=since, ring_step=tick.ring_step)
    if tick.now - since < state.config.join_timeout:
        return AgentDecision(state)
    reason = (
        f"the broker was unreachable and no step was completed for {state.config.join_timeout:g} s"
    )
    return leave(replace(state, exit_code=MISSING_NODES_EXIT_CODE), tick.now, reason)


def leave_immediately(state: AgentState, now: float, reason: str, code: int) -> AgentDecision:
    """Kill all workers of the node, and then exit with `code`."""
    state = replace(state, phase="draining", exit_reason=reason, exit_code=code, skip_grace=True)
    decision = AgentDecision(
        state, (PrintMessage(f"{state.node} is leaving immediately: {reason}"),)
    )
    for record in state.records:
        decision = decision.chain(kill, record, now, reason)
    return decision


def finish(state: AgentState, event: JobFinished, now: float) -> AgentDecision:
    """Shut down the node at the end of the run.

    If training has reached its end, the scripts are allowed to finish, even if the run failed
    because of NaN weights. Otherwise the workers are stopped.
    """
    if event.outcome == "completed":
        if state.training_mode == "ring":
            state = saving.discard(state)  # The workers have already saved the final state.
        return _let_scripts_finish(state, now, "the run completed")

    if event.outcome == "stopped":
        if state.phase == "draining":
            return AgentDecision(state)
        reason = event.reason or "the run was stopped"
        return request_exit_all(
            replace(state, phase="draining", exit_reason=reason), now, state.config.grace, reason
        )

    return _finish_failed_run(state, event, now)


def _finish_failed_run(state: AgentState, event: JobFinished, now: float) -> AgentDecision:
    """Set the exit code to 1, and stop the workers unless training has reached its end."""
    reason = f"the run failed: {event.reason}"
    state = replace(state, exit_code=1)
    if _has_training_ended(state):
        # The workers have already saved the final state, or have failed to.
        return _let_scripts_finish(saving.discard(state), now, reason)

    # In restart mode, the launcher prints the root cause.
    summary = _failure_summary(state, event) if state.training_mode == "ring" else None
    state = replace(state, phase="failing", exit_reason=reason, root_cause=summary)
    return request_exit_all(
        state, now, min(state.config.grace, FAIL_FAST_SECONDS), "the run failed"
    )


def _has_training_ended(state: AgentState) -> bool:
    """Return whether a local worker has finished training, and no local member still trains."""
    if not any(record.participation.finished for record in state.records):
        return False
    members = [
        record
        for record in state.records
        if record.participation.is_member and record.is_living_or_scheduled
    ]
    return all(record.participation.finished for record in members)


def _let_scripts_finish(state: AgentState, now: float, reason: str) -> AgentDecision:
    # Training has ended, so even a node that was draining becomes `finishing`.
    decision = AgentDecision(replace(state, phase="finishing", exit_reason=reason))
    for record in state.records:
        # A worker that is not a member would wait for admission forever.
        if not record.participation.finished and not record.participation.is_member:
            decision = decision.chain(request_exit, record, now, state.config.grace, reason)
    return decision


def enforce_deadlines(state: AgentState, now: float) -> AgentDecision:
    """Kill the workers that have missed their deadline, and abandon those that survive SIGKILL."""
    reap_seconds = REAP_SECONDS if state.phase == "running" else REAP_SECONDS_WHILE_LEAVING
    decision = AgentDecision(state)
    for record in state.records:
        match record.phase:
            case "killed" if now >= record.killed_at + reap_seconds:
                decision = decision.chain(_abandon_worker, record, now)
            case "ending" if now >= record.deadline:
                decision = decision.chain(
                    kill, record, now, record.stop_reason, respawn=record.respawn
                )
                detail = f"did not exit in time ({record.stop_reason}) and was killed"
                decision = decision.then(
                    PrintMessage(f"{record.worker} (pid {record.pid}) {detail}")
                )
            case "forking" if now >= record.deadline and state.phase != "running":
                decision = decision.chain(_abandon_worker, record, now)
    return decision


def exit_if_idle(state: AgentState, now: float) -> AgentDecision:
    """Stop the agent if it has no workers left to supervise."""
    if any(record.is_living_or_scheduled for record in state.records):
        if state.linger_until is not None:
            state = replace(state, linger_until=None)
        return AgentDecision(state)
    if state.is_exiting:
        if state.saving.delays_exit:
            return AgentDecision(state)
        return _end(state)
    if state.training_mode != "ring":
        # If a rank on another node fails, the ranks that have finished start again.
        return AgentDecision(state)
    if state.phase == "running" and state.wanted_records:
        return _exit_after_outcome(state, now)
    return AgentDecision(state)


def _exit_after_outcome(state: AgentState, now: float) -> AgentDecision:
    """Wait for the run's outcome in an agent without workers, and exit after a timeout."""
    has_failed_worker = any(record.result == "failed" for record in state.wanted_records)
    has_registered = any(record.ever_registered for record in state.wanted_records)
    if not has_failed_worker and not has_registered:
        # The scripts exited without ever joining the ring, so there is no training to wait for.
        return _end(replace(state, exit_reason="its scripts exited"), gave_up=state.has_failed)

    if state.linger_until is None:
        timeout = GIVE_UP_SECONDS if has_failed_worker else LINGER_SECONDS
        return AgentDecision(replace(state, linger_until=now + timeout))
    if now < state.linger_until:
        return AgentDecision(state)
    if has_failed_worker:
        return _end(
            replace(state, exit_reason="no worker on this node can continue", exit_code=1),
            gave_up=True,
        )
    # `state.has_failed` can still be true, if a worker has failed after its last step.
    return _end(
        replace(state, exit_reason="all workers of the node have finished"),
        gave_up=state.has_failed,
    )


def request_exit_all(state: AgentState, now: float, seconds: float, reason: str) -> AgentDecision:
    """Ask all workers of the node to exit gracefully within `seconds`."""
    decision = AgentDecision(state)
    for record in state.records:
        decision = decision.chain(request_exit, record, now, seconds, reason)
    return decision


def _abandon_worker(state: AgentState, record: WorkerRecord, now: float) -> AgentDecision:
    """Mark a worker as failed if its fork hangs, or its process survives SIGKILL."""
    if record.phase == "forking":
        return AgentDecision(state.with_record(replace(record, phase="empty", result="failed")))
    # The worker is not restarted, because the process may still hold its device.
    seconds = now - record.killed_at
    message = PrintMessage(
        f"{record.worker}: PID {record.pid} not reaped: still running {seconds:.0f} s after SIGKILL"
    )
    return AgentDecision(
        state.with_record(replace(record, phase="empty", result="failed")), (message,)
    )


def _end(state: AgentState, *, gave_up: bool = False) -> AgentDecision:
    """Publish `node.left` and exit. Set `gave_up` if the node leaves because its workers failed."""
    # `done` distinguishes a node that has completed its work from one that was asked to leave.
    done = state.phase != "draining" and state.exit_code == 0
    left = AgentLeft(
        node=state.node,
        reason=state.exit_reason,
        own_join_seq=state.joined_seq,
        done=done,
        gave_up=gave_up,
    )
    summary = state.root_cause if state.has_failed else None
    return AgentDecision(
        replace(state, phase="ended"),
        (Post(left, f"left/{state.node}/{state.joined_seq}"), End(state.exit_code, summary)),
    )


def _failure_summary(state: AgentState, event: JobFinished) -> str:
    """Return the final message for a failed run: the reason, and the first worker's error."""
    reason = event.reason or "no reason given"
    lines = [f"the run failed: {reason}"]
    if event.root_worker:
        lines.append(_describe_first_failure(state, event.root_worker))
    elif state.root_cause:
        lines.append(state.root_cause)
    return "\n".join(lines)


def _describe_first_failure(state: AgentState, worker: str) -> str:
    description = f"first failure: {worker}"
    record = state.record(worker)
    if record is None:
        return description
    if record.log_path:
        description += f", see {record.log_path}"
    if record.stderr_tail.strip():
        # The full traceback was already printed, and the launcher's summary repeats it.
        description += f"\n  {exception_line(record.stderr_tail)}"
    return description
