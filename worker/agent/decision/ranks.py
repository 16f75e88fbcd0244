"""The agent's decisions about starting and stopping ranks in restart mode.

The agent keeps one idle process per local rank, publishes ``node.ready``, and starts the processes
when the membership service assigns their ranks. When an attempt (one launch of all ranks) ends, the
agent stops all of its ranks and forks new idle processes.
"""

from __future__ import annotations

import signal
from dataclasses import replace

import msgspec

from reknit.config.address import split
from reknit.events import (
    Member,
    NodeReady,
    RankError,
    WorkerExited,
    WorkerFailed,
    WorkerLeaving,
    WorldChanged,
)
from reknit.job.status.exit_status import signal_name

from . import shutdown
from .state import (
    Blocked,
    Connecting,
    Decision,
    Exited,
    Post,
    RestartRequested,
    StartRanks,
    State,
    WorkerRecord,
)

_RESTART = "the ranks restart"
_RESPAWN_PAUSE = 0.5  # Seconds before an idle process that died is replaced.


def on_world(state: State, world: WorldChanged, now: float) -> Decision:
    """Handle a membership change in restart mode: stop this node's running ranks, or start the newly assigned ones."""
    if world.run != state.run or world.generation <= state.attempt:
        return Decision(state)
    state = replace(state, others_run=world.status == "running")
    if state.attempt:
        return _stop_attempt(
            replace(state, attempt_failed=state.attempt_failed or not world.planned), now
        )
    ranks = {member: rank for rank, member in enumerate(world.members) if member.node == state.node}
    if not ranks or tuple(ranks) != state.announced or state.announced != idle_members(state):
        return Decision(state)
    for member, rank in ranks.items():
        record = state.record(member.worker)
        assert record is not None
        state = state.with_record(replace(record, rank=rank, member=True))
    spans_hosts = len({split(member.address)[0] for member in world.members}) > 1
    state = replace(state, attempt=world.generation, stopping=False, attempt_failed=False)
    state = replace(state, untrusted=spans_hosts and not state.allow_remote)
    return Decision(state, (StartRanks(world, serve_store=not state.untrusted),))


def on_connecting(state: State, connecting: Connecting) -> Decision:
    """Fail a rank that opens unauthenticated connections between the hosts of a secured cluster."""
    record = state.record(connecting.worker)
    if record is None or record.phase != "alive" or not state.untrusted:
        return Decision(state)
    error = (
        "this cluster is secured, but the connections of torch.distributed are not authenticated "
        "or encrypted; pass --trust-network on all nodes to allow them between hosts"
    )
    record = replace(
        record, rank_error=RankError(summary=error, traceback="", origin="", fatal=True)
    )
    return _kill_failed(state, record, connecting.now)


def on_failure(state: State, failure: WorkerFailed, now: float) -> Decision:
    """Kill a rank that the membership service has reported as hung, since it is unlikely to react to SIGTERM."""
    record = state.record(failure.worker)
    if (
        failure.unattributed
        or record is None
        or record.incarnation != failure.incarnation
        or not record.living
    ):
        return Decision(state)
    return shutdown.kill(state, record, now, "it hangs")


def on_blocked(state: State, blocked: Blocked) -> Decision:
    """After a failure, kill a rank that waits in a collective, because it would never run its signal handler."""
    record = state.record(blocked.worker)
    if record is None or record.phase != "ending" or not state.attempt_failed:
        return Decision(state)
    return shutdown.kill(state, record, blocked.now, record.why)


def on_restart_requested(state: State, request: RestartRequested) -> Decision:
    """Restart the ranks at the request of one of them, unless they are already being stopped."""
    is_running = state.attempt and not state.stopping
    return restart(state, request.now, request.reason) if is_running else Decision(state)


def on_preloaded(state: State, now: float) -> Decision:
    """On a spare node, replace the idle rank processes with new ones that have torch preloaded."""
    is_spare = state.others_run and not state.attempt
    return replace_idle_processes(state, now) if is_spare else Decision(state)


def on_exit(state: State, exited: Exited) -> Decision:
    """Publish the exit of a rank or of an idle process.

    If a rank failed, stop the other ranks of this node.
    """
    record = state.record(exited.worker)
    if record is None or not record.living or record.pid != exited.pid:
        return Decision(state)
    error = exited.error
    if record.rank_error is not None:
        error = msgspec.structs.replace(
            record.rank_error, traceback="" if record.rank_error.fatal else exited.stack
        )
    requested = bool(record.why) and record.rank_error is None
    if exited.code == 0:
        # The exit remains expected, so the other ranks finish the script before this error fails
        # the job.
        error = None if requested else _unsaved_result_error(exited)
    is_expected = requested or exited.code == 0
    # NCCL's watchdog may abort a rank that is already being stopped, and reports its timeout only
    # on stderr.
    needs_output = error is None and (not is_expected or exited.code == -signal.SIGABRT)
    event = WorkerExited(
        worker=record.worker,
        incarnation=record.incarnation,
        node=state.node,
        pid=record.pid,
        code=exited.code,
        signal=signal_name(exited.code),
        out_of_memory=exited.out_of_memory,
        stderr_tail=exited.stderr_tail if needs_output else "",
        seconds_alive=exited.now - record.forked_at,
        last_step=exited.step,
        in_first_accumulation=exited.in_first_accumulation,
        queued_steps=exited.queued_steps,
        expected=is_expected,
        log=exited.log,
        error=error,
        idle_seconds=exited.idle_seconds,
        worked_seconds=exited.worked_seconds,
        stall=exited.stall,
    )
    post = Post(event, f"exited/{record.worker}/{record.incarnation}")
    vacant = WorkerRecord(
        record.worker,
        "empty",
        record.wanted,
        attempt=record.attempt,
        incarnation=record.incarnation,
    )
    if record.rank < 0:  # Nothing else has to stop.
        if record.wanted and state.mode == "running":
            vacant = replace(
                vacant, phase="waiting", due=exited.now + (0.0 if requested else _RESPAWN_PAUSE)
            )
        return Decision(state.with_record(vacant), (post,))
    state = replace(
        state.with_record(vacant), attempt_failed=state.attempt_failed or not event.expected
    )
    return (
        Decision(state, (post,))
        if event.expected
        else _stop_attempt(state, exited.now).onto((post,))
    )


def _unsaved_result_error(exited: Exited) -> RankError | None:
    if exited.unsaved_result is None:
        return None
    summary = f"{exited.unsaved_result}; repair the storage and resume the job"
    return RankError(summary=summary, traceback="", origin="", fatal=True)


def reconcile(state: State, now: float) -> Decision:
    """Reconcile this node's rank processes with the desired number of ranks.

    Called after every reducer input.
    """
    if state.training_mode == "ring":
        return Decision(state)
    if state.attempt:
        return _supervise(state, now)
    if state.mode != "running":
        return Decision(state)
    if any(record.result == "failed" for record in state.records):
        # Either no process could be forked, or a rank survived SIGKILL and may still hold its
        # device.
        return shutdown.leave_immediately(state, now, state.root or "a rank could not be killed", 1)
    members = idle_members(state)
    is_unhealthy = state.health is not None and state.health.retry_at is not None
    if not members or members == state.announced or is_unhealthy:
        return Decision(state)
    ready = NodeReady(
        node=state.node,
        run=state.run,
        members=members,
        node_rank=state.node_rank,
        depends_on_rank=state.depends_on_rank,
        checked=None if state.health is None else state.health.passed,
    )
    state = replace(state, announced=members, announcements=state.announcements + 1)
    return Decision(
        state, (Post(ready, f"ready/{state.node}/{state.joined}/{state.announcements}"),)
    )


def _supervise(state: State, now: float) -> Decision:
    if state.stopping:
        if any(record.living and record.rank >= 0 for record in state.records):
            return Decision(state)
        for record in state.records:
            if (
                record.wanted
                and record.phase == "empty"
                and not record.result
                and state.mode == "running"
            ):
                state = state.with_record(replace(record, phase="waiting", due=now))
        return reconcile(replace(state, attempt=0, announced=()), now)
    if state.mode == "draining":
        return restart(state, now, f"node {state.node} left ({state.why})")
    wanted = [record.worker for record in state.records if record.wanted]
    if state.mode == "running" and wanted != [member.worker for member in state.announced]:
        has_new_target = len(wanted) == state.target and len(wanted) != len(state.announced)
        reason = state.target_reason if has_new_target else None
        return restart(
            state,
            now,
            reason or f"the number of ranks on node {state.node} changed to {len(wanted)}",
        )
    for record in state.records:
        is_running = record.phase == "alive" and record.rank >= 0
        if is_running and record.stall.suspended_seconds >= state.unresponsive_timeout:
            summary = f"the process was stopped by a signal for {state.unresponsive_timeout:g} s"
            return _kill_failed(
                state,
                replace(record, rank_error=RankError(summary=summary, traceback="", origin="")),
                now,
            )
    return Decision(state)


def restart(state: State, now: float, reason: str) -> Decision:
    """Stop this node's ranks for a planned restart, after publishing that their exits are not failures."""
    leaving = tuple(
        Post(
            WorkerLeaving(worker=p.worker, incarnation=p.incarnation, reason=reason),
            f"leaving/{p.worker}/{p.incarnation}",
        )
        for p in state.records
        if p.living and p.rank >= 0
    )
    return _stop_attempt(state, now).onto(leaving)


def _stop_attempt(state: State, now: float) -> Decision:
    # Ranks that are already stopping keep their deadline, because they may be saving for a planned
    # stop.
    grace = min(state.grace, state.failure_grace) if state.attempt_failed else state.grace
    decision = Decision(replace(state, stopping=True))
    for record in state.records:
        if record.phase == "alive" and record.rank >= 0:
            decision = shutdown.request_exit(decision.state, record, now, grace, _RESTART).onto(
                decision.do
            )
    return decision


def _kill_failed(state: State, record: WorkerRecord, now: float) -> Decision:
    return shutdown.kill(state.with_record(record), record, now, "it failed")


def has_announced(state: State) -> bool:
    """Return whether the latest ``node.ready`` lists the idle processes that the node has now."""
    return bool(state.announced) and state.announced == idle_members(state)


def replace_idle_processes(state: State, now: float) -> Decision:
    """Kill the idle rank processes, so that new ones take their place."""
    decision = Decision(state)
    for record in state.records:
        if record.phase == "alive" and record.rank < 0:
            decision = shutdown.kill(decision.state, record, now, "it is idle").onto(decision.do)
    return decision


def idle_members(state: State) -> tuple[Member, ...]:
    """Return this node's idle rank processes, or an empty tuple unless exactly the desired processes are alive."""
    if any(record.phase != ("alive" if record.wanted else "empty") for record in state.records):
        return ()
    return tuple(
        Member(
            worker=p.worker,
            incarnation=p.incarnation,
            node=state.node,
            pid=p.pid,
            address=p.address,
        )
        for p in state.records
        if p.wanted
    )
