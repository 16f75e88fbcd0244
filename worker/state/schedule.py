"""Decides when the ranks communicate, take a snapshot and write a checkpoint.

To limit overhead, the ranks communicate only at certain steps, called coordination points. At these
steps they all-reduce their timing measurements, so that every rank calls :func:`plan` with the same
arguments and gets the same result.

A *snapshot* is a copy of the state in memory, and a *checkpoint* is a snapshot that is also written
to storage. Nothing in this module performs I/O or reads a clock.
"""

from __future__ import annotations

import dataclasses
import math

from reknit.checkpoint.policy import (
    CheckpointSchedule,
    passed_multiple,
    snapshot_interval,
)

from .measurements import Measurements, ResizeWindow

# The fraction of the training time that digests may take.
_DIGEST_SHARE = 0.003
# Prevents a division by zero before the first measurement.
_MIN_STEP_SECONDS = 1e-9
# Bounds the time until the ranks notice a request to stop.
_COORDINATION_SECONDS = 1.0
# Limits that delay if the steps become much slower than the measured ones.
_MAX_COORDINATION_STEPS = 200


@dataclasses.dataclass(frozen=True, slots=True)
class Intervals:
    """The configured intervals between snapshots and between checkpoints."""

    snapshot_steps: int | None = None  # By default, the interval follows the cost of a snapshot.
    checkpoints: CheckpointSchedule = dataclasses.field(default_factory=CheckpointSchedule)
    in_memory: bool = True  # Whether snapshots are taken between checkpoints.


@dataclasses.dataclass(slots=True)
class StepTimer:
    """Estimates the duration of a step while the host may run ahead of the device.

    A measurement counts only the steps that were both launched and completed within it, so it is
    never too short.
    """

    start_step: int  # The number of steps that had been launched at `start_time`.
    start_time: float
    seconds: float = 0.0  # The latest estimate, or 0 before the first one.

    def measure(self, now: float, *, completed: int) -> float:
        """Return the seconds per step, or the previous estimate if no step has completed."""
        if completed > self.start_step:
            self.seconds = (now - self.start_time) / (completed - self.start_step)
        return self.seconds

    def restart(self, now: float, *, launched: int, completed: int) -> None:
        """Start the next measurement, unless the device still runs the first step of this one."""
        if completed > self.start_step or completed == launched:
            self.start_step = launched
            self.start_time = now


@dataclasses.dataclass(frozen=True, slots=True)
class SavePlan:
    """The ranks' joint decision whether to take a snapshot, write a checkpoint or stop.

    Attributes:
        snapshot: Whether to take a snapshot now.
        checkpoint: Whether to also write it to storage. This implies ``snapshot``.
        stop: Whether to stop afterward. Without ``snapshot``, the latest steps are lost.
        next_coordination: The step of the next coordination point.
        digest_interval: Steps between two hashes of the weights. All ranks hash after the same
            steps, so that the delays overlap.
    """

    snapshot: bool
    checkpoint: bool
    stop: bool
    next_coordination: int
    digest_interval: int


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Restrictions:
    """The obstacles to a save, which ``SavePlanner`` derives identically on all ranks.

    Attributes:
        must_postpone_save: Any save or stop waits for the next step. For example, the script
            could not resume after the last iteration of a loop.
        suspect_gradients: Accumulated gradients are not finite, as after an overflow.
        incomplete_update: An optimizer step may have the wrong number of samples, as after a
            resize inside a gradient accumulation.
    """

    must_postpone_save: bool = False
    suspect_gradients: bool = False
    incomplete_update: bool = False


def allows_deferred_resize(measured: Measurements) -> bool:
    """Return whether a resize is waiting, and the ranks can save a state for any world size."""
    if not measured.resize_deferred:
        return False
    is_transferable = measured.resize_window != ResizeWindow.LATER and not measured.accumulating
    return is_transferable and measured.is_resumable


def plan(
    intervals: Intervals,
    measured: Measurements,
    restrictions: Restrictions,
    *,
    snapshot_step: int,
    checkpoint_step: int,
) -> SavePlan:
    """Decide whether the ranks save or stop now, and when they next communicate.

    The first applicable rule decides: a postponement, a stop, a reason to keep the previous
    snapshot, and finally the regular intervals.

    Args:
        intervals: The configured intervals.
        measured: The all-reduced measurements. If the latest snapshot is *pinned*, for example
            because a resume test will restart from it, only a stop replaces it.
        restrictions: The obstacles to a save.
        snapshot_step: The step of the latest snapshot.
        checkpoint_step: The step of the latest checkpoint.
    """
    step = measured.step
    step_seconds = max(measured.step_seconds, _MIN_STEP_SECONDS)
    digest_interval = max(1, math.ceil(measured.digest_seconds / (step_seconds * _DIGEST_SHARE)))
    if restrictions.must_postpone_save:
        return SavePlan(
            snapshot=False,
            checkpoint=False,
            stop=False,
            next_coordination=step + 1,
            digest_interval=digest_interval,
        )

    is_unusable = restrictions.suspect_gradients or restrictions.incomplete_update
    if measured.is_stopping:
        snapshot = not is_unusable  # Otherwise, the previous state remains the latest one.
        checkpoint = snapshot and not _is_left_to_agents(intervals, measured)
    elif measured.is_snapshot_pinned or is_unusable:
        snapshot = False
        checkpoint = False
    else:
        checkpoint = _is_checkpoint_due(intervals, measured, checkpoint_step)
        snapshot = checkpoint or _is_snapshot_due(intervals, measured, snapshot_step)

    return SavePlan(
        snapshot=snapshot,
        checkpoint=checkpoint,
        stop=measured.is_stopping,
        next_coordination=step + _steps_until_coordination(intervals, step, step_seconds),
        digest_interval=digest_interval,
    )


def _is_left_to_agents(intervals: Intervals, measured: Measurements) -> bool:
    """Return whether the agents write the checkpoint of a stop.

    Two checkpoints would delay each other, so agents that are already saving continue with the new
    snapshot. The ranks still write the checkpoint if the job keeps no snapshots in memory for the
    agents.
    """
    return measured.saver_running and intervals.in_memory


def _is_checkpoint_due(intervals: Intervals, measured: Measurements, previous_step: int) -> bool:
    if measured.writing:
        return False
    return intervals.checkpoints.is_due(
        measured.step,
        previous_step,
        measured.since_checkpoint,
        requested_step=measured.requested_step,
    )


def _is_snapshot_due(intervals: Intervals, measured: Measurements, previous_step: int) -> bool:
    if not intervals.in_memory:
        return False
    if measured.trainer_saved:
        return True
    if not intervals.snapshot_steps:
        return measured.since_snapshot >= snapshot_interval(measured.snapshot_seconds)
    if not measured.has_snapshot:
        return True
    return passed_multiple(measured.step, previous_step, intervals.snapshot_steps)


def _steps_until_coordination(intervals: Intervals, step: int, step_seconds: float) -> int:
    """Return the steps in about a second, or fewer if a save is scheduled before then."""
    steps = max(1, int(_COORDINATION_SECONDS / step_seconds))
    for interval in (intervals.snapshot_steps, intervals.checkpoints.every_steps):
        if interval:
            steps = min(steps, interval - step % interval)
    return min(steps, _MAX_COORDINATION_STEPS)
