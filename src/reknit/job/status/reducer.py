"""Derives the status of a job from its events and heartbeats. All functions are pure.

`apply_event` applies one event from the event log, and `apply_heartbeat` applies one heartbeat. The
updates of nodes and alerts are in `reknit.job.status.nodes` and `reknit.job.status.alerts`.

In ring mode, a worker normally passes through these states::

    starting -> ready or syncing -> active or spare -> (leaving) -> finished

In restart mode, `node.ready` makes a process `ready`, or `spare` during an attempt, and the start
of an attempt makes its ranks `active`. In both modes, a worker that is evicted or unreachable
becomes `lost`, and one that exits unexpectedly becomes `dead`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import msgspec

from reknit._utils import frozen
from reknit.events import (
    AgentJoined,
    AgentLeft,
    Alert,
    AlertSilenced,
    AnyHeartbeat,
    CheckpointCommitted,
    CheckpointFailed,
    CheckpointRequested,
    CheckpointRestored,
    Event,
    GrowthDeferred,
    HistoryChanged,
    HostsListed,
    JobFinished,
    JobInexact,
    JobScaled,
    JobStopRequested,
    JobSubmitted,
    LastStepReported,
    LossSpikesChanged,
    Member,
    MilestoneReached,
    NodeHeartbeat,
    NodeQuarantined,
    NodeReady,
    NodeUnhealthy,
    ReductionSelected,
    ReductionServerJoined,
    ReductionServerLeft,
    ResumeChecked,
    RingRecovered,
    ServerHeartbeat,
    ShardsPlanned,
    SizeLimited,
    StepsCommitted,
    WorkerCaughtUp,
    WorkerExited,
    WorkerFailed,
    WorkerFinished,
    WorkerHeartbeat,
    WorkerLeaving,
    WorkerRefused,
    WorkerRegistered,
    WorkerStarted,
    WorkerStuck,
    WorkerUnreachable,
    WorldChanged,
)
from reknit.job.leases import state as lease_state
from reknit.job.run import history, lifecycle, sizes

from . import progress
from .alerts import alerts_of, with_alert, with_silence
from .exit_status import describe_worker_exit, exited_cleanly, failure_line
from .nodes import (
    count_exit,
    mark_node_found,
    record_last_seen,
    with_dead_agent,
    with_health,
    with_node,
)
from .status import (
    GONE,
    MAX_LOSS_POINTS,
    MAX_MEMBERSHIP_RECORDS,
    MembershipRecord,
    NodeStatus,
    SavingStatus,
    ServerStatus,
    Status,
    WorkerStatus,
    finite_or_none,
)

WorkerEvent = (
    WorkerStarted
    | WorkerRegistered
    | WorkerRefused
    | WorkerExited
    | WorkerFailed
    | WorkerLeaving
    | WorkerCaughtUp
    | WorkerFinished
    | WorkerStuck
    | WorkerUnreachable
)


def apply_event(
    status: Status, event: Event, now: float, wall: float = 0.0, seq: int = 0
) -> Status:
    """Return the job status after applying one event from the event log.

    Args:
        status: The status before the event.
        event: The event to apply.
        now: The monotonic time at which the event was received.
        wall: The Unix time at which the event was published.
        seq: The event's stream sequence. If it is 0, stale events about a node's previous agent
            cannot be ignored.
    """
    # The leases can outlast a run, so they are derived before a submission resets the status.
    leases = lease_state.apply_event(status.leases, event)
    status = record_last_seen(_dispatch(status, event, now, wall, seq), event, wall)
    status = progress.with_event(status, event)
    status = _with_history(status, event, now)
    status = _with_size_limits(status, event)

    # These two reducers return their input for an irrelevant event, which saves a copy.
    if (faults := status.numerical_faults.after(event, status.run)) is not status.numerical_faults:
        status = frozen.replace(status, numerical_faults=faults)
    if status.leases is leases:
        return status
    return frozen.replace(status, leases=leases)


def _with_size_limits(status: Status, event: Event) -> Status:
    """Update the usable world sizes, and the reason why the job does not use all nodes.

    Each membership change provides the current failed sizes and clears that reason.
    """
    limits = sizes.limits_after(status.size_limits, event, status.run)
    if isinstance(event, WorldChanged) and status.has_accepted(event) and event.mode == "restart":
        limits = msgspec.structs.replace(
            limits, failed=event.size_limits.failed, retry_at=event.size_limits.retry_at
        )
        return frozen.replace(status, size_limits=limits, size_limit_reason=None)
    attempt = (status.run, limits.generation)
    if isinstance(event, SizeLimited) and (event.run, event.generation) == attempt:
        return frozen.replace(status, size_limit_reason=event.reason)
    if limits is status.size_limits:
        return status
    return frozen.replace(status, size_limits=limits)


def _with_history(status: Status, event: Event, now: float) -> Status:
    """Update the rollbacks and skips. The target of a rollback becomes the latest checkpoint."""
    if (changed := history.with_event(status.history, status.run, event)) is status.history:
        return status
    if isinstance(event, HistoryChanged) and event.target is not None:
        status = frozen.replace(
            status, saving=_apply_checkpoint_event(SavingStatus(), event.target, now)
        )
    return frozen.replace(status, history=changed)


def _dispatch(  # noqa: C901, PLR0911, PLR0912 - One case per event type.
    status: Status, event: Event, now: float, wall: float, seq: int
) -> Status:
    """Apply the main effect of an event. Specific cases must precede general ones."""
    over = status.finished is not None
    match event:
        case NodeReady() | WorldChanged(mode="restart"):
            return _apply_restart_mode_event(status, event, now, wall)
        case WorkerFailed(unattributed=True):
            return frozen.replace(status, failure=event, restart_generation=None)
        case WorkerFailed() if event.rank >= 0:  # Only restart mode reports a rank.
            return frozen.replace(
                _apply_worker_event(status, event, now), failure=event, restart_generation=None
            )
        case ResumeChecked() if event.run == status.run:
            return _apply_resume_check(status, event)
        case WorldChanged():
            return _apply_membership_change(status, event, now, wall)
        case JobSubmitted() if lifecycle.is_run_start(event, status.run, over=over):
            return _start_run(status, event, now)
        case JobScaled():
            return frozen.replace(
                status, requested_workers=event.workers, lost={}, partitioned=frozenset()
            )
        case GrowthDeferred() if event.run == status.run:
            return frozen.replace(status, deferred_growth=event)
        case JobStopRequested():
            return frozen.replace(status, stopping=event.reason or "stop requested")
        case JobInexact() if event.run == status.run:
            return frozen.replace(
                status, inexact={**status.inexact, event.worker: event.difference}
            )
        case JobFinished() if lifecycle.is_run_end(event, status.run, over=over):
            return frozen.replace(status, finished=event, lost={}, partitioned=frozenset())
        case AgentJoined() | AgentLeft() | NodeQuarantined():
            return with_node(status, event, wall, seq)
        case WorkerUnreachable(refused=True):
            return _apply_worker_event(with_dead_agent(status, event.address, wall), event, now)
        case NodeUnhealthy() if event.run == status.run:
            return with_health(status, event)
        case HostsListed() if event.run == status.run:
            return frozen.replace(status, hosts=event.hosts)
        case ReductionServerJoined() | ReductionServerLeft() if event.run == status.run:
            return _apply_server_event(status, event, now)
        case ReductionSelected() if event.run == status.run:
            return frozen.replace(status, reduction=event)
        case ShardsPlanned():
            return frozen.replace(status, plan=event)
        case StepsCommitted() if event.run == status.run:
            return _apply_committed_steps(status, event, now)
        case CheckpointRestored() if event.run == status.run:
            return _apply_restore(status, event)
        case MilestoneReached(milestone="restore") if event.run == status.run:
            spikes = tuple(spike for spike in status.loss_spikes if spike.step <= event.step)
            return frozen.replace(
                status,
                saving=frozen.replace(status.saving, started=(event.step, now)),
                loss_spikes=spikes,
            )
        case LastStepReported() if event.run == status.run:
            return frozen.replace(
                status, last_step_generation=max(event.generation, status.last_step_generation or 0)
            )
        case LossSpikesChanged() if event.run == status.run:
            return frozen.replace(status, loss_spikes=event.spikes)
        case RingRecovered():
            return _apply_recovery(status, event)
        case CheckpointRequested() | CheckpointCommitted() | CheckpointFailed():
            return frozen.replace(status, saving=_apply_checkpoint_event(status.saving, event, now))
        case Alert():
            return with_alert(status, event, wall)
        case AlertSilenced():
            return with_silence(status, event)
    if isinstance(event, WorkerEvent):
        return _apply_worker_event(status, event, now)
    return status


def apply_heartbeat(status: Status, heartbeat: AnyHeartbeat, now: float) -> Status:
    """Update the job status with one heartbeat.

    Heartbeats of unknown or replaced workers and servers are ignored.
    """
    return apply_heartbeats(status, ((heartbeat, now),))


def apply_heartbeats(status: Status, heartbeats: Iterable[tuple[AnyHeartbeat, float]]) -> Status:
    """Apply a batch of (heartbeat, receive time) pairs, which is faster than one at a time."""
    nodes = dict(status.nodes)
    workers = dict(status.workers)
    servers = dict(status.servers)
    for heartbeat, now in _with_ranks(heartbeats):
        if isinstance(heartbeat, NodeHeartbeat):
            node = nodes.get(heartbeat.node) or NodeStatus(heartbeat.node)
            nodes[heartbeat.node] = frozen.replace(node, heartbeat=heartbeat, last_heartbeat=now)
            continue
        if isinstance(heartbeat, ServerHeartbeat):
            server = servers.get(heartbeat.server)
            if server is not None and server.address == heartbeat.address:
                servers[heartbeat.server] = frozen.replace(
                    server, heartbeat=heartbeat, last_heartbeat=now
                )
            continue
        worker = workers.get(heartbeat.worker)
        if worker is None or worker.incarnation != heartbeat.incarnation:
            continue
        workers[heartbeat.worker] = frozen.replace(worker, heartbeat=heartbeat, last_heartbeat=now)
        if (heartbeat.generation, heartbeat.committed) > status.heartbeat_progress:
            status = _apply_progress(status, heartbeat, now)
    return progress.with_heartbeats(
        frozen.replace(status, nodes=nodes, workers=workers, servers=servers)
    )


def _with_ranks(
    heartbeats: Iterable[tuple[AnyHeartbeat, float]],
) -> Iterator[tuple[AnyHeartbeat, float]]:
    """Yield each heartbeat. That of a node is followed by the heartbeats of its ranks."""
    for heartbeat, now in heartbeats:
        yield heartbeat, now
        if isinstance(heartbeat, NodeHeartbeat):
            yield from ((rank, now) for rank in heartbeat.ranks)


def _apply_progress(status: Status, heartbeat: WorkerHeartbeat, now: float) -> Status:
    """Update the run's progress from the heartbeat of the most advanced worker."""
    progressed_at = now if heartbeat.committed > 0 else status.progressed_at
    status = frozen.replace(
        status,
        heartbeat_progress=(heartbeat.generation, heartbeat.committed),
        progressed_at=progressed_at,
    )
    if heartbeat.loss_finite and finite_or_none(heartbeat.loss) is not None:
        return frozen.replace(status, non_finite_since=None, finite_loss_steps=heartbeat.committed)
    if not heartbeat.loss_finite and status.non_finite_since is None:
        return frozen.replace(status, non_finite_since=max(heartbeat.committed - 1, 0))
    return status


def _start_run(status: Status, event: JobSubmitted, now: float) -> Status:
    """Return the initial status of a run, which keeps the alerts and the nodes that are up."""
    saving = SavingStatus()
    if event.continuation is not None and event.continuation.checkpoint is not None:
        saving = _apply_checkpoint_event(saving, event.continuation.checkpoint, now)
    return Status(
        status.job,
        saving=saving,
        run=event.run,
        spec=event,
        mode=event.mode,
        world_changed_at=now,
        nodes={
            name: NodeStatus(
                name,
                node.host,
                labels=node.labels,
                capacity=node.capacity,
                last_event_at=node.last_event_at,
                join_seq=node.join_seq,
            )
            for name, node in status.nodes.items()
            if node.up
        },
        requested_workers=event.max_nodes * event.nproc_per_node,
        **alerts_of(status),
    )


def _apply_resume_check(status: Status, event: ResumeChecked) -> Status:
    """Record the first mismatch, each test's verdict, and the latest unverified resume."""
    if event.verdict == "differs" and status.resume_mismatch is None:
        status = frozen.replace(status, resume_mismatch=event)
    if event.test:
        # The loops can find a difference after the repeated steps, which replaces the verdict of
        # that test.
        other_tests = (test for test in status.resume_tests if test.step != event.step)
        return frozen.replace(status, resume_tests=(*other_tests, event))
    if event.verdict in {"verified", "differs"}:
        return status
    return frozen.replace(status, unverified_resume=event)


def _apply_recovery(status: Status, event: RingRecovered) -> Status:
    records = list(status.worlds)
    for index, record in enumerate(records):
        if record.generation == event.generation:
            records[index] = frozen.replace(record, recovery_seconds=event.seconds)
    commit_generation = max(event.generation, status.commit_generation)
    return frozen.replace(status, worlds=tuple(records), commit_generation=commit_generation)


def _apply_server_event(
    status: Status, event: ReductionServerJoined | ReductionServerLeft, now: float
) -> Status:
    """Record that a reduction server has joined or left.

    The address distinguishes processes that share a name.
    """
    previous = status.servers.get(event.server)
    if isinstance(event, ReductionServerJoined):
        server = ServerStatus(event.server, event.address, event.pid, since=now)
    elif previous is not None and previous.address == event.address:
        server = frozen.replace(previous, is_draining=True)
    else:
        return status
    return frozen.replace(status, servers={**status.servers, event.server: server})


def _apply_restore(status: Status, event: CheckpointRestored) -> Status:
    """Roll back the step count and the loss curve after a worker has loaded a checkpoint."""
    worker = status.workers.get(event.worker)
    member = status.find_member(event.worker)
    workers = dict(status.workers)
    if worker is not None and member is not None and worker.state == "syncing":
        workers[event.worker] = frozen.replace(worker, state=member.role, has_current_state=True)

    losses = tuple(point for point in status.losses if point[0] < event.step)
    loss = losses[-1][1] if losses else None
    saving = status.saving
    if event.checkpoint:
        saving = frozen.replace(saving, restored=event.step)
    return frozen.replace(
        status,
        committed=event.step,
        commit_generation=event.generation,
        losses=losses,
        loss=loss,
        saving=saving,
        non_finite_since=None,
        finite_loss_steps=0,
        workers=workers,
    )


def _apply_committed_steps(status: Status, event: StepsCommitted, now: float) -> Status:
    """Advance the step count and the loss curve, unless the record is stale."""
    count = event.last + 1
    if event.generation < status.commit_generation or count <= status.committed:
        return status
    status = frozen.replace(
        status,
        committed=count,
        commit_generation=event.generation,
        progressed_at=now,
        computed_again=status.computed_again + event.computed_again,
    )
    if event.loss is None:
        return status
    if finite_or_none(event.loss) is None:
        is_stale = count < status.finite_loss_steps  # A later loss was finite.
        if status.non_finite_since is None and not is_stale:
            status = frozen.replace(status, non_finite_since=event.last)
        return frozen.replace(status, loss=event.loss)

    losses = (*status.losses, (event.last, event.loss))
    if len(losses) > MAX_LOSS_POINTS:
        losses = losses[::2]
    return frozen.replace(status, loss=event.loss, losses=losses, non_finite_since=None)


def _apply_checkpoint_event(
    saving: SavingStatus,
    event: CheckpointRequested | CheckpointCommitted | CheckpointFailed,
    now: float,
) -> SavingStatus:
    match event:
        case CheckpointRequested():
            return frozen.replace(saving, requested=not saving.covers(event.at_step))
        case CheckpointCommitted():
            return saving.after_commit(
                event.step, event.checkpoint, event.path, now, finite=event.finite
            )
        case CheckpointFailed() if event.checkpoint in (saving.checkpoint, saving.failed_id):
            # Each writer reports its own failure, so this is a duplicate or arrived after the
            # commit.
            return saving
        case CheckpointFailed():
            return frozen.replace(
                saving,
                requested=False,
                failed=event.reason,
                failed_id=event.checkpoint,
                failures=saving.failures + 1,
            )


def _apply_worker_event(status: Status, event: WorkerEvent, now: float) -> Status:
    """Update the job status with an event about one worker, such as its start, failure or exit."""
    name = event.worker
    incarnation = event.incarnation
    previous = status.workers.get(name)
    if previous is not None and incarnation < previous.incarnation:
        return status
    if isinstance(event, WorkerUnreachable) and not event.refused and not event.lost:
        return status  # A timeout alone does not prove that the worker has failed.
    if previous is None or incarnation > previous.incarnation:
        previous = WorkerStatus(name, incarnation, since=now)

    worker = _update_worker(previous, event)
    match event:
        case WorkerStarted():
            status = mark_node_found(status, event.node)
        case WorkerRegistered():
            if status.terms is None and event.run == status.run:
                status = frozen.replace(status, terms=event.terms)
            if previous.state not in ("starting", "refused", *GONE):
                return status  # The worker registered again after reconnecting to the broker.
            status = mark_node_found(status, event.node)
            if status.has_state_source:
                worker = frozen.replace(worker, state="syncing")
        case WorkerExited():
            status = count_exit(status, previous, event)
        case WorkerCaughtUp() if previous.state == "syncing":
            worker = _with_member_role(status, worker)
    return frozen.replace(status, workers={**status.workers, name: worker})


def _with_member_role(status: Status, worker: WorkerStatus) -> WorkerStatus:
    member = status.find_member(worker.worker)
    if member is None or member.incarnation != worker.incarnation:
        return worker
    return frozen.replace(worker, state=member.role)


def _update_worker(worker: WorkerStatus, event: WorkerEvent) -> WorkerStatus:  # noqa: C901, PLR0911 - One case per event type.
    """Apply the effects of an event that do not depend on the rest of the job."""
    match event:
        case WorkerStarted():
            return frozen.replace(worker, node=event.node, pid=event.pid)
        case WorkerRegistered():
            return frozen.replace(
                worker,
                node=event.node,
                pid=event.pid,
                state="ready",
                note="",
                has_current_state=False,
            )
        case WorkerCaughtUp():
            if worker.state == "syncing":
                worker = frozen.replace(
                    worker, state="ready", note=f"caught up at step {event.step}"
                )
            return frozen.replace(worker, has_current_state=True)
        case WorkerRefused():
            return frozen.replace(worker, state="refused", note=event.reason)
        case WorkerExited():
            has_finished = exited_cleanly(event) and worker.state != "lost"
            state = "finished" if has_finished else "dead"
            return frozen.replace(
                worker,
                node=event.node,
                state=state,
                note=describe_worker_exit(event),
                exit=event,
                stuck="",
            )
        case WorkerFailed():
            return frozen.replace(worker, note=failure_line(event))
        case WorkerLeaving():
            return frozen.replace(worker, state="leaving", note=event.reason)
        case WorkerFinished():
            return frozen.replace(
                worker, state="finished", note=f"finished after step {event.step}"
            )
        case WorkerUnreachable():
            note = event.error if event.lost else f"connection to {event.address} was refused"
            if worker.state in GONE:
                return worker
            return frozen.replace(worker, state="lost", note=note, has_current_state=False)
        case WorkerStuck():
            is_running_or_sleeping = event.state.startswith(("R", "S"))
            stuck = "" if is_running_or_sleeping else event.state
            return frozen.replace(worker, stuck=stuck)


def _apply_membership_change(
    status: Status, world: WorldChanged, now: float, wall: float
) -> Status:
    """Apply a membership change in ring mode, and update the state of each worker."""
    if world.run != status.run:
        status = Status(status.job, run=world.run, nodes=status.nodes, **alerts_of(status))
    if status.world is not None and world.generation <= status.world.generation:
        return status
    members = {member.worker for member in world.members}
    if status.world:
        before = {member.worker: member.incarnation for member in status.world.members}
    else:
        before = {}
    workers = dict(status.workers)
    lost = dict(status.lost)
    for name in world.removed:
        worker = workers.get(name)
        if worker is None:
            continue
        if worker.incarnation > before.get(name, worker.incarnation):
            # The removed incarnation has already been replaced by a newer one.
            lost[name] = world.reason
        elif worker.state not in ("leaving", "finished"):
            lost[name] = world.reason
            state = "dead" if worker.exit else "lost"
            workers[name] = frozen.replace(
                worker, state=state, note=world.reason, has_current_state=False
            )
    _update_members(workers, world, now)

    running_since = status.running_since
    if world.status == "running" and not status.has_running_world:
        running_since = now
    lost = {name: reason for name, reason in lost.items() if name not in members}
    is_full = 0 < status.requested_workers <= len(members)
    if is_full or world.status == "finished":
        lost = {}
    status = frozen.replace(
        status,
        world=world,
        world_changed_at=now,
        running_since=running_since,
        workers=workers,
        lost=lost,
        partitioned=(status.partitioned | frozenset(world.partitioned)) & lost.keys(),
        worlds=_extend_records(status, world, wall),
    )
    return _update_joining_workers(status)


def _extend_records(
    status: Status, world: WorldChanged, wall: float
) -> tuple[MembershipRecord, ...]:
    names = tuple(member.worker for member in world.members)
    record = MembershipRecord(
        world.generation,
        world.status,
        names,
        world.reason,
        world.added,
        world.removed,
        wall,
        planned=world.planned,
    )
    return (*status.worlds, record)[-MAX_MEMBERSHIP_RECORDS:]


def _update_members(workers: dict[str, WorkerStatus], world: WorldChanged, now: float) -> None:
    """Mark each worker as active, spare or syncing after a membership change.

    If no worker has the training state yet, all start together and none needs to sync.
    """
    members = [
        _status_of_member(workers.get(member.worker), member, now) for member in world.members
    ]
    any_has_state = any(worker.has_current_state for worker in members)
    start_together = not any_has_state and world.status == "running"
    for member, worker in zip(world.members, members, strict=True):
        has_current_state = worker.has_current_state or start_together
        state = worker.state
        if state not in ("leaving", "finished"):
            must_sync = any_has_state and not has_current_state
            state = "syncing" if must_sync else member.role
        note = "" if state in (member.role, "syncing") else worker.note
        workers[member.worker] = worker
        # Most members are unchanged, and copying all of them would be slow in a large job.
        before = (worker.node, worker.pid, worker.state, worker.has_current_state, worker.note)
        if before != (member.node, member.pid, state, has_current_state, note):
            workers[member.worker] = frozen.replace(
                worker,
                node=member.node,
                pid=member.pid,
                state=state,
                has_current_state=has_current_state,
                note=note,
            )


def _status_of_member(worker: WorkerStatus | None, member: Member, now: float) -> WorkerStatus:
    if worker is None or worker.incarnation != member.incarnation:
        return WorkerStatus(member.worker, member.incarnation, since=now)
    return worker


def _update_joining_workers(status: Status) -> Status:
    """Mark joining workers as `syncing` if the ring can provide the state, or else as `ready`."""
    members = status.member_names
    state = "syncing" if status.has_state_source else "ready"
    workers = dict(status.workers)
    for name, worker in status.workers.items():
        is_joining = name not in members and worker.state in ("ready", "syncing")
        if is_joining and not worker.has_current_state:
            workers[name] = frozen.replace(worker, state=state)
    return frozen.replace(status, workers=workers)


def _apply_restart_mode_event(
    status: Status, event: NodeReady | WorldChanged, now: float, wall: float
) -> Status:
    """Apply an event that is specific to restart mode, such as a restart of all ranks."""
    if event.run != status.run:
        return status
    match event:
        case NodeReady():
            state = "spare" if status.has_running_world else "ready"
            status = _with_processes(status, event.members, now)
            return _with_state(with_health(status, event), event.members, state)
        case WorldChanged():
            return _apply_restart_membership_change(status, event, now, wall)


def _with_processes(status: Status, members: Iterable[Member], now: float) -> Status:
    """Add the processes whose `worker.started` events an abridged replay has omitted."""
    for member in members:
        previous = status.workers.get(member.worker)
        if previous is None or previous.incarnation < member.incarnation:
            started = WorkerStarted(member.worker, member.incarnation, member.node, member.pid)
            status = _apply_worker_event(status, started, now)
    return status


def _apply_restart_membership_change(
    status: Status, world: WorldChanged, now: float, wall: float
) -> Status:
    """Apply the start or the end of an attempt.

    The workers of the nodes that the evidence names are lost. When an attempt starts, its ranks
    become active, and all other ready processes become spares.
    """
    if status.world is not None and world.generation <= status.world.generation:
        return status
    lost_nodes = {evidence.about for evidence in world.evidence}
    lost = [worker for worker in status.workers.values() if worker.node in lost_nodes]
    status = _with_state(status, lost, "lost", note=world.reason)

    if world.status == "running":
        idle = [worker for worker in status.workers.values() if worker.state == "ready"]
        status = _with_state(status, idle, "spare")
        status = _with_state(status, world.members, "active", revive=True)
        status = frozen.replace(status, running_since=now)
        if status.restart_generation is None:
            status = frozen.replace(status, restart_generation=world.generation)

    records = _extend_records(status, world, wall)
    return frozen.replace(status, world=world, worlds=records, world_changed_at=now)


def _with_state(
    status: Status,
    processes: Iterable[Member | WorkerStatus],
    state: str,
    *,
    note: str = "",
    revive: bool = False,
) -> Status:
    """Set the state and the note of those `processes` that are still running.

    With `revive`, workers that were considered lost are also updated.
    """
    workers = dict(status.workers)
    for process in processes:
        worker = workers.get(process.worker)
        if worker is None or worker.incarnation != process.incarnation:
            continue
        is_revived = revive and worker.exit is None
        if worker.state not in GONE or is_revived:
            workers[process.worker] = frozen.replace(worker, state=state, note=note)
    return frozen.replace(status, workers=workers)
