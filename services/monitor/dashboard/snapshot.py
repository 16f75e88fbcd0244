"""Converts the state and the history of a job to the JSON values that the dashboard displays."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterable, Sequence
from typing import Any

from reknit.job.status.json_report import report
from reknit.job.status.status import Status
from reknit.services.monitor.history import Change, History, Run
from reknit.services.monitor.state import View
from reknit.services.monitor.time_series import Point, Series, points_between, rate_of_change

# ---------------------------------------------------------------------------------------------------- The current state
# Collections (workers, alerts, membership changes) are keyed by name, so that a patch contains only
# the entries that changed. Null values are omitted, because null marks a deletion in a patch.


JsonObject = dict[str, Any]
MIN_DISPLAY_SECONDS = (
    # Seconds that a phase or a heartbeat gap must last to be displayed. Shorter ones would flicker.
    2.0
)
ROUTINE_PHASES = ("compute", "reduce", "user")
_PROGRESS_FIELDS = (
    *(
        "committed",
        "steps",
        "epoch",
        "epochs",
        "loss",
        "loss_finite",
        "step_seconds",
        "computed_again",
    ),
    "snapshot_step",
)
_WORLD_FIELDS = ("generation", "status", "size", "spares", "awaiting", "restarts")


def state_of(status: Status, *, live: bool) -> str:
    """Return the job's state for the dashboard.

    A stored event log cannot show whether nodes are still running.
    """
    known = live or status.finished is not None or status.spec is None or status.interrupted
    return status.state if known else "unknown"


def snapshot(view: View, now: float | None) -> JsonObject:
    """Return the data that the dashboard displays for a job, except time series and spans, which it fetches separately.

    `now` is the current monotonic time, or None if the job is not running and only its event log is
    available.
    """
    status = view.status
    details = report(view.status, now)
    progress = details["progress"]
    state = state_of(status, live=now is not None)
    return _without_none(
        {
            **{
                name: details[name]
                for name in ("job", "run", "script", "mode", "root_worker", "state_hash")
            },
            "state": state,
            "resume": details["resume"]["mismatch"] or details["resume"]["test"],
            "rollbacks": details["numerical_faults"]["rollbacks"],
            # It applies only to the logged state.
            "reason": details["reason"] if state == status.state else "",
            "started": view.history.started,
            "training_started": view.history.training_started,
            "latest": view.history.latest,
            "live": now is not None and status.finished is None and not status.interrupted,
            "progress": _without_none(
                {
                    **{name: progress[name] for name in _PROGRESS_FIELDS},
                    "rate": _round_significant(progress["rate"]),
                    "collective_rate": _round_significant(progress["collective_rate"]),
                    "seconds_left": _round_significant(progress["seconds_left"], 2),
                }
            ),
            "world": {name: details["world"][name] for name in _WORLD_FIELDS},
            "leases": {one["lease"]: one for one in details["leases"]},
            "slots": status.slots,
            "ring": details["world"]["members"],
            "workers": {w["worker"]: _worker_row(w) for w in details["workers"]},
            "nodes": {n["node"]: _node(status, n, now) for n in details["nodes"]},
            "servers": {s["server"]: s for s in details["reduction"]["servers"]},
            "reduction": details["reduction"]["reason"],
            "alerts": {f"{a['alert']} {a['subject']}": a for a in details["alerts"]},
            "checkpoint": _without_none(
                {name: details["checkpoint"][name] for name in ("requested", "failed")}
            ),
            **_history_fields(view.history, status, live=now is not None),
        }
    )


def _history_fields(history: History, status: Status, *, live: bool) -> JsonObject:
    changes = history.changes
    runs = (*history.earlier, *((history.summary(status),) if status.run else ()))
    return {
        "changes": {str(c.generation): _summarize_change(c) for c in changes.known},
        "discarded": changes.discarded,
        "checkpoints": {
            c.checkpoint: _without_none(
                {"time": at, "step": c.step, "bytes": c.bytes, "seconds": c.seconds, "path": c.path}
            )
            for at, c in history.checkpoints
        },
        "compared": history.compared,
        "curves": {"logged": list(history.logged), "measured": list(history.measured)},
        "runs": {r.run: _run(r, status, live=live) for r in runs},
    }


def _summarize_change(one: Change) -> JsonObject:
    """Return the JSON summary of a membership change that the dashboard shows on its timeline."""
    names = ("time", "kind", "reason", "step", "size", "recovered", "planned", "trace")
    fields = {name: getattr(one, name) for name in names}
    return _without_none(fields | {"added": list(one.added[:4]), "removed": list(one.removed[:4])})


def _run(run: Run, status: Status, *, live: bool) -> JsonObject:
    names = ("started", "ended", "outcome", "steps", "samples", "changes", "workers")
    fields = {name: getattr(run, name) for name in names}
    if run.run == status.run:
        fields |= {
            "outcome": state_of(status, live=live),
            "ended": run.ended if status.finished or not live else 0.0,
        }
    return _without_none(fields | {"loss": run.loss[-1].mean if run.loss else None})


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
    return fields | _without_none(
        {
            "slots": worker["slots"],
            "slot_seconds": _round_significant(worker["compute_seconds"], 2),
            "memory": _round_significant(worker["rss"], 2),
            "silent": int(worker["silent"])
            if (worker.get("silent") or 0.0) >= MIN_DISPLAY_SECONDS
            else None,
        }
    )


def _node(status: Status, details: JsonObject, now: float | None) -> JsonObject:
    node = status.nodes[details["node"]]
    heartbeat = node.heartbeat
    last_heartbeat = node.last_heartbeat
    silent = now - last_heartbeat if last_heartbeat is not None and now is not None else 0.0
    return _without_none(
        {
            "host": node.host,
            "up": node.up,
            "left": node.left or None,
            "load": _round_significant(heartbeat.load, 2) if heartbeat else None,
            "memory_free": _round_significant(heartbeat.memory_free, 2) if heartbeat else None,
            "workers": len(heartbeat.workers) if heartbeat else None,
            "silent": int(silent) if node.up and silent >= MIN_DISPLAY_SECONDS else None,
            "restarts": details["restarts"],
            "labels": dict(node.labels) or None,
        }
    )


def _without_none(fields: JsonObject) -> JsonObject:
    return {name: value for name, value in fields.items() if value is not None}


def _round_significant(value: float | None, digits: int = 3) -> float | None:
    """Round a value to `digits` significant digits, so that measurement noise does not trigger dashboard updates."""
    return float(f"{value:.{digits}g}") if value is not None else None


# --------------------------------------------------------------------------------------------------------------- Charts


MAX_POINTS = 2000


def curves(
    history: History, since: float = 0.0, until: float = math.inf, most: int = 600
) -> JsonObject:
    """Return the time series of the current run between two Unix times, with at most `most` points each."""
    most = min(max(most, 2), MAX_POINTS)

    def cut(curve: Series) -> list[Point]:
        return points_between(curve, since, until, most)

    return {
        "loss": _columns(cut(history.loss)),
        "rate": _columns(rate_of_change(cut(history.samples))),
        "step_seconds": _columns(cut(history.step_seconds)),
        "collective_rate": _columns(cut(history.collective_rate)),
        "workers": _columns(_step_function(history.workers, since, until, most)),
        "logged": {name: _columns(cut(curve)) for name, curve in history.logged.items()},
        "measured": {name: _columns(cut(curve)) for name, curve in history.measured.items()},
    }


def _step_function(curve: Series, since: float, until: float, most: int) -> list[Point]:
    """Return the points of a piecewise constant time series in a time range, and the last point before that range."""
    before = [p for level in curve for p in level if p.time < since]
    return [*sorted(before)[-1:], *points_between(curve, since, until, most)]


def _columns(points: Sequence[Point]) -> JsonObject:
    """Convert time series points to one list per field, for a dashboard chart.

    The minimum and maximum are included only if the series was downsampled.
    """
    fields: JsonObject = {
        "time": [round(p.time, 2) for p in points],
        "step": [p.step for p in points],
        "mean": [_short(p.mean) for p in points],
    }
    if any(p.low != p.high for p in points):
        fields |= {"low": [_short(p.low) for p in points], "high": [_short(p.high) for p in points]}
    return fields


def _short(value: float) -> float:
    return float(f"{value:.6g}")


def spans(history: History, generation: int) -> list[JsonObject]:
    """Return the timed stages of a membership change, from detection to the first completed step, in order."""
    lines: Iterable[JsonObject] = (
        dataclasses.asdict(line)
        for c in history.changes.known
        if c.generation == generation
        for line in c.spans
    )
    return sorted(
        lines, key=lambda span: (span["stage"] == "first commit", span["begin"], span["end"])
    )


def runs(history: History, status: Status) -> JsonObject:
    """Return the loss curve of each run of a job, for the dashboard chart that compares runs."""
    known = (*history.earlier, *((history.summary(status),) if status.run else ()))
    return {run.run: _columns(run.loss) for run in known if run.loss}
