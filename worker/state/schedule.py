"""Decides when the ranks communicate, take a snapshot and write a checkpoint.

To limit overhead, the ranks communicate only at certain steps, called coordination points. At these
steps they all-reduce their timing measurements, so that every rank calls :func:`plan` with the same
arguments and gets the same result.
"""

from __future__ import annotations

import dataclasses
import enum
import math
from collections.abc import Sequence

from reknit._utils.errors import UsageError
from reknit.checkpoint.policy import (
    CheckpointSchedule,
    metric_cost,
    passed_multiple,
    snapshot_interval,
)

# The fraction of the training time that digests may take.
_DIGEST_SHARE = 0.003
# Prevents a division by zero before the first measurement.
_MIN_STEP_SECONDS = 1e-9
# Bounds the time until the ranks notice a request to stop.
_COORDINATION_SECONDS = 1.0
_MAX_COORDINATION_INTERVAL = 200
# Seconds for which training waits for storage that completes no file.
STALL_TIMEOUT = 5.0
# Seconds for which workers that need a checkpoint wait for storage that makes no progress.
OUTAGE_TIMEOUT = 300.0


@dataclasses.dataclass(frozen=True, slots=True)
class Intervals:
    """The configured intervals between snapshots and between checkpoints."""

    snapshot_steps: int | None = None  # By default, the interval follows the cost of a snapshot.
    checkpoints: CheckpointSchedule = dataclasses.field(default_factory=CheckpointSchedule)
    in_memory: bool = True  # Whether snapshots are taken between checkpoints.


class ResizeWindow(enum.IntEnum):
    """When the open loops allow a change of the world size.

    The highest value of any rank applies.
    """

    ALWAYS = 0
    NOW = 1  # Only between epochs, and an epoch is about to start.
    LATER = 2  # Only between epochs, and an epoch has started.


@dataclasses.dataclass(frozen=True, slots=True)
class Measurements:
    """The timings and flags that the ranks all-reduce to decide when to save.

    The fields are floats, because they are sent as one tensor and reduced to their maximum. A flag
    is 0 or 1, and is thus set if any rank sets it. A ``negated_`` field yields the minimum of its
    value. Times are in seconds.

    Attributes:
        negated_step: Its maximum is the smallest step of any rank.
        postpone: The script could not return to this position.
        writing: A checkpoint is being written or committed.
        snapshot_seconds: The duration of a snapshot; 0 before the first one.
        digest_seconds: The duration of a digest of the weights.
        requested_step: The minimum step of the latest checkpoint that a user has requested.
        servers_changed: The connections to the reduction servers have changed.
        signaled: A rank has received SIGTERM directly.
        resume_mismatch: A repeated step has given a different result.
        keeps_snapshot: Only a stop or an evaluation may cause a snapshot, as in a test or a replay.
        non_finite_loss: A rank has logged a non-finite loss, so the state is checked before the
            next snapshot.
        loss_priority: See `LossWatcher.priority`.
        evaluated: A rank has logged the metric of `--keep-best` for the current state.
        not_evaluated: A rank has not logged that metric.
        saver_running: The agents are writing the latest snapshot, because a stop could not wait for
            a step.
        saver_succeeded: The agents have written that snapshot.
        accumulating: A rank has gradients that its optimizer has not applied yet.
        suspect_gradients: Accumulated gradients are not finite, and an optimizer may apply them.
        update_step: The step in which an optimizer last stepped.
        update_interval: The highest number of steps between two steps of one optimizer.
        negated_stop_timeout: The negated time for which a stop may wait for an optimizer step.
        resize_deferred: A resize is waiting for the end of the epoch.
        may_resize: The job has a range of nodes or a declared global batch, and keeps snapshots in
            memory.
        incomplete_update: The state is not saved, because it is inside a gradient accumulation
            whose optimizer step has, or after a resize would have, the wrong number of samples.
    """

    step: float
    negated_step: float
    postpone: float
    stop_requested: float
    writing: float
    step_seconds: float
    snapshot_seconds: float
    digest_seconds: float
    since_snapshot: float
    since_checkpoint: float
    requested_step: float = 0.0
    servers_changed: float = 0.0
    signaled: float = 0.0
    resume_mismatch: float = 0.0
    keeps_snapshot: float = 0.0
    non_finite_loss: float = 0.0
    loss_priority: float = 0.0
    evaluated: float = 0.0
    not_evaluated: float = 0.0
    saver_running: float = 0.0
    saver_succeeded: float = 0.0
    has_accelerator: float = 0.0
    accumulating: float = 0.0
    suspect_gradients: float = 0.0
    update_step: float = 0.0
    update_interval: float = 1.0
    negated_stop_timeout: float = 0.0
    resize_window: float = ResizeWindow.ALWAYS
    resize_deferred: float = 0.0
    may_resize: float = 0.0
    incomplete_update: float = 0.0

    @property
    def has_snapshot(self) -> bool:
        """Whether the ranks have timed a snapshot of this training."""
        return self.snapshot_seconds != 0

    @property
    def is_stopping(self) -> bool:
        """Whether the agent has requested a stop, or a rank has received SIGTERM."""
        return bool(self.stop_requested or self.signaled)

    @property
    def is_resumable(self) -> bool:
        """Whether the script could resume from a snapshot of this point."""
        return not (self.postpone or self.incomplete_update)

    def check_steps_are_equal(self) -> None:
        """Raise ``UsageError`` unless all ranks have completed the same number of steps."""
        lowest_step = -self.negated_step
        if self.step != lowest_step:
            raise UsageError(
                f"the ranks have completed between {lowest_step:.0f} and {self.step:.0f} "
                "iterations of state.loop(), but all ranks must run the same iterations",
                hint=(
                    "give each rank the same number of batches, and do not wrap loops that only "
                    "some ranks run"
                ),
            )


@dataclasses.dataclass(slots=True)
class StepTimer:
    """Estimates the duration of a step while the host may run ahead of the device.

    A measurement counts only the steps that were both launched and completed within it, so it is
    never too short.
    """

    start_step: int  # The number of steps that had been launched at `start_time`.
    start_time: float
    seconds: float = 0.0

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
        next_coordination: The step of the next coordination point.
        digest_interval: Steps between two hashes of the weights. All ranks hash after the same
            steps, so that the delays overlap.
    """

    snapshot: bool
    checkpoint: bool
    stop: bool
    next_coordination: int
    digest_interval: int


class Wait(enum.Enum):
    """For how long the ranks wait for the checkpoints that they have started.

    Attributes:
        BRIEFLY: The next checkpoint can be postponed.
        UNTIL_STALLED: The checkpoints can be completed in the background.
        THROUGH_OUTAGE: The ranks are about to exit, or have no memory for another checkpoint.
    """

    BRIEFLY = enum.auto()
    UNTIL_STALLED = enum.auto()
    THROUGH_OUTAGE = enum.auto()


def keeps_waiting(wait: Wait, *, age: float, idle: float, has_stalled: bool) -> bool:
    """Decide whether the ranks wait any longer for storage.

    Args:
        wait: The kind of wait.
        age: The seconds since the latest checkpoint or commit was started.
        idle: The seconds since any rank last made progress with a checkpoint.
        has_stalled: Whether an earlier wait for the same operation has timed out.
    """
    if wait is Wait.THROUGH_OUTAGE:
        return idle < OUTAGE_TIMEOUT
    if has_stalled:
        return False
    if wait is Wait.BRIEFLY:
        return age < STALL_TIMEOUT
    return idle < STALL_TIMEOUT


def allows_deferred_resize(measured: Measurements) -> bool:
    """Return whether a resize is waiting, and the ranks can save a state for any world size."""
    if not measured.resize_deferred:
        return False
    is_transferable = measured.resize_window != ResizeWindow.LATER and not measured.accumulating
    return is_transferable and measured.is_resumable


def superseded(values: Sequence[float | None], goal: str) -> list[int]:
    """Return the positions of the queued checkpoints that give up their memory for a new snapshot.

    The oldest one stays, because slow storage would otherwise never complete any. So does the best
    one.

    Args:
        values: Each checkpoint's value of the metric of ``--keep-best``, if it has one, starting
            with the oldest.
        goal: The value of ``--keep-best``.
    """
    costs = {
        position: metric_cost(goal, value)
        for position, value in enumerate(values)
        if value is not None
    }
    best = min(costs, key=lambda position: costs[position], default=None)
    return [position for position in range(1, len(values)) if position != best]


def plan(
    intervals: Intervals, measured: Measurements, *, snapshot_step: int, checkpoint_step: int
) -> SavePlan:
    """Decide whether the ranks save or stop now, and when they next communicate.

    ``snapshot_step`` and ``checkpoint_step`` are the steps of the latest snapshot and checkpoint.

    The first applicable rule decides: a postponement, a stop, an evaluation for ``--keep-best``, a
    reason to keep the previous snapshot, and finally the regular intervals.
    """
    step = int(measured.step)
    step_seconds = max(measured.step_seconds, _MIN_STEP_SECONDS)
    digest_interval = max(1, math.ceil(measured.digest_seconds / (step_seconds * _DIGEST_SHARE)))
    if measured.postpone:
        return SavePlan(
            snapshot=False,
            checkpoint=False,
            stop=False,
            next_coordination=step + 1,
            digest_interval=digest_interval,
        )

    is_unusable = measured.suspect_gradients or measured.incomplete_update
    if measured.is_stopping:
        snapshot = not is_unusable  # Otherwise, the previous state remains the latest one.
        checkpoint = snapshot and not _is_left_to_agents(intervals, measured)
    elif measured.evaluated:
        snapshot = True
        checkpoint = True
    elif measured.keeps_snapshot or is_unusable:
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
    snapshot if there is time.
    """
    if not measured.saver_running:
        return False
    return intervals.in_memory and not measured.evaluated


def _is_checkpoint_due(intervals: Intervals, measured: Measurements, previous_step: int) -> bool:
    if measured.writing:
        return False
    return intervals.checkpoints.is_due(
        int(measured.step),
        previous_step,
        measured.since_checkpoint,
        requested_step=int(measured.requested_step),
    )


def _is_snapshot_due(intervals: Intervals, measured: Measurements, previous_step: int) -> bool:
    if not intervals.in_memory:
        return False
    if not intervals.snapshot_steps:
        return measured.since_snapshot >= snapshot_interval(measured.snapshot_seconds)
    if not measured.has_snapshot:
        return True
    return passed_multiple(int(measured.step), previous_step, intervals.snapshot_steps)


def _steps_until_coordination(intervals: Intervals, step: int, step_seconds: float) -> int:
    """Return the steps in about a second, or fewer if a save is scheduled before then."""
    steps = max(1, int(_COORDINATION_SECONDS / step_seconds))
    for interval in (intervals.snapshot_steps, intervals.checkpoints.every_steps):
        if interval:
            steps = min(steps, interval - step % interval)
    return min(steps, _MAX_COORDINATION_INTERVAL)
