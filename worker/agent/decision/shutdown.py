"""Shutdown logic for workers and the agent.

Workers get a grace period to exit, and then receive SIGKILL.
"""

from __future__ import annotations

from dataclasses import replace

from reknit._utils.errors import MISSING_NODES_EXIT_CODE
from reknit._utils.formatting import exception_line
from reknit.events import AgentLeft, JobFinished

from . import saving
from .state import Decision, End, Kill, Post, Report, RequestExit, State, Ticked, WorkerRecord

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
    state: State, record: WorkerRecord, now: float, seconds: float, why: str
) -> Decision:
    """Ask a worker to exit gracefully.

    The worker is killed if it is still running after `seconds`.
    """
    match record.phase:
        case "waiting":
            return Decision(state.with_record(replace(record, phase="empty", why=why)))
        case "forking":
            # The request is sent as soon as the process exists.
            return Decision(
                state.with_record(replace(record, why=why, respawn=False, deadline=now + seconds))
            )
        case "alive":
            gone = replace(
                record, phase="ending", why=why, respawn=False, leaving=True, deadline=now + seconds
            )
            return Decision(state.with_record(gone), (RequestExit(record.worker),))
        case "ending":
            sooner = min(record.deadline, now + seconds)
            return Decision(
                state.with_record(replace(record, why=why, respawn=False, deadline=sooner))
            )
        case _:
            return Decision(state.with_record(replace(record, respawn=False)))


def kill(
    state: State, record: WorkerRecord, now: float, why: str, *, respawn: bool = False
) -> Decision:
    """Kill a worker immediately. If `respawn` is set, a new process replaces it."""
    if record.phase == "waiting":
        return Decision(state.with_record(replace(record, phase="empty", why=why)))
    if record.phase not in {"alive", "ending"}:
        return Decision(state.with_record(replace(record, why=why, respawn=respawn)))
    dying = replace(
        record, phase="killed", why=why, respawn=respawn, killed_at=now, evicted_at=None
    )
    return Decision(state.with_record(dying), (Kill(record.worker),))


def leave(state: State, now: float, why: str) -> Decision:
    """Drain the node: ask all of its workers to exit gracefully."""
    if state.mode == "finishing":  # A save that is in progress gets the whole grace period.
        state = replace(state, saving=replace(state.saving, exiting_since=now))
    state = replace(state, mode="draining", why=why)
    return request_exit_all(state, now, state.grace, why).onto(
        (Report(f"{state.node} is leaving: {why}"),)
    )


def leave_if_stalled(state: State, tick: Ticked) -> Decision:
    """Drain a node in ring mode that has had no broker and has completed no step for `join_timeout` seconds."""
    is_limited = (
        state.training_mode == "ring" and state.mode == "running" and state.join_timeout > 0
    )
    if not is_limited:
        return Decision(state)
    if tick.connected or tick.ring_step is None:
        return Decision(replace(state, stalled_since=None))
    since = state.stalled_since
    if since is None or tick.ring_step > state.ring_step:
        since = tick.now
    state = replace(state, stalled_since=since, ring_step=tick.ring_step)
    if tick.now - since < state.join_timeout:
        return Decision(state)
    why = f"the broker was unreachable and no step was completed for {state.join_timeout:g} s"
    return leave(replace(state, code=MISSING_NODES_EXIT_CODE), tick.now, why)


def leave_immediately(state: State, now: float, why: str, code: int) -> Decision:
    """Kill all workers of the node, and then exit with `code`."""
    state = replace(state, mode="draining", why=why, code=code, skip_grace=True)
    decision = Decision(state, (Report(f"{state.node} is leaving immediately: {why}"),))
    for record in state.records:
        after = kill(decision.state, record, now, why)
        decision = after.onto(decision.do)
    return decision


def finish(state: State, event: JobFinished, now: float) -> Decision:
    """Shut down the node at the end of the run.

    If training has reached its end, the scripts are allowed to finish, even if the run failed
    because of NaN weights. Otherwise the workers are stopped.
    """
    training = any(
        record.member and record.busy and not record.finished for record in state.records
    )
    failed_at_end = (
        event.outcome == "failed"
        and not training
        and any(record.finished for record in state.records)
    )
    if event.outcome == "completed" or failed_at_end:
        why = f"the run failed: {event.reason}" if failed_at_end else "the run completed"
        if state.training_mode == "ring" or failed_at_end:
            # The workers have already saved the final state, or have failed to.
            state = saving.discard(state)
        decision = Decision(
            replace(state, mode="finishing", why=why, code=1 if failed_at_end else state.code)
        )
        for record in state.records:
            # A worker that is not a member would wait for admission forever.
            if not (record.finished or record.member):
                after = request_exit(decision.state, record, now, state.grace, why)
                decision = after.onto(decision.do)
        return decision
    if event.outcome == "stopped":
        if state.mode == "draining":
            return Decision(state)
        state = replace(state, mode="draining", why=event.reason or "the run was stopped")
        return request_exit_all(state, now, state.grace, state.why)
    summary = (
        _failure_summary(state, event) if state.training_mode == "ring" else ""
    )  # The launcher prints the root cause.
    state = replace(
        state, mode="failing", code=1, why=f"the run failed: {event.reason}", root=summary
    )
    return request_exit_all(state, now, min(state.grace, FAIL_FAST_SECONDS), "the run failed")


def enforce_deadlines(state: State, now: float) -> Decision:
    """Kill each worker that has missed its shutdown deadline, and stop waiting for workers that survived SIGKILL."""
    decision = Decision(state)
    for record in state.records:
        if record.phase == "killed":
            if now >= record.killed_at + (
                REAP_SECONDS if state.mode == "running" else REAP_SECONDS_WHILE_LEAVING
            ):
                decision = _give_up(decision.state, record, now).onto(decision.do)
        elif now < record.deadline:
            continue
        elif record.phase == "ending":
            detail = f"(pid {record.pid}) did not exit in time ({record.why}) and was killed"
            after = kill(decision.state, record, now, record.why, respawn=record.respawn)
            decision = after.then(Report(f"{record.worker} {detail}")).onto(decision.do)
        elif record.phase == "forking" and decision.state.mode != "running":
            decision = _give_up(decision.state, record, now).onto(decision.do)
    return decision


def exit_if_idle(state: State, now: float) -> Decision:
    """Stop the agent if it has no workers left to supervise."""
    if any(p.busy for p in state.records):
        return Decision(
            replace(state, linger_until=None) if state.linger_until is not None else state
        )
    if state.mode in {"draining", "finishing", "failing"}:
        return Decision(state) if state.saving.delays_exit else _end(state)
    if state.training_mode != "ring":
        # If a rank on another node fails, the ranks that have finished start again.
        return Decision(state)
    kept = [p for p in state.records if p.wanted]
    return (
        _exit_after_outcome(state, kept, now)
        if state.mode == "running" and kept
        else Decision(state)
    )


def _exit_after_outcome(state: State, kept: list[WorkerRecord], now: float) -> Decision:
    """Exit an agent that has no workers left, once the run's outcome is known or the wait for it times out."""
    if not any(p.ever_registered or p.result == "failed" for p in kept):
        return _end(replace(state, why="its scripts exited"))
    failed = any(p.result == "failed" for p in kept)
    if state.linger_until is None:
        return Decision(
            replace(state, linger_until=now + (GIVE_UP_SECONDS if failed else LINGER_SECONDS))
        )
    if now < state.linger_until:
        return Decision(state)
    why = (
        "no worker on this node can continue" if failed else "all workers of the node have finished"
    )
    return _end(replace(state, why=why, code=1 if failed else state.code))


def request_exit_all(state: State, now: float, seconds: float, why: str) -> Decision:
    """Ask all workers of the node to exit gracefully within `seconds`."""
    decision = Decision(state)
    for record in state.records:
        decision = request_exit(decision.state, record, now, seconds, why).onto(decision.do)
    return decision


def _give_up(state: State, record: WorkerRecord, now: float) -> Decision:
    if record.phase == "forking":
        return Decision(state.with_record(replace(record, phase="empty", result="failed")))
    # The worker is not restarted, because the process may still hold its device.
    seconds = now - record.killed_at
    message = Report(
        f"{record.worker}: PID {record.pid} not reaped: still running {seconds:.0f} s after SIGKILL"
    )
    return Decision(state.with_record(replace(record, phase="empty", result="failed")), (message,))


def _end(state: State) -> Decision:
    done = state.mode != "draining" and state.code == 0
    gave_up = state.mode == "running" and state.code == 1
    left = AgentLeft(
        node=state.node, reason=state.why, joined=state.joined, done=done, gave_up=gave_up
    )
    summary = state.root if state.code == 1 else ""
    return Decision(
        replace(state, mode="ended"),
        (Post(left, f"left/{state.node}/{state.joined}"), End(state.code, summary)),
    )


def _failure_summary(state: State, event: JobFinished) -> str:
    """Return the agent's final message for a failed run: the reason, the first worker that failed, and its error."""
    lines = [f"the run failed: {event.reason or 'no reason given'}"]
    record = state.record(event.root_worker) if event.root_worker else None
    if event.root_worker:
        lines.append(
            f"first failure: {event.root_worker}"
            + (f", see {record.log}" if record and record.log else "")
        )
    if record and record.tail.strip():
        # The full traceback was already printed, and the launcher's summary repeats it.
        lines.append(f"  {exception_line(record.tail)}")
    elif not event.root_worker and state.root:
        lines.append(state.root)
    return "\n".join(lines)
