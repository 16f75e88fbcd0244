"""What a worker hears of its job, on the bus thread: worlds, plans, checkpoints, stops, refusals, doubts."""

from __future__ import annotations

import time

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
from reknit.worker.ring.majority_vote import Diverged
from reknit.worker.ring.ring_thread import Engine
from reknit.worker.ring.thread_exchange import Exchange

from .checkpoint.main_thread_copies import Saving
from .flip_bit import Chaos

AREAS = ("world", "shards", "checkpoint", "job")
"""Areas of the log that a worker follows."""


class JobEventListener:
    """Hands each event to whom it concerns."""

    def __init__(self, shared: Exchange, engine: Engine, saving: Saving, chaos: Chaos) -> None:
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
        if shared.without and shared.generation == self.members_of:
            return tuple(worker for worker in self._members if worker not in shared.without)
        return self._members

    def hear(self, received: Received) -> None:
        """An event of the job."""
        event, engine, shared = received.event, self._engine, self._shared
        match event:
            case WorldChanged(mode="ring"):
                if event.status == "running":
                    # the dead one that we replace has our name: we are not the lead because it was
                    there = (
                        m for m in event.members if m.worker != shared.worker or m.incarnation == shared.incarnation
                    )
                    self._members, self.members_of = tuple(m.worker for m in there), event.generation
                engine.on_world(event, received.trace)
            case ShardsPlanned():
                engine.on_plan(Plan(event.generation, event.version, event.ranges))
            case CheckpointRequested() | CheckpointCommitted() | CheckpointFailed():
                self._checkpoint(event, received.trace)
            case JobStopAsked():
                # of this run: only what is said from our start on is heard
                engine.voice.stop(awaits_checkpoint=bool(self._shared.context.checkpoint_dir) and not event.at_once)
            case WorkerRefused():
                if (event.worker, event.incarnation) == (shared.worker, shared.incarnation):
                    shared.fail(RefusedByJob(event.reason))
            case ChaosAsked():
                self._chaos.hear(event)
            case JobDoubted():
                self._doubted(event)
            case JobFinished() if event.run == self._shared.context.run and event.outcome != "completed":
                with shared.cv:
                    shared.left = shared.left or f"the run is over: {event.outcome}"
                    shared.cv.notify_all()
            case _:
                pass

    def _checkpoint(self, event: CheckpointRequested | CheckpointCommitted | CheckpointFailed, trace: str) -> None:
        if isinstance(event, CheckpointRequested):
            self._shared.outlet.saves(event.checkpoint, trace)
        self._saving.hear(event)
        with self._shared.cv:
            self._shared.last_save.hear(event)
            if isinstance(event, CheckpointCommitted):
                self._shared.offline.restart(time.monotonic(), event.step)
            self._shared.cv.notify_all()
        if isinstance(event, CheckpointRequested) and not event.reassigned:
            self._engine.voice.checkpoint_asked()

    def _doubted(self, event: JobDoubted) -> None:
        """Somebody holds other weights for a step that a sole worker committed: whoever has that step gives up."""
        shared = self._shared
        if event.run == shared.context.run and event.worker != shared.worker and shared.step > event.step:
            hint = "nothing tells which of two is right: the run goes back to its last checkpoint"
            shared.fail(Diverged(f"{event.worker} says: {event.reason}", hint=hint))
