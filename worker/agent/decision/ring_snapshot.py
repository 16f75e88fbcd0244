"""Decides whether a leaving agent in ring mode must write its node's snapshot as a checkpoint.

The workers save at a step boundary. They cannot if they are evaluating, hang, or have already
exited. The agent then starts a *saver*, a process that writes the snapshot without the script.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace

from reknit.checkpoint.manifest import run_of
from reknit.events import (
    CheckpointCommitted,
    CheckpointRestored,
    Event,
    WorkerHeartbeat,
    WorldChanged,
)

# Seconds after a step for which the agent expects the workers to reach another step boundary. A
# lower value starts unnecessary savers, and a higher one uses up the grace period if workers hang.
_RECENT_STEP = 2.0


@dataclass(frozen=True, slots=True)
class RingSaveStatus:
    """What an agent knows about the run's checkpoints, and whether its workers can write one.

    Attributes:
        checkpoint_step: The number of steps in the latest checkpoint.
        restored: The latest restore, which can invalidate a snapshot.
        committed_step: The highest number of committed steps in a local worker's heartbeats. A
            restore of an earlier step lowers it.
        committed_at: The monotonic time at which that number last increased.
        finishing: The workers that have left the training loop.
    """

    checkpoint_step: int = 0
    restored: CheckpointRestored | None = None
    committed_step: int = 0
    committed_at: float | None = None
    finishing: frozenset[str] = frozenset()


def observe(status: RingSaveStatus, event: Event, run: str) -> RingSaveStatus:
    """Return the state after the next event of the job."""
    match event:
        case CheckpointCommitted() if run_of(event.checkpoint) == run:
            return replace(status, checkpoint_step=event.step)
        case CheckpointRestored() if event.run == run:
            return _on_restored(status, event)
    return status


def _on_restored(status: RingSaveStatus, event: CheckpointRestored) -> RingSaveStatus:
    """Record the step from which the workers resume, depending on the source of their state.

    - An in-memory snapshot, which does not show what is on disk. `checkpoint_step` is unchanged.
    - A checkpoint, whose step is known to be on disk.
    - The script's own state, if the event has no checkpoint ID. That step also counts as saved.
    """
    status = replace(status, committed_step=min(status.committed_step, event.step))
    if event.memory:
        return replace(status, restored=event)
    return replace(status, checkpoint_step=event.step, restored=event)


def would_lose_steps(
    status: RingSaveStatus, snapshot_step: int, world: WorldChanged, node: str
) -> bool:
    """Return whether the snapshot has steps that neither a checkpoint nor another node has."""
    nodes = {member.node for member in world.members}
    # If the ring continues without this node, its remaining members have the training state.
    is_handed_over = bool(nodes) and node not in nodes
    return snapshot_step > status.checkpoint_step and not is_handed_over


def note_heartbeat(
    status: RingSaveStatus, heartbeat: WorkerHeartbeat, now: float
) -> RingSaveStatus:
    """Return the state after a heartbeat of a local worker."""
    if heartbeat.committed > status.committed_step:
        status = replace(status, committed_step=heartbeat.committed, committed_at=now)
    if heartbeat.phase == "finish":
        return replace(status, finishing=status.finishing | {heartbeat.worker})
    return replace(status, finishing=status.finishing - {heartbeat.worker})


def are_workers_expected_to_save(
    status: RingSaveStatus, workers: Collection[str], now: float
) -> bool:
    """Return whether the workers are expected to save, so that the agent need not start a saver.

    That is the case if they have recently completed a step, or have all left the training loop.
    """
    are_training = status.committed_at is not None and now - status.committed_at < _RECENT_STEP
    return are_training or status.finishing.issuperset(workers)
