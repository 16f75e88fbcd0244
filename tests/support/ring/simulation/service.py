"""A model of the membership service, the shards service and the agents, without their timers."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from reknit.events import (
    Event,
    JobStopRequested,
    Member,
    RingBroken,
    ShardsPlanned,
    WorkerFinished,
    WorkerLeaving,
    WorkerRegistered,
    WorldChanged,
)
from reknit.job.sampling.micro_batch_assignment import split

from . import model

if TYPE_CHECKING:
    from .run import Run


class Service:
    """Decides the generations. Its sets contain incarnations, which are unique in a simulation."""

    def __init__(self, run: Run) -> None:
        self.world = WorldChanged(generation=0, run="run", status="paused")
        self.is_due = False
        self.is_stopping = False
        self._run = run
        self._waiting: list[Member] = []
        self._leaving: set[int] = set()
        self._unsaved: set[int] = set()
        self._released: set[int] = set()
        self._completed: dict[int, int] = {}  # With the generation.
        self._is_broken = False
        run.scheduler.whenever(lambda: self.is_due, self._decide, run.control_speed())

    def on_event(self, event: Event) -> None:
        self.is_due = True
        match event:
            case WorkerRegistered(worker=name, incarnation=incarnation, client_id=pid):
                self._waiting.append(
                    Member(worker=name, incarnation=incarnation, node=name, pid=pid, address="")
                )
            case WorkerLeaving(idle=True):
                self._released.add(event.incarnation)
            case WorkerLeaving():
                self._leaving.add(event.incarnation)
                if event.unsaved:
                    self._unsaved.add(event.incarnation)
            case WorkerFinished(interrupted=False):
                self._completed[event.incarnation] = event.generation
            case RingBroken(generation=self.world.generation):
                self._is_broken = True
            case JobStopRequested():
                self.is_stopping = True

    def _decide(self) -> None:
        run = self._run
        world = self.world
        self.is_due = False
        if world.status == "finished":
            return
        is_ending = self.is_stopping or self._completed
        alive = {worker.name for worker in run.workers if not (worker.outcome or worker.is_lost)}
        if len(alive) < run.min_nodes and not is_ending:
            run.start(next(worker.name for worker in run.workers if worker.name not in alive))
        if not world.generation and len(self._waiting) < run.size:
            return

        done = self._released.union(self._completed)
        members = [member for member in world.members if member.incarnation not in done]
        dead = [m for m in members if run.workers[m.pid].outcome or run.workers[m.pid].is_frozen]
        members = [member for member in members if member not in dead]
        if self._completed and not members:
            self._announce(status="finished", members=world.members)
            return
        if self._completed and not (dead or self._is_broken):
            # Members that have finished are removed only if a peer waits for them.
            phases = {run.workers[member.pid].job.phase for member in members}
            is_current = min(self._completed.values()) == world.generation
            if is_current and not phases & {"recover", "sync", "wait"}:
                return

        is_planned = bool(members) and not (dead or self._is_broken or self._completed)
        for joiner in sorted(self._waiting, key=lambda member: member.pid):
            if not (is_ending or joiner.incarnation in self._leaving):
                members = [member for member in members if member.worker != joiner.worker]
                place = run.rng.randint(0, len(members)) if run.is_erratic else len(members)
                members.insert(place, joiner)
        self._waiting.clear()
        if self._is_broken and run.is_erratic:
            run.rng.shuffle(members)
        members = [
            replace(member, role="active" if rank < run.max_active else "spare")
            for rank, member in enumerate(members)
        ]
        must_save = any(member.incarnation in self._unsaved for member in members)
        can_run = len(members) >= run.min_nodes or must_save or self._completed
        status = "running" if can_run else "paused"
        if self._is_broken or (tuple(members), status) != (world.members, world.status):
            is_planned &= status == world.status == "running"
            self._announce(status=status, members=tuple(members), planned=is_planned)

    def _announce(self, **fields: Any) -> None:
        generation = self.world.generation + 1
        self.world = world = WorldChanged(generation=generation, run="run", **fields)
        self._is_broken = False
        self._run.publish(world)
        if active := [member.worker for member in world.members if member.role == "active"]:
            self._run.publish(ShardsPlanned(generation, 0, model.SLOTS, split(model.SLOTS, active)))
