"""The agent's decisions about starting and stopping ranks in restart mode.

The agent keeps one idle process per local rank, publishes ``node.ready``, and starts the processes
when the membership service assigns their ranks. When an attempt (one launch of all ranks) ends, the
agent stops all of its ranks and forks new idle processes.

`RestartState` encodes these stages:

    Stage       Condition                                Ends when
    preparing   not `in_attempt`, not `has_announced`    the agent publishes ``node.ready``
    announced   not `in_attempt`, `has_announced`        a membership lists `announced_members`
    running     `are_ranks_running`                      the agent requests the ranks' exit
    stopping    `in_attempt`, `are_ranks_stopping`       the ranks have exited

Each local rank has a `WorkerRecord`. Its phase is "waiting" until the fork, and "alive" while the
process is idle or runs the script. It is "ending" after a request to exit, and finally "empty".

An exit is *requested* if the agent has stopped the process without blaming it for a failure. It is
*expected* if it was requested or has the code 0. Any other exit of a rank fails the attempt.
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
from .actions import Post, StartRanks
from .inputs import Blocked, Exited, RankConnecting, RestartRequested
from .state import NO_ATTEMPT, AgentDecision, AgentState
from .worker_record import WorkerRecord

_RESTART_REASON = "the ranks restart"
_RESPAWN_PAUSE = 0.5  # Seconds before an idle process that died is replaced.


def on_world(state: AgentState, world: WorldChanged, now: float) -> AgentDecision:
    """Stop this node's running ranks after a membership change, or start the assigned ones."""
    if world.run != state.run or world.generation <= state.restart.attempt_generation:
        return AgentDecision(state)
    state = state.with_restart(is_job_running=world.status == "running")
    if state.in_attempt:
        if not world.planned:
            state = state.with_restart(attempt_failed=True)
        return _stop_attempt(state, now)
    return _start_attempt(state, world)


def _start_attempt(state: AgentState, world: WorldChanged) -> AgentDecision:
    """Start this node's ranks if the membership lists exactly the announced idle processes."""
    ranks = {member: rank for rank, member in enumerate(world.members) if member.node == state.node}
    # Between attempts, this rejects an old membership, whose members are earlier processes.
    if not has_announced(state) or tuple(ranks) != state.restart.announced_members:
        return AgentDecision(state)
    for member, rank in ranks.items():
        record = state.record(member.worker)
        assert record is not None
        state = state.with_record(replace(record, rank=rank).with_participation(role="active"))

    # The store of torch.distributed is unauthenticated, so it is not served over untrusted links.
    spans_hosts = len({split(member.address)[0] for member in world.members}) > 1
    has_untrusted_links = spans_hosts and not state.config.allow_remote
    state = state.with_restart(
        attempt_generation=world.generation,
        are_ranks_stopping=False,
        attempt_failed=False,
        has_untrusted_links=has_untrusted_links,
        exits=(),
    )
    return AgentDecision(state, (StartRanks(world, serve_store=not has_untrusted_links),))


def on_connecting(state: AgentState, connecting: RankConnecting) -> AgentDecision:
    """Fail a rank that opens unauthenticated connections between the hosts of a secured cluster."""
    record = state.record_in_phase(connecting.worker, "alive")
    if record is None or not state.restart.has_untrusted_links:
        return AgentDecision(state)
    error = (
        "this cluster is secured, but the connections of torch.distributed are not authenticated "
        "or encrypted; pass --trust-network on all nodes to allow them between hosts"
    )
    failure = RankError(summary=error, traceback="", origin="", fatal=True)
    return _kill_failed(state, record, failure, connecting.now)


def on_failure(state: AgentState, failure: WorkerFailed, now: float) -> AgentDecision:
    """Kill the rank that the membership service blames for a failure, if it is still alive.

    A rank that has failed without exiting hangs, so it is unlikely to react to SIGTERM.
    """
    if failure.unattributed:
        return AgentDecision(state)
    record = state.living_record(failure.worker)
    if record is None or record.incarnation != failure.incarnation:
        return AgentDecision(state)
    return shutdown.kill(state, record, now, "it hangs")


def on_blocked(state: AgentState, blocked: Blocked) -> AgentDecision:
    """After a failure, kill a rank that waits in a collective and cannot handle its signal."""
    record = state.record_in_phase(blocked.worker, "ending")
    if record is None or not state.restart.attempt_failed:
        return AgentDecision(state)
    return shutdown.kill(state, record, blocked.now, record.stop_reason)


def on_restart_requested(state: AgentState, request: RestartRequested) -> AgentDecision:
    """Restart the ranks at the request of one of them, unless they are already being stopped."""
    if not state.are_ranks_running:
        return AgentDecision(state)
    return restart(state, request.now, request.reason)


def on_preloaded(state: AgentState, now: float) -> AgentDecision:
    """On a spare node, replace the idle rank processes with new ones that have torch preloaded."""
    if not state.is_spare:
        return AgentDecision(state)
    return replace_idle_processes(state, now)


def on_exit(state: AgentState, exited: Exited) -> AgentDecision:
    """Publish the exit of a rank or of an idle process.

    If a rank failed, stop the other ranks of this node.
    """
    record = state.living_record(exited.worker, pid=exited.pid)
    if record is None:
        return AgentDecision(state)

    requested = bool(record.stop_reason) and record.rank_error is None
    event = _exit_event(state, record, exited, requested=requested)
    post = Post(event, f"exited/{record.worker}/{record.incarnation}")
    vacant = WorkerRecord(
        record.worker,
        phase="empty",
        wanted=record.wanted,
        fork_count=record.fork_count,
        incarnation=record.incarnation,
    )
    if record.rank is None:  # The process was idle, so no rank has to stop.
        if state.should_run(record):
            pause = 0.0 if requested else _RESPAWN_PAUSE
            vacant = replace(vacant, phase="waiting", fork_at=exited.now + pause)
        return AgentDecision(state.with_record(vacant), (post,))

    state = state.with_record(vacant).with_restart(exits=(*state.restart.exits, event))
    if event.expected:
        return AgentDecision(state, (post,))
    return _stop_attempt(state.with_restart(attempt_failed=True), exited.now).preceded_by(post)


def _exit_error(record: WorkerRecord, exited: Exited, *, requested: bool) -> RankError | None:
    """Return the error to publish with an exit.

    If the agent has killed the rank as failed, its reason replaces the script's exception.
    """
    if exited.code == 0:
        # The exit remains expected, so the other ranks finish the script before this error fails
        # the job.
        return None if requested else _unsaved_result_error(exited)
    if record.rank_error is None:
        return exited.error
    if record.rank_error.fatal:
        return record.rank_error  # A stack would not explain an error in the configuration.
    return msgspec.structs.replace(record.rank_error, traceback=exited.stack)


def _exit_event(
    state: AgentState, record: WorkerRecord, exited: Exited, *, requested: bool
) -> WorkerExited:
    error = _exit_error(record, exited, requested=requested)
    is_expected = requested or exited.code == 0
    # NCCL's watchdog may abort a rank that is already being stopped, and reports its timeout only
    # on stderr.
    has_crashed = not is_expected or exited.code == -signal.SIGABRT
    stderr_tail = ""
    if has_crashed and error is None:
        stderr_tail = exited.stderr_tail

    return WorkerExited(
        worker=record.worker,
        incarnation=record.incarnation,
        node=state.node,
        pid=record.pid,
        code=exited.code,
        signal=signal_name(exited.code),
        out_of_memory=exited.out_of_memory,
        stderr_tail=stderr_tail,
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
        left_loop_early=exited.left_loop_early,
    )


def _unsaved_result_error(exited: Exited) -> RankError | None:
    if exited.unsaved_result is None:
        return None
    summary = f"{exited.unsaved_result}; repair the storage and resume the job"
    return RankError(summary=summary, traceback="", origin="", fatal=True)


def reconcile(state: AgentState, now: float) -> AgentDecision:
    """Reconcile this node's rank processes with the desired number of ranks.

    Called after every reducer input.
    """
    if state.training_mode == "ring":
        return AgentDecision(state)
    if state.in_attempt:
        return _supervise(state, now)
    if state.phase != "running":
        return AgentDecision(state)
    if any(record.result == "failed" for record in state.records):
        # Either no process could be forked, or a rank survived SIGKILL and may still hold its
        # device.
        reason = state.root_cause or "a rank could not be killed"
        return shutdown.leave_immediately(state, now, reason, code=1)
    if state.is_health_check_failing:
        return AgentDecision(state)
    return _announce_idle_processes(state)


def _announce_idle_processes(state: AgentState) -> AgentDecision:
    """Publish ``node.ready`` if all idle processes exist and have not been announced yet."""
    members = idle_members(state)
    if not members or members == state.restart.announced_members:
        return AgentDecision(state)

    checked = None if state.health is None else state.health.passed_generation
    ready = NodeReady(
        node=state.node,
        run=state.run,
        members=members,
        node_rank=state.config.node_rank,
        depends_on_rank=state.restart.depends_on_rank,
        checked_generation=checked,
    )
    state = state.with_restart(
        announced_members=members, announcement_count=state.restart.announcement_count + 1
    )
    message_id = f"ready/{state.node}/{state.joined_seq}/{state.restart.announcement_count}"
    return AgentDecision(state, (Post(ready, message_id),))


def _supervise(state: AgentState, now: float) -> AgentDecision:
    """End the attempt if the node drains, its workers change, or a rank stays suspended."""
    if state.restart.are_ranks_stopping:
        return _end_attempt_if_stopped(state, now)
    if state.phase == "draining":
        return restart(state, now, f"node {state.node} left ({state.exit_reason})")

    wanted = [record.worker for record in state.wanted_records]
    announced = [member.worker for member in state.restart.announced_members]
    if state.phase == "running" and wanted != announced:
        return restart(state, now, _resize_reason(state, len(wanted)))

    if not state.restart.known_to_resume:
        return AgentDecision(state)  # A suspended rank may continue, but a kill would end the job.
    timeout = state.config.unresponsive_timeout
    for record in state.living_ranks:
        if record.phase == "alive" and record.stall.suspended_seconds >= timeout:
            summary = f"the process was stopped by a signal for {timeout:g} s"
            error = RankError(summary=summary, traceback="", origin="")
            return _kill_failed(state, record, error, now)
    return AgentDecision(state)


def _end_attempt_if_stopped(state: AgentState, now: float) -> AgentDecision:
    """Schedule new idle processes once all ranks have exited."""
    if state.living_ranks:
        return AgentDecision(state)
    for record in state.records:
        is_vacant = record.phase == "empty" and record.result is None
        if is_vacant and state.should_run(record):
            state = state.with_record(replace(record, phase="waiting", fork_at=now))
    return reconcile(state.with_restart(attempt_generation=NO_ATTEMPT, announced_members=()), now)


def _resize_reason(state: AgentState, rank_count: int) -> str:
    has_new_target = rank_count == state.target_workers and rank_count != len(
        state.restart.announced_members
    )
    if has_new_target and state.target_reason:
        return state.target_reason
    return f"the number of ranks on node {state.node} changed to {rank_count}"


def restart(state: AgentState, now: float, reason: str) -> AgentDecision:
    """Publish that this node's ranks exit for a planned restart, and stop them."""
    decision = AgentDecision(state)
    for record in state.living_ranks:
        event = WorkerLeaving(worker=record.worker, incarnation=record.incarnation, reason=reason)
        decision = decision.then(Post(event, f"leaving/{record.worker}/{record.incarnation}"))
    return decision.chain(_stop_attempt, now)


def _stop_attempt(state: AgentState, now: float) -> AgentDecision:
    """Request the exit of all local ranks, with a shorter grace period after a failure."""
    grace = state.config.grace
    if state.restart.attempt_failed:
        grace = min(grace, state.config.failure_grace)

    decision = AgentDecision(state.with_restart(are_ranks_stopping=True))
    for record in state.living_ranks:
        # A rank that is already stopping keeps its deadline, because it may be saving its state.
        if record.phase == "alive":
            decision = decision.chain(shutdown.request_exit, record, now, grace, _RESTART_REASON)
    return decision


def _kill_failed(
    state: AgentState, record: WorkerRecord, error: RankError, now: float
) -> AgentDecision:
    return shutdown.kill(state, replace(record, rank_error=error), now, "it failed")


def has_announced(state: AgentState) -> bool:
    """Return whether the latest ``node.ready`` lists the idle processes that the node has now."""
    announced = state.restart.announced_members
    return bool(announced) and announced == idle_members(state)


def replace_idle_processes(state: AgentState, now: float) -> AgentDecision:
    """Kill the idle rank processes, so that new ones take their place."""
    decision = AgentDecision(state)
    for record in state.records:
        if record.phase == "alive" and record.rank is None:
            decision = decision.chain(shutdown.kill, record, now, "it is idle")
    return decision


def idle_members(state: AgentState) -> tuple[Member, ...]:
    """Return the idle rank processes, or nothing unless exactly the desired ones are alive."""
    for record in state.records:
        desired_phase = "alive" if record.wanted else "empty"
        if record.phase != desired_phase:
            return ()
    return tuple(
        Member(
            worker=record.worker,
            incarnation=record.incarnation,
            node=state.node,
            pid=record.pid,
            address=record.address,
        )
        for record in state.wanted_records
    )
