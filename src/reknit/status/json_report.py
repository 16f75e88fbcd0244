"""What goes on in a job as plain values for JSON: what `reknit status --json` and the monitor's page show."""

from __future__ import annotations

import dataclasses
from typing import Any

from reknit.config.host_list import Listed
from reknit.leases.progress import progress_of
from reknit.runtime.formatting import counted

from .alerts import silenced_until
from .status import SILENT, Status, Worker, by_weight, finite
from .worker_counts import spares_of


def inexact_in_words(worker: str, difference: str) -> str:
    """Say why a run is not exact; without a worker it is the script's doing."""
    return f"{worker} takes part although {difference}" if worker else difference


def report(status: Status, now: float | None = None) -> dict[str, Any]:
    """Return plain values for JSON: job, run, state, progress, world, workers, nodes, plan, leases, alerts, ….

    `now`: the reader's monotonic time, for the age of heartbeats; None: built from the log alone.
    """
    world = None if status.ringless else status.world
    spec, end, plan = status.spec, status.finished, status.plan
    ranks = {m.worker: rank for rank, m in enumerate(world.members)} if world and world.mode == "restart" else {}
    return {
        "job": status.job,
        "run": status.run,
        "script": spec.script if spec else "",
        "mode": status.mode,
        "state": status.state,
        "outcome": end.outcome if end else "",
        "reason": _reason(status),
        "root_worker": end.root_worker if end else "",
        "failure": _some(status.failure, "worker rank error traceback") if status.failure else None,
        "state_hash": end.state_hash if end else "",
        "progress": _progress(status, now),
        "world": {
            "generation": world.generation if world else 0,
            "status": world.status if world else "",
            "size": len(world.members) if world else 0,
            "spares": spares_of(world.members, status.slots) if world else 0,
            "members": [m.worker for m in world.members] if world else [],
            "reason": world.reason if world else "",
            "planned": world.planned if world else False,
            "awaiting": world.awaiting if world else "",
            "restarts": world.restarts if world else 0,
        },
        "workers": [
            _worker(worker, now, status.committed)
            | ({"rank": ranks[worker.worker]} if worker.worker in ranks else {})
            | ({"state": "leasing"} if worker.state == "starting" and worker.worker in status.leases.nodes else {})
            for worker in _as_heard(status, now)
        ],
        "lost": dict(status.lost),
        "inexact": dict(status.inexact),
        "nodes": [
            {
                "node": n.node,
                "host": n.host,
                "up": n.up,
                "load": n.pulse.load if n.pulse else None,
                "restarts": n.restarts,
                "flaps": max(n.comings - 1, 0),
            }
            for n in status.nodes.values()
        ],
        "hosts": _hosts(status),
        "plan": {
            **_some(plan, "generation version slots reason"),
            "ranges": {r.worker: [r.first, r.end] for r in plan.ranges},
        }
        if plan
        else {},
        "leases": progress_of(status.leases),
        "checkpoint": {
            "id": status.saving.checkpoint,
            **_some(status.saving, "step path in_flight failed"),
            "memory": _in_memory(status),
        },
        "alerts": [
            {
                **_some(alert, "alert variant subject severity reason suggestion details number"),
                "since": status.raised_at.get((alert.alert, alert.subject), 0.0),
                "silenced_until": silenced_until(status, alert.alert, alert.subject),
            }
            for alert in by_weight(status.alerts)
        ],
        "silences": [_some(s, "alert subject until seconds reason") for _, s in sorted(status.silences.items())],
        "worlds": [
            {
                **_some(w, "generation status reason planned"),
                "size": len(w.members),
                "added": list(w.added),
                "removed": list(w.removed),
                "time": w.wall,
                "recovered_seconds": w.recovered,
            }
            for w in status.worlds
        ],
    }


def _in_memory(status: Status) -> dict[str, Any]:
    """The newest copy of the state that nodes hold in memory: its steps, who has one, and what they take there."""
    pulses = [n.pulse for n in status.nodes.values() if n.up and n.pulse is not None and n.pulse.copied >= 0]
    return {
        "step": max((p.copied for p in pulses), default=-1),
        "nodes": sorted(p.node for p in pulses),
        "bytes": max((p.copied_bytes for p in pulses), default=0),
    }


def _some(of: object, names: str) -> dict[str, Any]:
    return {name: getattr(of, name) for name in names.split()}


def _reason(status: Status) -> str:
    if status.finished is not None:
        return status.finished.reason
    awaiting = (
        f"waiting for {status.world.awaiting}" if status.world and status.world.awaiting and not status.ringless else ""
    )
    return awaiting or status.stopping or (status.trouble if status.state == "degraded" else "")


def _hosts(status: Status) -> list[dict[str, Any]]:
    """The listed hosts, each with the nodes that are up on it; none: it is awaited."""
    on: dict[str, list[str]] = {host.host: [] for host in status.hosts}
    listed = Listed(status.hosts)
    for node in status.nodes.values():
        host = listed.find(node.node, node.host, node.labels) if node.up else None
        if host is not None:
            on[host.host].append(node.node)
    return [{"host": h.host, "slots": h.slots, "nodes": on[h.host]} for h in status.hosts]


def _as_heard(status: Status, now: float | None) -> list[Worker]:
    """All workers; one that waits outside of the world is `silent` if nothing is heard of its node, while others are.

    A node that is cut off or has no power says no more, and nobody else does for a minute.
    """
    workers = _in_ring_order(status)

    def unheard(heard: float | None) -> bool:
        return now is not None and (heard is None or now - heard > SILENT)

    quiet = {name for name, node in status.nodes.items() if node.up and unheard(node.heard)}
    if not quiet or len(quiet) == sum(node.up for node in status.nodes.values()):
        return workers
    return [
        dataclasses.replace(w, state="silent", note=f"nothing is heard of {w.node}")
        if w.node in quiet and unheard(w.heard) and w.state in ("starting", "ready", "learning")
        else w
        for w in workers
    ]


def _in_ring_order(status: Status) -> list[Worker]:
    inside = list(status.members)
    members = {w.worker for w in inside}
    rest = [w for name, w in sorted(status.workers.items()) if name not in members]
    return inside + rest


def _progress(status: Status, now: float | None) -> dict[str, Any]:
    pulses = [w.pulse for w in status.members if w.pulse is not None and now is not None]
    ahead = max(pulses, key=lambda p: (p.generation, p.committed), default=None)
    committed = max(status.committed, ahead.committed if ahead else 0)
    terms = status.terms
    rate = max((p.rate for p in pulses), default=0.0) if status.state in ("running", "degraded", "stopping") else 0.0
    samples = ahead.samples if ahead and ahead.samples else 0
    left, per_step = max(status.steps - committed, 0), ahead.step_seconds if ahead else 0.0
    loss = ahead.loss if ahead is not None and ahead.loss is not None else status.loss
    return {
        "committed": committed,
        "steps": status.steps,
        # by the steps: a worker that has yet to restore the state is heard to be in the first epoch
        "epoch": committed // status.steps_an_epoch if status.steps_an_epoch else 0,
        "epochs": terms.epochs if terms and status.steps else 0,
        "samples": samples,
        "rate": finite(rate),
        "step_seconds": finite(per_step),
        "seconds_left": finite(left * per_step) if per_step and status.steps else None,
        "loss": finite(loss),
        "loss_finite": status.not_finite < 0,
        "computed_again": status.computed_again,
    }


def learning_in_words(worker: Worker, committed: int) -> str:
    """Say how far a worker is that learns; empty for others."""
    if worker.state != "learning":
        return ""
    if worker.pulse is None or worker.pulse.committed <= 0:
        return "receives the state"
    behind = committed - worker.pulse.committed
    return f"{counted(behind, 'step')} behind" if behind > 0 else "up to date"


def _worker(worker: Worker, now: float | None, committed: int) -> dict[str, Any]:
    pulse = worker.pulse
    plain: dict[str, Any] = {
        **_some(worker, "worker incarnation node pid state stuck"),
        "note": learning_in_words(worker, committed) or worker.note,
        "log": worker.exit.log if worker.exit else "",
    }
    if pulse is not None:
        plain |= {
            **_some(pulse, "phase step slots rss"),
            **{k: finite(v) for k, v in _some(pulse, "in_phase rate step_seconds compute_seconds loss").items()},
            "silent": max(now - worker.heard, 0.0) if now is not None and worker.heard is not None else None,
        }
    return plain
