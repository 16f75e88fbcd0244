"""What `reknit status` and `reknit top` say of a job, made from the same plain values. Pure."""

from __future__ import annotations

from typing import Any

from reknit.leases import progress as leases
from reknit.runtime.formatting import counted, sized, some
from reknit.status.json_report import inexact_in_words
from reknit.status.worker_counts import in_words

_RING_COLUMNS = ("worker", "node", "pid", "state", "phase", "step", "slots", "memory", "note")
_RESTART_COLUMNS = ("worker", "node", "rank", "pid", "state", "memory", "note")
ALERT = ("severity", "alert", "about", "reason")


def about(told: dict[str, Any]) -> list[tuple[str, str]]:
    """The lines above the tables: what each is about, and what it says."""
    progress, world = told["progress"], told["world"]
    lines = [
        ("job", f"{told['job']}  ({told['script'] or 'no run'})"),
        ("state", told["state"] + (f": {told['reason']}" if told["reason"] else "")),
    ]
    if told["mode"] != "ring":
        lines += [("mode", "restart"), ("restarts", _restarts(told))]
    elif told["world"]["generation"] or not told["leases"]:
        lines.append(("steps", "  ".join(_progress(told, progress))))
    lines += [("shards", line) for line in leases.in_words(told["leases"])]
    if world["generation"]:
        how = ", planned" if world["planned"] else ""
        lines.append(("world", f"generation {world['generation']}{how}, {_size(told)}: {world['reason']}"))
    if told["checkpoint"]["step"] >= 0:
        lines.append(("saved", f"step {told['checkpoint']['step']}: {told['checkpoint']['path']}"))
    if nodes := told["checkpoint"]["memory"]["nodes"]:
        held = told["checkpoint"]["memory"]
        size = sized(held["bytes"]) + " each" * (len(nodes) > 1)
        lines.append(("copied", f"step {held['step']}: in the memory of {some(nodes, 3)}, {size}"))
    lines += [("exact", f"no: {inexact_in_words(worker, why)}") for worker, why in told["inexact"].items()]
    if awaited := [h for h in told["hosts"] if not h["nodes"]]:
        said = ", ".join(f"{h['host']} ({h['slots']} workers)" if h["slots"] else h["host"] for h in awaited)
        lines.append(("awaited", said))
    return lines


def _restarts(told: dict[str, Any]) -> str:
    """Return the number of restarts and the latest failure. The state line of a failed job already names its cause."""
    count, failure = told["world"]["restarts"], told["failure"]
    return f"{count} (latest failure: {failure['error']})" if failure and told["outcome"] != "failed" else str(count)


def _size(told: dict[str, Any]) -> str:
    size, spares = told["world"]["size"], told["world"]["spares"]
    return in_words(size - spares, spares) if told["mode"] == "ring" else counted(size, "rank")


def _progress(told: dict[str, Any], progress: dict[str, Any]) -> list[str]:
    said = [f"{progress['committed']}" + (f" of {progress['steps']}" if progress["steps"] else "")]
    if progress["loss"] is not None:
        said.append(f"loss {progress['loss']:.4g}")
    if progress["rate"]:
        said.append(f"{progress['rate']:,.0f} samples/s")
    if progress["seconds_left"] and told["state"] in {"running", "degraded"}:
        said.append(f"{progress['seconds_left']:.0f} s left")
    return said


def worker_columns(told: dict[str, Any]) -> tuple[str, ...]:
    """Return the columns of the worker table. In both modes, the first two are the worker and its node."""
    return _RING_COLUMNS if told["mode"] == "ring" else _RESTART_COLUMNS


def workers(told: dict[str, Any]) -> list[tuple[object, ...]]:
    """Return a row for each worker that takes part, with the columns of `worker_columns`."""
    rows = [_cells(worker) for worker in told["workers"] if takes_part(told, worker)]
    return [tuple(row.get(column, "") for column in worker_columns(told)) for row in rows]


def _cells(worker: dict[str, Any]) -> dict[str, Any]:
    return worker | {
        "pid": worker["pid"] or "",
        "memory": f"{worker['rss'] / 2**20:.0f} MiB" if worker.get("rss") else "",
        "note": worker["stuck"] or worker["note"],
    }


def alerts(told: dict[str, Any]) -> list[tuple[object, ...]]:
    """A row for each kind of alert, as `ALERT` names them: eight workers that went with their node are one."""
    kinds: dict[tuple[str, str], list[dict[str, Any]]] = {}
    # A job can end before the monitor clears the alert of a failure from which the ranks have recovered.
    recovered = told["mode"] != "ring" and told["outcome"] in {"completed", "stopped"}
    for alert in told["alerts"]:
        if recovered and alert["alert"] == "worker-failed":
            continue
        kinds.setdefault((alert["severity"], alert["alert"]), []).append(alert)
    return [
        (*kind, some([alert["subject"] for alert in found], 3), found[0]["reason"]) for kind, found in kinds.items()
    ]


def takes_part(told: dict[str, Any], worker: dict[str, Any]) -> bool:
    """False for one that has ended as it should while the job goes on: it was scaled away, or drained."""
    return bool(told["outcome"]) or worker["state"] != "finished" or worker["worker"] in told["world"]["members"]
