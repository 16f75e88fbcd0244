"""Derives the status of a job from its events and heartbeats. All functions are pure.

`apply_event` applies one event from the event log, and `apply_heartbeat` applies one heartbeat.
Larger topics have separate modules: `worker_states`, `memberships`, `ring_progress`, `nodes` and
`alerts`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import msgspec

from reknit._utils import frozen
from reknit.events import (
    AgentJoined,
    AgentLeft,
    Alert,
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
    WorkerFailed,
    WorkerUnreachable,
    WorldChanged,
)
from reknit.job.leases import state as lease_state
from reknit.job.run import history, lifecycle, retries, sizes

from . import memberships, progress, ring_progress
from .alerts import alerts_of, with_alert
from .nodes import (
    record_last_seen,
    with_dead_agent,
    with_health,
    with_node,
)
from .status import (
    NodeStatus,
    SavingStatus,
    ServerStatus,
    Status,
)
from .worker_states import WorkerEvent, apply_worker_event

# These events are ignored unless they name the current run. Each needs a case in
# `_apply_run_event`.
_RunEvent = (
    CheckpointRestored
    | GrowthDeferred
    | HostsListed
    | JobInexact
    | LastStepReported
    | LossSpikesChanged
    | MilestoneReached
    | NodeReady
    | NodeUnhealthy
    | ReductionSelected
    | ReductionServerJoined
    | ReductionServerLeft
    | ResumeChecked
    | StepsCommitted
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
    # The following reducers read the run and the membership that `_dispatch` has accepted.
    status = progress.with_event(status, event)
    status = _with_history(status, event, now)
    status = _with_size_limits(status, event)
    if status.spec is not None and not status.spec.known_to_resume:
        status = frozen.replace(status, spec=retries.spec_after(status.spec, event))

    # An irrelevant event leaves the faults and the leases identical, which saves a copy.
    if (faults := status.numerical_faults.after(event, status.run)) is not status.numerical_faults:
        status = frozen.replace(status, numerical_faults=faults)
    if status.leases is leases:
        return status
    return frozen.replace(status, leases=leases)


def _with_size_limits(status: Status, event: Event) -> Status:
    """Update the usable world sizes, and the reason why the job does not use all nodes.

    In restart mode, each membership change provides the failed sizes and clears that reason.
    """
    limits = sizes.limits_after(status.size_limits, event, status.run)
    if isinstance(event, WorldChanged) and status.has_accepted(event) and event.mode == "restart":
        limits = msgspec.structs.replace(
            limits, failed=event.size_limits.failed, retry_at=event.size_limits.retry_at
        )
        return frozen.replace(status, size_limits=limits).with_restart(size_limit_reason=None)
    attempt = (status.run, limits.generation)
    if isinstance(event, SizeLimited) and (event.run, event.generation) == attempt:
        return status.with_restart(size_limit_reason=event.reason)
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


def _dispatch(status: Status, event: Event, now: float, wall: float, seq: int) -> Status:
    """Apply the main effect of an event. Each event type belongs to one of these groups."""
    if isinstance(event, WorkerEvent):
        return _apply_worker_report(status, event, now, wall)
    if isinstance(event, WorldChanged):
        return _apply_membership_change(status, event, now, wall)
    if isinstance(event, _RunEvent):
        return _apply_run_event(status, event, now) if event.run == status.run else status
    return _apply_job_event(status, event, now, wall, seq)


def _apply_worker_report(status: Status, event: WorkerEvent, now: float, wall: float) -> Status:
    """Update a worker, and what its failure implies for the attempt or for its node."""
    if isinstance(event, WorkerFailed) and (event.is_root_cause or event.unattributed):
        status = status.with_restart(failure=event, recovery_generation=None)
        if event.unattributed:
            return status  # The named worker is only one of the affected ranks.
    elif isinstance(event, WorkerUnreachable) and event.refused:
        status = with_dead_agent(status, event.address, wall)
    return apply_worker_event(status, event, now)


def _apply_membership_change(
    status: Status, world: WorldChanged, now: float, wall: float
) -> Status:
    if world.mode != "restart":
        return memberships.apply_ring_change(status, world, now, wall)
    if world.run == status.run:
        return memberships.apply_attempt_change(status, world, now, wall)
    return status


def _apply_run_event(  # noqa: C901, PLR0911, PLR0912 - One case per event type.
    status: Status, event: _RunEvent, now: float
) -> Status:
    """Apply an event of the current run."""
    match event:
        case NodeReady():
            return memberships.apply_node_ready(status, event, now)
        case NodeUnhealthy():
            return with_health(status, event)
        case HostsListed():
            return frozen.replace(status, hosts=event.hosts)
        case GrowthDeferred():
            return status.with_restart(deferred_growth=event)
        case ReductionServerJoined() | ReductionServerLeft():
            return _apply_server_event(status, event, now)
        case ReductionSelected():
            return frozen.replace(status, reduction=event)
        case StepsCommitted():
            return ring_progress.apply_committed_steps(status, event, now)
        case CheckpointRestored():
            return ring_progress.apply_restore(status, event)
        case MilestoneReached(milestone="restore"):
            # The restore has undone the later steps, including their loss spikes.
            spikes = tuple(spike for spike in status.loss_spikes if spike.step <= event.step)
            return frozen.replace(
                status,
                saving=frozen.replace(status.saving, latest_restore=(event.step, now)),
                loss_spikes=spikes,
            )
        case LastStepReported():
            generation = max(event.generation, status.restart.last_step_generation or 0)
            return status.with_restart(last_step_generation=generation)
        case LossSpikesChanged():
            return frozen.replace(status, loss_spikes=event.spikes)
        case ResumeChecked():
            return frozen.replace(status, resumes=status.resumes.after(event))
        case JobInexact():
            return frozen.replace(
                status, inexact={**status.inexact, event.worker: event.difference}
            )
    return status


def _apply_job_event(  # noqa: PLR0911 - One case per event type.
    status: Status, event: Event, now: float, wall: float, seq: int
) -> Status:
    """Apply an event about the job's lifecycle, nodes, checkpoints or alerts."""
    over = status.finished is not None
    match event:
        case JobSubmitted() if lifecycle.is_run_start(event, status.run, over=over):
            return _start_run(status, event, now)
        case JobScaled():
            # The request sets a new target, so earlier losses no longer count as missing workers.
            return frozen.replace(
                status, requested_workers=event.workers, lost={}, partitioned=frozenset()
            )
        case JobStopRequested():
            return frozen.replace(status, stop_reason=event.reason or "stop requested")
        case JobFinished() if lifecycle.is_run_end(event, status.run, over=over):
            return frozen.replace(status, finished=event, lost={}, partitioned=frozenset())
        case AgentJoined() | AgentLeft() | NodeQuarantined():
            return with_node(status, event, wall, seq)
        case ShardsPlanned():
            return frozen.replace(status, plan=event)
        case RingRecovered():
            return ring_progress.apply_recovery(status, event)
        case CheckpointRequested() | CheckpointCommitted() | CheckpointFailed():
            return frozen.replace(status, saving=_apply_checkpoint_event(status.saving, event, now))
        case Alert():
            return with_alert(status, event, wall)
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
            status = ring_progress.apply_progress(status, heartbeat, now)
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
                failure_reason=event.reason,
                failed_id=event.checkpoint,
                failures=saving.failures + 1,
            )
