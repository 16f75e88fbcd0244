"""Decides when the ranks communicate, take a snapshot and write a checkpoint.

To limit overhead, the ranks communicate only at certain steps, called coordination points. At these steps they
all-reduce their timing measurements, so that every rank calls :func:`plan` with the same arguments and gets the same
result.
"""

from __future__ import annotations

import dataclasses
import math

from reknit.checkpoint.policy import CheckpointSchedule, passed_multiple, snapshot_interval

_DIGEST_SHARE = 0.003
_COORDINATION_SECONDS = 1.0  # Bounds the time until the ranks notice a request to stop.
_MAX_COORDINATION_INTERVAL = 200


@dataclasses.dataclass(frozen=True, slots=True)
class Intervals:
    """The configured intervals between snapshots and between checkpoints. Zero means that an interval is not set."""

    snapshot_steps: int = 0
    checkpoints: CheckpointSchedule = dataclasses.field(default_factory=CheckpointSchedule)
    in_memory: bool = True  # Whether snapshots are taken between checkpoints.


@dataclasses.dataclass(frozen=True, slots=True)
class Measurements:
    """The timings and flags that the ranks all-reduce to decide when to save. Flags are 0 or 1; times are seconds."""

    step: float
    negated_step: float  # Its maximum is the smallest step of any rank.
    postpone: float  # The script could not return to this position.
    stop_requested: float
    writing: float  # A checkpoint is being written.
    step_seconds: float
    snapshot_seconds: float  # The duration of a snapshot; 0 before the first one.
    digest_seconds: float  # The duration of a digest of the weights.
    since_snapshot: float
    since_checkpoint: float
    checkpoint_seconds: float = 0.0  # The cost of a checkpoint; 0 before the first one.
    servers_changed: float = 0.0  # The connections to the reduction servers have changed.
    signaled: float = 0.0  # A rank has received SIGTERM directly.
    mismatch: float = 0.0  # A repeated step has given a different result.
    testing: float = 0.0  # A resume test is running, so only a stop or an evaluation may cause a snapshot.
    evaluated: float = 0.0  # A rank has logged the metric of `--keep-best` for the current state.
    not_evaluated: float = 0.0  # A rank has not.


@dataclasses.dataclass(frozen=True, slots=True)
class Plan:
    """The ranks' joint decision after a step: whether to take a snapshot, write a checkpoint or stop."""

    snapshot: bool
    checkpoint: bool
    stop: bool
    next_coordination: int  # The step of the next coordination point.
    digest_interval: int
    """Steps between two hashes of the weights. All ranks hash after the same steps, so that the delays overlap."""


def plan(intervals: Intervals, measured: Measurements, *, snapshot_step: int, checkpoint_step: int) -> Plan:
    """Decide whether the ranks take a snapshot, write a checkpoint or stop now, and when they next communicate.

    ``snapshot_step`` and ``checkpoint_step`` are the steps of the latest snapshot and checkpoint.
    """
    step = int(measured.step)
    step_seconds = max(measured.step_seconds, 1e-9)
    digest_interval = max(1, math.ceil(measured.digest_seconds / (step_seconds * _DIGEST_SHARE)))
    if measured.postpone:
        return Plan(
            snapshot=False, checkpoint=False, stop=False, next_coordination=step + 1, digest_interval=digest_interval
        )
    is_overdue = intervals.checkpoints.is_due_by_time(measured.since_checkpoint, measured.checkpoint_seconds)
    checkpoint = intervals.checkpoints.is_due_by_steps(step, checkpoint_step) or (is_overdue and not measured.writing)
    if not intervals.in_memory:
        snapshot = False
    elif intervals.snapshot_steps:
        snapshot = passed_multiple(step, snapshot_step, intervals.snapshot_steps) or not measured.snapshot_seconds
    else:
        snapshot = measured.since_snapshot >= snapshot_interval(measured.snapshot_seconds)
    gap = min(max(1, int(_COORDINATION_SECONDS / step_seconds)), _MAX_COORDINATION_INTERVAL)
    for interval in (intervals.snapshot_steps, intervals.checkpoints.every_steps):
        if interval:
            gap = min(gap, interval - step % interval)
    stop = bool(measured.stop_requested or measured.signaled)
    if measured.testing:
        snapshot = checkpoint = False
    checkpoint = checkpoint or bool(measured.evaluated)
    return Plan(snapshot or checkpoint or stop, checkpoint or stop, stop, step + gap, digest_interval)
