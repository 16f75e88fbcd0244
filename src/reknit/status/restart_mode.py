"""The part of a job's status that follows from the events of restart mode."""

from __future__ import annotations

import dataclasses

from reknit.events import ModeSelected, NodeReady, WorldChanged

from .status import GONE, MOST_WORLDS, Status, WorldLine


def see(status: Status, event: ModeSelected | NodeReady | WorldChanged, now: float, wall: float) -> Status:
    """Return the status after one event of the current run. The arguments are those of ``fold.see``."""
    if status.mode == "ring":
        return status
    match event:
        case ModeSelected():
            return _mode_selected(status, event)
        case NodeReady():
            running = status.world is not None and status.world.status == "running"
            idle = {(member.worker, member.incarnation): "" for member in event.members}
            return _with_state(status, idle, "spare" if running else "ready")
        case WorldChanged():
            return _world(status, event, now, wall)


def _mode_selected(status: Status, event: ModeSelected) -> Status:
    if status.mode != "undecided":
        return status
    if event.mode == "restart":
        return dataclasses.replace(status, mode="restart")
    # The ranks are about to register as ring workers, and the attempt that started them is of no further interest.
    processes = {(w.worker, w.incarnation): "" for w in status.workers.values()}
    return dataclasses.replace(_with_state(status, processes, "starting"), mode="ring", world=None, worlds=(), lost={})


def _world(status: Status, world: WorldChanged, now: float, wall: float) -> Status:
    if status.world is not None and world.generation <= status.world.generation:
        return status
    lost_nodes = {evidence.about for evidence in world.evidence}
    lost = {(w.worker, w.incarnation): world.reason for w in status.workers.values() if w.node in lost_nodes}
    status = _with_state(status, lost, "lost")
    if world.status == "running":
        idle = {(w.worker, w.incarnation): "" for w in status.workers.values() if w.state == "ready"}
        ranks = {(member.worker, member.incarnation): "" for member in world.members}
        status = _with_state(_with_state(status, idle, "spare"), ranks, "active", revive=True)
    names = tuple(member.worker for member in world.members)
    line = WorldLine(
        world.generation, world.status, names, world.reason, world.added, world.removed, wall, planned=world.planned
    )
    return dataclasses.replace(
        status,
        world=world,
        worlds=(*status.worlds[-MOST_WORLDS + 1 :], line),
        changed=now,
        began=now if world.status == "running" else status.began,
    )


def _with_state(status: Status, notes: dict[tuple[str, int], str], state: str, *, revive: bool = False) -> Status:
    """Set the state and note of the living processes in ``notes``. With ``revive``, lost ones count as living."""
    workers = {
        name: dataclasses.replace(worker, state=state, note=notes[name, worker.incarnation])
        if (name, worker.incarnation) in notes and (worker.state not in GONE or (revive and worker.exit is None))
        else worker
        for name, worker in status.workers.items()
    }
    return dataclasses.replace(status, workers=workers)
