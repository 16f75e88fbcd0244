"""Rules about failed and lost workers, and about a job that does not recover from them."""

from __future__ import annotations

from reknit.config.hosts import HostIndex
from reknit.job.run import sizes
from reknit.job.status.alerts import AlertType
from reknit.job.status.deaths import CAUSE_SECONDS
from reknit.job.status.model import Status
from reknit.job.status.text import (
    ADD_WORKERS_HINT,
    describe_host_loss,
    describe_worker_exit,
    failure_line,
)
from reknit.services.monitor.alerting import Finding
from reknit.services.monitor.state import MAX_HEARTBEAT_AGE, View

from . import Findings, rule

RECOVERED_AFTER = 10.0  # Restarted ranks must run this long before `worker-failed` is cleared.
BUDGET_WARNING_FRACTION = 0.8
# The wait for the removal of a dead worker, whose reason explains more than the exit does.
REMOVAL_SECONDS = 2.0
# A ring's recovery has stalled after this time or this many steps, whichever is longer.
RECOVERY_SECONDS = 10.0
RECOVERY_STEPS = 3
SYNC_SECONDS = 120.0


@rule(AlertType.WORKER_FAILED, outlasts_run=True)
def failed_workers(view: View) -> Findings:
    """Find the latest root cause in restart mode, or the exceptions of unreplaced ring workers."""
    status = view.status
    if status.mode == "ring":
        yield from _failed_ring_workers(status)
        return
    failure, world = status.restart.failure, status.world
    if not failure or not world or (status.finished and status.finished.outcome != "failed"):
        return
    if status.restart.recovery_generation is not None:
        has_just_restarted = (
            world.generation == status.restart.recovery_generation
            and failure.worker in world.removed
            and view.now - status.running_since < RECOVERED_AFTER
        )
        # To a restarted monitor, the replayed restart of the ranks also appears to be recent.
        if not has_just_restarted or failure is view.cleared_failure:
            return
    subject = view.subject_of(failure)
    yield Finding(AlertType.WORKER_FAILED, subject, failure.error, details=failure.traceback)


def _failed_ring_workers(status: Status) -> Findings:
    in_setup = status.failures.in_setup
    if not status.finished or status.finished.outcome == "failed":
        for name, setup in in_setup.items():
            yield Finding(AlertType.WORKER_FAILED, name, str(setup), setup.hint)
    for name, failure in status.failures.failed.items():
        if name in in_setup:
            continue
        step = f" in step {failure.step}" if failure.step >= 0 else ""
        slot = f", slot {failure.slot}" if failure.slot >= 0 else ""
        hint = "see `reknit events --area worker`"
        if (exited := status.failures.exited.get(name)) and exited.log:
            hint = f"the full traceback is in {exited.log}"
        reason = f"{name} failed{step}{slot}: {failure_line(failure)}"
        yield Finding(AlertType.WORKER_FAILED, name, reason, hint)


@rule(AlertType.OUT_OF_MEMORY, outlasts_run=True)
def _out_of_memory(view: View) -> Findings:
    for name, event in view.status.failures.exited.items():
        if event.out_of_memory:
            yield Finding(
                AlertType.OUT_OF_MEMORY,
                name,
                f"{name} on {event.node} ran out of memory and was killed after step "
                f"{event.last_step}",
                "run fewer workers per node, or use a smaller micro-batch",
            )


@rule(AlertType.RESTART_BUDGET_LOW)
def _restart_budget(view: View) -> Findings:
    spec, world = view.status.spec, view.status.world
    if not spec or not world:
        return
    # Without --max-restarts, each new step resets the count. A job of `reknit.lease` has no steps.
    if spec.stop_on_repeat and (spec.mode == "restart" or view.status.terms):
        return
    if world.restarts and world.restarts >= BUDGET_WARNING_FRACTION * spec.max_restarts:
        yield Finding(
            AlertType.RESTART_BUDGET_LOW,
            view.job,
            f"{world.restarts} of {spec.max_restarts} restarts have been used; the job fails if it "
            "exceeds this limit",
            "find out why workers fail with `reknit events`",
        )


@rule(AlertType.JOB_FAILED, outlasts_run=True)
def _failed_job(view: View) -> Findings:
    end = view.status.finished
    if end and end.outcome == "failed":
        root = f" (root cause: {end.root_worker})" if end.root_worker else ""
        hint = "fix the error and run the job again"
        yield Finding(AlertType.JOB_FAILED, view.job, end.reason + root, hint)


@rule(AlertType.WORKER_LOST, AlertType.WORKER_PARTITIONED, AlertType.NODE_LOST)
def _lost_workers(view: View) -> Findings:
    status = view.status
    hint = "see how the worker exited with `reknit events --area worker`"
    # A dead worker remains a member while the membership service is down.
    for name, event in status.failures.exited.items():
        if status.is_running and status.find_member(name, event.incarnation):
            reason = f"{name} on {event.node} has died: {describe_worker_exit(event)}"
            yield Finding(AlertType.WORKER_LOST, name, reason, hint, hold=REMOVAL_SECONDS)

    missing = dict(status.missing_nodes)
    if host := view.unreported_host:
        missing.setdefault(host, describe_host_loss(host))
    lost_nodes = [node for node in missing if _is_lost(view, node)]
    for node in lost_nodes:
        if _is_expected(status, node):
            remedy = f"start `reknit run` on {node} or on another machine"
            yield Finding(AlertType.NODE_LOST, node, missing[node], remedy)
    if status.is_abridged:  # The replay may have omitted the attempt that lost a node.
        for alert in status.alerts.values():
            if alert.alert == "node-lost":
                yield Finding(AlertType.NODE_LOST, alert.subject, alert.reason)

    for name, reason in status.lost.items():
        worker = status.workers.get(name)
        if worker and worker.node in lost_nodes:
            continue
        if worker and name in status.partitioned:
            yield Finding(
                AlertType.WORKER_PARTITIONED,
                name,
                f"{name} on {worker.node} is running but partitioned: {reason}",
                "check the network between its host and the other hosts; the worker rejoins "
                "automatically",
            )
        else:
            hold = CAUSE_SECONDS if name in status.deaths.awaited else 0.0
            yield Finding(AlertType.WORKER_LOST, name, reason, hint, hold)


def _is_lost(view: View, name: str) -> bool:
    """Return whether a missing node has failed itself, and not only its workers."""
    status, node = view.status, view.status.nodes.get(name)
    # The alert outlasts the node's return, until its workers train again.
    if status.mode == "restart" or ("node-lost", name) in status.alerts:
        return True
    if name == view.unreported_host:
        return True
    if node is None:
        return False
    if not node.up or node.last_heartbeat is None:  # A new agent has no heartbeat yet.
        return not node.up
    # Only the time in which other heartbeats have arrived counts, because the broker may be down.
    silent_since = max(node.last_heartbeat, view.outage_ended_at)
    return view.last_heartbeat - silent_since > MAX_HEARTBEAT_AGE


def _is_expected(status: Status, name: str) -> bool:
    node = status.nodes.get(name)
    if not node or not status.hosts:
        return True
    return HostIndex(status.hosts).find(name, node.host, node.labels) is not None


def _is_recovering(status: Status) -> bool:
    """Return whether a ring has not committed a step since its latest membership change."""
    if not status.world or not status.is_running or status.ring.progressed_at is None:
        return False
    return len(status.worlds) > 1 and status.ring.commit_generation < status.world.generation


@rule(AlertType.SYNC_STALLED, AlertType.RECOVERY_STALLED)
def _stalled_recovery(view: View) -> Findings:
    """Find a ring that pauses for too long. A state transfer has its own limit."""
    world = view.status.world
    syncing = [worker for worker in view.status.members if worker.state == "syncing"]
    for worker in syncing:
        yield Finding(
            AlertType.SYNC_STALLED,
            worker.worker,
            f"{worker.worker} on {worker.node} has not caught up within {SYNC_SECONDS:.0f} s",
            "check the worker's log and its network; the ring waits until it has the state",
            hold=SYNC_SECONDS,
        )
    if world and not syncing and _is_recovering(view.status):
        step_times = [heartbeat.step_seconds for heartbeat in view.status.member_heartbeats]
        hold = max(RECOVERY_SECONDS, RECOVERY_STEPS * max(step_times, default=0.0))
        yield Finding(
            AlertType.RECOVERY_STALLED,
            view.job,
            f"no step was committed in generation {world.generation} for {hold:.0f} s "
            f"({world.reason})",
            "check the phase of each worker with `reknit status`",
            hold,
        )


@rule(AlertType.INSUFFICIENT_WORKERS, AlertType.INSUFFICIENT_WORKERS_AFTER_FAILURE)
def _paused_job(view: View) -> Findings:
    world = view.status.world
    if not world or world.status != "paused" or view.status.interrupted:
        return
    if world.mode == "restart" and not world.awaiting:
        return  # The ranks are being stopped for a restart.
    alert, hold, hint = AlertType.INSUFFICIENT_WORKERS, 60.0, ADD_WORKERS_HINT
    lost = view.status.lost.keys()
    have_all_left = world.removed and not world.members and lost.isdisjoint(world.removed)
    if lost and not have_all_left:
        # The hold avoids a false alarm if the remaining nodes are now leaving gracefully.
        alert, hold = AlertType.INSUFFICIENT_WORKERS_AFTER_FAILURE, 5.0
    elif _waits_only_for_setup(view):  # A first import or download can take many minutes.
        hold, hint = 1800.0, "enough nodes have joined; check their setup with `reknit logs`"
    cause = f"waiting for {world.awaiting}" if world.awaiting else world.reason
    yield Finding(alert, view.job, f"paused: {cause}", hint, hold)


def _waits_only_for_setup(view: View) -> bool:
    """Return whether the job has enough nodes as soon as their first workers are ready."""
    status = view.status
    states: dict[str, set[str]] = {node.node: set() for node in status.nodes_up}
    for worker in status.workers.values():
        states.get(worker.node, set()).add(worker.state)
    healthy = [
        states[node.node]
        for node in status.nodes_up
        if not (
            node.restarts or node.unhealthy or node.quarantine or "refused" in states[node.node]
        )
    ]
    is_starting = any(not each or "starting" in each for each in healthy)
    return bool(is_starting and status.spec and len(healthy) >= status.spec.min_nodes)


@rule(AlertType.RESIZE_FAILED)
def _failed_sizes(view: View) -> Findings:
    status, reported = view.status, view.status.restart.reported
    is_training = reported.step_seconds is not None or reported.collective_rate
    for failed in sizes.in_effect(status.restart.size_limits, view.broker_time).failed:
        subject = f"size-{failed.size}"
        # Training at the size clears the alert. It stays cleared while the ranks run, even if a
        # restarted monitor has no heartbeats yet.
        key = ("resize-failed", subject)
        was_cleared = status.is_running and key in status.alert_numbers and key not in status.alerts
        if failed.size != len(status.ranks) or not (is_training or was_cleared):
            hint = "the job avoids this size for now; after fixing the cause, run `reknit restart`"
            yield Finding(AlertType.RESIZE_FAILED, subject, sizes.describe_failed(failed), hint)
