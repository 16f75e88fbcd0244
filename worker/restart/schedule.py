"""Decides when the ranks communicate, take a snapshot, write a checkpoint and stop.

Every rank passes the same all-reduced measurements, and so gets the same plan. This module performs
no I/O and reads no clock.
"""

from __future__ import annotations

import dataclasses
import enum
import math
from collections.abc import Sequence
from typing import NamedTuple, get_type_hints

from reknit._utils.errors import UsageError
from reknit.checkpoint.policy import SNAPSHOT_SHARE, CheckpointSchedule, passed_multiple
from reknit.worker.state.schedule import SaveSchedule

# The fraction of the training time that digests take in a new job.
_DIGEST_SHARE = 0.003
# Prevents a division by zero before the first measurement.
_MIN_STEP_SECONDS = 1e-9
# Bounds the time until the ranks notice a request to stop.
_COORDINATION_SECONDS = 1.0
# Limits that delay if the steps become much slower than the measured ones.
_MAX_COORDINATION_STEPS = 200
# From this cost on, a restart does not measure a snapshot again.
_EXPENSIVE_SECONDS = 0.25
# A save waits for an update for at least this many steps, but usually for at most this long.
MIN_WAIT_STEPS = 32
MAX_WAIT_SECONDS = 120.0


class ResizeWindow(enum.IntEnum):
    """When the open loops allow a change of the world size.

    The highest value of any rank applies.
    """

    ALWAYS = 0
    NOW = 1  # Only between epochs, and an epoch is about to start.
    LATER = 2  # Only between epochs, and an epoch has started.


@dataclasses.dataclass(slots=True, kw_only=True)
class Measurements:
    """The observations of one rank, or their combination over all ranks.

    The combination has the maximum of each field, so a flag is set if any rank sets it. Only
    ``lowest_step`` and ``stop_timeout`` have the minimum.

    All ranks receive the same combination, so only the combination may decide whether a collective
    runs. Each field is sent as a float, and must therefore be a bool, int, float or ``IntEnum``.
    """

    # Progress. A rank puts its number of steps into both fields, which yields their range.
    step: int = 0
    lowest_step: int = 0

    # Timings, in seconds.
    step_seconds: float = 0.0  # To run one step.
    snapshot_seconds: float = 0.0  # The delay that a snapshot causes, or 0 before the first one.
    digest_seconds: float = 0.0  # To hash the weights, with which a resume is verified.
    since_snapshot: float = 0.0
    since_checkpoint: float = 0.0
    uptime: float = 0.0  # Since the latest failure, without the pauses after planned stops.

    # Obstacles to a save.
    must_postpone_save: bool = False  # The script could not resume from this point.
    is_snapshot_pinned: bool = False  # A check may have to restart from the latest snapshot.
    is_copying: bool = False  # The latest snapshot is being downloaded, verified or replicated.
    is_allocating: bool = False  # The memory for the next snapshot is not ready.
    incomplete_update: bool = False  # An optimizer step may have had too few samples.

    # Stops.
    stop_requested: bool = False  # By the agent.
    signaled: bool = False  # A rank has received a stop signal directly.
    stop_timeout: float = 0.0  # The seconds for which a stop may wait for an optimizer step.
    saver_running: bool = False  # The agents are writing the latest snapshot to storage.
    saver_succeeded: bool = False  # The agents have written that snapshot.

    # Checkpoints.
    trainer_saved: bool = False  # A Trainer has saved its own checkpoint since the latest snapshot.
    writing: bool = False  # A checkpoint is being written or committed.
    requested_step: int = 0  # A user has requested a checkpoint of at least this step.

    # Gradient accumulation.
    accumulating: bool = False  # An optimizer has not applied its gradients yet.
    update_step: int = 0  # The step in which an optimizer last stepped.
    update_interval: int = 1  # The highest number of steps between two steps of one optimizer.
    may_resize: bool = False  # The accumulating job is elastic, and keeps snapshots in memory.

    # Changes of the cluster.
    resize_window: ResizeWindow = ResizeWindow.ALWAYS
    resize_deferred: bool = False  # A resize is waiting for the end of the epoch.

    # Checks of the results.
    resume_mismatch: bool = False  # A repeated step has given a different result.
    non_finite_loss: bool = False  # The state must be checked before the next snapshot.
    loss_priority: int = 0  # The rank with the highest value reports the loss spikes.
    has_accelerator: bool = False  # The steps run asynchronously on a device such as a GPU.

    def pack(self) -> list[float]:
        """Encode one rank's measurements for an all-reduce with MAX."""
        return [_SIGNS.get(name, 1) * float(getattr(self, name)) for name in _FIELD_TYPES]

    @classmethod
    def unpack(cls, values: Sequence[float]) -> Measurements:
        """Decode the result of that all-reduce."""
        fields = zip(_FIELD_TYPES.items(), values, strict=True)
        return cls(**{name: kind(_SIGNS.get(name, 1) * value) for (name, kind), value in fields})

    @property
    def is_stopping(self) -> bool:
        """Whether the agent has requested a stop, or a rank has received a stop signal."""
        return self.stop_requested or self.signaled

    @property
    def allows_deferred_resize(self) -> bool:
        """Whether a resize is waiting, and the ranks can save a state for any world size."""
        if self.must_postpone_save or self.incomplete_update or self.accumulating:
            return False
        return self.resize_deferred and self.resize_window != ResizeWindow.LATER

    def check_steps_are_equal(self) -> None:
        """Raise ``UsageError`` unless all ranks have completed the same number of steps."""
        if self.step != self.lowest_step:
            raise UsageError(
                f"the ranks have completed between {self.lowest_step} and {self.step} "
                "iterations of state.loop(), but all ranks must run the same iterations",
                hint=(
                    "give each rank the same number of batches, even inside DDP's join(), and do "
                    "not wrap loops that only some ranks run"
                ),
            )


_FIELD_TYPES = get_type_hints(Measurements)
# These are sent negated, so that one all-reduce with MAX also yields their minimum.
_SIGNS = {"lowest_step": -1, "stop_timeout": -1}


class SavePlan(NamedTuple):
    """What the ranks do at a coordination point."""

    snapshot: bool = False
    checkpoint: bool = False  # This implies `snapshot`.
    stop: bool = False  # Without `snapshot`, the steps since the previous one are lost.
    starts_test: bool = False  # The ranks take the snapshot from which `--test-resume` restarts.
    can_postpone: bool = False  # Only time has made the save due, so it does not wait for memory.


@dataclasses.dataclass(slots=True)
class _UpdateWait:
    """A save's wait for an update. Its clock is ``since_snapshot``, which all ranks share."""

    start_step: int
    start_time: float
    stop_deadline: float = math.inf


class Schedule(SaveSchedule):
    """The intervals of the saves, and their waits for the end of a gradient accumulation.

    Partially accumulated gradients are valid only at the current world size, and may have
    overflowed. If the optimizer steps at 8 and 16, a save that is due at step 10 thus waits for 16.

    Attributes:
        next_point: The step after which the next regular coordination point follows.
        in_memory: Whether snapshots fit into memory, so that they are taken between checkpoints.
        trainer_saved: Whether this rank's Trainer has saved a checkpoint since the latest snapshot.
    """

    def __init__(self, intervals: CheckpointSchedule, *, now: float) -> None:
        super().__init__(intervals, now=now)
        self.in_memory = True
        self.trainer_saved = False
        self.snapshot_time = now
        self.snapshot_step = 0
        self.start_training(None)

    def start_training(self, snapshot_steps: int | None) -> None:
        """Forget the previous training. Without ``snapshot_steps``, the cost sets the interval."""
        self.snapshot_steps = snapshot_steps
        self.next_point = 0
        self._snapshot_count = 0
        self._must_repeat = False
        self._wait: _UpdateWait | None = None
        self._expired_step = -1  # The latest step at which a save has stopped waiting.
        self._non_finite_step = -1  # The step at which an overflow first postponed a snapshot.

    def record_snapshot(self, step: int, now: float) -> None:
        """Record a snapshot, also if it did not fit into memory."""
        self.snapshot_step = step
        self.snapshot_time = now
        self.trainer_saved = False
        self._snapshot_count += 1
        self._must_repeat = False

    def keep_interval(self, cost: float, now: float) -> bool:
        """After a resume from memory, skip the two first snapshots if they are expensive.

        They would only measure the ``cost`` again, and save almost the state that is in memory. An
        overdue checkpoint then waits for the next snapshot too.

        Returns:
            Whether they are skipped.
        """
        if self.snapshot_steps or cost < _EXPENSIVE_SECONDS:
            return False
        self._snapshot_count = 2
        self.snapshot_time = now
        due_time = now + self.intervals.snapshot_interval(cost, uptime=0.0)
        earliest = min(now, due_time - self.intervals.seconds)
        self.checkpoint_time = max(self.checkpoint_time, earliest)
        return True

    def repeat_snapshot(self) -> None:
        """Make a snapshot due, because the copy of the latest one is wrong."""
        self._must_repeat = True

    @property
    def has_snapshot(self) -> bool:
        """Whether this process has taken a snapshot of the current training."""
        return self._snapshot_count > 0

    @property
    def awaits_update(self) -> bool:
        """Whether a save is waiting for the end of a gradient accumulation."""
        return self._wait is not None

    def digest_interval(self, measured: Measurements) -> int:
        """Return the steps between two digests, whose cost falls with that of the snapshots."""
        share = _DIGEST_SHARE
        if measured.snapshot_seconds:
            share *= measured.snapshot_seconds / SNAPSHOT_SHARE / self._snapshot_interval(measured)
        budget = max(measured.step_seconds, _MIN_STEP_SECONDS) * share
        return max(1, math.ceil(measured.digest_seconds / budget))

    def plan(self, measured: Measurements, *, is_test_due: bool = False) -> SavePlan:
        """Decide what the ranks do now, and set :attr:`next_point`."""
        can_postpone = False
        if measured.trainer_saved:  # Its checkpoint stays due while an earlier one is written.
            self.request_checkpoint(measured.step)
        if measured.incomplete_update:
            snapshot = checkpoint = False
        elif measured.is_stopping:
            snapshot = True
            # Two checkpoints would delay each other, so agents that are already saving continue
            # with the new snapshot.
            checkpoint = not (measured.saver_running and self.in_memory)
        elif measured.is_snapshot_pinned:
            snapshot = checkpoint = False
        else:
            checkpoint = not measured.writing and self.is_checkpoint_due(
                measured.step, measured.since_checkpoint, measured.requested_step
            )
            snapshot = checkpoint or self._is_snapshot_due(measured)
            can_postpone = not is_test_due and not self._is_step_required(measured, checkpoint)
            if can_postpone and (measured.is_copying or measured.is_allocating):
                snapshot = checkpoint = False

        self._advance_wait(measured, is_due=snapshot or is_test_due)
        if measured.must_postpone_save or self.awaits_update:
            self.next_point = measured.step + 1
            return SavePlan()

        self.next_point = measured.step + self._steps_until_next_point(measured)
        if _abandons_accumulation(measured):
            snapshot = checkpoint = False
        starts_test = is_test_due and not measured.incomplete_update
        return SavePlan(snapshot, checkpoint, measured.is_stopping, starts_test, can_postpone)

    def plan_for_non_finite_gradients(self, plan: SavePlan, measured: Measurements) -> SavePlan:
        """Drop a plan's save until an optimizer has stepped, as after an overflow in fp16.

        Gradients that are still not finite then belong to an idle optimizer. They are saved,
        because they would otherwise prevent all further saves.
        """
        if self._non_finite_step <= self.snapshot_step:
            self._non_finite_step = measured.step
        if measured.update_step > self._non_finite_step:
            return plan
        return plan._replace(snapshot=False, checkpoint=False)

    def _is_step_required(self, measured: Measurements, checkpoint: bool) -> bool:
        """Return whether the user has scheduled or requested a save of this step."""
        step = measured.step
        if checkpoint and self.is_checkpoint_due(step, 0.0, measured.requested_step):
            return True
        interval = self.snapshot_steps or 0
        return measured.trainer_saved or passed_multiple(step, self.snapshot_step, interval)

    def _is_snapshot_due(self, measured: Measurements) -> bool:
        if not self.in_memory:
            return False
        if measured.trainer_saved or self._must_repeat or not self.has_snapshot:
            return True
        if self.snapshot_steps:
            return passed_multiple(measured.step, self.snapshot_step, self.snapshot_steps)
        if self._snapshot_count == 1:
            return True  # The first snapshot has one-time costs, so it must not set the interval.
        return measured.since_snapshot >= self._snapshot_interval(measured)

    def _snapshot_interval(self, measured: Measurements) -> float:
        return self.intervals.snapshot_interval(measured.snapshot_seconds, measured.uptime)

    def _steps_until_next_point(self, measured: Measurements) -> int:
        steps = max(1, int(_COORDINATION_SECONDS / max(measured.step_seconds, _MIN_STEP_SECONDS)))
        for interval in (self.snapshot_steps, self.intervals.every_steps):
            if interval:
                steps = min(steps, interval - measured.step % interval)
        return min(steps, _MAX_COORDINATION_STEPS)

    def _advance_wait(self, measured: Measurements, *, is_due: bool) -> None:
        """Start, continue or end the wait of a due save for an update."""
        # If the script accumulates, a delay at an unresumable position counts toward the limits.
        is_delayed = measured.must_postpone_save and (
            measured.update_interval > 1 or self.awaits_update
        )
        if not is_due or not (measured.accumulating or is_delayed):
            self._wait = None
            return
        if self._wait is None:
            self._wait = _UpdateWait(measured.step, measured.since_snapshot)
        if measured.is_stopping and self._wait.stop_deadline == math.inf:
            self._wait.stop_deadline = measured.since_snapshot + measured.stop_timeout
        if not measured.must_postpone_save and self._has_expired(self._wait, measured):
            self._expired_step = measured.step
            self._wait = None

    def _has_expired(self, wait: _UpdateWait, measured: Measurements) -> bool:
        if measured.update_step <= self._expired_step:
            return True  # An earlier save has already waited for this accumulation.
        deadline = wait.stop_deadline
        if not _must_follow_update(measured):
            deadline = min(deadline, wait.start_time + MAX_WAIT_SECONDS)
        if measured.since_snapshot + measured.step_seconds > deadline:
            return True
        return measured.step - wait.start_step >= _wait_limit(measured)


def _wait_limit(measured: Measurements) -> int:
    """Return the steps that a save may wait. A gradient scaler may skip one update."""
    return max(MIN_WAIT_STEPS, 2 * measured.update_interval)


def _must_follow_update(measured: Measurements) -> bool:
    """Return whether the job needs states for any world size, and its accumulations do end."""
    return measured.may_resize and measured.update_interval > 1


def _abandons_accumulation(measured: Measurements) -> bool:
    """Return whether a stop keeps the previous snapshot, which is valid at any world size."""
    if not measured.is_stopping or not measured.accumulating:
        return False
    # If updates have ceased, every stop would discard its steps, so the gradients are saved.
    has_recent_update = measured.step - measured.update_step < _wait_limit(measured)
    return has_recent_update and _must_follow_update(measured)
