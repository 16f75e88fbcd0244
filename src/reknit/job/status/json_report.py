"""Converts a job's status to the JSON report for `reknit status --json` and the dashboard."""

from __future__ import annotations

import dataclasses
import math
from typing import Any

from reknit._utils.formatting import format_count, format_time_of_day
from reknit.config.host_list import HostIndex
from reknit.events import Alert, WorkerHeartbeat
from reknit.job.leases.progress import progress_of

from .alerts import silenced_until
from .node_report import deferred_growth
from .progress import metrics_of
from .resume_checks import decisive_test, summarize_checks
from .status import (
    UNRESPONSIVE_SECONDS,
    MembershipRecord,
    NodeStatus,
    ServerStatus,
    Status,
    WorkerStatus,
    finite_or_none,
    sort_by_severity,
)
from .worker_counts import count_spares

_PROGRESS_FIELDS = (
    "committed",
    "steps",
    "epoch",
    "epochs",
    "samples",
    "rate",
    "step_seconds",
    "seconds_left",
    "loss",
    "loss_finite",
    "computed_again",
    "snapshot_step",
    "collective_rate",
    "metrics",
)
_RING_WORKER_FIELDS = ("step", "slots", "rate", "step_seconds", "compute_seconds", "loss")
_SERVER_TOTALS = ("chunks", "received_bytes", "failed_rounds", "rejected")
_NO_STEP = -1  # How the report represents the step of a checkpoint that does not exist.


def describe_nondeterminism(worker: str, difference: str) -> str:
    """Explain why a run is not bitwise reproducible.

    `worker` is empty if no single worker is the cause.
    """
    if worker:
        return f"{worker} was admitted although {difference}"
    return difference


def describe_reduction(servers: int, reason: str) -> str:
    """Describe who adds the gradients and why.

    `servers` is the number of reduction servers in use.
    """
    where = f"on {format_count(servers, 'reduction server')}" if servers else "by the workers"
    return f"gradients are added {where}: {reason}"


def report(status: Status, now: float | None = None) -> dict[str, Any]:
    """Return a job's state, progress, workers, nodes, checkpoints and alerts as JSON values.

    `now` is the caller's monotonic time, from which the age of heartbeats is computed. Pass None if
    the status was built from the event log alone.
    """
    spec = status.spec
    script = spec.script if spec else ""
    gradient_dtype = spec.gradient_dtype if spec else "fp32"
    reduction_reason = status.reduction.reason if status.reduction else ""
    end = {"outcome": "", "root_worker": "", "state_hash": ""}
    if status.finished is not None:
        end = {
            "outcome": status.finished.outcome,
            "root_worker": status.finished.root_worker,
            "state_hash": status.finished.state_hash,
        }

    return {
        "job": status.job,
        "run": status.run,
        "script": script,
        "mode": status.mode,
        "has_lost_events": spec is not None and spec.continuation is not None,
        "state": status.state,
        "outcome": end["outcome"],
        "reason": _reason(status),
        "root_worker": end["root_worker"],
        "failure": _failure(status),
        "resume": _resume(status),
        "numerical_faults": {
            "rollbacks": status.numerical_faults.rollbacks,
            "summary": status.numerical_faults.summarize(),
        },
        "state_hash": end["state_hash"],
        "progress": _progress(status, now),
        "world": _world(status),
        "workers": _workers(status, now),
        "deferred_growth": deferred_growth(status),
        "lost": dict(status.lost),
        "inexact": dict(status.inexact),
        "nodes": [_node(node) for node in status.nodes.values()],
        "hosts": _hosts(status),
        "gradient_dtype": gradient_dtype,
        "reduction": {
            "reason": reduction_reason,
            "servers": _servers(status, now),
        },
        "plan": _plan(status),
        "leases": progress_of(status.leases),
        "checkpoint": _checkpoint(status),
        "alerts": [_alert(status, alert) for alert in sort_by_severity(status.alerts)],
        "silences": [
            {
                "alert": silence.alert,
                "subject": silence.subject,
                "until": silence.until,
                "seconds": silence.seconds,
                "reason": silence.reason,
            }
            for _, silence in sorted(status.silences.items())
        ],
        "worlds": [_membership(record) for record in status.worlds],
    }


def _checkpoint(status: Status) -> dict[str, Any]:
    saving = status.saving
    step = _NO_STEP if saving.step is None else saving.step
    return {
        "id": saving.checkpoint,
        "step": step,
        "path": saving.path,
        "requested": saving.requested,
        "failed": saving.failed,
        "warning": saving.non_finite_warning,
        "memory": _in_memory(status),
    }


def _alert(status: Status, alert: Alert) -> dict[str, Any]:
    return {
        "alert": alert.alert,
        "variant": alert.variant,
        "subject": alert.subject,
        "severity": alert.severity,
        "reason": alert.reason,
        "suggestion": alert.suggestion,
        "details": alert.details,
        "number": alert.number,
        "since": status.raised_at.get((alert.alert, alert.subject), 0.0),
        "silenced_until": silenced_until(status, alert.alert, alert.subject),
    }


def _membership(record: MembershipRecord) -> dict[str, Any]:
    return {
        "generation": record.generation,
        "status": record.status,
        "reason": record.reason,
        "planned": record.planned,
        "size": len(record.members),
        "added": list(record.added),
        "removed": list(record.removed),
        "time": record.wall,
        "recovered_seconds": record.recovery_seconds,
    }


def _world(status: Status) -> dict[str, Any]:
    """Describe the current membership. The fields are the same if there is none."""
    fields: dict[str, Any] = {
        "generation": 0,
        "status": "",
        "size": 0,
        "spares": 0,
        "members": [],
        "reason": "",
        "planned": False,
        "awaiting": "",
        "size_limit": status.restart.size_limit_reason,
        "retry_at": None,
        "restarts": 0,
    }
    world = status.world
    if world is None or status.ringless:
        return fields

    fields |= {
        "generation": world.generation,
        "status": world.status,
        "reason": world.reason,
        "planned": world.planned,
        "awaiting": world.awaiting,
        "retry_at": world.retry_at,
        "restarts": world.restarts,
    }
    fields["size"] = len(world.members)
    fields["spares"] = count_spares(world.members, status.slots)
    fields["members"] = [member.worker for member in world.members]
    return fields


def _workers(status: Status, now: float | None) -> list[dict[str, Any]]:
    world = status.world
    ranks = {}
    if world is not None and world.mode == "restart" and not status.ringless:
        ranks = {member.worker: rank for rank, member in enumerate(world.members)}

    workers = []
    for worker in _workers_with_liveness(status, now):
        fields = _worker(worker, now, status)
        if worker.worker in ranks:
            fields["rank"] = ranks[worker.worker]
        if worker.state == "starting" and worker.worker in status.leases.nodes:
            fields["state"] = "leasing"
        workers.append(fields)
    return workers


def _node(node: NodeStatus) -> dict[str, Any]:
    fields = {
        "node": node.node,
        "host": node.host,
        "up": node.up,
        "load": None,
        "standbys": None,
        "restarts": node.restarts,
        "flaps": max(node.join_count - 1, 0),
    }
    if node.heartbeat is not None:
        fields |= {"load": node.heartbeat.load, "standbys": node.heartbeat.standbys}
    return fields


def _plan(status: Status) -> dict[str, Any]:
    if status.plan is None:
        return {}
    ranges = {slots.worker: [slots.first, slots.end] for slots in status.plan.ranges}
    return {
        "generation": status.plan.generation,
        "version": status.plan.version,
        "slots": status.plan.slots,
        "reason": status.plan.reason,
        "ranges": ranges,
    }


def _resume(status: Status) -> dict[str, Any]:
    """Describe the first resume that differed and the verdict of `--test-resume`."""
    checks = {"mismatch": status.resumes.mismatch, "test": decisive_test(status)}
    resume: dict[str, Any] = {}
    for name, check in checks.items():
        resume[name] = None
        if check is not None:
            resume[name] = {
                "verdict": check.verdict,
                "step": check.step,
                "generation": check.generation,
                "detail": check.detail,
                "compared_steps": check.compared_steps,
            }
    resume["summary"] = summarize_checks(status, ended=status.finished is not None)
    return resume


def _in_memory(status: Status) -> dict[str, Any]:
    """Describe the latest in-memory checkpoint: its step, its size, and the nodes with a copy."""
    heartbeats = [
        node.heartbeat
        for node in status.nodes.values()
        if node.up and node.heartbeat is not None and node.heartbeat.copied >= 0
    ]
    return {
        "step": max((heartbeat.copied for heartbeat in heartbeats), default=_NO_STEP),
        "nodes": sorted(heartbeat.node for heartbeat in heartbeats),
        "bytes": max((heartbeat.copied_bytes for heartbeat in heartbeats), default=0),
    }


def _failure(status: Status) -> dict[str, Any] | None:
    if status.restart.failure is None:
        return None
    fields = {
        "worker": status.restart.failure.worker,
        "rank": status.restart.failure.rank,
        "error": status.restart.failure.error,
        "traceback": status.restart.failure.traceback,
    }
    if status.restart.failure.unattributed:
        return fields | {"worker": None, "rank": None}
    return fields


def _reason(status: Status) -> str:
    """Return the most important explanation of the job's state, or an empty string."""
    if status.finished is not None:
        return status.finished.reason
    if status.interrupted:
        # The last membership is paused, but no process remains to wait for a worker.
        return "all nodes have left"
    if status.world is not None and status.world.retry_at is not None:
        clock_time = format_time_of_day(status.world.retry_at)
        return f"the script keeps failing; the next attempt starts at {clock_time}"
    if status.world and status.world.awaiting and not status.ringless:
        return f"waiting for {status.world.awaiting}"
    if status.stop_reason:
        return status.stop_reason
    return status.degraded_reason if status.state == "degraded" else ""


def _hosts(status: Status) -> list[dict[str, Any]]:
    """Return each host of the job's host list with its running nodes.

    A host without nodes has not joined yet.
    """
    nodes_by_host: dict[str, list[str]] = {host.host: [] for host in status.hosts}
    listed = HostIndex(status.hosts)
    for node in status.nodes.values():
        host = listed.find(node.node, node.host, node.labels) if node.up else None
        if host is not None:
            nodes_by_host[host.host].append(node.node)
    return [
        {"host": host.host, "slots": host.slots, "nodes": nodes_by_host[host.host]}
        for host in status.hosts
    ]


def _servers(status: Status, now: float | None) -> list[dict[str, Any]]:
    """Return the reduction servers of an unfinished run.

    A share, bandwidth or total that is not known is 0.
    """
    if status.finished is not None:
        return []

    servers = []
    for name, server in sorted(status.servers.items()):
        state = _server_state(server, now)
        if state == "drained":
            continue
        fields = {"server": server.server, "address": server.address, "pid": server.pid}
        fields |= {"state": state, "share": 0.0, "bandwidth": 0.0}
        if status.reduction is not None:
            fields["share"] = status.reduction.shares.get(name, 0.0)
            fields["bandwidth"] = status.reduction.bandwidth.get(name, 0.0)
        for total in _SERVER_TOTALS:
            fields[total] = getattr(server.heartbeat, total) if server.heartbeat else 0
        servers.append(fields)
    return servers


def _is_overdue(last_heartbeat: float | None, now: float | None) -> bool:
    if now is None:
        return False
    return last_heartbeat is None or now - last_heartbeat > UNRESPONSIVE_SECONDS


def _server_state(server: ServerStatus, now: float | None) -> str:
    """Return a server's state. Missing heartbeats are expected only after a drain."""
    reports_draining = server.heartbeat is not None and server.heartbeat.draining
    draining = server.is_draining or reports_draining
    if server.last_heartbeat is None or _is_overdue(server.last_heartbeat, now):
        return "drained" if draining else "silent"
    return "draining" if draining else "up"


def _workers_with_liveness(status: Status, now: float | None) -> list[WorkerStatus]:
    """Return all workers. Joining workers are `unresponsive` if their node sends no heartbeats.

    A node that loses power or its network publishes no event, and its departure is not recorded for
    a minute. No worker is marked if the heartbeats of all nodes are missing.
    """
    workers = _in_ring_order(status)
    nodes = [node for node in status.nodes.values() if node.up]
    unresponsive = {node.node for node in nodes if _is_overdue(node.last_heartbeat, now)}
    if len(unresponsive) == len(nodes):
        return workers

    for index, worker in enumerate(workers):
        is_joining = worker.state in ("starting", "ready", "syncing")
        if is_joining and worker.node in unresponsive and _is_overdue(worker.last_heartbeat, now):
            note = f"no heartbeat from {worker.node}"
            workers[index] = dataclasses.replace(worker, state="unresponsive", note=note)
    return workers


def _in_ring_order(status: Status) -> list[WorkerStatus]:
    in_ring = list(status.members)
    members = {worker.worker for worker in in_ring}
    rest = [worker for name, worker in sorted(status.workers.items()) if name not in members]
    return in_ring + rest


def _progress(status: Status, now: float | None) -> dict[str, Any]:
    """Describe the progress of training.

    Both modes have the same fields, and an unknown value is None.
    """
    if status.mode == "ring":
        progress = _ring_progress(status, now)
    else:
        progress = _restart_progress(status, now)
    return dict.fromkeys(_PROGRESS_FIELDS) | progress | {"metrics": metrics_of(status)}


def _restart_progress(status: Status, now: float | None) -> dict[str, Any]:
    reported = status.reported
    progress: dict[str, Any] = {"committed": reported.step}
    if (loss := reported.metrics.get("loss")) is not None:
        progress |= {"loss": finite_or_none(loss.value), "loss_finite": math.isfinite(loss.value)}
    if now is not None and status.finished is None and not status.interrupted:
        progress |= {
            "step_seconds": reported.step_seconds,
            "snapshot_step": reported.snapshot_step,
            "collective_rate": reported.collective_rate,
        }
    return progress


def _ring_progress(status: Status, now: float | None) -> dict[str, Any]:
    """Combine the event log with the heartbeat of the most advanced worker.

    Steps are logged in batches, so the heartbeat is usually more recent.
    """
    heartbeats = []
    if now is not None:
        heartbeats = [worker.heartbeat for worker in status.members if worker.heartbeat is not None]
    most_advanced = max(
        heartbeats, key=lambda heartbeat: (heartbeat.generation, heartbeat.committed), default=None
    )
    committed = status.committed
    if status.finished is not None:
        committed = max(committed, status.finished.step)

    progress: dict[str, Any] = {
        "loss": finite_or_none(status.losses.latest),
        "loss_finite": status.losses.non_finite_since is None,
    }
    if most_advanced is not None:
        committed = max(committed, most_advanced.committed)
        progress |= _live_progress(most_advanced, committed, status.steps)
    progress["committed"] = committed

    rate = max((heartbeat.rate for heartbeat in heartbeats), default=0.0)
    if rate and status.state in ("running", "degraded", "stopping"):
        progress["rate"] = finite_or_none(rate)
    if status.terms and status.steps:
        progress["steps"] = status.steps
        progress["epochs"] = status.terms.epochs
    if status.steps_per_epoch:
        # A worker's heartbeat reports epoch 0 until the worker has restored the state.
        progress["epoch"] = committed // status.steps_per_epoch
    if not status.is_abridged:
        progress["computed_again"] = status.computed_again
    snapshot_step = _in_memory(status)["step"]
    if snapshot_step != _NO_STEP:
        progress["snapshot_step"] = snapshot_step
    return progress


def _live_progress(heartbeat: WorkerHeartbeat, committed: int, steps: int) -> dict[str, Any]:
    progress: dict[str, Any] = {"samples": heartbeat.samples}
    if heartbeat.loss is not None:
        progress["loss"] = finite_or_none(heartbeat.loss)
    if heartbeat.step_seconds:
        progress["step_seconds"] = finite_or_none(heartbeat.step_seconds)
        if steps:
            steps_left = max(steps - committed, 0)
            progress["seconds_left"] = finite_or_none(steps_left * heartbeat.step_seconds)
    return progress


def describe_sync_progress(worker: WorkerStatus, committed: int) -> str:
    """Describe the progress of a worker's state sync; empty if the worker is not syncing."""
    if worker.state != "syncing":
        return ""
    if worker.heartbeat is None or worker.heartbeat.committed <= 0:
        return "receiving the state"
    behind = committed - worker.heartbeat.committed
    if behind > 0:
        return f"{format_count(behind, 'step')} behind"
    return "up to date"


def _worker(worker: WorkerStatus, now: float | None, status: Status) -> dict[str, Any]:
    heartbeat = worker.heartbeat
    log = worker.exit.log if worker.exit else ""
    fields: dict[str, Any] = {
        "worker": worker.worker,
        "incarnation": worker.incarnation,
        "node": worker.node,
        "pid": worker.pid,
        "state": worker.state,
        "stuck": worker.stuck_reason,
        "note": describe_sync_progress(worker, status.committed) or worker.note,
        "log": log,
    }
    if heartbeat is not None:
        fields |= {
            "phase": heartbeat.phase,
            "step": heartbeat.step,
            "slots": heartbeat.slots,
            "rss": heartbeat.rss,
        }
        for name in ("in_phase", "rate", "step_seconds", "compute_seconds", "loss"):
            fields[name] = finite_or_none(getattr(heartbeat, name))
        fields["silent"] = None
        if now is not None and worker.last_heartbeat is not None:
            fields["silent"] = max(now - worker.last_heartbeat, 0.0)
        if status.mode != "ring":
            fields |= dict.fromkeys(_RING_WORKER_FIELDS)
    return fields
