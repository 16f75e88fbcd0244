"""Formats a job's status report for `reknit status`. All functions are pure."""

from __future__ import annotations

import datetime
from typing import Any

from reknit._utils.formatting import format_bandwidth, format_bytes, format_count, format_names
from reknit.job.leases import progress as leases
from reknit.job.status.json_report import describe_nondeterminism, describe_reduction
from reknit.job.status.progress import format_collective_rate, format_metric, format_step_time
from reknit.job.status.status import GONE
from reknit.job.status.worker_counts import format_worker_counts

_RING_COLUMNS = ("worker", "node", "pid", "state", "phase", "step", "slots", "memory", "note")
_RESTART_COLUMNS = ("worker", "node", "rank", "pid", "state", "memory", "note")
SERVER = ("server", "address", "state", "share", "bandwidth", "chunks")
ALERT = ("severity", "alert", "about", "reason")


def summary_lines(report: dict[str, Any]) -> list[tuple[str, str]]:
    """Return the label and text of each summary line at the top of the `reknit status` output."""
    world = report["world"]
    lines = [
        ("job", f"{report['job']}  ({report['script'] or 'no run'})"),
        ("state", report["state"] + (f": {report['reason']}" if report["reason"] else "")),
    ]
    if report["state"] == "unknown":
        lines.append(("note", "the following values are from the event log and may be out of date"))
    if report["has_lost_events"]:
        lines.append(
            (
                "history",
                "the event log was lost; earlier failures, alerts and ledger records are missing",
            )
        )
    if report["mode"] != "ring":
        lines += [("mode", "restart"), ("restarts", _restarts(report))]
    if world["generation"] or not report["leases"]:
        lines += _progress_lines(report)
    lines += [("resume", line.removeprefix("resume ")) for line in report["resume"]["summary"]]
    lines += [("numerics", line) for line in report["numerical_faults"]["summary"]]
    lines += [("shards", line) for line in leases.summary_lines(report["leases"])]
    if world["generation"]:
        how = ", graceful" if world["planned"] else ""
        lines.append(
            (
                "members",
                f"generation {world['generation']}{how}, {_size(report)}: {world['reason']}",
            )
        )
    if world["size_limit"] is not None:
        lines.append(("size", world["size_limit"]))
    lines += (
        _idle_lines(report)
        + _growth_lines(report)
        + _standby_lines(report)
        + _gradient_lines(report)
    )
    if report["checkpoint"]["step"] >= 0:
        lines.append(
            ("saved", f"step {report['checkpoint']['step']}: {report['checkpoint']['path']}")
        )
    if warning := report["checkpoint"]["warning"]:
        lines.append(("warning", warning))
    if nodes := report["checkpoint"]["memory"]["nodes"]:
        held = report["checkpoint"]["memory"]
        size = format_bytes(held["bytes"]) + " each" * (len(nodes) > 1)
        lines.append(
            ("snapshot", f"step {held['step']}: in the memory of {format_names(nodes, 3)}, {size}")
        )
    elif (step := report["progress"]["snapshot_step"]) is not None:
        lines.append(("snapshot", f"step {step}: in memory"))
    lines += [
        ("exact", f"no: {describe_nondeterminism(worker, why)}")
        for worker, why in report["inexact"].items()
    ]
    if awaited := [h for h in report["hosts"] if not h["nodes"]]:
        text = ", ".join(
            f"{h['host']} ({h['slots']} workers)" if h["slots"] else h["host"] for h in awaited
        )
        lines.append(("expected", text))
    return lines


def _idle_lines(report: dict[str, Any]) -> list[tuple[str, str]]:
    """Return the summary line that names the nodes without workers, because the worker table omits them."""
    if report["state"] not in {"running", "degraded"}:
        return []
    busy = {worker["node"] for worker in report["workers"] if worker["state"] not in GONE}
    idle = [node["node"] for node in report["nodes"] if node["up"] and node["node"] not in busy]
    return [("idle", f"no workers on {format_names(idle, 8)}")] if idle else []


def _growth_lines(report: dict[str, Any]) -> list[tuple[str, str]]:
    """Return the summary line that explains why the job has not restarted for new nodes yet."""
    deferred = report["deferred_growth"]
    if deferred is None:
        return []
    text = format_names(deferred["nodes"], 4)
    if deferred["until"] is not None:
        text += (
            datetime.datetime.fromtimestamp(deferred["until"]).astimezone().strftime(" until %T")
        )
    return [("waiting", f"{text}, because {deferred['reason']}")]


def _standby_lines(report: dict[str, Any]) -> list[tuple[str, str]]:
    """Say whether a restart would be fast, and name the nodes on which it would not."""
    known = [node for node in report["nodes"] if node["up"] and node.get("standbys")]
    groups = {
        state: [node["node"] for node in known if node["standbys"] == state]
        for state in ("preparing", "off")
    }
    if not known or report["outcome"]:
        return []
    parts = [f"{state} on {format_names(nodes, 3)}" for state, nodes in groups.items() if nodes]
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
    """Format a job's restart count for `reknit status`, with the latest error unless the job has failed."""
    count = report["world"]["restarts"]
    failure = report["failure"]
    return (
        f"{count} (latest failure: {failure['error']})"
        if failure and report["outcome"] != "failed"
        else str(count)
    )


def _size(report: dict[str, Any]) -> str:
    size = report["world"]["size"]
    spares = report["world"]["spares"]
    return (
        format_worker_counts(size - spares, spares)
        if report["mode"] == "ring"
        else format_count(size, "rank")
    )


def _progress_lines(report: dict[str, Any]) -> list[tuple[str, str]]:
    """Return the summary lines with the step, the loss and the speed, and with the script's other metrics."""
    progress = report["progress"]
    step = "unknown" if progress["committed"] is None else progress["committed"]
    parts = [f"{step} of {progress['steps']}" if progress["steps"] else str(step)]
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
    metrics = [
        format_metric(name, value) for name, value in progress["metrics"].items() if name != "loss"
    ]
    return [("steps", "  ".join(parts)), *([("metrics", "  ".join(metrics))] if metrics else [])]


def worker_columns(report: dict[str, Any]) -> tuple[str, ...]:
    """Return the column names of the worker table in `reknit status`.

    The first two are `worker` and `node`.
    """
    return _RING_COLUMNS if report["mode"] == "ring" else _RESTART_COLUMNS


def workers(report: dict[str, Any]) -> list[tuple[object, ...]]:
    """Return the rows of the worker table in `reknit status`, with the columns of `worker_columns`."""
    rows = [_cells(worker) for worker in report["workers"] if is_listed(report, worker)]
    return [tuple(row.get(column, "") for column in worker_columns(report)) for row in rows]


def _cells(worker: dict[str, Any]) -> dict[str, Any]:
    return worker | {
        "pid": worker["pid"] or "",
        "memory": f"{worker['rss'] / 2**20:.0f} MiB" if worker.get("rss") else "",
        "note": worker["stuck"] or worker["note"],
    }


def servers(report: dict[str, Any]) -> list[tuple[object, ...]]:
    """Return the rows of the table of reduction servers in `reknit status`, with the columns of `SERVER`."""
    return [
        (
            server["server"],
            server["address"],
            "not responding" if server["state"] == "silent" else server["state"],
            f"{server['share']:.0%}",
            format_bandwidth(server["bandwidth"]) if server["bandwidth"] else "",
            "" if server["state"] == "silent" else server["chunks"],
        )
        for server in report["reduction"]["servers"]
    ]


def alerts(report: dict[str, Any]) -> list[tuple[object, ...]]:
    """Return the rows of the alert table in `reknit status`.

    Alerts with the same name and severity are merged into one row.
    """
    kinds: dict[tuple[str, str], list[dict[str, Any]]] = {}
    # A job can end before the monitor clears the alert of a failure from which the ranks have
    # recovered.
    recovered = report["mode"] != "ring" and report["outcome"] in {"completed", "stopped"}
    for alert in report["alerts"]:
        if recovered and alert["alert"] == "worker-failed":
            continue
        kinds.setdefault((alert["severity"], alert["alert"]), []).append(alert)
    return [
        (*kind, format_names([alert["subject"] for alert in found], 3), found[0]["reason"])
        for kind, found in kinds.items()
    ]


def is_listed(report: dict[str, Any], worker: dict[str, Any]) -> bool:
    """Return whether `reknit status` lists a worker.

    Workers that have gracefully left a running job are hidden.
    """
    return (
        bool(report["outcome"])
        or worker["state"] != "finished"
        or worker["worker"] in report["world"]["members"]
    )
