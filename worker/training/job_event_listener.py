"""What a worker hears of its job, on the bus thread: worlds, plans, checkpoints, stops, refusals, doubts."""

from __future__ import annotations

from reknit.bus.bus import Received
from reknit.events import (
    ChaosAsked,
    CheckpointCommitted,
    CheckpointFailed,
    CheckpointRequested,
    JobDoubted,
    JobFinished,
    JobStopAsked,
    ShardsPlanned,
    WorkerRefused,
    WorldChanged,
)
from reknit.runtime.errors import RefusedByJob
from reknit.worker.collective.step_agreement import Plan
from reknit.worker.ring import events as ev
from reknit.worker.ring.driver import RingDriver
from reknit.worker.ring.ring_thread import RingThread
from reknit.worker.ring.verification import Diverged

from .checkpoint.main_thread_copies import Saving
from .flip_bit import Chaos

AREAS = ("world", "shards", "checkpoint", "job")
"""Areas of the log that a worker follows."""


class JobEventListener:
    """Hands each event to whom it concerns."""

    def __init__(self, shared: RingDriver, engine: RingThread, saving: Saving, chaos: Chaos) -> None:
        self._members: tuple[str, ...] = ()
        self.members_of = 0  # generation of the newest running world
        self._shared = shared
        self._engine = engine
        self._saving = saving
        self._chaos = chaos

    @property
    def members(self) -> tuple[str, ...]:
        """Workers of the newest running world, in ring order, less the dead that its ring is closed over."""
        shared = self._shared
        if shared.state.bypassed and shared.state.generation == self.members_of:
            return tuple(worker for worker in self._members if worker not in shared.state.bypassed)
        return self._members

    def hear(self, received: Received) -> None:
        """An event of the job."""
        event, engine, shared = received.event, self._engine, self._shared
        match event:
            case WorldChanged(mode="ring"):
                if event.status == "running":
                    # the dead one that we replace has our name: we are not the lead because it was
                    there = (
                        m
                        for m in event.members
                        if m.worker != shared.worker or m.incarnation == shared.state.incarnation
                    )
                    self._members, self.members_of = tuple(m.worker for m in there), event.generation
                engine.on_world(event, received.trace)
            case ShardsPlanned():
                shared.send(ev.PlanReceived(Plan(event.generation, event.version, event.ranges)))
            case CheckpointRequested() | CheckpointCommitted() | CheckpointFailed():
                self._checkpoint(event, received.trace)
            case JobStopAsked():
                # of this run: only what is said from our start on is heard
                shared.send(ev.StopRequested(bool(shared.context.checkpoint_dir) and not event.at_once))
            case WorkerRefused():
                if (event.worker, event.incarnation) == (shared.worker, shared.state.incarnation):
                    shared.send(ev.Failed(RefusedByJob(event.reason)))
            case ChaosAsked():
                self._chaos.hear(event)
            case JobDoubted():
                self._doubted(event)
            case JobFinished() if event.run == self._shared.context.run and event.outcome != "completed":
                shared.send(ev.RunEnded(f"the run is over: {event.outcome}"))
            case _:
                pass

    def _checkpoint(self, event: CheckpointRequested | CheckpointCommitted | CheckpointFailed, trace: str) -> None:
        if isinstance(event, CheckpointRequested):
            self._shared.sink.trace_checkpoint(event.checkpoint, trace)
        self._saving.hear(event)
        self._shared.send(ev.CheckpointEventReceived(event))

    def _doubted(self, event: JobDoubted) -> None:
        """Somebody holds other weights for a step that a sole worker committed: whoever has that step gives up."""
        shared = self._shared
        if event.run == shared.context.run and event.worker != shared.worker and shared.state.step > event.step:
            hint = "nothing tells which of two is right: the run goes back to its last checkpoint"
            shared.send(ev.Failed(Diverged(f"{event.worker} says: {event.reason}", hint=hint)))
