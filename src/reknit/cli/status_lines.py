"""Formats a job's status report for `reknit status`. All functions are pure.

Each `report` argument is the document that `reknit status --json` prints. Its keys are defined in
`reknit.job.status.json_report`. The `*_lines` functions return pairs of a label and a text.
"""

from __future__ import annotations

import datetime
from typing import Any

from reknit._utils.formatting import format_bytes, format_count, format_names
from reknit.job.leases import progress as leases
from reknit.job.status.cluster import GONE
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
SERVER_COLUMNS = ("server", "address", "state", "share", "chunks")
ALERT_COLUMNS = ("severity", "alert", "about", "reason")


def summary_lines(report: dict[str, Any]) -> list[tuple[str, str]]:
    """Return the label and text of each summary line at the top of the `reknit status` output."""
    lines = _state_lines(report)
    if report["mode"] != "ring":
        lines += [("mode", "restart"), ("restarts", _restarts(report))]
    only_processes_leases = report["leases"] and not report["world"]["generation"]
    if not only_processes_leases:
        lines += _progress_lines(report)
    lines += [("resume", line.removeprefix("resume ")) for line in report["resume"]["summary"]]
    lines += [("numerics", line) for line in report["numerical_faults"]["summary"]]
    lines += [("shards", line) for line in leases.summary_lines(report["leases"])]
    lines += _membership_lines(report)
    lines += _idle_lines(report)
    lines += _growth_lines(report)
    lines += _standby_lines(report)
    lines += _gradient_lines(report)
    lines += _checkpoint_lines(report)
    for worker, cause in report["inexact"].items():
        lines.append(("exact", f"no: {describe_nondeterminism(worker, cause)}"))

    expected_hosts = [_describe_host(host) for host in report["hosts"] if not host["nodes"]]
    if expected_hosts:
        lines.append(("expected", ", ".join(expected_hosts)))
    return lines


def _state_lines(report: dict[str, Any]) -> list[tuple[str, str]]:
    script = report["script"] or "no run"
    state = report["state"]
    if report["reason"]:
        state += f": {report['reason']}"

    lines = [("job", f"{report['job']}  ({script})"), ("state", state)]
    if report["state"] == "unknown":
        lines.append(("note", "the following values are from the event log and may be out of date"))
    if services := report["services"]:
        health = [f"{name} {'up' if is_up else 'MISSING'}" for name, is_up in services.items()]
        lines.append(("services", ", ".join(health)))
    if report["has_lost_events"]:
        text = "the event log was lost; earlier failures, alerts and ledger records are missing"
        lines.append(("history", text))
    return lines


def _membership_lines(report: dict[str, Any]) -> list[tuple[str, str]]:
    world = report["world"]
    lines = []
    if world["generation"]:
        generation = f"generation {world['generation']}"
        if world["planned"]:
            generation += ", graceful"
        lines.append(("members", f"{generation}, {_size(report)}: {world['reason']}"))
    if world["size_limit"] is not None:
        lines.append(("size", world["size_limit"]))
    return lines


def _checkpoint_lines(report: dict[str, Any]) -> list[tuple[str, str]]:
    checkpoint = report["checkpoint"]
    lines = []
    has_checkpoint = checkpoint["step"] >= 0
    if has_checkpoint:
        lines.append(("saved", f"step {checkpoint['step']}: {checkpoint['path']}"))
    if checkpoint["warning"]:
        lines.append(("warning", checkpoint["warning"]))

    snapshot = checkpoint["memory"]
    reported_step = report["progress"]["snapshot_step"]
    if snapshot["nodes"]:
        nodes = format_names(snapshot["nodes"], 3)
        size = format_bytes(snapshot["bytes"])
        if len(snapshot["nodes"]) > 1:
            size += " each"
        lines.append(("snapshot", f"step {snapshot['step']}: in the memory of {nodes}, {size}"))
    elif reported_step is not None:
        lines.append(("snapshot", f"step {reported_step}: in memory"))
    return lines


def _describe_host(host: dict[str, Any]) -> str:
    if host["slots"]:
        return f"{host['host']} ({format_count(host['slots'], 'worker')})"
    return str(host["host"])


def _idle_lines(report: dict[str, Any]) -> list[tuple[str, str]]:
    """Return the line that names the nodes without workers, which the worker table omits."""
    if report["state"] not in {"running", "degraded"}:
        return []
    busy = {worker["node"] for worker in report["workers"] if worker["state"] not in GONE}
    idle = [node["node"] for node in report["nodes"] if node["up"] and node["node"] not in busy]
    if not idle:
        return []
    return [("idle", f"no workers on {format_names(idle, 8)}")]


def _growth_lines(report: dict[str, Any]) -> list[tuple[str, str]]:
    """Return the summary line that explains why the job has not restarted for new nodes yet."""
    deferred = report["deferred_growth"]
    if deferred is None:
        return []
    text = format_names(deferred["nodes"], 4)
    if deferred["until"] is not None:
        until = datetime.datetime.fromtimestamp(deferred["until"]).astimezone()
        text += f" until {until:%T}"
    return [("waiting", f"{text}, because {deferred['reason']}")]


def _standby_lines(report: dict[str, Any]) -> list[tuple[str, str]]:
    """Return the line that shows whether a restart would be fast, and where it would not."""
    nodes = [node for node in report["nodes"] if node["up"] and node.get("standbys")]
    if not nodes or report["outcome"]:
        return []

    parts = []
    for state in ("preparing", "off"):
        names = [node["node"] for node in nodes if node["standbys"] == state]
        if names:
            parts.append(f"{state} on {format_names(names, 3)}")
    return [("standbys", "; ".join(parts) or "ready")]


def _gradient_lines(report: dict[str, Any]) -> list[tuple[str, str]]:
    """Return the summary lines about reduction servers and the gradients' precision.

    Most jobs have none.
    """
    lines: list[tuple[str, str]] = []
    reduction = report["reduction"]
    if reduction["reason"] and not report["outcome"]:
        in_use = sum(server["share"] > 0 for server in reduction["servers"])
        lines.append(("exchange", describe_reduction(in_use, reduction["reason"])))
    if report["gradient_dtype"] != "fp32":
        lines.append(("dtype", f"gradients are sent and added in {report['gradient_dtype']}"))
    return lines


def _restarts(report: dict[str, Any]) -> str:
    """Format the number of restarts, with the latest error unless the job has failed."""
    count = report["world"]["restarts"]
    failure = report["failure"]
    if failure and report["outcome"] != "failed":
        return f"{count} (latest failure: {failure['error']})"
    return str(count)


def _size(report: dict[str, Any]) -> str:
    size = report["world"]["size"]
    spares = report["world"]["spares"]
    if report["mode"] == "ring":
        return format_worker_counts(size - spares, spares)
    return format_count(size, "rank")


def _progress_lines(report: dict[str, Any]) -> list[tuple[str, str]]:
    """Return the lines with the step, the loss, the speed and the script's other metrics."""
    progress = report["progress"]
    step = "unknown" if progress["committed"] is None else str(progress["committed"])
    if progress["steps"]:
        step += f" of {progress['steps']}"
    parts = [step]
    if progress["loss"] is not None or progress["loss_finite"] is False:
        parts.append(format_metric("loss", progress["loss"]))
    if progress["committed"] is None and progress["collective_rate"] is not None:
        parts.append(format_collective_rate(progress["collective_rate"]))
    if progress["step_seconds"] and not report["outcome"]:
        parts.append(format_step_time(progress["step_seconds"]))
    if progress["rate"]:
        parts.append(f"{progress['rate']:,.0f} samples/s")
    if progress["seconds_left"] and report["state"] in {"running", "degraded"}:
        parts.append(f"{progress['seconds_left']:.0f} s left")
    lines = [("steps", "  ".join(parts))]

    metrics = [
        format_metric(name, value) for name, value in progress["metrics"].items() if name != "loss"
    ]
    if metrics:
        lines.append(("metrics", "  ".join(metrics)))
    return lines


def worker_columns(report: dict[str, Any]) -> tuple[str, ...]:
    """Return the column names of the worker table in `reknit status`.

    The first two are `worker` and `node`.
    """
    return _RING_COLUMNS if report["mode"] == "ring" else _RESTART_COLUMNS


def workers(report: dict[str, Any]) -> list[tuple[object, ...]]:
    """Return the rows of the worker table, with the columns of `worker_columns`."""
    rows = [_cells(worker) for worker in report["workers"] if is_listed(report, worker)]
    return [tuple(row.get(column, "") for column in worker_columns(report)) for row in rows]


def _cells(worker: dict[str, Any]) -> dict[str, Any]:
    memory = f"{worker['rss'] / 2**20:.0f} MiB" if worker.get("rss") else ""
    return worker | {
        "pid": worker["pid"] or "",
        "memory": memory,
        "note": worker["stuck"] or worker["note"],
    }


def servers(report: dict[str, Any]) -> list[tuple[object, ...]]:
    """Return the rows of the table of reduction servers, with the columns of `SERVER_COLUMNS`."""
    return [_server_row(server) for server in report["reduction"]["servers"]]


def _server_row(server: dict[str, Any]) -> tuple[object, ...]:
    state = server["state"]
    chunks = server["chunks"]
    if state == "silent":
        state = "not responding"
        chunks = ""
    return server["server"], server["address"], state, f"{server['share']:.0%}", chunks


def alerts(report: dict[str, Any]) -> list[tuple[object, ...]]:
    """Return the rows of the alert table in `reknit status`.

    Alerts with the same name and severity are merged into one row.
    """
    groups: dict[tuple[str, str], list[dict[str, Any]]] = {}
    # A job can end before the monitor clears the alert of a failure from which the ranks have
    # recovered.
    recovered = report["mode"] != "ring" and report["outcome"] in {"completed", "stopped"}
    for alert in report["alerts"]:
        if recovered and alert["alert"] == "worker-failed":
            continue
        groups.setdefault((alert["severity"], alert["alert"]), []).append(alert)

    rows: list[tuple[object, ...]] = []
    for (severity, name), group in groups.items():
        subjects = format_names([alert["subject"] for alert in group], 3)
        rows.append((severity, name, subjects, group[0]["reason"]))
    return rows


def is_listed(report: dict[str, Any], worker: dict[str, Any]) -> bool:
    """Return whether `reknit status` lists a worker.

    Workers that have gracefully left a running job are hidden.
    """
    if report["outcome"]:
        return True
    return worker["state"] != "finished" or worker["worker"] in report["world"]["members"]
