"""Converts the state and the history of a job to the JSON values that the dashboard displays."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterable, Sequence
from typing import Any

from reknit.services.monitor.history import Change, History, Run
from reknit.services.monitor.state import View
from reknit.services.monitor.time_series import Point, Series, between, speed
from reknit.status.json_report import report
from reknit.status.status import Status

# ---------------------------------------------------------------------------------------------------- The current state
# Everything that there are many of (workers, alerts, changes, …) stands under its name: so a patch holds only those
# that changed. A value that would be null is left out, for in a patch null means gone.


Plain = dict[str, Any]
LASTING = 2.0  # seconds in a phase from which on it is worth telling: else it is another one each time we look
AT_WORK = ("compute", "reduce", "user")
_FIGURES = ("committed", "steps", "epoch", "epochs", "loss", "loss_finite", "step_seconds", "computed_again")
_WORLD = ("generation", "status", "size", "spares", "awaiting", "restarts")


def state_of(status: Status, *, live: bool) -> str:
    """Return the state in one word; a run that is not over and that nobody runs is `interrupted`."""
    return status.state if live or status.finished is not None or status.spec is None else "interrupted"


def snapshot(view: View, now: float | None) -> Plain:
    """Return all that the page shows at once; for curves, and the spans of a change, it asks by itself.

    `now`: the reader's monotonic time; None: nobody runs the job, and the log is all there is.
    """
    status, told = view.status, report(view.status, now)
    progress = told["progress"]
    return _there(
        {
            **{name: told[name] for name in ("job", "run", "script", "mode", "reason", "root_worker", "state_hash")},
            "state": state_of(status, live=now is not None),
            "began": view.history.began,
            "trains": view.history.trains,
            "newest": view.history.newest,
            "live": now is not None and status.finished is None and not status.interrupted,
            "progress": _there(
                {
                    **{name: progress[name] for name in _FIGURES},
                    "rate": _rounded(progress["rate"]),
                    "seconds_left": _rounded(progress["seconds_left"], 2),
                }
            ),
            "world": {name: told["world"][name] for name in _WORLD},
            "leases": {one["lease"]: one for one in told["leases"]},
            "slots": status.slots,
            "ring": told["world"]["members"],
            "workers": {w["worker"]: _worker(w) for w in told["workers"]},
            "nodes": {n["node"]: _node(status, n, now) for n in told["nodes"]},
            "alerts": {f"{a['alert']} {a['subject']}": a for a in told["alerts"]},
            "checkpoint": _there({name: told["checkpoint"][name] for name in ("in_flight", "failed")}),
            **_past(view.history, status, live=now is not None),
        }
    )


def _past(history: History, status: Status, *, live: bool) -> Plain:
    changes = history.changes
    runs = (*history.earlier, *((history.in_short(status),) if status.run else ()))
    return {
        "changes": {str(c.generation): _change(c) for c in changes.known},
        "forgotten": changes.forgotten,
        "checkpoints": {
            c.checkpoint: _there({"time": at, "step": c.step, "bytes": c.bytes, "seconds": c.seconds, "path": c.path})
            for at, c in history.checkpoints
        },
        "compared": history.compared,
        "curves": {"logged": list(history.logged), "measured": list(history.measured)},
        "runs": {r.run: _run(r, status, live=live) for r in runs},
    }


def _change(one: Change) -> Plain:
    """Return a change as the time line marks it, without its spans."""
    names = ("time", "kind", "reason", "step", "size", "recovered", "planned", "trace")
    plain = {name: getattr(one, name) for name in names}
    return _there(plain | {"added": list(one.added[:4]), "removed": list(one.removed[:4])})


def _run(run: Run, status: Status, *, live: bool) -> Plain:
    names = ("began", "ended", "outcome", "steps", "samples", "changes", "workers")
    plain = {name: getattr(run, name) for name in names}
    if run.run == status.run:
        plain |= {"outcome": state_of(status, live=live), "ended": run.ended if status.finished or not live else 0.0}
    return _there(plain | {"loss": run.loss[-1].mean if run.loss else None})


def _worker(worker: Plain) -> Plain:
    """One worker; what every one has at each heartbeat (its step, its phase) is told only where it stands out."""
    plain = {name: worker[name] for name in ("node", "state", "pid", "stuck", "note") if worker[name]}
    if "rank" in worker:
        plain.setdefault("note", f"rank {worker['rank']}")
    phase = worker.get("phase")
    if phase is None:
        return plain
    if phase not in AT_WORK or worker["in_phase"] >= LASTING:
        plain["phase"] = phase
        plain["in_phase"] = int(worker["in_phase"])
    return plain | _there(
        {
            "slots": worker["slots"],
            "slot_seconds": _rounded(worker["compute_seconds"], 2),
            "memory": _rounded(worker["rss"], 2),
            "silent": int(worker["silent"]) if (worker.get("silent") or 0.0) >= LASTING else None,
        }
    )


def _node(status: Status, told: Plain, now: float | None) -> Plain:
    node = status.nodes[told["node"]]
    pulse, heard = node.pulse, node.heard
    silent = now - heard if heard is not None and now is not None else 0.0
    return _there(
        {
            "host": node.host,
            "up": node.up,
            "left": node.left or None,
            "load": _rounded(pulse.load, 2) if pulse else None,
            "memory_free": _rounded(pulse.memory_free, 2) if pulse else None,
            "workers": len(pulse.workers) if pulse else None,
            "silent": int(silent) if node.up and silent >= LASTING else None,
            "restarts": told["restarts"],
            "labels": dict(node.labels) or None,
        }
    )


def _there(plain: Plain) -> Plain:
    return {name: value for name, value in plain.items() if value is not None}


def _rounded(value: float | None, digits: int = 3) -> float | None:
    """So many digits that count: what only trembles is no news."""
    return float(f"{value:.{digits}g}") if value is not None else None


# --------------------------------------------------------------------------------------------------------------- Charts


MAX_POINTS = 2000


def curves(history: History, since: float = 0.0, until: float = math.inf, most: int = 600) -> Plain:
    """Return the curves of the present run between two times (seconds since the epoch)."""
    most = min(max(most, 2), MAX_POINTS)

    def cut(curve: Series) -> list[Point]:
        return between(curve, since, until, most)

    return {
        "loss": _columns(cut(history.loss)),
        "rate": _columns(speed(cut(history.samples))),
        "workers": _columns(_held(history.workers, since, until, most)),
        "logged": {name: _columns(cut(curve)) for name, curve in history.logged.items()},
        "measured": {name: _columns(cut(curve)) for name, curve in history.measured.items()},
    }


def _held(curve: Series, since: float, until: float, most: int) -> list[Point]:
    """Return a value that holds until it changes: the one that holds at the beginning is among the points."""
    before = [p for level in curve for p in level if p.time < since]
    return [*sorted(before)[-1:], *between(curve, since, until, most)]


def _columns(points: Sequence[Point]) -> Plain:
    """Return points as columns; lowest and highest only where points were joined."""
    plain: Plain = {
        "time": [round(p.time, 2) for p in points],
        "step": [p.step for p in points],
        "mean": [_short(p.mean) for p in points],
    }
    if any(p.low != p.high for p in points):
        plain |= {"low": [_short(p.low) for p in points], "high": [_short(p.high) for p in points]}
    return plain


def _short(value: float) -> float:
    return float(f"{value:.6g}")


def spans(history: History, generation: int) -> list[Plain]:
    """Return what led to a world and what followed, the first word first, the first step committed last."""
    lines: Iterable[Plain] = (
        dataclasses.asdict(line) for c in history.changes.known if c.generation == generation for line in c.spans
    )
    return sorted(lines, key=lambda span: (span["what"] == "first commit", span["begin"], span["end"]))


def runs(history: History, status: Status) -> Plain:
    """Return the loss of each run along its steps, to compare them."""
    known = (*history.earlier, *((history.in_short(status),) if status.run else ()))
    return {run.run: _columns(run.loss) for run in known if run.loss}
