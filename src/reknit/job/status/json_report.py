"""Converts the status of a job to the JSON report that `reknit status --json` and the dashboard use."""

from __future__ import annotations

import dataclasses
import math
from typing import Any

from reknit._utils.formatting import format_count, format_time_of_day
from reknit.config.host_list import HostIndex
from reknit.job.leases.progress import progress_of

from .alerts import silenced_until
from .nodes import deferred_growth
from .progress import metrics_of
from .resume_checks import decisive_test, summarize_checks
from .status import SILENT, Server, Status, Worker, finite_or_none, sort_by_severity
from .worker_counts import count_spares

_PROGRESS_FIELDS = (
    *(
        "committed",
        "steps",
        "epoch",
        "epochs",
        "samples",
        "rate",
        "step_seconds",
        "seconds_left",
        "loss",
    ),
    *("loss_finite", "computed_again", "snapshot_step", "collective_rate", "metrics"),
)
_RING_WORKER_FIELDS = ("step", "slots", "rate", "step_seconds", "compute_seconds", "loss")
_SERVER_TOTALS = ("chunks", "received_bytes", "failed_rounds", "rejected")


def describe_nondeterminism(worker: str, difference: str) -> str:
    """Explain why a run is not bitwise reproducible.

    `worker` is empty if no single worker is the cause.
    """
    return f"{worker} was admitted although {difference}" if worker else difference


def describe_reduction(servers: int, reason: str) -> str:
    """Describe who adds the gradients and why.

    `servers` is the number of reduction servers in use.
    """
    where = f"on {format_count(servers, 'reduction server')}" if servers else "by the workers"
    return f"gradients are added {where}: {reason}"


def report(status: Status, now: float | None = None) -> dict[str, Any]:
    """Return a job's state, progress, workers, nodes, checkpoints and alerts as a JSON-serializable dictionary.

    `now` is the caller's monotonic time, from which the age of heartbeats is computed. Pass None if
    the status was built from the event log alone.
    """
    world = None if status.ringless else status.world
    spec = status.spec
    end = status.finished
    plan = status.plan
    ranks = (
        {m.worker: rank for rank, m in enumerate(world.members)}
        if world and world.mode == "restart"
        else {}
    )
    return {
        "job": status.job,
        "run": status.run,
        "script": spec.script if spec else "",
        "mode": status.mode,
        "has_lost_events": spec is not None and spec.continuation is not None,
        "state": status.state,
        "outcome": end.outcome if end else "",
        "reason": _reason(status),
        "root_worker": end.root_worker if end else "",
        "failure": _failure(status),
        "resume": _resume(status),
        "numerical_faults": {
            "rollbacks": status.numerical_faults.rollbacks,
            "summary": status.numerical_faults.summarize(),
        },
        "state_hash": end.state_hash if end else "",
        "progress": _progress(status, now),
        "world": {
            "generation": world.generation if world else 0,
            "status": world.status if world else "",
            "size": len(world.members) if world else 0,
            "spares": count_spares(world.members, status.slots) if world else 0,
            "members": [m.worker for m in world.members] if world else [],
            "reason": world.reason if world else "",
            "planned": world.planned if world else False,
            "awaiting": world.awaiting if world else "",
            "size_limit": status.size_limit_reason,
            "retry_at": world.retry_at if world else None,
            "restarts": world.restarts if world else 0,
        },
        "workers": [
            _worker(worker, now, status)
            | ({"rank": ranks[worker.worker]} if worker.worker in ranks else {})
            | (
                {"state": "leasing"}
                if worker.state == "starting" and worker.worker in status.leases.nodes
                else {}
            )
            for worker in _workers_with_liveness(status, now)
        ],
        "deferred_growth": deferred_growth(status),
        "lost": dict(status.lost),
        "inexact": dict(status.inexact),
        "nodes": [
            {
                "node": n.node,
                "host": n.host,
                "up": n.up,
                "load": n.heartbeat.load if n.heartbeat else None,
                "standbys": n.heartbeat.standbys if n.heartbeat else None,
                "restarts": n.restarts,
                "flaps": max(n.join_count - 1, 0),
            }
            for n in status.nodes.values()
        ],
        "hosts": _hosts(status),
        "gradient_dtype": spec.gradient_dtype if spec else "fp32",
        "reduction": {
            "reason": status.reduction.reason if status.reduction else "",
            "servers": _servers(status, now),
        },
        "plan": {
            **_fields(plan, "generation version slots reason"),
            "ranges": {r.worker: [r.first, r.end] for r in plan.ranges},
        }
        if plan
        else {},
        "leases": progress_of(status.leases),
        "checkpoint": {
            "id": status.saving.checkpoint,
            **_fields(status.saving, "step path requested failed"),
            "warning": status.saving.non_finite_warning,
            "memory": _in_memory(status),
        },
        "alerts": [
            {
                **_fields(alert, "alert variant subject severity reason suggestion details number"),
                "since": status.raised_at.get((alert.alert, alert.subject), 0.0),
                "silenced_until": silenced_until(status, alert.alert, alert.subject),
            }
            for alert in sort_by_severity(status.alerts)
        ],
        "silences": [
            _fields(s, "alert subject until seconds reason")
            for _, s in sorted(status.silences.items())
        ],
        "worlds": [
            {
                **_fields(w, "generation status reason planned"),
                "size": len(w.members),
                "added": list(w.added),
                "removed": list(w.removed),
                "time": w.wall,
                "recovered_seconds": w.recovered,
            }
            for w in status.worlds
        ],
    }


def _resume(status: Status) -> dict[str, Any]:
    """Describe the first resume that differed and the verdict of `--test-resume`."""
    checks = {"mismatch": status.resume_mismatch, "test": decisive_test(status)}
    fields = "verdict step generation detail compared_steps"
    return {
        **{name: _fields(check, fields) if check else None for name, check in checks.items()},
        "summary": summarize_checks(status, ended=status.finished is not None),
    }


def _in_memory(status: Status) -> dict[str, Any]:
    """Describe the latest in-memory checkpoint: its step, the nodes that hold a copy, and its size in bytes."""
    heartbeats = [
        n.heartbeat
        for n in status.nodes.values()
        if n.up and n.heartbeat is not None and n.heartbeat.copied >= 0
    ]
    return {
        "step": max((p.copied for p in heartbeats), default=-1),
        "nodes": sorted(p.node for p in heartbeats),
        "bytes": max((p.copied_bytes for p in heartbeats), default=0),
    }


def _failure(status: Status) -> dict[str, Any] | None:
    if status.failure is None:
        return None
    fields = _fields(status.failure, "worker rank error traceback")
    return fields | {"worker": None, "rank": None} if status.failure.unattributed else fields


def _fields(of: object, names: str) -> dict[str, Any]:
    return {name: getattr(of, name) for name in names.split()}


def _reason(status: Status) -> str:
    if status.finished is not None:
        return status.finished.reason
    if status.interrupted:
        # The last membership is paused, but no process remains to wait for a worker.
        return "all nodes have left"
    if status.world is not None and status.world.retry_at is not None:
        clock_time = format_time_of_day(status.world.retry_at)
        return f"the script keeps failing; the next attempt starts at {clock_time}"
    awaiting = (
        f"waiting for {status.world.awaiting}"
        if status.world and status.world.awaiting and not status.ringless
        else ""
    )
    return (
        awaiting
        or status.stopping
        or (status.degraded_reason if status.state == "degraded" else "")
    )


def _hosts(status: Status) -> list[dict[str, Any]]:
    """Return each host of the job's host list with its running nodes.

    A host without nodes has not joined yet.
    """
    on: dict[str, list[str]] = {host.host: [] for host in status.hosts}
    listed = HostIndex(status.hosts)
    for node in status.nodes.values():
        host = listed.find(node.node, node.host, node.labels) if node.up else None
        if host is not None:
            on[host.host].append(node.node)
    return [{"host": h.host, "slots": h.slots, "nodes": on[h.host]} for h in status.hosts]


def _servers(status: Status, now: float | None) -> list[dict[str, Any]]:
    """Return the reduction servers of an unfinished run.

    A share, bandwidth or total that is not known is 0.
    """
    if status.finished is not None:
        return []
    choice = status.reduction
    return [
        {
            **_fields(server, "server address pid"),
            "state": state,
            "share": choice.shares.get(name, 0.0) if choice else 0.0,
            "bandwidth": choice.bandwidth.get(name, 0.0) if choice else 0.0,
            **{
                total: getattr(server.heartbeat, total) if server.heartbeat else 0
                for total in _SERVER_TOTALS
            },
        }
        for name, server in sorted(status.servers.items())
        if (state := _server_state(server, now)) != "drained"
    ]


def _server_state(server: Server, now: float | None) -> str:
    draining = server.left or (server.heartbeat is not None and server.heartbeat.draining)
    if server.last_heartbeat is None or (now is not None and now - server.last_heartbeat > SILENT):
        return "drained" if draining else "silent"
    return "draining" if draining else "up"


def _workers_with_liveness(status: Status, now: float | None) -> list[Worker]:
    """Return all workers, marking joining workers as `unresponsive` if their node sends no heartbeats.

    A node that loses power or its network publishes no event, and its departure is not recorded for
    a minute. No worker is marked if the heartbeats of all nodes are missing.
    """
    workers = _in_ring_order(status)

    def is_overdue(last_heartbeat: float | None) -> bool:
        return now is not None and (last_heartbeat is None or now - last_heartbeat > SILENT)

    unresponsive = {
        name for name, node in status.nodes.items() if node.up and is_overdue(node.last_heartbeat)
    }
    if not unresponsive or len(unresponsive) == sum(node.up for node in status.nodes.values()):
        return workers
    return [
        dataclasses.replace(w, state="unresponsive", note=f"no heartbeat from {w.node}")
        if w.node in unresponsive
        and is_overdue(w.last_heartbeat)
        and w.state in ("starting", "ready", "syncing")
        else w
        for w in workers
    ]


def _in_ring_order(status: Status) -> list[Worker]:
    in_ring = list(status.members)
    members = {w.worker for w in in_ring}
    rest = [w for name, w in sorted(status.workers.items()) if name not in members]
    return in_ring + rest


def _progress(status: Status, now: float | None) -> dict[str, Any]:
    """Describe the progress of training.

    Both modes have the same fields, and an unknown value is None.
    """
    known = _ring_progress(status, now) if status.mode == "ring" else _restart_progress(status, now)
    return dict.fromkeys(_PROGRESS_FIELDS) | known | {"metrics": metrics_of(status)}


def _restart_progress(status: Status, now: float | None) -> dict[str, Any]:
    reported = status.reported
    progress: dict[str, Any] = {"committed": reported.step}
    if (loss := reported.metrics.get("loss")) is not None:
        progress |= {"loss": finite_or_none(loss.value), "loss_finite": math.isfinite(loss.value)}
    if now is not None and status.finished is None and not status.interrupted:
        progress |= _fields(reported, "step_seconds snapshot_step collective_rate")
    return progress


def _ring_progress(status: Status, now: float | None) -> dict[str, Any]:
    heartbeats = [
        w.heartbeat for w in status.members if w.heartbeat is not None and now is not None
    ]
    ahead = max(heartbeats, key=lambda p: (p.generation, p.committed), default=None)
    committed = max(
        status.committed,
        ahead.committed if ahead else 0,
        status.finished.step if status.finished else 0,
    )
    terms = status.terms
    rate = (
        max((p.rate for p in heartbeats), default=0.0)
        if status.state in ("running", "degraded", "stopping")
        else 0.0
    )
    snapshot_step = _in_memory(status)["step"]
    left = max(status.steps - committed, 0)
    per_step = ahead.step_seconds if ahead else 0.0
    loss = ahead.loss if ahead is not None and ahead.loss is not None else status.loss
    return {
        "committed": committed,
        "steps": status.steps or None,
        # Derive the epoch from the steps, because a worker reports epoch 0 until it has restored
        # the state.
        "epoch": committed // status.steps_per_epoch if status.steps_per_epoch else None,
        "epochs": terms.epochs if terms and status.steps else None,
        "samples": ahead.samples if ahead else None,
        "rate": finite_or_none(rate or None),
        "step_seconds": finite_or_none(per_step or None),
        "seconds_left": finite_or_none(left * per_step) if per_step and status.steps else None,
        "loss": finite_or_none(loss),
        "loss_finite": status.not_finite < 0,
        "computed_again": None if status.is_abridged else status.computed_again,
        "snapshot_step": snapshot_step if snapshot_step >= 0 else None,
    }


def describe_sync_progress(worker: Worker, committed: int) -> str:
    """Describe how far a joining worker is with copying the training state; empty if the worker is not doing so."""
    if worker.state != "syncing":
        return ""
    if worker.heartbeat is None or worker.heartbeat.committed <= 0:
        return "receiving the state"
    behind = committed - worker.heartbeat.committed
    return f"{format_count(behind, 'step')} behind" if behind > 0 else "up to date"


def _worker(worker: Worker, now: float | None, status: Status) -> dict[str, Any]:
    heartbeat = worker.heartbeat
    fields: dict[str, Any] = {
        **_fields(worker, "worker incarnation node pid state stuck"),
        "note": describe_sync_progress(worker, status.committed) or worker.note,
        "log": worker.exit.log if worker.exit else "",
    }
    if heartbeat is not None:
        fields |= {
            **_fields(heartbeat, "phase step slots rss"),
            **{
                k: finite_or_none(v)
                for k, v in _fields(
                    heartbeat, "in_phase rate step_seconds compute_seconds loss"
                ).items()
            },
            "silent": max(now - worker.last_heartbeat, 0.0)
            if now is not None and worker.last_heartbeat is not None
            else None,
        }
        if status.mode != "ring":
            fields |= dict.fromkeys(_RING_WORKER_FIELDS)
    return fields
