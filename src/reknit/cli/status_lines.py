"""What `reknit status` and `reknit top` say of a job, made from the same plain values. Pure."""

from __future__ import annotations

from typing import Any

from reknit.core.leases import progress as leases
from reknit.core.status.describe_worker_counts import in_words
from reknit.core.status.json_report import inexact_in_words
from reknit.core.wording import counted, sized, some

WORKER = ("worker", "node", "pid", "state", "phase", "step", "slots", "memory", "note")
ALERT = ("severity", "alert", "about", "reason")


def about(told: dict[str, Any]) -> list[tuple[str, str]]:
    """The lines above the tables: what each is about, and what it says."""
    progress, world = told["progress"], told["world"]
    lines = [
        ("job", f"{told['job']}  ({told['script'] or 'no run'})"),
        ("state", told["state"] + (f": {told['reason']}" if told["reason"] else "")),
    ]
    if told["mode"] != "ring":
        lines.append(("mode", f"restart, {counted(world['restarts'], 'restart')} so far"))
        lines += [("failed", told["failure"]["error"])] if told["failure"] else []
    elif told["world"]["generation"] or not told["leases"]:
        lines.append(("steps", "  ".join(_progress(told, progress))))
    lines += [("shards", line) for line in leases.in_words(told["leases"])]
    if world["generation"]:
        how = ", planned" if world["planned"] else ""
        crew = in_words(world["size"] - world["spares"], world["spares"])
        lines.append(("world", f"generation {world['generation']}{how}, {crew}: {world['reason']}"))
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


def _progress(told: dict[str, Any], progress: dict[str, Any]) -> list[str]:
    said = [f"{progress['committed']}" + (f" of {progress['steps']}" if progress["steps"] else "")]
    if progress["loss"] is not None:
        said.append(f"loss {progress['loss']:.4g}")
    if progress["rate"]:
        said.append(f"{progress['rate']:,.0f} samples/s")
    if progress["seconds_left"] and told["state"] in {"running", "degraded"}:
        said.append(f"{progress['seconds_left']:.0f} s left")
    return said


def workers(told: dict[str, Any]) -> list[tuple[object, ...]]:
    """A row for each worker that takes part, as `WORKER` names them."""
    return [
        (
            w["worker"],
            w["node"],
            w["pid"] or "",
            w["state"],
            *(w.get(column, "") if told["mode"] == "ring" else "" for column in ("phase", "step", "slots")),
            f"{w['rss'] / 2**20:.0f} MiB" if w.get("rss") else "",
            w["stuck"] or w["note"],
        )
        for w in told["workers"]
        if takes_part(told, w)
    ]


def alerts(told: dict[str, Any]) -> list[tuple[object, ...]]:
    """A row for each kind of alert, as `ALERT` names them: eight workers that went with their node are one."""
    kinds: dict[tuple[str, str], list[dict[str, Any]]] = {}
    for alert in told["alerts"]:
        kinds.setdefault((alert["severity"], alert["alert"]), []).append(alert)
    return [
        (*kind, some([alert["subject"] for alert in found], 3), found[0]["reason"]) for kind, found in kinds.items()
    ]


def takes_part(told: dict[str, Any], worker: dict[str, Any]) -> bool:
    """False for one that has ended as it should while the job goes on: it was scaled away, or drained."""
    return bool(told["outcome"]) or worker["state"] != "finished" or worker["worker"] in told["world"]["members"]
