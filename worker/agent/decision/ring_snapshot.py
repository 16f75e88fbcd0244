"""Decides whether a leaving agent in ring mode must write its node's snapshot as a checkpoint.

The workers save at a step boundary. They cannot if they are evaluating, hang, or have already
exited.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace

from reknit.events import (
    CheckpointCommitted,
    CheckpointRestored,
    Event,
    WorkerHeartbeat,
    WorldChanged,
)

# Seconds after a step for which the agent expects the workers to reach another step boundary.
_RECENT_STEP = 2.0


@dataclass(frozen=True, slots=True)
class RingSaveStatus:
    """What an agent knows about the run's checkpoints, and whether its workers can write one.

    Attributes:
        step: The number of steps in the latest checkpoint.
        restored: The latest restore, which can invalidate a snapshot.
        done: The number of steps in a state that the script has loaded itself.
        committed: The highest number of committed steps in a local worker's heartbeats.
        committed_at: The monotonic time at which that number last increased.
        finishing: The workers that have left the training loop.
    """

    step: int = 0
    restored: CheckpointRestored | None = None
    done: int = 0
    committed: int = 0
    committed_at: float | None = None
    finishing: frozenset[str] = frozenset()


def observe(saved: RingSaveStatus, event: Event, run: str) -> RingSaveStatus:
    """Return the state after the next event of the job."""
    match event:
        case CheckpointCommitted() if event.checkpoint.rpartition("-")[0] == run:
            return replace(saved, step=event.step)
        case CheckpointRestored() if event.run == run:
            return _on_restored(saved, event)
    return saved


def _on_restored(saved: RingSaveStatus, event: CheckpointRestored) -> RingSaveStatus:
    """Record a restore.

    A restore from memory does not show what is on disk. Any other restore without a checkpoint
    ID means that the script has provided the state itself.
    """
    if event.memory:
        return replace(saved, restored=event)
    saved = replace(saved, step=event.step, restored=event)
    if not event.checkpoint:
        saved = replace(saved, done=event.step)
    return saved


def would_lose_steps(
    saved: RingSaveStatus, snapshot_step: int, world: WorldChanged, node: str
) -> bool:
    """Return whether the snapshot has steps that neither a checkpoint nor another node has."""
    nodes = {member.node for member in world.members}
    is_handed_over = bool(nodes) and node not in nodes
    return snapshot_step > saved.step and not is_handed_over


def note_heartbeat(saved: RingSaveStatus, heartbeat: WorkerHeartbeat, now: float) -> RingSaveStatus:
    """Return the state after a heartbeat of a local worker."""
    if heartbeat.committed > saved.committed:
        saved = replace(saved, committed=heartbeat.committed, committed_at=now)
    if heartbeat.phase == "finish":
        return replace(saved, finishing=saved.finishing | {heartbeat.worker})
    return replace(saved, finishing=saved.finishing - {heartbeat.worker})


def are_workers_saving(saved: RingSaveStatus, workers: Collection[str], now: float) -> bool:
    """Return whether the workers can save, in which case a saver would only compete with them."""
    are_training = saved.committed_at is not None and now - saved.committed_at < _RECENT_STEP
    return are_training or saved.finishing.issuperset(workers)
