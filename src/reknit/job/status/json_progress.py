"""Computes the progress and the latest in-memory checkpoint for the JSON status report."""

from __future__ import annotations

import math

from reknit.events import WorkerHeartbeat

from .json_sections import (
    NO_STEP,
    ProgressSection,
    SnapshotSection,
)
from .progress import metrics_of
from .status import (
    Status,
    finite_or_none,
)


def progress_section(status: Status, now: float | None) -> ProgressSection:
    """Describe the progress of training. `now` is None if no heartbeats were received."""
    if status.mode == "ring":
        progress = _ring_progress(status, now)
    else:
        progress = _restart_progress(status, now)
    progress.metrics = metrics_of(status)
    return progress


def snapshot_section(status: Status) -> SnapshotSection:
    """Describe the latest in-memory checkpoint: its step, its size, and the nodes with a copy."""
    heartbeats = [
        node.heartbeat
        for node in status.nodes.values()
        if node.up and node.heartbeat is not None and node.heartbeat.copied >= 0
    ]
    if not heartbeats:
        return SnapshotSection()
    step = max(heartbeat.copied for heartbeat in heartbeats)
    holders = [heartbeat for heartbeat in heartbeats if heartbeat.copied == step]
    return SnapshotSection(
        step=step,
        nodes=sorted(heartbeat.node for heartbeat in holders),
        bytes=max(heartbeat.copied_bytes for heartbeat in holders),
    )


def _restart_progress(status: Status, now: float | None) -> ProgressSection:
    reported = status.reported
    progress = ProgressSection(committed=reported.step)
    if (loss := reported.metrics.get("loss")) is not None:
        progress.loss = finite_or_none(loss.value)
        progress.loss_finite = math.isfinite(loss.value)
    if now is not None and status.finished is None and not status.interrupted:
        progress.step_seconds = reported.step_seconds
        progress.snapshot_step = reported.snapshot_step
        progress.collective_rate = reported.collective_rate
    return progress


def _ring_progress(status: Status, now: float | None) -> ProgressSection:
    """Combine the event log with the heartbeat of the most advanced worker.

    Steps are logged in batches, so the heartbeat is usually more recent.
    """
    heartbeats = []
    if now is not None:
        heartbeats = [worker.heartbeat for worker in status.members if worker.heartbeat is not None]
    most_advanced = max(
        heartbeats, key=lambda heartbeat: (heartbeat.generation, heartbeat.committed), default=None
    )
    committed = status.committed
    if status.finished is not None:
        committed = max(committed, status.finished.step)

    progress = ProgressSection(
        loss=finite_or_none(status.losses.latest),
        loss_finite=status.losses.non_finite_since is None,
    )
    if most_advanced is not None:
        committed = max(committed, most_advanced.committed)
        _add_heartbeat(progress, most_advanced, committed, status.steps)
    progress.committed = committed

    rate = max((heartbeat.rate for heartbeat in heartbeats), default=0.0)
    if rate and status.state in ("running", "degraded", "stopping"):
        progress.rate = finite_or_none(rate)
    if status.terms and status.steps:
        progress.steps = status.steps
        progress.epochs = status.terms.epochs
    if status.steps_per_epoch:
        # A worker's heartbeat reports epoch 0 until the worker has restored the state.
        progress.epoch = committed // status.steps_per_epoch
    if not status.is_abridged:
        progress.computed_again = status.computed_again
    snapshot_step = snapshot_section(status).step
    if snapshot_step != NO_STEP:
        progress.snapshot_step = snapshot_step
    return progress


def _add_heartbeat(
    progress: ProgressSection, heartbeat: WorkerHeartbeat, committed: int, steps: int
) -> None:
    progress.samples = heartbeat.samples
    if heartbeat.loss is not None:
        progress.loss = finite_or_none(heartbeat.loss)
    if heartbeat.step_seconds:
        progress.step_seconds = finite_or_none(heartbeat.step_seconds)
        if steps:
            steps_left = max(steps - committed, 0)
            progress.seconds_left = finite_or_none(steps_left * heartbeat.step_seconds)
