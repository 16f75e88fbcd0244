"""Updates the committed steps and the losses in a job's status. All functions are pure.

Progress arrives from two sources, in any order. Heartbeats show the current step, and
`StepsCommitted` events supply the loss curve. Both report whether the loss is finite.

`committed` and `finite_steps` are counts, whereas `LossPoint.step` and `non_finite_since` are
indexes. For example, a heartbeat with `committed=10` has the loss of step 9.
"""

from __future__ import annotations

from reknit._utils import frozen
from reknit.events import (
    CheckpointRestored,
    RingRecovered,
    StepsCommitted,
    WorkerHeartbeat,
)

from .status import (
    MAX_LOSS_POINTS,
    LossPoint,
    LossStatus,
    Status,
    finite_or_none,
)


def apply_progress(status: Status, heartbeat: WorkerHeartbeat, now: float) -> Status:
    """Update the run's progress from the heartbeat of the most advanced worker."""
    progressed_at = now if heartbeat.committed > 0 else status.progressed_at
    losses = status.losses
    # `loss_finite` is also true if the worker has no loss to report.
    if heartbeat.loss_finite and finite_or_none(heartbeat.loss) is not None:
        losses = frozen.replace(losses, non_finite_since=None, finite_steps=heartbeat.committed)
    elif not heartbeat.loss_finite and losses.non_finite_since is None:
        losses = frozen.replace(losses, non_finite_since=max(heartbeat.committed - 1, 0))
    return frozen.replace(
        status,
        heartbeat_progress=(heartbeat.generation, heartbeat.committed),
        progressed_at=progressed_at,
        losses=losses,
    )


def apply_recovery(status: Status, event: RingRecovered) -> Status:
    """Record how long the ring took to commit a step after a membership change.

    From then on, `apply_committed_steps` ignores the events of earlier generations.
    """
    records = list(status.worlds)
    for index, record in enumerate(records):
        if record.generation == event.generation:
            records[index] = frozen.replace(record, recovery_seconds=event.seconds)
    commit_generation = max(event.generation, status.commit_generation)
    return frozen.replace(status, worlds=tuple(records), commit_generation=commit_generation)


def apply_restore(status: Status, event: CheckpointRestored) -> Status:
    """Roll back the step count and the loss curve after a worker has loaded a checkpoint.

    If that worker was syncing, it now has the current state and assumes its role.
    """
    worker = status.workers.get(event.worker)
    member = status.find_member(event.worker)
    workers = dict(status.workers)
    if worker is not None and member is not None and worker.state == "syncing":
        workers[event.worker] = frozen.replace(worker, state=member.role, has_current_state=True)

    curve = tuple(point for point in status.losses.curve if point.step < event.step)
    latest_loss = curve[-1].loss if curve else None
    saving = status.saving
    if event.checkpoint:
        saving = frozen.replace(saving, restored=event.step)
    return frozen.replace(
        status,
        committed=event.step,
        commit_generation=event.generation,
        losses=LossStatus(latest_loss, curve),
        saving=saving,
        workers=workers,
    )


def apply_committed_steps(status: Status, event: StepsCommitted, now: float) -> Status:
    """Advance the step count and the loss curve, unless the record is stale."""
    count = event.last + 1
    if event.generation < status.commit_generation or count <= status.committed:
        return status
    losses = status.losses
    if event.loss is not None:
        losses = _with_loss(losses, LossPoint(event.last, event.loss))
    return frozen.replace(
        status,
        committed=count,
        commit_generation=event.generation,
        progressed_at=now,
        computed_again=status.computed_again + event.computed_again,
        losses=losses,
    )


def _with_loss(losses: LossStatus, point: LossPoint) -> LossStatus:
    """Record the loss of a `StepsCommitted` event. Only finite losses enter the curve."""
    if finite_or_none(point.loss) is None:
        is_stale = point.step + 1 < losses.finite_steps  # A later loss was finite.
        if losses.non_finite_since is None and not is_stale:
            losses = frozen.replace(losses, non_finite_since=point.step)
        return frozen.replace(losses, latest=point.loss)

    curve = (*losses.curve, point)
    if len(curve) > MAX_LOSS_POINTS:
        curve = curve[::2]
    # A heartbeat may already have reported that a later loss is not finite.
    if losses.non_finite_since is not None and losses.non_finite_since <= point.step:
        losses = frozen.replace(losses, non_finite_since=None)
    return frozen.replace(losses, latest=point.loss, curve=curve)
