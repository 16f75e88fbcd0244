"""The status of a job as JSON values, for `reknit status`, the dashboard and the metrics.

External programs read these documents, so neither their keys nor the placeholders for unknown
values may change. `now` is None if the status was built from the event log alone.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterator, Mapping
from typing import Any, Literal

from reknit._utils.formatting import format_names, format_time_of_day
from reknit.config.hosts import HostIndex
from reknit.events import (
    LoggedValue,
    ResumeChecked,
    ServerHeartbeat,
    ShardsPlanned,
    WorkerFailed,
    WorldChanged,
)
from reknit.job.leases.progress import progress_of

from .cluster import GONE, UNRESPONSIVE_SECONDS, NodeStatus, WorkerStatus
from .model import Status, sort_by_severity
from .ring import ServerStatus, finite_or_none
from .text import count_spares, describe_check

NO_STEP = -1  # The step of a checkpoint that does not exist.
_PROGRESS_KEYS = (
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
)
_NOT_TESTED = (
    "resume not tested: a test needs a script in restart mode that runs enough steps in a loop "
    "of reknit.State (--test-resume-at selects the step)"
)


@dataclasses.dataclass(frozen=True, slots=True)
class Liveness:
    """Whether any process of a job is running."""

    state: Literal["running", "absent", "unknown"]
    reason: str = ""  # The evidence for the states `absent` and `unknown`.


RUNNING = Liveness("running")
ABSENT = Liveness("absent", "no process of the job is running")


def liveness_without_heartbeats(
    status: Status, local: Mapping[str, bool], *, broker_reachable: bool
) -> Liveness:
    """Return the liveness of a job from which no heartbeat or reply was received.

    An unfinished job is `absent` only if each node has left according to the event log, or its
    launcher is known to have exited.

    Args:
        status: The job's status according to the event log.
        local: For each node that was launched from this state directory, whether its launcher is
            still running.
        broker_reachable: Whether the caller is connected to the broker that the job's nodes use.
    """
    if status.spec is None or status.finished is not None:
        return ABSENT
    remote = {name for name, node in status.nodes.items() if node.up and name not in local}
    unaccounted = sorted(remote | {name for name, running in local.items() if running})
    if not unaccounted:
        return ABSENT
    cause = "no node responds" if broker_reachable else "the broker is unreachable"
    return Liveness(
        "unknown", f"{cause}, and training may be continuing on {format_names(unaccounted, 4)}"
    )


def displayed_state(status: Status, liveness: Liveness) -> tuple[str, str] | None:
    """Return the state and the reason to display, or None if the event log is up to date."""
    if status.spec is None or status.finished is not None:
        return None
    if liveness.state == "unknown":
        return "unknown", liveness.reason
    if liveness.state == "absent":
        if status.interrupted:
            return None
        return ("interrupted", liveness.reason)
    if status.interrupted:
        return "unknown", "a node responds, although the event log has no active node"
    return None


def status_report(status: Status, liveness: Liveness, now: float) -> dict[str, Any]:
    """Return a job's status as JSON-compatible values.

    A run without live nodes is `interrupted` or `unknown`. `now` is the monotonic time.
    """
    summary = report(status, now if liveness.state == "running" else None)
    if (replacement := displayed_state(status, liveness)) is not None:
        summary["state"], summary["reason"] = replacement
    if summary["state"] == "interrupted":  # A killed launcher cannot log the exit of its workers.
        for worker in summary["workers"]:
            if worker["state"] not in GONE:
                worker.update(state="lost", note=summary["reason"])
    return summary


def report(status: Status, now: float | None = None) -> dict[str, Any]:
    """Return a job's state, progress, workers, nodes, checkpoints and alerts."""
    spec = status.spec
    finished = status.finished
    saving = status.saving
    faults = status.restart.numerical_faults
    progress = _ring_progress if status.mode == "ring" else _restart_progress
    return {
        **_fields(status, "job", "run", "mode", "state"),
        "script": spec.script if spec else "",
        "has_lost_events": bool(spec and spec.continuation),
        **{key: getattr(finished, key, "") for key in ("outcome", "root_worker", "state_hash")},
        "reason": _reason(status),
        "failure": _failure(status.restart.failure),
        "resume": {
            "mismatch": _check(status.restart.resumes.mismatch),
            "test": _check(decisive_test(status)),
            "summary": summarize_checks(status, ended=finished is not None),
        },
        "numerical_faults": {"rollbacks": faults.rollbacks, "summary": faults.summarize()},
        "progress": {
            **dict.fromkeys(_PROGRESS_KEYS),
            **progress(status, now),
            "metrics": metrics_of(status.ring.metrics or status.restart.reported.metrics),
        },
        "world": _world(status),
        "workers": list(_workers(status, now)),
        "deferred_growth": _deferred_growth(status),
        "lost": dict(status.lost),
        "inexact": dict(status.ring.inexact),
        "nodes": [_node(node) for node in status.nodes.values()],
        "services": {} if finished else dict(status.services),
        "hosts": _hosts(status),
        "gradient_dtype": spec.gradient_dtype if spec else "fp32",
        "reduction": {
            "reason": status.ring.reduction.reason if status.ring.reduction else "",
            "servers": [] if finished else list(_servers(status, now)),
        },
        "plan": _plan(status.ring.plan) if status.ring.plan else {},
        "leases": progress_of(status.leases),
        "checkpoint": {
            "id": saving.checkpoint,
            "step": NO_STEP if saving.step is None else saving.step,
            **_fields(saving, "path", "requested"),
            "failed": saving.failure_reason,
            "warning": saving.non_finite_warning,
            "memory": _snapshot(status),
        },
        "alerts": [
            {
                **_fields(alert, "alert", "variant", "subject", "severity", "number"),
                **_fields(alert, "reason", "suggestion", "details"),
                "since": status.raised_at.get((alert.alert, alert.subject), 0.0),
            }
            for alert in sort_by_severity(status.alerts)
        ],
        "worlds": [
            {
                **_fields(record, "generation", "status", "reason", "planned", "size"),
                "added": list(record.added),
                "removed": list(record.removed),
                "time": record.wall,
                "recovered_seconds": record.recovery_seconds,
            }
            for record in status.worlds
        ],
    }


def _fields(source: object, *names: str) -> dict[str, Any]:
    return {name: getattr(source, name) for name in names}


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


def _failure(failure: WorkerFailed | None) -> dict[str, Any] | None:
    if failure is None:
        return None
    fields = _fields(failure, "worker", "rank", "error", "traceback")
    if failure.unattributed:
        fields.update(worker=None, rank=None)
    return fields


# --- Progress ---


def metrics_of(metrics: Mapping[str, LoggedValue]) -> dict[str, float | None]:
    """Return the latest value of each metric, sorted by name.

    A value that is NaN or infinite is None.
    """
    return {name: finite_or_none(logged.value) for name, logged in sorted(metrics.items())}


def _restart_progress(status: Status, now: float | None) -> dict[str, Any]:
    reported = status.restart.reported
    progress: dict[str, Any] = {"committed": reported.step, "steps": status.steps or None}
    if loss := reported.metrics.get("loss"):
        progress.update(loss=finite_or_none(loss.value), loss_finite=math.isfinite(loss.value))
    if now is not None and status.finished is None and not status.interrupted:
        progress |= _fields(reported, "step_seconds", "snapshot_step", "collective_rate")
        if status.steps and reported.step is not None and reported.step_seconds:
            progress["seconds_left"] = max(status.steps - reported.step, 0) * reported.step_seconds
    return progress


def _ring_progress(status: Status, now: float | None) -> dict[str, Any]:
    committed = status.reached_step or 0
    progress: dict[str, Any] = {
        "loss": finite_or_none(status.ring.losses.latest),
        "loss_finite": status.ring.losses.non_finite_since is None,
        "computed_again": None if status.is_abridged else status.ring.computed_again,
    }
    # Steps are logged in batches, so the heartbeats are usually more recent.
    heartbeats = [worker.heartbeat for worker in status.members if worker.heartbeat]
    if heartbeats and now is not None:
        leader = max(heartbeats, key=lambda heartbeat: (heartbeat.generation, heartbeat.committed))
        committed = max(committed, leader.committed)
        progress["samples"] = leader.samples
        if leader.loss is not None:
            progress["loss"] = finite_or_none(leader.loss)
        if step_seconds := finite_or_none(leader.step_seconds):
            progress["step_seconds"] = step_seconds
            if status.steps:
                progress["seconds_left"] = max(status.steps - committed, 0) * step_seconds
        if status.state in ("running", "degraded", "stopping"):
            progress["rate"] = (
                finite_or_none(max(heartbeat.rate for heartbeat in heartbeats)) or None
            )
    if status.terms and status.steps:
        progress.update(steps=status.steps, epochs=status.terms.epochs)
    if status.steps_per_epoch:
        progress["epoch"] = committed // status.steps_per_epoch
    if (step := _snapshot(status)["step"]) != NO_STEP:
        progress["snapshot_step"] = step
    return progress | {"committed": committed}


def _snapshot(status: Status) -> dict[str, Any]:
    heartbeats = [node.heartbeat for node in status.nodes.values() if node.up and node.heartbeat]
    step = max((heartbeat.copied for heartbeat in heartbeats), default=NO_STEP)
    sizes = {
        heartbeat.node: heartbeat.copied_bytes
        for heartbeat in heartbeats
        if heartbeat.copied == step != NO_STEP
    }
    return {"step": step, "nodes": sorted(sizes), "bytes": max(sizes.values(), default=0)}


def _plan(plan: ShardsPlanned) -> dict[str, Any]:
    ranges = {slots.worker: [slots.first, slots.end] for slots in plan.ranges}
    return _fields(plan, "generation", "version", "slots", "reason") | {"ranges": ranges}


# --- Resumes ---


def _check(check: ResumeChecked | None) -> dict[str, Any] | None:
    return (
        _fields(check, "verdict", "step", "generation", "detail", "compared_steps")
        if check
        else None
    )


def decisive_test(status: Status) -> ResumeChecked | None:
    """Return the latest resume test that was not verified, or else the latest test."""
    return max(
        status.restart.resumes.tests,
        key=lambda test: (test.verdict != "verified", test.step),
        default=None,
    )


def summarize_checks(
    status: Status, *, ended: bool, detail: bool = True, verified: bool = True
) -> list[str]:
    """Describe the run's least exact resume and the result of `--test-resume`.

    Args:
        ended: Whether the run has ended, so that a test without a verdict will not get one.
        detail: Whether to include what differs.
        verified: Whether to list the tests that have passed.
    """
    resumes = status.restart.resumes
    tests = resumes.tests
    lines = [
        describe_check(check, detail=detail)
        for check in dict.fromkeys((resumes.mismatch or resumes.inconclusive, *tests))
        if check and (verified or check.verdict != "verified")
    ]
    if tests and resumes.mismatch is None:
        # A test cannot detect unsaved state before it changes.
        verb = "was" if any(test.tests_later_epoch for test in tests) else "was not"
        lines.append(
            f"resume {verb} tested beyond the first epoch; state that first changes after step "
            f"{max(test.step for test in tests)} was not tested"
        )
        if resumes.unverified:  # A passed test must not appear to cover this resume.
            lines.append(describe_check(resumes.unverified, detail=False))
    spec = status.spec
    if ended and not tests and spec and (spec.test_resume or spec.test_resume_at):
        lines.append(_NOT_TESTED)
    return lines


# --- Workers, servers and nodes ---


def _silence(sender: NodeStatus | WorkerStatus | ServerStatus, now: float | None) -> float | None:
    if now is None or sender.last_heartbeat is None:
        return None
    return max(now - sender.last_heartbeat, 0.0)


def _is_overdue(sender: NodeStatus | WorkerStatus | ServerStatus, now: float | None) -> bool:
    silence = _silence(sender, now)
    return now is not None and (silence is None or silence > UNRESPONSIVE_SECONDS)


def _world(status: Status) -> dict[str, Any]:
    current = None if status.ringless else status.world
    world = current or WorldChanged(0, status.run, "paused")
    return {
        **_fields(world, "generation", "reason", "planned", "awaiting", "retry_at", "restarts"),
        "status": current.status if current else "",
        "size": len(world.members),
        "spares": count_spares(world.members, status.slots),
        "members": [member.worker for member in world.members],
        "size_limit": status.restart.size_limit_reason,
    }


def _workers(status: Status, now: float | None) -> Iterator[dict[str, Any]]:
    # A node that loses power publishes no event, and its departure is not recorded for a minute.
    overdue = {name: _is_overdue(node, now) for name, node in status.nodes.items() if node.up}
    if all(overdue.values()):
        overdue = {}
    for name in sorted(status.workers, key=lambda name: (status.ranks.get(name, math.inf), name)):
        worker = status.workers[name]
        fields = _fields(worker, "worker", "incarnation", "node", "pid", "state", "note")
        fields.update(stuck=worker.stuck_reason, log=worker.exit.log if worker.exit else "")
        is_joining = worker.state in ("starting", "ready", "syncing")
        if is_joining and overdue.get(worker.node) and _is_overdue(worker, now):
            fields.update(state="unresponsive", note=f"no heartbeat from {worker.node}")
        elif worker.state == "starting" and name in status.leases.nodes:
            fields["state"] = "leasing"
        if status.mode == "restart" and name in status.ranks and not status.ringless:
            fields["rank"] = status.ranks[name]
        if heartbeat := worker.heartbeat:
            fields |= _fields(heartbeat, "phase", "rss")
            fields.update(in_phase=finite_or_none(heartbeat.in_phase), silent=_silence(worker, now))
            for key in ("step", "slots", "rate", "step_seconds", "compute_seconds", "loss"):
                fields[key] = (
                    finite_or_none(getattr(heartbeat, key)) if status.mode == "ring" else None
                )
        yield fields


def _servers(status: Status, now: float | None) -> Iterator[dict[str, Any]]:
    in_use = status.ring.reduction.servers if status.ring.reduction else ()
    for name, server in sorted(status.ring.servers.items()):
        heartbeat = server.heartbeat or ServerHeartbeat(name, server.address)
        state = "draining" if server.is_draining or heartbeat.draining else "up"
        if server.heartbeat is None or _is_overdue(server, now):
            if state == "draining":
                continue  # The server has exited as planned.
            state = "silent"
        yield {
            **_fields(server, "server", "address", "pid"),
            "state": state,
            "share": 1 / len(in_use) if name in in_use else 0.0,
            **_fields(heartbeat, "chunks", "received_bytes", "failed_rounds", "rejected"),
        }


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


def _deferred_growth(status: Status) -> dict[str, Any] | None:
    deferred = status.restart.deferred_growth
    world = status.world
    if not deferred or not world or status.finished or deferred.generation != world.generation:
        return None
    waiting = [name for name in deferred.nodes if name in status.nodes and status.nodes[name].up]
    return {"nodes": waiting, **_fields(deferred, "reason", "until")} if waiting else None


def _node(node: NodeStatus) -> dict[str, Any]:
    return {
        **_fields(node, "node", "host", "up", "restarts"),
        "load": finite_or_none(node.heartbeat.load) if node.heartbeat else None,
        "standbys": node.heartbeat.standbys if node.heartbeat else None,
        "flaps": max(node.join_count - 1, 0),
    }


def describe_nodes(
    status: Status, now: float | None = None, wall: float | None = None, *, live: bool = True
) -> list[dict[str, Any]]:
    """Return the entries of `reknit status --nodes`.

    Args:
        wall: The time on the broker's clock, without which no quarantine is in effect.
        live: Whether any process of the job is running. If not, silent nodes are `gone`.
    """
    entries = []
    member_nodes = [] if status.finished else [worker.node for worker in status.members]
    for name, node in sorted(status.nodes.items()):
        gone_at = 0.0
        if not node.up:
            state, reason = "gone", node.leave_reason
            gone_at = node.left_at
        elif not _is_overdue(node, now):
            state, reason = _condition_while_up(status, node, wall)
        elif live:
            state = "unresponsive"
            reason = "no heartbeat from its agent, which may be killed, stopped or unreachable"
        else:
            state, reason = "gone", "the job is not running, and the node did not report leaving"
            if status.finished:
                reason = "the run has finished"
            gone_at = node.last_event_at
        workers = [] if state == "gone" else status.live_workers(name)
        quarantine_ends = [quarantine.until for quarantine in node.quarantines.values()]
        details = {
            "labels": dict(node.labels),
            "state": state,
            "reason": reason,
            "workers": sum(worker.state != "refused" for worker in workers),
            "members": member_nodes.count(name),
            "quarantined_until": max(quarantine_ends, default=0.0),
            "seen": node.last_event_at,
            "silent": _silence(node, now),
            "gone_at": gone_at,
        }
        entries.append(_node(node) | details)
    return entries


def _condition_while_up(status: Status, node: NodeStatus, wall: float | None) -> tuple[str, str]:
    if node.unhealthy is not None:
        return "quarantined", node.unhealthy.description
    if (judgment := status.restart.judgments.get(node.node)) and judgment.is_bad:
        if judgment.state == "left":
            return "quarantined", judgment.evidence
        return "up", f"still needed despite this evidence: {judgment.evidence}"
    if node.quarantines and wall is not None:
        longest = max(node.quarantines.values(), key=lambda quarantine: quarantine.until)
        if longest.until > wall:
            return "quarantined", longest.reason
    deferred = _deferred_growth(status)
    if deferred and node.node in deferred["nodes"]:
        return "up", f"waiting, because {deferred['reason']}"
    return "up", ""
