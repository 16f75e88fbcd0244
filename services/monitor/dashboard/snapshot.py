"""Converts a view to the JSON values that the scripts in `static/` read.

A *snapshot* is the job's `StatusReport`, together with what only the dashboard shows. Its large
collections are objects instead of lists, so that a patch contains only the entries that have
changed.
"""

from __future__ import annotations

import copy
import shlex
from collections.abc import Sequence
from typing import Any

import msgspec

from reknit._utils.formatting import format_names
from reknit.job.status.cluster import ABSENT_STATES, MembershipRecord, NodeStatus
from reknit.job.status.report import (
    DetailedNodeReport,
    MeasuredWorkerReport,
    StatusReport,
    WorkerReport,
)
from reknit.job.status.reporting import report
from reknit.job.status.stored import Point
from reknit.services.monitor.history import History, Series
from reknit.services.monitor.state import StoredView, View

Json = dict[str, Any]

MIN_DISPLAY_SECONDS = 2.0  # A shorter routine phase or heartbeat gap would flicker.
MIN_RATE_INTERVAL = 0.5
MAX_POINTS = 2000
MAX_SILENCE = 5.0  # Seconds without a heartbeat from any node, after which the state is unknown.
_ROUTINE_PHASES = ("compute", "reduce", "user", "trainer")


def state_of(view: View, now: float | None) -> tuple[str, str]:
    """Return the job's state, and the reason if it differs from the state in the event log.

    A killed node cannot log its exit, so only heartbeats show that a job is still running.
    """
    status = view.status
    if status.spec and not status.finished and not status.interrupted:
        if now is None:
            return "unknown", ""
        if status.is_training and now - view.last_heartbeat > MAX_SILENCE:
            return "unknown", "no heartbeat arrives from any node"
    return status.state, ""


def snapshot(view: View, now: float | None) -> Json:
    """Return a job's snapshot. `now` is None if only its stored event log is available."""
    status, history, spec = view.status, view.history, view.status.spec
    summary = report(status, now)
    state, reason = state_of(view, now)
    if state != summary.state:
        summary.state, summary.reason = state, reason
    is_over = status.finished is not None
    is_live = now is not None and not is_over and not status.interrupted

    runs = {run: each.row for run, each in history.runs(status)}
    if status.run:
        runs[status.run].update(outcome=state, ended=0.0 if is_live else history.active_until)
    nodes = {node.node: _stored_node(node) for node in view.earlier_nodes()}
    nodes |= {name: _node(node, now, is_over=is_over) for name, node in status.nodes.items()}
    command = ["reknit", "dashboard", "--job", view.job]
    if spec and spec.has_stored_history:
        command += ["--checkpoint-dir", spec.checkpoint_dir]
    fields = _common(summary, history, view.earlier_workers(), view.changes()) | {
        "nodes": nodes,
        "live": is_live,
        "is_copy": now is None,
        "can_move": bool(spec and spec.fails_over),
        "command": shlex.join(command),
        "slots": status.slots,
        "first_recorded_step": history.first_recorded_step,
        "compared": history.verified_slots,
        "runs": runs,
        # The monitor of an ended job exits before the page could request the final report.
        "report": view.report() if is_over and not status.is_abridged else None,
    }
    return dict(msgspec.to_builtins(fields, str_keys=True))


def stored_snapshot(view: StoredView) -> Json:
    """Return the snapshot of a job whose event log is not available."""
    stored, summary = view.stored, copy.deepcopy(view.summary)
    is_live = not summary.outcome and summary.state != "interrupted"
    runs = {run: dict(each.row) for run, each in stored.charts.runs.items()}
    runs[stored.run].update(outcome=summary.state, **({"ended": 0.0} if is_live else {}))
    fields = _common(summary, view.history, stored.earlier_workers, stored.changes) | {
        "nodes": {node.node: _stored_node(node) for node in view.nodes},
        "live": is_live,
        "stored_at": stored.written_at,
        "gaps": view.gaps,
        "runs": runs,
        "report": view.report,
    }
    return dict(msgspec.to_builtins(fields, str_keys=True))


def _common(
    summary: StatusReport,
    history: History,
    earlier_workers: Sequence[WorkerReport],
    changes: Sequence[MembershipRecord],
) -> Json:
    summary.progress.rate = _rounded(summary.progress.rate, 3)
    is_over = bool(summary.outcome)
    workers = {
        worker.worker: msgspec.to_builtins(worker) | {"is_earlier": True}
        for worker in earlier_workers
    }
    workers |= {worker.worker: _steady(worker, is_over=is_over) for worker in summary.workers}
    worlds: Json = {}
    for change in changes:
        key = str(change.generation)
        # A new event log repeats the latest generation, and each run counts from 1.
        worlds[f"{key}@{change.stored}" if key in worlds else key] = _change(change)
    return msgspec.structs.asdict(summary) | {
        "workers": workers,
        "alerts": {f"{alert.alert} {alert.subject}": alert for alert in summary.alerts},
        "worlds": worlds,
        "servers": [server.cells for server in summary.reduction.servers],
        "started": history.started,
        "training_started": history.training_started,
        "latest": history.latest,
        "checkpoints": {
            name: {"time": time, "step": event.step, "bytes": event.bytes, "path": event.path}
            for name, (time, event) in history.checkpoints.items()
        },
        "curves": {"logged": list(history.logged), "measured": list(history.evaluations)},
    }


def _steady(worker: WorkerReport, *, is_over: bool) -> WorkerReport:
    """Drop or round the values that change in each step, so that a patch omits most workers."""
    has_left = worker.state in ABSENT_STATES
    if is_over and not has_left:
        worker.state = "run ended"
    if isinstance(worker, MeasuredWorkerReport):
        worker.step = worker.rate = worker.step_seconds = worker.loss = None
        worker.compute_seconds = _rounded(worker.compute_seconds)
        worker.rss = _rounded(worker.rss)
        is_present = not is_over and not has_left
        worker.silent = _if_long(worker.silent) if is_present else None
        if is_present and (worker.phase not in _ROUTINE_PHASES or _if_long(worker.in_phase)):
            worker.in_phase = int(worker.in_phase or 0)
        else:
            worker.phase, worker.in_phase = "", None
    return worker


def _node(node: NodeStatus, now: float | None, *, is_over: bool) -> Json:
    row: Json = {
        "host": node.host,
        "up": node.up and not is_over,
        "restarts": node.restarts,
        "left": node.leave_reason,
        "labels": node.labels,
    }
    if heartbeat := node.heartbeat:
        row.update(
            load=_rounded(heartbeat.load),
            memory_free=_rounded(heartbeat.memory_free),
            workers=len(heartbeat.workers),
        )
    if row["up"] and node.last_heartbeat and now:
        row["silent"] = _if_long(now - node.last_heartbeat)
    return row


def _stored_node(node: DetailedNodeReport) -> Json:
    is_up = node.state != "gone"
    left = "" if is_up else node.reason
    return {"host": node.host, "up": is_up, "restarts": node.restarts, "left": left}


def _change(world: MembershipRecord) -> Json:
    is_takeover = world.kind == "moved"  # Its fields describe a change in the earlier event log.
    return {
        "generation": world.generation,
        "time": world.stored,
        "kind": world.kind,
        "reason": "the control plane has moved" if is_takeover else world.reason,
        "step": world.step,
        "recovered": world.recovery_seconds,
        "trace": world.trace,
        "added": "" if is_takeover else format_names(world.added, 4),
        "removed": "" if is_takeover else format_names(world.removed, 4),
    }


def _if_long(seconds: float | None) -> int | None:
    return int(seconds) if seconds and seconds >= MIN_DISPLAY_SECONDS else None


def _rounded(value: float | None, digits: int = 2) -> float | None:
    """Round to significant digits, so that measurement noise does not update the dashboard."""
    return None if value is None else float(f"{value:.{digits}g}")


def patch(before: Json, after: Json) -> Json:
    """Return the JSON merge patch (RFC 7386) that turns one snapshot into another.

    None marks a deletion in a patch, so the browser's copy omits the values that are None.
    """
    changes = {}
    for name in before | after:
        old, new = before.get(name), after.get(name)
        if old == new:
            continue
        if isinstance(new, dict):
            new = patch(old if isinstance(old, dict) else {}, new)
        changes[name] = new
    return changes


def charts(history: History, since: float, until: float, max_points: int) -> Json:
    """Return the curves of the current training between two Unix times."""

    def cut(series: Series) -> list[Point]:
        return series.points(min(max(max_points, 2), MAX_POINTS), since, until)

    curves = history.curves
    # The number of workers is a step function, which also needs its last earlier value.
    earlier = [point for point in curves["workers"].points() if point.time < since]
    return {
        **{
            name: columns(cut(curves[name])) for name in ("loss", "step_seconds", "collective_rate")
        },
        "rate": columns(_rates(cut(curves["samples"]))),
        "workers": columns(earlier[-1:] + cut(curves["workers"])),
        "logged": {name: columns(cut(series)) for name, series in history.logged.items()},
        "measured": {name: columns(cut(series)) for name, series in history.evaluations.items()},
    }


def _rates(totals: Sequence[Point]) -> list[Point]:
    """Return the increase per second of a cumulative series."""
    if not totals:
        return []
    rates = []
    before = totals[0]
    for point in totals:
        if point.high < before.high:  # Another run or event log has started to count.
            if point.step <= before.step + 1:  # The job has not trained in between.
                rates.append(Point(point.time, point.step, 0.0, 0.0, 0.0))
            before = point
        elif (seconds := point.time - before.time) >= MIN_RATE_INTERVAL:
            rate = (point.high - before.high) / seconds
            rates.append(Point(point.time, point.step, rate, rate, rate))
            before = point
    return rates


def columns(points: Sequence[Point]) -> Json:
    """Return one list per field. The extremes are included only if values were merged."""
    is_merged = any(point.low != point.high for point in points)
    names = ("mean", "low", "high") if is_merged else ("mean",)
    return {
        "time": [round(point.time, 2) for point in points],
        "step": [point.step for point in points],
        **{name: [_rounded(getattr(point, name), 6) for point in points] for name in names},
    }
