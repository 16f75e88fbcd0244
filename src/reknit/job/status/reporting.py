"""Builds the report of a job's status from the model.

`now` is the monotonic time, or None if the status was built from the event log alone.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import TypeVar

from msgspec import Struct, to_builtins
from msgspec.structs import replace

from reknit._utils.formatting import format_time_of_day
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
from .liveness import Liveness, displayed_state
from .model import Status, sort_by_severity
from .report import (
    NO_STEP,
    AlertReport,
    ChangeReport,
    CheckpointReport,
    CheckReport,
    DeferredGrowthReport,
    DetailedNodeReport,
    FailureReport,
    FaultsReport,
    HostReport,
    MeasuredWorkerReport,
    NodeReport,
    PlanReport,
    ProgressReport,
    ReductionReport,
    ResumeReport,
    ServerReport,
    SnapshotReport,
    StatusReport,
    WorkerReport,
    WorldReport,
)
from .ring import RingStatus, ServerStatus, finite_or_none
from .text import count_spares, describe_check

_Report = TypeVar("_Report", bound=Struct)

_NOT_TESTED = (
    "resume not tested: a test needs a script in restart mode that runs enough steps in a loop "
    "of reknit.State (--test-resume-at selects the step)"
)


def status_report(status: Status, liveness: Liveness, now: float) -> StatusReport:
    """Return the report of a job, which is `interrupted` or `unknown` without live nodes."""
    summary = report(status, now if liveness.state == "running" else None)
    if replacement := displayed_state(status, liveness):
        summary.state, summary.reason = replacement
    if summary.state == "interrupted":  # A killed launcher cannot log the exit of its workers.
        mark_interrupted(summary)
    return summary


def mark_interrupted(summary: StatusReport) -> None:
    """Show the workers of a job without nodes as lost."""
    summary.workers = [
        worker if worker.state in GONE else replace(worker, state="lost", note=summary.reason)
        for worker in summary.workers
    ]


def without_heartbeats(summary: StatusReport) -> StatusReport:
    """Return a copy without the speeds and the snapshots, which only live nodes have."""
    speeds = ("rate", "step_seconds", "seconds_left", "collective_rate", "snapshot_step")
    return replace(
        summary,
        progress=replace(summary.progress, **dict.fromkeys(speeds)),
        checkpoint=replace(summary.checkpoint, memory=SnapshotReport(NO_STEP, [], 0)),
    )


def report(status: Status, now: float | None = None) -> StatusReport:
    """Return the report of a job according to its events and heartbeats."""
    spec, finished, saving = status.spec, status.finished, status.saving
    ring, restart = status.ring, status.restart
    resumes, faults = restart.resumes, restart.numerical_faults
    return _fill(
        StatusReport,
        status,
        script=spec.script if spec else "",
        has_lost_events=bool(spec and spec.continuation),
        **{name: getattr(finished, name, "") for name in ("outcome", "root_worker", "state_hash")},
        reason=_reason(status),
        failure=_failure(restart.failure) if restart.failure else None,
        resume=ResumeReport(
            _check(resumes.mismatch),
            _check(resumes.decisive_test),
            summarize_checks(status, ended=finished is not None),
        ),
        numerical_faults=FaultsReport(faults.rollbacks, faults.summarize()),
        progress=progress_report(status, now),
        world=_world(status),
        workers=list(_workers(status, now)),
        deferred_growth=_deferred_growth(status),
        lost=dict(status.lost),
        inexact=dict(ring.inexact),
        nodes=[_node(node) for node in status.nodes.values()],
        services={} if finished else dict(status.services),
        hosts=_hosts(status),
        gradient_dtype=spec.gradient_dtype if spec else "fp32",
        reduction=ReductionReport(
            ring.reduction.reason if ring.reduction else "",
            [] if finished else list(_servers(ring, now)),
        ),
        plan=to_builtins(_plan(ring.plan)) if ring.plan else {},
        leases=progress_of(status.leases),
        checkpoint=_fill(
            CheckpointReport,
            saving,
            id=saving.checkpoint,
            step=NO_STEP if saving.step is None else saving.step,
            failed=saving.failure_reason,
            warning=saving.non_finite_warning,
            memory=_snapshot(status),
        ),
        alerts=[
            _fill(AlertReport, alert, since=status.raised_at.get((alert.alert, alert.subject), 0.0))
            for alert in sort_by_severity(status.alerts)
        ],
        worlds=[
            _fill(ChangeReport, change, time=change.wall, recovered_seconds=change.recovery_seconds)
            for change in status.worlds
        ],
    )


def _fill(kind: type[_Report], source: object, /, **given: object) -> _Report:
    """Create a struct. Each field that is not given is the attribute of that name in `source`."""
    copied = {name: getattr(source, name) for name in kind.__struct_fields__ if name not in given}
    return kind(**copied, **given)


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


def _failure(failure: WorkerFailed) -> FailureReport:
    if failure.unattributed:
        return _fill(FailureReport, failure, worker=None, rank=None)
    return _fill(FailureReport, failure)


# --- Progress ---


def metrics_of(metrics: Mapping[str, LoggedValue]) -> dict[str, float | None]:
    """Return the latest value of each metric, sorted by name.

    A value that is NaN or infinite is None.
    """
    return {name: finite_or_none(logged.value) for name, logged in sorted(metrics.items())}


def progress_report(status: Status, now: float | None) -> ProgressReport:
    """Return the steps, the loss and the speed of a job."""
    of_mode = _ring_progress if status.mode == "ring" else _restart_progress
    progress = of_mode(status, now)
    if status.steps and progress.committed is not None and progress.step_seconds:
        progress.seconds_left = max(status.steps - progress.committed, 0) * progress.step_seconds
    return progress


def _restart_progress(status: Status, now: float | None) -> ProgressReport:
    reported = status.restart.reported
    progress = ProgressReport(
        committed=reported.step, steps=status.steps or None, metrics=metrics_of(reported.metrics)
    )
    if loss := reported.metrics.get("loss"):
        progress.loss = finite_or_none(loss.value)
        progress.loss_finite = math.isfinite(loss.value)
    if now is not None and status.finished is None and not status.interrupted:
        progress.step_seconds = reported.step_seconds
        progress.snapshot_step = reported.snapshot_step
        progress.collective_rate = reported.collective_rate
    return progress


def _ring_progress(status: Status, now: float | None) -> ProgressReport:
    ring = status.ring
    committed = status.reached_step or 0
    progress = ProgressReport(
        loss=finite_or_none(ring.losses.latest),
        loss_finite=ring.losses.non_finite_since is None,
        computed_again=None if status.is_abridged else ring.computed_again,
        metrics=metrics_of(ring.metrics),
    )
    # Steps are logged in batches, so the heartbeats are usually more recent.
    heartbeats = status.member_heartbeats
    if heartbeats and now is not None:
        leader = max(heartbeats, key=lambda heartbeat: (heartbeat.generation, heartbeat.committed))
        committed = max(committed, leader.committed)
        progress.samples = leader.samples
        if leader.loss is not None:
            progress.loss = finite_or_none(leader.loss)
        progress.step_seconds = finite_or_none(leader.step_seconds) or None
        if status.is_training:
            progress.rate = finite_or_none(max(heartbeat.rate for heartbeat in heartbeats)) or None
    progress.committed = committed
    if status.terms and status.steps:
        progress.steps, progress.epochs = status.steps, status.terms.epochs
    if status.steps_per_epoch:
        progress.epoch = committed // status.steps_per_epoch
    if (step := _snapshot(status).step) != NO_STEP:
        progress.snapshot_step = step
    return progress


def _snapshot(status: Status) -> SnapshotReport:
    heartbeats = status.node_heartbeats
    step = max((heartbeat.copied for heartbeat in heartbeats.values()), default=NO_STEP)
    sizes = {
        node: heartbeat.copied_bytes
        for node, heartbeat in heartbeats.items()
        if heartbeat.copied == step != NO_STEP
    }
    return SnapshotReport(step, sorted(sizes), max(sizes.values(), default=0))


def _plan(plan: ShardsPlanned) -> PlanReport:
    ranges = {slots.worker: [slots.first, slots.end] for slots in plan.ranges}
    return _fill(PlanReport, plan, ranges=ranges)


# --- Resumes ---


def _check(check: ResumeChecked | None) -> CheckReport | None:
    return _fill(CheckReport, check) if check else None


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


def _world(status: Status) -> WorldReport:
    current = None if status.ringless else status.world
    world = current or WorldChanged(0, status.run, "paused")
    return _fill(
        WorldReport,
        world,
        status=current.status if current else "",
        size=len(world.members),
        spares=count_spares(world.members, status.slots),
        members=[member.worker for member in world.members],
        size_limit=status.restart.size_limit_reason,
    )


def _workers(status: Status, now: float | None) -> Iterator[WorkerReport]:
    # A node that loses power publishes no event, and its departure is not recorded for a minute.
    overdue = {node.node: _is_overdue(node, now) for node in status.nodes_up}
    if all(overdue.values()):
        overdue = {}
    is_ring = status.mode == "ring"
    for name in sorted(status.workers, key=lambda name: (status.ranks.get(name, math.inf), name)):
        worker = status.workers[name]
        entry = _fill(
            WorkerReport,
            worker,
            stuck=worker.stuck_reason,
            log=worker.exit.log if worker.exit else "",
            rank=None if is_ring or status.ringless else status.ranks.get(name),
        )
        is_joining = worker.state in ("starting", "ready", "syncing")
        if is_joining and overdue.get(worker.node) and _is_overdue(worker, now):
            entry.state, entry.note = "unresponsive", f"no heartbeat from {worker.node}"
        elif worker.state == "starting" and name in status.leases.nodes:
            entry.state = "leasing"
        if heartbeat := worker.heartbeat:
            entry = _fill(
                MeasuredWorkerReport,
                entry,
                phase=heartbeat.phase,
                rss=heartbeat.rss,
                in_phase=finite_or_none(heartbeat.in_phase),
                silent=_silence(worker, now),
                **{
                    key: finite_or_none(getattr(heartbeat, key)) if is_ring else None
                    for key in ("step", "slots", "rate", "step_seconds", "compute_seconds", "loss")
                },
            )
        yield entry


def _servers(ring: RingStatus, now: float | None) -> Iterator[ServerReport]:
    in_use = ring.reduction.servers if ring.reduction else ()
    for name, server in sorted(ring.servers.items()):
        heartbeat = server.heartbeat or ServerHeartbeat(name, server.address)
        state = "draining" if server.is_draining or heartbeat.draining else "up"
        if server.heartbeat is None or _is_overdue(server, now):
            if state == "draining":
                continue  # The server has exited as planned.
            state = "silent"
        share = 1 / len(in_use) if name in in_use else 0.0
        yield _fill(ServerReport, heartbeat, pid=server.pid, state=state, share=share)


def _hosts(status: Status) -> list[HostReport]:
    hosts = {host.host: HostReport(host.host, host.slots, []) for host in status.hosts}
    listed = HostIndex(status.hosts)
    for node in status.nodes_up:
        if host := listed.find(node.node, node.host, node.labels):
            hosts[host.host].nodes.append(node.node)
    return list(hosts.values())


def _deferred_growth(status: Status) -> DeferredGrowthReport | None:
    deferred = status.restart.deferred_growth
    world = status.world
    if not deferred or not world or status.finished or deferred.generation != world.generation:
        return None
    waiting = [name for name in deferred.nodes if name in status.nodes and status.nodes[name].up]
    return _fill(DeferredGrowthReport, deferred, nodes=waiting) if waiting else None


def _node(node: NodeStatus) -> NodeReport:
    return _fill(
        NodeReport,
        node,
        load=finite_or_none(node.heartbeat.load) if node.heartbeat else None,
        standbys=node.heartbeat.standbys if node.heartbeat else None,
        flaps=max(node.join_count - 1, 0),
    )


def describe_nodes(
    status: Status, now: float | None = None, wall: float | None = None, *, live: bool = True
) -> list[DetailedNodeReport]:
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
        entry = _fill(
            DetailedNodeReport,
            _node(node),
            labels=dict(node.labels),
            state=state,
            reason=reason,
            workers=sum(worker.state != "refused" for worker in workers),
            members=member_nodes.count(name),
            quarantined_until=node.quarantine.until if node.quarantine else 0.0,
            seen=node.last_event_at,
            silent=_silence(node, now),
            gone_at=gone_at,
        )
        entries.append(entry)
    return entries


def _condition_while_up(status: Status, node: NodeStatus, wall: float | None) -> tuple[str, str]:
    if node.unhealthy is not None:
        return "quarantined", node.unhealthy.description
    if (judgment := status.restart.judgments.get(node.node)) and judgment.is_bad:
        if judgment.state == "left":
            return "quarantined", judgment.evidence
        return "up", f"still needed despite this evidence: {judgment.evidence}"
    if node.quarantine and wall is not None and node.quarantine.until > wall:
        return "quarantined", node.quarantine.reason
    deferred = _deferred_growth(status)
    if deferred and node.node in deferred.nodes:
        return "up", f"waiting, because {deferred.reason}"
    return "up", ""
