"""Rules about lost and joining workers, stalled recoveries and quarantined nodes.

A rule yields a `Finding` whenever its condition is true. The finding becomes an alert after it has
lasted for `hold` seconds, and the alert is cleared after `release` seconds without the finding.
"""

from __future__ import annotations

from collections.abc import Iterable

from reknit.job.run import sizes
from reknit.job.status.alerts import AlertType
from reknit.job.status.text import ADD_WORKERS_HINT, describe_worker_exit
from reknit.services.monitor.alerting import Finding
from reknit.services.monitor.state import View

from . import remediation
from .rule import Rule

RECOVERY_SECONDS = 10.0
# Recovery counts as stalled after this many typical step times or `RECOVERY_SECONDS`, whichever is
# longer.
RECOVERY_STEPS = 3.0

# Seconds for which a job may be paused without an alert, if a worker was lost.
WAIT_AFTER_FAILURE_SECONDS = 5.0
# Seconds for which a job may wait for nodes without an alert, if no worker was lost.
WAIT_SECONDS = 60.0
# Seconds to wait for the removal of a dead worker, whose reason explains more than the exit does.
REMOVAL_SECONDS = 2.0
# Seconds that a joining worker may take to receive the state.
SYNC_SECONDS = 120.0

# The shortest quarantine, in seconds, for which a node is reported as flapping. The membership
# service's `quarantine.backoff_seconds` reaches it at the sixth rejoin in quick succession.
MIN_FLAPPING_BACKOFF = 20.0
# Seconds for which that alert remains after a quarantine, because the node may flap again.
FLAPPING_RELEASE = 60.0

_EXIT_HINT = "see how the worker exited with `reknit events --area worker`"


def _check_lost_workers(view: View, _now: float) -> Iterable[Finding]:
    """Report workers that were removed from the job unexpectedly and have not been replaced yet.

    If the worker's node is also gone, no agent will replace the worker, so the alert is cleared
    when training resumes.
    """
    yield from _dead_members(view)
    resumed = view.status.has_running_world and not _is_recovering(view)
    for name, reason in view.status.lost.items():
        worker = view.status.workers.get(name)
        node = view.status.nodes.get(worker.node) if worker is not None else None
        is_node_down = node is not None and not node.up
        has_resumed_without_node = resumed and is_node_down
        if name in view.status.partitioned:
            where = f"{name} on {worker.node}" if worker is not None else name
            hint = (
                "check the network between its host and the other hosts; the worker rejoins "
                "automatically"
            )
            yield Finding(
                AlertType.WORKER_PARTITIONED,
                name,
                f"{where} is running but partitioned: {reason}",
                hint,
            )
        elif not has_resumed_without_node:
            yield Finding(AlertType.WORKER_LOST, name, reason, _EXIT_HINT)


def _dead_members(view: View) -> Iterable[Finding]:
    """Report the dead workers that the membership service has not removed, as when it is down."""
    if not view.status.is_running:
        return
    for name, event in view.failures.exited.items():
        member = view.status.find_member(name)
        if member is not None and member.incarnation == event.incarnation:
            reason = f"{name} on {event.node} has died: {describe_worker_exit(event)}"
            yield Finding(AlertType.WORKER_LOST, name, reason, _EXIT_HINT, hold=REMOVAL_SECONDS)


def _sync_stalled(view: View, _now: float) -> Iterable[Finding]:
    """Report joining workers that do not catch up in time."""
    for name, worker in view.status.workers.items():
        if worker.state == "syncing":
            reason = f"{name} on {worker.node} has not caught up within {SYNC_SECONDS:.0f} s"
            hint = "check the worker's log and its network; the ring waits until it has the state"
            yield Finding(AlertType.SYNC_STALLED, name, reason, hint, hold=SYNC_SECONDS)


def _recovery_stalled(view: View, _now: float) -> Iterable[Finding]:
    """Report that no step has been committed for a long time after a membership change."""
    # The ring pauses for a state transfer, to which `SYNC_SECONDS` applies.
    is_syncing = any(worker.state == "syncing" for worker in view.status.members)
    if _is_recovering(view) and not is_syncing:
        world = view.status.world
        assert world is not None
        heartbeats = [worker.heartbeat for worker in view.status.members if worker.heartbeat]
        usual = max((heartbeat.step_seconds for heartbeat in heartbeats), default=0.0)
        hold = max(RECOVERY_SECONDS, RECOVERY_STEPS * usual)
        reason = (
            f"no step was committed in generation {world.generation} for {hold:.0f} s "
            f"({world.reason})"
        )
        yield Finding(
            AlertType.RECOVERY_STALLED,
            view.job,
            reason,
            "check the phase of each worker with `reknit status`",
            hold,
        )


def _check_paused(view: View, _now: float) -> Iterable[Finding]:
    """Report that the job is paused because it has too few workers.

    The alert is raised quickly if workers were lost, and only after a minute if nodes were drained
    or have not joined yet. It is not raised if all nodes have left.
    """
    world = view.status.world
    status = view.status
    if world is None or world.status != "paused":
        return
    if status.finished is not None or status.interrupted:
        return
    if world.mode == "restart" and not world.awaiting:
        return  # The ranks are being stopped for a restart.

    alert = AlertType.INSUFFICIENT_WORKERS
    hold = WAIT_SECONDS
    if status.lost:
        alert = AlertType.INSUFFICIENT_WORKERS_AFTER_FAILURE
        # The delay avoids a false alarm if a node was lost earlier and the remaining nodes are now
        # leaving gracefully.
        hold = WAIT_AFTER_FAILURE_SECONDS
    cause = f"waiting for {world.awaiting}" if world.awaiting else world.reason
    yield Finding(alert, view.job, f"paused: {cause}", ADD_WORKERS_HINT, hold=hold)


def _check_failed_sizes(view: View, now: float) -> Iterable[Finding]:
    """Report the world sizes at which the ranks have failed before their first step."""
    status = view.status
    is_training = status.reported.step_seconds is not None or bool(status.reported.collective_rate)
    working_size = None
    if status.world is not None and is_training:
        working_size = len(status.world.members)
    for failed in sizes.in_effect(status.size_limits, view.broker_time(now)).failed:
        if failed.size != working_size:
            hint = "the job avoids this size for now; after fixing the cause, run `reknit restart`"
            yield Finding(
                AlertType.RESIZE_FAILED, f"size-{failed.size}", sizes.describe_failed(failed), hint
            )


def _check_quarantined(view: View, now: float) -> Iterable[Finding]:
    """Report the nodes that are quarantined because of flapping or repeated failures."""
    for name, node in view.status.nodes.items():
        active = [
            quarantine
            for quarantine in node.quarantines.values()
            if quarantine.until > view.broker_time(now)
        ]
        if node.up and active:
            longest = max(active, key=lambda quarantine: quarantine.until)
            hint = (
                "check the machine and its worker logs; `reknit status --nodes` shows when the "
                "quarantine ends"
            )
            yield Finding(AlertType.NODE_QUARANTINED, name, f"{name}: {longest.reason}", hint)


def _check_unhealthy(view: View, _now: float) -> Iterable[Finding]:
    """Report nodes that have failed their health check, with the output of the command."""
    for name, node in view.status.nodes.items():
        check = node.unhealthy
        if node.up and check is not None:
            text = f"{name} is quarantined, because its health check {check.error}"
            hint = (
                "repair or replace the machine; it is admitted again as soon as it passes the check"
            )
            yield Finding(AlertType.NODE_UNHEALTHY, name, text, hint, details=check.output)


def _is_recovering(view: View) -> bool:
    """Return whether a running job has not committed a step since its latest membership change."""
    status = view.status
    world = status.world
    if world is None or not status.is_running or status.progressed_at is None:
        return False
    return len(status.worlds) > 1 and status.commit_generation < world.generation


def _check_flapping(view: View, now: float) -> Iterable[Finding]:
    """Report nodes that keep leaving and rejoining the job, even after being quarantined for it."""
    for name, node in view.status.nodes.items():
        quarantine = node.quarantines.get("flapping")
        if quarantine is None or not node.up:
            continue
        if quarantine.seconds < MIN_FLAPPING_BACKOFF or quarantine.until <= view.broker_time(now):
            continue
        reason = f"{name} is flapping: it has joined {quarantine.count} times"
        action = remediation.drain(
            view, name, f"check the machine of {name}, or remove it from the job"
        )
        yield Finding(AlertType.NODE_FLAPPING, name, reason, **action, release=FLAPPING_RELEASE)


RULES = (
    Rule((AlertType.WORKER_LOST, AlertType.WORKER_PARTITIONED), _check_lost_workers),
    Rule((AlertType.SYNC_STALLED,), _sync_stalled, clears_at_end=True),
    Rule((AlertType.RECOVERY_STALLED,), _recovery_stalled),
    Rule(
        (AlertType.INSUFFICIENT_WORKERS, AlertType.INSUFFICIENT_WORKERS_AFTER_FAILURE),
        _check_paused,
    ),
    Rule((AlertType.RESIZE_FAILED,), _check_failed_sizes, clears_at_end=True),
    Rule((AlertType.NODE_QUARANTINED,), _check_quarantined, clears_at_end=True),
    Rule((AlertType.NODE_UNHEALTHY,), _check_unhealthy, clears_at_end=True),
    Rule((AlertType.NODE_FLAPPING,), _check_flapping, clears_at_end=True),
)
