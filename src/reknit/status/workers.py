"""What is known of each worker of a job: folded from the log. Pure, as `status` is."""

from __future__ import annotations

import dataclasses

from reknit.events import (
    Member,
    WorkerCaughtUp,
    WorkerExited,
    WorkerFailed,
    WorkerFinished,
    WorkerLeaving,
    WorkerRefused,
    WorkerRegistered,
    WorkerStarted,
    WorkerStuck,
    WorkerUnreachable,
    WorldChanged,
)

from .alerts import alerts_of
from .explain_exit_status import ended_well, exit_in_words, last_line
from .nodes import count_exit
from .status import GONE, MOST_WORLDS, Status, Worker, WorldLine

WorkerTold = (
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


def with_worker(status: Status, event: WorkerTold, now: float) -> Status:
    """Take in what is said of a worker."""
    name, incarnation = event.worker, event.incarnation
    known = status.workers.get(name)
    if known is not None and incarnation < known.incarnation:
        return status
    if isinstance(event, WorkerUnreachable) and not (event.refused or event.lost):
        return status  # no answer alone says nothing
    if known is None or incarnation > known.incarnation:
        known = Worker(name, incarnation, since=now)
    if isinstance(event, WorkerRegistered) and status.terms is None and event.run == status.run:
        status = dataclasses.replace(status, terms=event.terms)
    members = status.world.members if status.world is not None else ()
    role = next((m.role for m in members if (m.worker, m.incarnation) == (name, incarnation)), "")
    if isinstance(event, WorkerRegistered) and known.state not in ("starting", "refused", *GONE):
        return status  # its connection is new
    worker = _told(known, event)
    if isinstance(event, WorkerExited):
        status = count_exit(status, known, event)
    if isinstance(event, WorkerCaughtUp) and known.state == "learning" and role:
        worker = dataclasses.replace(worker, state=role)
    if isinstance(event, WorkerRegistered) and status.teaches:
        worker = dataclasses.replace(worker, state="learning")
    return dataclasses.replace(status, workers={**status.workers, name: worker})


def _told(worker: Worker, event: WorkerTold) -> Worker:  # noqa: PLR0911 - one return a kind of event
    change = dataclasses.replace
    match event:
        case WorkerStarted():
            return change(worker, node=event.node, pid=event.pid)
        case WorkerRegistered():
            return change(worker, node=event.node, pid=event.pid, state="ready", note="", current=False)
        case WorkerCaughtUp():
            note = f"caught up at step {event.step}" if worker.state == "learning" else worker.note
            state = "ready" if worker.state == "learning" else worker.state
            return change(worker, state=state, note=note, current=True)
        case WorkerRefused():
            return change(worker, state="refused", note=event.reason)
        case WorkerExited():
            state = "finished" if ended_well(event) and worker.state != "lost" else "dead"
            return change(worker, node=event.node, state=state, note=exit_in_words(event), exit=event, stuck="")
        case WorkerFailed():
            return change(worker, note=last_line(event))
        case WorkerLeaving():
            return change(worker, state="leaving", note=event.reason)
        case WorkerFinished():
            return change(worker, state="finished", note=f"finished after step {event.step}")
        case WorkerUnreachable():
            note = event.error if event.lost else f"nobody listens at {event.address} any more"
            return worker if worker.state in GONE else change(worker, state="lost", note=note, current=False)
        case WorkerStuck():
            return change(worker, stuck="" if event.state.startswith(("R", "S")) else event.state)


def with_world(status: Status, world: WorldChanged, now: float, wall: float) -> Status:
    """Take in a world: who is in it, who was lost, who learns."""
    if world.run != status.run:
        status = Status(status.job, run=world.run, nodes=status.nodes, **alerts_of(status))
    if status.world is not None and world.generation <= status.world.generation:
        return status
    members = {m.worker for m in world.members}
    before = {m.worker: m.incarnation for m in status.world.members} if status.world else {}
    workers, lost = dict(status.workers), dict(status.lost)
    for name in world.removed:
        worker = workers.get(name)
        if worker is not None and worker.incarnation > before.get(name, worker.incarnation):
            lost[name] = world.reason  # the life that was removed; the next one of that name is here already
        elif worker is not None and worker.state not in ("leaving", "finished"):
            lost[name] = world.reason
            state = "dead" if worker.exit else "lost"
            workers[name] = dataclasses.replace(worker, state=state, note=world.reason, current=False)
    _take_in(workers, world, now)
    resumes = world.status == "running" and (status.world is None or status.world.status != "running")
    filled = 0 < status.wanted <= len(members)
    lost = {} if filled or world.status == "finished" else {w: why for w, why in lost.items() if w not in members}
    line = WorldLine(
        world.generation,
        world.status,
        tuple(m.worker for m in world.members),
        world.reason,
        world.added,
        world.removed,
        wall,
        planned=world.planned,
    )
    status = dataclasses.replace(
        status,
        world=world,
        changed=now,
        began=now if resumes else status.began,
        workers=workers,
        lost=lost,
        apart=(status.apart | frozenset(world.apart)) & lost.keys(),
        worlds=(*status.worlds[-MOST_WORLDS + 1 :], line),
    )
    return _outside(status)


def _take_in(workers: dict[str, Worker], world: WorldChanged, now: float) -> None:
    """Give the members of a new world their states; if nobody among them has the run's, all begin with the same."""
    members = [_member(workers.get(m.worker), m, now) for m in world.members]
    have = any(w.current for w in members)
    for m, w in zip(world.members, members, strict=True):
        current = w.current or (not have and world.status == "running")
        state = w.state
        if state not in ("leaving", "finished"):
            state = m.role if current or not have else "learning"
        note = "" if state in (m.role, "learning") else w.note
        workers[m.worker] = dataclasses.replace(w, node=m.node, pid=m.pid, state=state, current=current, note=note)


def _member(worker: Worker | None, member: Member, now: float) -> Worker:
    if worker is None or worker.incarnation != member.incarnation:
        return Worker(member.worker, member.incarnation, since=now)
    return worker


def _outside(status: Status) -> Status:
    """Whoever waits outside a new world learns if that ring runs, else it only waits."""
    inside = {m.worker for m in status.world.members} if status.world else set()
    before, after = ("ready", "learning") if status.teaches else ("learning", "ready")
    workers = {
        name: dataclasses.replace(w, state=after) if name not in inside and w.state == before and not w.current else w
        for name, w in status.workers.items()
    }
    return dataclasses.replace(status, workers=workers)
