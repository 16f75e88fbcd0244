"""Formats the report of a job's status as text. All functions are pure."""

from __future__ import annotations

import datetime
from collections.abc import Iterator

import msgspec

from reknit._utils.formatting import format_bytes, format_count, format_names
from reknit.job.leases import progress as leases
from reknit.job.status.cluster import GONE
from reknit.job.status.report import AlertReport, HostReport, StatusReport
from reknit.job.status.text import (
    describe_nondeterminism,
    describe_reduction,
    format_collective_rate,
    format_metric,
    format_step_time,
    format_worker_counts,
)

_RING_COLUMNS = ("worker", "node", "pid", "state", "phase", "step", "slots", "memory", "note")
_RESTART_COLUMNS = ("worker", "node", "rank", "pid", "state", "memory", "note")
_TRAINING = ("running", "degraded")
_Lines = Iterator[tuple[str, str]]


def summary_lines(report: StatusReport) -> list[tuple[str, str]]:
    """Return the label and the text of each line above the tables."""
    sections = (_state, _progress, _membership, _gradients, _checkpoints)
    return [line for section in sections for line in section(report)]


def _state(report: StatusReport) -> _Lines:
    state = report.state
    yield "job", f"{report.job}  ({report.script or 'no run'})"
    yield "state", f"{state}: {report.reason}" if report.reason else state
    if state == "unknown":
        yield "note", "the following values are from the event log and may be out of date"
    if services := report.services.items():
        yield "services", ", ".join(f"{name} {'up' if up else 'MISSING'}" for name, up in services)
    if report.has_lost_events:
        yield (
            "history",
            "the event log was replaced; its earlier events and ledger records are missing",
        )
    if report.mode == "restart":
        yield "mode", "restart"
        restarts = str(report.world.restarts)
        if report.failure and state != "failed":
            restarts += f" (latest failure: {report.failure.error})"
        yield "restarts", restarts


def _progress(report: StatusReport) -> _Lines:
    if report.world.generation or not report.leases:
        yield "steps", "  ".join(_describe_steps(report))
        logged = report.progress.metrics
        if metrics := [format_metric(name, logged[name]) for name in logged if name != "loss"]:
            yield "metrics", "  ".join(metrics)
    for line in report.resume.summary:
        yield "resume", line.removeprefix("resume ")
    for line in report.numerical_faults.summary:
        yield "numerics", line
    for line in leases.summary_lines(report.leases):
        yield "shards", line


def _describe_steps(report: StatusReport) -> Iterator[str]:
    progress = report.progress
    step = "unknown" if progress.committed is None else str(progress.committed)
    yield f"{step} of {progress.steps}" if progress.steps else step
    if progress.loss is not None or progress.loss_finite is False:
        yield format_metric("loss", progress.loss)
    if progress.committed is None and progress.collective_rate is not None:
        yield format_collective_rate(progress.collective_rate)
    if progress.step_seconds and not report.outcome:
        yield format_step_time(progress.step_seconds)
    if progress.rate:
        yield f"{progress.rate:,.0f} samples/s"
    if progress.seconds_left and report.state in _TRAINING:
        yield f"{progress.seconds_left:.0f} s left"


def _membership(report: StatusReport) -> _Lines:
    world = report.world
    if world.generation:
        size = format_count(world.size, "rank")
        if report.mode == "ring":
            size = format_worker_counts(world.size - world.spares, world.spares)
        graceful = ", graceful" if world.planned else ""
        yield "members", f"generation {world.generation}{graceful}, {size}: {world.reason}"
    if world.size_limit:
        yield "size", world.size_limit

    standbys = {node.node: node.standbys for node in report.nodes if node.up}
    busy = {worker.node for worker in report.workers if worker.state not in GONE}
    idle = [node for node in standbys if node not in busy]  # The table of workers omits these.
    if idle and report.state in _TRAINING:
        yield "idle", f"no workers on {format_names(idle, 8)}"
    if deferred := report.deferred_growth:
        text = format_names(deferred.nodes, 4)
        if deferred.until is not None:
            text += f" until {datetime.datetime.fromtimestamp(deferred.until).astimezone():%T}"
        yield "waiting", f"{text}, because {deferred.reason}"
    if expected := [_describe_host(host) for host in report.hosts if not host.nodes]:
        yield "expected", ", ".join(expected)
    if any(standbys.values()) and not report.outcome:
        slow = [
            f"{state} on {format_names(nodes, 3)}"
            for state in ("preparing", "off")
            if (nodes := [node for node in standbys if standbys[node] == state])
        ]
        yield "standbys", "; ".join(slow) or "ready"


def _describe_host(host: HostReport) -> str:
    if host.slots:
        return f"{host.host} ({format_count(host.slots, 'worker')})"
    return host.host


def _gradients(report: StatusReport) -> _Lines:
    reduction = report.reduction
    if reduction.reason and not report.outcome:
        in_use = sum(server.share > 0 for server in reduction.servers)
        yield "exchange", describe_reduction(in_use, reduction.reason)
    if report.gradient_dtype != "fp32":
        yield "dtype", f"gradients are sent and added in {report.gradient_dtype}"
    for worker, cause in report.inexact.items():
        yield "exact", f"no: {describe_nondeterminism(worker, cause)}"


def _checkpoints(report: StatusReport) -> _Lines:
    checkpoint = report.checkpoint
    if checkpoint.step >= 0:
        yield "saved", f"step {checkpoint.step}: {checkpoint.path}"
    if checkpoint.warning:
        yield "warning", checkpoint.warning
    snapshot = checkpoint.memory
    if nodes := snapshot.nodes:
        size = format_bytes(snapshot.bytes) + (" each" if len(nodes) > 1 else "")
        yield (
            "snapshot",
            f"step {snapshot.step}: in the memory of {format_names(nodes, 3)}, {size}",
        )
    elif (step := report.progress.snapshot_step) is not None:
        yield "snapshot", f"step {step}: in memory"


def workers(report: StatusReport) -> list[dict[str, object]]:
    """Return the rows of the table of workers."""
    columns = _RING_COLUMNS if report.mode == "ring" else _RESTART_COLUMNS
    rows = []
    for worker in report.listed_workers:
        cells = msgspec.to_builtins(worker)
        cells.update(pid=worker.pid or "", note=worker.stuck or worker.note)
        if rss := cells.get("rss"):
            cells["memory"] = format_bytes(rss)
        rows.append({column: cells.get(column, "") for column in columns})
    return rows


def alerts(report: StatusReport) -> list[dict[str, object]]:
    """Return the rows of the alert table in `reknit status`.

    Alerts with the same name and severity are merged into one row.
    """
    groups: dict[tuple[str, str], list[AlertReport]] = {}
    # A job can end before the monitor clears the alert of a failure from which the ranks have
    # recovered.
    recovered = report.mode != "ring" and report.outcome in {"completed", "stopped"}
    for alert in report.alerts:
        if recovered and alert.alert == "worker-failed":
            continue
        groups.setdefault((alert.severity, alert.alert), []).append(alert)

    return [
        {
            "severity": severity,
            "alert": name,
            "about": format_names([alert.subject for alert in group], 3),
            "reason": group[0].reason,
        }
        for (severity, name), group in groups.items()
    ]
