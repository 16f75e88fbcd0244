"""Updates a job's status with membership changes. All functions are pure.

A `WorldChanged` event lists the workers (*members*) of a new generation. In ring mode, workers join
and leave while the remaining members continue. In restart mode, the event starts or ends an
*attempt*, which is one launch of all ranks. A restarted worker keeps its name, and has a higher
*incarnation*. `worker_states` describes the states through which a worker passes.

`now` is the monotonic time at which an event was received, and `wall` is the Unix time at which it
was published.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from reknit._utils import frozen
from reknit.events import (
    Member,
    NodeReady,
    WorkerStarted,
    WorldChanged,
)

from .alerts import alerts_of
from .nodes import (
    with_health,
)
from .status import (
    GONE,
    MAX_MEMBERSHIP_RECORDS,
    MembershipRecord,
    Status,
    WorkerState,
    WorkerStatus,
)
from .worker_states import apply_worker_event


def apply_ring_change(status: Status, world: WorldChanged, now: float, wall: float) -> Status:
    """Apply a membership change in ring mode, and update the state of each worker."""
    if world.run != status.run:  # Only the nodes and the alerts outlast a run.
        status = Status(status.job, run=world.run, nodes=status.nodes, **alerts_of(status))
    if _is_stale(status, world):
        return status

    # `status.world` must remain the previous membership until the `replace` below.
    status = _with_removals(status, world)
    workers = dict(status.workers)
    workers.update(_updated_members(workers, world, now))

    running_since = status.running_since
    if world.status == "running" and not status.has_running_world:
        running_since = now
    lost = _unreplaced_losses(status, world)
    return frozen.replace(
        status,
        world=world,
        world_changed_at=now,
        running_since=running_since,
        workers=workers,
        lost=lost,
        partitioned=(status.partitioned | frozenset(world.partitioned)) & lost.keys(),
        worlds=_extend_records(status, world, wall),
    )


def _is_stale(status: Status, world: WorldChanged) -> bool:
    return status.world is not None and world.generation <= status.world.generation


def _with_removals(status: Status, world: WorldChanged) -> Status:
    """Record the loss of each worker that `world` removes, unless it left gracefully."""
    previous_members = status.world.members if status.world else ()
    incarnations = {member.worker: member.incarnation for member in previous_members}
    workers = dict(status.workers)
    lost = dict(status.lost)
    for name in world.removed:
        worker = workers.get(name)
        if worker is None:
            continue
        if worker.incarnation > incarnations.get(name, worker.incarnation):
            # The agent restarted the worker before this event removed the old process. Record the
            # loss, but do not mark the new process as dead.
            lost[name] = world.reason
        elif worker.state not in ("leaving", "finished"):
            lost[name] = world.reason
            state: WorkerState = "dead" if worker.exit else "lost"
            workers[name] = frozen.replace(
                worker, state=state, note=world.reason, has_current_state=False
            )
    return frozen.replace(status, workers=workers, lost=lost)


def _unreplaced_losses(status: Status, world: WorldChanged) -> dict[str, str]:
    """Return the lost workers that have neither rejoined nor been replaced in `world`."""
    member_names = {member.worker for member in world.members}
    is_full = 0 < status.requested_workers <= len(member_names)
    if is_full or world.status == "finished":
        return {}
    return {name: reason for name, reason in status.lost.items() if name not in member_names}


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


def _updated_members(
    workers: Mapping[str, WorkerStatus], world: WorldChanged, now: float
) -> dict[str, WorkerStatus]:
    """Return the status of each member, which is active, spare or syncing after a change.

    If no worker has the training state yet, all start together and none needs to sync.
    """
    previous = [
        _status_of_member(workers.get(member.worker), member, now) for member in world.members
    ]
    any_has_state = any(worker.has_current_state for worker in previous)
    start_together = not any_has_state and world.status == "running"
    updated = {}
    for member, worker in zip(world.members, previous, strict=True):
        state, note = _state_and_note(worker, member, any_has_state=any_has_state)
        updated[member.worker] = _replace_if_changed(
            worker,
            node=member.node,
            pid=member.pid,
            state=state,
            has_current_state=worker.has_current_state or start_together,
            note=note,
        )
    return updated


def _state_and_note(
    worker: WorkerStatus, member: Member, *, any_has_state: bool
) -> tuple[WorkerState, str]:
    """Return a member's state after a membership change, and the note that explains the state."""
    if worker.state in ("leaving", "finished"):
        return worker.state, worker.note
    if any_has_state and not worker.has_current_state:
        return "syncing", "receiving the state"
    return member.role, ""


def _replace_if_changed(worker: WorkerStatus, **fields: Any) -> WorkerStatus:
    # Most members are unchanged, and copying all of them would be slow in a large job.
    for name, value in fields.items():
        if getattr(worker, name) != value:
            return frozen.replace(worker, **fields)
    return worker


def _status_of_member(worker: WorkerStatus | None, member: Member, now: float) -> WorkerStatus:
    if worker is None or worker.incarnation != member.incarnation:
        return WorkerStatus(member.worker, member.incarnation, since=now)
    return worker


def apply_node_ready(status: Status, event: NodeReady, now: float) -> Status:
    """Add the idle processes of a node in restart mode. During an attempt, they are spares."""
    state: WorkerState = "spare" if status.has_running_world else "ready"
    status = _with_processes(status, event.members, now)
    return _with_state(with_health(status, event), event.members, state)


def _with_processes(status: Status, members: Iterable[Member], now: float) -> Status:
    """Add the processes whose `worker.started` events an abridged replay has omitted."""
    for member in members:
        previous = status.workers.get(member.worker)
        if previous is None or previous.incarnation < member.incarnation:
            started = WorkerStarted(member.worker, member.incarnation, member.node, member.pid)
            status = apply_worker_event(status, started, now)
    return status


def apply_attempt_change(status: Status, world: WorldChanged, now: float, wall: float) -> Status:
    """Apply the start or the end of an attempt.

    The workers of the nodes that the evidence names are lost. When an attempt starts, its ranks
    become active, and all other ready processes become spares.
    """
    if _is_stale(status, world):
        return status
    lost_nodes = {evidence.about for evidence in world.evidence}
    lost = [worker for worker in status.workers.values() if worker.node in lost_nodes]
    status = _with_state(status, lost, "lost", note=world.reason)

    if world.status == "running":
        idle = [worker for worker in status.workers.values() if worker.state == "ready"]
        status = _with_state(status, idle, "spare")
        status = _with_state(status, world.members, "active", revive=True)
        status = frozen.replace(status, running_since=now)
        # A failure resets this field, which thus identifies the first attempt after the failure.
        if status.restart.recovery_generation is None:
            status = status.with_restart(recovery_generation=world.generation)

    records = _extend_records(status, world, wall)
    return frozen.replace(status, world=world, worlds=records, world_changed_at=now)


def _with_state(
    status: Status,
    processes: Iterable[Member | WorkerStatus],
    state: WorkerState,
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
