"""What the page shows of a job now, as plain values. Pure.

Everything that there are many of (workers, alerts, changes, …) stands under its name: so a patch holds only those that
changed. A value that would be null is left out, for in a patch null means gone.
"""

from __future__ import annotations

from typing import Any

from reknit.services.monitor.history.job_history import History, Run
from reknit.services.monitor.history.world_changes import Change
from reknit.services.monitor.view import View
from reknit.status.json_report import report
from reknit.status.status import Status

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
        "changes": {str(c.generation): change(c) for c in changes.known},
        "forgotten": changes.forgotten,
        "checkpoints": {
            c.checkpoint: _there({"time": at, "step": c.step, "bytes": c.bytes, "seconds": c.seconds, "path": c.path})
            for at, c in history.checkpoints
        },
        "compared": history.compared,
        "curves": {"logged": list(history.logged), "measured": list(history.measured)},
        "runs": {r.run: _run(r, status, live=live) for r in runs},
    }


def change(one: Change) -> Plain:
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
