"""Converts a job's status to the JSON report for `reknit status --json` and the dashboard.

External programs read the report, so its keys are independent of the attribute names of `Status`.
`json_sections` declares the sections that are filled from several sources, with the placeholder for
each unknown value. The remaining sections are the dictionary literals in this module.
"""

from __future__ import annotations

import dataclasses
from typing import Any

from reknit._utils.formatting import format_count, format_time_of_day
from reknit.config.host_list import HostIndex
from reknit.events import Alert
from reknit.job.leases.progress import progress_of

from .json_progress import progress_section, snapshot_section
from .json_sections import (
    NO_STEP,
    HeartbeatSection,
    NodeSection,
    ServerSection,
    WorldSection,
)
from .liveness import Liveness, displayed_state
from .node_report import deferred_growth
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


def status_report(status: Status, liveness: Liveness, now: float) -> dict[str, Any]:
    """Return a job's status as JSON-compatible values.

    A run without live nodes is `interrupted` or `unknown`. `now` is the monotonic time.
    """
    summary = report(status, now if liveness.state == "running" else None)
    if (replacement := displayed_state(status, liveness)) is not None:
        summary["state"], summary["reason"] = replacement
    return summary


def report(status: Status, now: float | None = None) -> dict[str, Any]:
    """Return a job's state, progress, workers, nodes, checkpoints and alerts as JSON values.

    `now` is the caller's monotonic time, from which the age of heartbeats is computed. Pass None if
    the status was built from the event log alone.
    """
    spec = status.spec
    script = spec.script if spec else ""
    gradient_dtype = spec.gradient_dtype if spec else "fp32"
    reduction_reason = status.reduction.reason if status.reduction else ""
    finished = status.finished

    return {
        "job": status.job,
        "run": status.run,
        "script": script,
        "mode": status.mode,
        "has_lost_events": spec is not None and spec.continuation is not None,
        "state": status.state,
        "outcome": finished.outcome if finished else "",
        "reason": _reason(status),
        "root_worker": finished.root_worker if finished else "",
        "failure": _failure(status),
        "resume": _resume(status),
        "numerical_faults": {
            "rollbacks": status.numerical_faults.rollbacks,
            "summary": status.numerical_faults.summarize(),
        },
        "state_hash": finished.state_hash if finished else "",
        "progress": progress_section(status, now).to_dict(),
        "world": _world(status).to_dict(),
        "workers": _workers(status, now),
        "deferred_growth": deferred_growth(status),
        "lost": dict(status.lost),
        "inexact": dict(status.inexact),
        "nodes": [_node(node).to_dict() for node in status.nodes.values()],
        "services": {} if finished else dict(status.services),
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
        "worlds": [_membership(record) for record in status.worlds],
    }


def _checkpoint(status: Status) -> dict[str, Any]:
    saving = status.saving
    step = NO_STEP if saving.step is None else saving.step
    return {
        "id": saving.checkpoint,
        "step": step,
        "path": saving.path,
        "requested": saving.requested,
        "failed": saving.failure_reason,
        "warning": saving.non_finite_warning,
        "memory": snapshot_section(status).to_dict(),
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


def _world(status: Status) -> WorldSection:
    world = status.world
    if world is None or status.ringless:
        return WorldSection(size_limit=status.restart.size_limit_reason)
    return WorldSection(
        size=len(world.members),
        spares=count_spares(world.members, status.slots),
        members=[member.worker for member in world.members],
        size_limit=status.restart.size_limit_reason,
        generation=world.generation,
        status=world.status,
        reason=world.reason,
        planned=world.planned,
        awaiting=world.awaiting,
        retry_at=world.retry_at,
        restarts=world.restarts,
    )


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


def _node(node: NodeStatus) -> NodeSection:
    section = NodeSection(
        node=node.node,
        host=node.host,
        up=node.up,
        restarts=node.restarts,
        flaps=max(node.join_count - 1, 0),
    )
    if node.heartbeat is not None:
        section.load = node.heartbeat.load
        section.standbys = node.heartbeat.standbys
    return section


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
    """Describe the resume that differed most and the verdict of `--test-resume`."""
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


def _failure(status: Status) -> dict[str, Any] | None:
    failure = status.restart.failure
    if failure is None:
        return None
    return {
        "worker": None if failure.unattributed else failure.worker,
        "rank": None if failure.unattributed else failure.rank,
        "error": failure.error,
        "traceback": failure.traceback,
    }


def _reason(status: Status) -> str:  # noqa: PLR0911 - One case per explanation.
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
    if status.have_all_members_exited:
        return "no worker is running; waiting for the membership service"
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
    """Return the reduction servers of an unfinished run."""
    if status.finished is not None:
        return []

    servers = []
    for name, server in sorted(status.servers.items()):
        state = _server_state(server, now)
        if state == "drained":
            continue
        section = ServerSection(server.server, server.address, server.pid, state)
        if status.reduction is not None and name in status.reduction.servers:
            section.share = 1 / len(status.reduction.servers)
        if server.heartbeat is not None:
            section.chunks = server.heartbeat.chunks
            section.received_bytes = server.heartbeat.received_bytes
            section.failed_rounds = server.heartbeat.failed_rounds
            section.rejected = server.heartbeat.rejected
        servers.append(section.to_dict())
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
        "note": worker.note,
        "log": log,
    }
    if heartbeat is None:
        return fields

    section = HeartbeatSection(heartbeat.phase, heartbeat.rss, finite_or_none(heartbeat.in_phase))
    if now is not None and worker.last_heartbeat is not None:
        section.silent = max(now - worker.last_heartbeat, 0.0)
    if status.mode == "ring":
        section.step = heartbeat.step
        section.slots = heartbeat.slots
        section.rate = finite_or_none(heartbeat.rate)
        section.step_seconds = finite_or_none(heartbeat.step_seconds)
        section.compute_seconds = finite_or_none(heartbeat.compute_seconds)
        section.loss = finite_or_none(heartbeat.loss)
    return fields | section.to_dict()
