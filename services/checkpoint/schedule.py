"""Decides when to request a checkpoint. All functions are pure."""

from __future__ import annotations

import dataclasses

from reknit.checkpoint.policy import CheckpointSchedule

from .state import CheckpointState


@dataclasses.dataclass(frozen=True, slots=True)
class DueCheckpoint:
    """A checkpoint that should be requested now."""

    at_step: int  # The minimum number of committed steps that the checkpoint must contain.
    reason: str  # Why the checkpoint is due.
    final: bool = False  # The workers are about to stop or leave.


def find_due_checkpoint(state: CheckpointState, now: float) -> DueCheckpoint | None:
    """Return the checkpoint to request now, or ``None``.

    * After a checkpoint has lost a writer: immediately, or when a paused job runs again.
    * By steps: at multiples of the interval, and at least half an interval after the previous checkpoint. The request
      is made half an interval early, so that the workers can save exactly that step.
    * By time: when the interval has elapsed and a new step has been committed.
    * By overhead: with an interval that keeps the cost of checkpoints within the allowed fraction of training time, as
      in CheckFreq. The first checkpoint is taken early to measure the cost.

    Intervals start at the latest request, not at the latest success, so a failing disk is retried once per interval.
    """
    spec = state.spec
    if spec is None or not spec.checkpoint_dir or state.over or state.pending is not None:
        return None
    if not state.members or not (state.running or state.stopping):
        return None
    if state.ending:
        reason = "the job is stopping" if state.stopping else "too few workers remain"
        due = not state.departing <= state.final
        return DueCheckpoint(state.reached, reason, final=True) if due and state.reached > max(state.saved, 0) else None
    schedule = CheckpointSchedule(spec.checkpoint_every_steps, spec.checkpoint_every_seconds, spec.checkpoint_overhead)
    wanted = (
        _after_lost_writer(state)
        or _by_steps(state, schedule.every_steps)
        or _by_time(state, schedule.seconds(state.cost), now)
    )
    sample_schedule = state.sample_schedule
    if wanted is not None and sample_schedule is not None and wanted.at_step >= sample_schedule.steps:
        return None  # The snapshot is taken during a forward pass, and none follows the last step.
    return wanted


def _after_lost_writer(state: CheckpointState) -> DueCheckpoint | None:
    return DueCheckpoint(state.reached, "the previous checkpoint lost a writer") if state.retry else None


def _by_steps(state: CheckpointState, every: int) -> DueCheckpoint | None:
    if every <= 0:
        return None
    target = -(-(2 * state.mark + every) // (2 * every)) * every
    if state.reached < target - max(1, every // 2):
        return None
    return DueCheckpoint(max(target, state.reached), f"every {every} steps")


def _by_time(state: CheckpointState, seconds: float, now: float) -> DueCheckpoint | None:
    if seconds <= 0 or now - state.marked_at < seconds or state.reached <= max(state.saved, state.mark):
        return None
    return DueCheckpoint(state.reached, f"every {seconds:g} s")
