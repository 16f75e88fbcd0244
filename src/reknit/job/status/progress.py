"""Derives the step, the step time and the metrics that a script reports. All functions are pure."""

from __future__ import annotations

import dataclasses
from typing import Any

import msgspec

from reknit.events import (
    CheckpointCommitted,
    Event,
    LastStepReported,
    LoggedValue,
    MilestoneReached,
    NodeProgress,
    StepsCommitted,
    WorldChanged,
    merge_metrics,
)

from .status import Status, finite_or_none


def with_event(status: Status, event: Event) -> Status:
    """Apply an event to the reported progress, so that the step is known without heartbeats."""
    previous = status.reported
    changes: dict[str, Any]
    match event:
        case StepsCommitted() if event.metrics and event.run == status.run:
            logged = {name: LoggedValue(value, event.last) for name, value in event.metrics.items()}
            # The first source of a metric takes precedence.
            changes = {"metrics": merge_metrics([logged, previous.metrics])}
        case _ if status.mode == "ring":  # The remaining cases apply only to restart mode.
            return status
        case MilestoneReached(milestone="restore") if event.run == status.run:
            changes = {"step": event.step}  # Only a restore can decrease the step.
        case CheckpointCommitted(step=step) | LastStepReported(step=int(step)) if step >= 0:
            changes = {"step": max(previous.step or 0, step)}
        case WorldChanged() if status.has_accepted(event):
            # The speed of the previous attempt no longer applies.
            changes = {"step_seconds": None, "collective_rate": None}
        case _:
            return status
    return dataclasses.replace(status, reported=msgspec.structs.replace(previous, **changes))


def with_heartbeats(status: Status) -> Status:
    """Update the reported progress from the latest heartbeats of the nodes.

    Lower ranks take precedence.
    """
    if status.mode == "ring":
        return status
    reports = _current_reports(status)
    if not reports:
        return status

    first = reports[0]
    previous = status.reported
    step = previous.step
    snapshot_step = previous.snapshot_step
    if first.step is not None:
        step = max(first.step, previous.step or 0)
        snapshot_step = first.snapshot_step
    reported = NodeProgress(
        step=step,
        step_seconds=first.step_seconds,
        snapshot_step=snapshot_step,
        collective_rate=first.collective_rate,
        metrics=merge_metrics([*(report.metrics for report in reports), previous.metrics]),
    )
    return dataclasses.replace(status, reported=reported)


def _current_reports(status: Status) -> list[NodeProgress]:
    """Return the progress that each node reports for the current attempt, in rank order."""
    if status.world is None or not status.is_running:
        return []
    reports = {}
    for member in status.world.members:
        if member.node in reports or member.node not in status.nodes:
            continue
        heartbeat = status.nodes[member.node].heartbeat
        if heartbeat is None or heartbeat.progress is None:
            continue
        if any(
            (rank.worker, rank.incarnation) == (member.worker, member.incarnation)
            for rank in heartbeat.ranks
        ):
            reports[member.node] = heartbeat.progress
    return list(reports.values())


def metrics_of(status: Status) -> dict[str, float | None]:
    """Return the latest value of each metric, sorted by name.

    A value that is NaN or infinite is None.
    """
    return {
        name: finite_or_none(logged.value)
        for name, logged in sorted(status.reported.metrics.items())
    }


def format_metric(name: str, value: float | None) -> str:
    """Format an entry of :func:`metrics_of`."""
    if value is None:
        return f"{name} not finite"
    return f"{name} {value:.4g}"


def format_step_time(seconds: float) -> str:
    """Format the duration of a step."""
    if seconds < 0.9995:  # A longer time would be rounded to "1e+03 ms".
        return f"{seconds * 1000:.3g} ms per step"
    return f"{seconds:.2f} s per step"


def format_collective_rate(per_second: float) -> str:
    """Format the number of collectives per second."""
    decimals = 0 if per_second >= 100 else 1
    return f"{per_second:,.{decimals}f} collectives/s"
