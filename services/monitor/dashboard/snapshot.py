"""Converts the state and the history of a job to the JSON values that the dashboard displays.

Most values are taken from `json_report.report`. The dashboard's scripts read the resulting keys, so
a key must be renamed in both places.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
from collections.abc import Sequence
from typing import Any

from reknit.job.status.json_report import report
from reknit.job.status.model import Status
from reknit.services.monitor.history import JobHistory, Run
from reknit.services.monitor.membership_changes import Change
from reknit.services.monitor.state import View
from reknit.services.monitor.time_series import Point, Series, points_between, rate_of_change

# -------------------------------------------------------------------------------- The current state
# Collections (workers, alerts, membership changes) are keyed by name, so that a patch contains only
# the entries that changed. Null values are omitted, because null marks a deletion in a patch.


JsonObject = dict[str, Any]
# Seconds that a phase or a heartbeat gap must last to be displayed. Shorter ones would flicker.
MIN_DISPLAY_SECONDS = 2.0

ROUTINE_PHASES = ("compute", "reduce", "user")
_MAX_LISTED_WORKERS = 4
_PROGRESS_FIELDS = (
    "committed",
    "steps",
    "epoch",
    "epochs",
    "loss",
    "loss_finite",
    "step_seconds",
    "computed_again",
    "snapshot_step",
)
_WORLD_FIELDS = ("generation", "status", "size", "spares", "awaiting", "restarts")


def state_of(status: Status, *, has_heartbeats: bool) -> str:
    """Return the job's state for the dashboard.

    A stored event log cannot show whether nodes are still running.
    """
    is_open = status.spec is not None and status.finished is None
    if is_open and not has_heartbeats and not status.interrupted:
        return "unknown"
    return status.state


def snapshot(view: View, now: float | None) -> JsonObject:
    """Return what the dashboard displays for a job, except for its time series and spans.

    `now` is the current monotonic time, or None if the job is not running and only its event log is
    available.
    """
    status = view.status
    details = report(view.status, now)
    state = state_of(status, has_heartbeats=now is not None)
    # The reason applies only to the state in the event log.
    reason = details["reason"] if state == status.state else ""
    resume = details["resume"]["mismatch"] or details["resume"]["test"]
    is_live = now is not None and status.finished is None and not status.interrupted
    fields = {
        **_select(details, ("job", "run", "script", "mode", "root_worker", "state_hash")),
        "state": state,
        "services": details["services"],
        "resume": resume,
        "rollbacks": details["numerical_faults"]["rollbacks"],
        "reason": reason,
        "started": view.history.started,
        "training_started": view.history.training_started,
        "latest": view.history.latest,
        "live": is_live,
        "progress": _progress(details["progress"]),
        "world": _select(details["world"], _WORLD_FIELDS),
        "leases": {lease["lease"]: lease for lease in details["leases"]},
        "slots": status.slots,
        "ring": details["world"]["members"],
        "workers": {worker["worker"]: _worker_row(worker) for worker in details["workers"]},
        "nodes": {node["node"]: _node(status, node, now) for node in details["nodes"]},
        "servers": {server["server"]: server for server in details["reduction"]["servers"]},
        "reduction": details["reduction"]["reason"],
        "alerts": {f"{alert['alert']} {alert['subject']}": alert for alert in details["alerts"]},
        "checkpoint": _select(details["checkpoint"], ("requested", "failed")),
        **_history_fields(view.history, status, has_heartbeats=now is not None),
    }
    return _without_none(fields)


def _select(fields: JsonObject, names: Sequence[str]) -> JsonObject:
    return {name: fields[name] for name in names}


def _progress(progress: JsonObject) -> JsonObject:
    fields = _select(progress, _PROGRESS_FIELDS)
    fields["rate"] = _round_significant(progress["rate"])
    fields["collective_rate"] = _round_significant(progress["collective_rate"])
    fields["seconds_left"] = _round_significant(progress["seconds_left"], 2)
    return _without_none(fields)


def _history_fields(history: JobHistory, status: Status, *, has_heartbeats: bool) -> JsonObject:
    changes = history.changes
    checkpoints = {}
    for time, event in history.checkpoints:
        fields = {name: getattr(event, name) for name in ("step", "bytes", "seconds", "path")}
        checkpoints[event.checkpoint] = _without_none({"time": time, **fields})
    return {
        "changes": {str(change.generation): _summarize_change(change) for change in changes.recent},
        "discarded": changes.discarded,
        "checkpoints": checkpoints,
        "compared": history.verified_slots,
        "curves": {"logged": list(history.logged), "measured": list(history.evaluations)},
        "runs": {
            run.run: _run(run, status, has_heartbeats=has_heartbeats)
            for run in history.all_runs(status)
        },
    }


def _summarize_change(change: Change) -> JsonObject:
    """Return the JSON summary of a membership change that the dashboard shows on its timeline."""
    names = ("time", "kind", "reason", "step", "size", "recovered", "planned", "trace")
    fields = {name: getattr(change, name) for name in names}
    fields["added"] = list(change.added[:_MAX_LISTED_WORKERS])
    fields["removed"] = list(change.removed[:_MAX_LISTED_WORKERS])
    return _without_none(fields)


def _run(run: Run, status: Status, *, has_heartbeats: bool) -> JsonObject:
    names = ("started", "ended", "outcome", "steps", "samples", "changes", "workers")
    fields = {name: getattr(run, name) for name in names}
    if run.run == status.run:
        fields["outcome"] = state_of(status, has_heartbeats=has_heartbeats)
        if has_heartbeats and status.finished is None:
            fields["ended"] = 0.0  # In the dashboard's JSON, this marks a run that is in progress.
    if run.loss:
        fields["loss"] = run.loss[-1].mean
    return _without_none(fields)


def _worker_row(worker: JsonObject) -> JsonObject:
    """Return a worker's row in the dashboard's table.

    The worker's current phase (such as compute or reduce) changes constantly, so it is included
    only if it is unusual or has lasted long.
    """
    fields = {
        name: worker[name] for name in ("node", "state", "pid", "stuck", "note") if worker[name]
    }
    if "rank" in worker:
        fields.setdefault("note", f"rank {worker['rank']}")
    phase = worker.get("phase")
    if phase is None:
        return fields
    if phase not in ROUTINE_PHASES or worker["in_phase"] >= MIN_DISPLAY_SECONDS:
        fields["phase"] = phase
        fields["in_phase"] = int(worker["in_phase"])
    fields["slots"] = worker["slots"]
    fields["slot_seconds"] = _round_significant(worker["compute_seconds"], 2)
    fields["memory"] = _round_significant(worker["rss"], 2)
    silent = worker.get("silent")
    if silent is not None and silent >= MIN_DISPLAY_SECONDS:
        fields["silent"] = int(silent)
    return _without_none(fields)


def _node(status: Status, details: JsonObject, now: float | None) -> JsonObject:
    node = status.nodes[details["node"]]
    fields = {"host": node.host, "up": node.up, "restarts": details["restarts"]}
    if node.leave_reason:
        fields["left"] = node.leave_reason
    if node.labels:
        fields["labels"] = dict(node.labels)
    if node.heartbeat is not None:
        fields["load"] = _round_significant(node.heartbeat.load, 2)
        fields["memory_free"] = _round_significant(node.heartbeat.memory_free, 2)
        fields["workers"] = len(node.heartbeat.workers)
    if node.last_heartbeat is not None and now is not None:
        silent = now - node.last_heartbeat
        if node.up and silent >= MIN_DISPLAY_SECONDS:
            fields["silent"] = int(silent)
    return _without_none(fields)


def _without_none(fields: JsonObject) -> JsonObject:
    return {name: value for name, value in fields.items() if value is not None}


def _round_significant(value: float | None, digits: int = 3) -> float | None:
    """Round to significant digits, so that measurement noise does not update the dashboard."""
    if value is not None:
        return float(f"{value:.{digits}g}")
    return None


# ------------------------------------------------------------------------------------------- Charts


MAX_POINTS = 2000


def curves(
    history: JobHistory, since: float = 0.0, until: float = math.inf, max_points: int = 600
) -> JsonObject:
    """Return the current run's time series between two Unix times, limited to `max_points`."""
    max_points = min(max(max_points, 2), MAX_POINTS)

    def cut(curve: Series) -> list[Point]:
        return points_between(curve, since, until, max_points)

    return {
        "loss": _columns(cut(history.loss)),
        "rate": _columns(rate_of_change(cut(history.samples))),
        "step_seconds": _columns(cut(history.step_seconds)),
        "collective_rate": _columns(cut(history.collective_rate)),
        "workers": _columns(_step_function(history.workers, since, until, max_points)),
        "logged": {name: _columns(cut(curve)) for name, curve in history.logged.items()},
        "measured": {name: _columns(cut(curve)) for name, curve in history.evaluations.items()},
    }


def _step_function(curve: Series, since: float, until: float, max_points: int) -> list[Point]:
    """Return the points of a step function in a time range, and the last point before it."""
    before = [point for point in itertools.chain(*curve) if point.time < since]
    return [*sorted(before)[-1:], *points_between(curve, since, until, max_points)]


def _columns(points: Sequence[Point]) -> JsonObject:
    """Convert time series points to one list per field, for a dashboard chart.

    The minimum and maximum are included only if the series was downsampled.
    """
    fields: JsonObject = {
        "time": [round(point.time, 2) for point in points],
        "step": [point.step for point in points],
        "mean": [_round_for_chart(point.mean) for point in points],
    }
    if any(point.low != point.high for point in points):
        fields |= {
            "low": [_round_for_chart(point.low) for point in points],
            "high": [_round_for_chart(point.high) for point in points],
        }
    return fields


def _round_for_chart(value: float) -> float:
    return float(f"{value:.6g}")


def spans(history: JobHistory, generation: int) -> list[JsonObject]:
    """Return the stages of a membership change, from its detection to the first committed step."""
    stages: list[JsonObject] = []
    for change in history.changes.recent:
        if change.generation == generation:
            stages += [dataclasses.asdict(span) for span in change.spans]
    stages.sort(key=lambda span: (span["stage"] == "first commit", span["begin"], span["end"]))
    return stages


def runs(history: JobHistory, status: Status) -> JsonObject:
    """Return the loss curve of each run of a job, for the dashboard chart that compares runs."""
    return {run.run: _columns(run.loss) for run in history.all_runs(status) if run.loss}
