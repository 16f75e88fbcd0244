"""Rules about lost and joining workers, recovery after membership changes, and quarantined nodes."""

from __future__ import annotations

from collections.abc import Iterable

from reknit.services.monitor.alerting import Finding
from reknit.services.monitor.state import View
from reknit.status.alerts import AlertType
from reknit.status.json_report import learning_in_words
from reknit.status.worker_counts import TO_GET_ONE

from . import remediation
from .rule import Rule

RECOVERY_SECONDS = 10.0
RECOVERY_STEPS = 3.0
"""A mended ring has committed a step after this many usual step times, and after MEND_SECONDS at the latest."""
LEAVING_SECONDS = 5.0
WAIT_SECONDS = 60.0  # seconds that a job may wait for nodes none of which was lost
SYNC_SECONDS = 120.0  # seconds that a newcomer may take to receive the state and catch up


def _lost(view: View, _now: float) -> Iterable[Finding]:
    """A worker was taken out of the world that was not to go, and is not back.

    One that went with its node is news until the others go on: nobody is there who would bring it back.
    """
    world = view.status.world
    go_on = world is not None and world.status == "running" and not _is_recovering(view)
    for worker, reason in view.status.lost.items():
        known = view.status.workers.get(worker)
        node = view.status.nodes.get(known.node) if known is not None else None
        if worker in view.status.apart:
            where = f"{worker} on {known.node}" if known is not None else worker
            hint = "check the network between its host and the other hosts; the worker rejoins automatically"
            yield Finding(AlertType.WORKER_PARTITIONED, worker, f"{where} is running but partitioned: {reason}", hint)
        elif not go_on or node is None or node.up:
            yield Finding(AlertType.WORKER_LOST, worker, reason, "reknit events --area worker shows how it ended")


def _syncing(view: View, _now: float) -> Iterable[Finding]:
    """A worker has come and is still receiving state, beside the ring or in it."""
    for name, worker in view.status.workers.items():
        if worker.state == "learning":
            yield Finding(AlertType.WORKER_SYNCING, name, f"{name} joined and is receiving state")


def _sync_stalled(view: View, _now: float) -> Iterable[Finding]:
    """A worker that learns does not catch up: until then it takes no part, and nobody waits for it."""
    for name, worker in view.status.workers.items():
        if worker.state == "learning":
            where = learning_in_words(worker, view.status.committed)
            reason = f"{name} on {worker.node} has not caught up within {SYNC_SECONDS:.0f} s: {where}"
            hint = "see its log; it must receive the state and apply results faster than the ring makes them"
            yield Finding(AlertType.SYNC_STALLED, name, reason, hint, hold=SYNC_SECONDS)


def _changed(view: View, _now: float) -> Iterable[Finding]:
    """The world changed and no step is committed in it yet; who came or was lost is an alert of its own."""
    if _is_recovering(view):
        world = view.status.world
        assert world is not None
        if not world.added and view.status.lost.keys().isdisjoint(world.removed):
            yield Finding(AlertType.JOB_RECOVERING, view.job, f"generation {world.generation}: {world.reason}")


def _recovery_stalled(view: View, _now: float) -> Iterable[Finding]:
    """The world changed and for long no step has been committed in it."""
    if _is_recovering(view):
        world = view.status.world
        assert world is not None
        usual = max((p.step_seconds for w in view.status.members if (p := w.pulse) is not None), default=0.0)
        hold = max(RECOVERY_SECONDS, RECOVERY_STEPS * usual)
        reason = f"no step was committed in generation {world.generation} for {hold:.0f} s ({world.reason})"
        yield Finding(AlertType.RECOVERY_STALLED, view.job, reason, "reknit status shows what each worker does", hold)


def _paused(view: View, _now: float) -> Iterable[Finding]:
    """Too few workers: the job waits and keeps its state. If all nodes were taken away nobody waits.

    Where nobody was lost, nodes were told to leave or have yet to come: that is news only if it lasts.
    """
    world, status = view.status.world, view.status
    if world is not None and world.status == "paused" and status.finished is None and not status.interrupted:
        if world.mode == "restart" and not world.awaiting:
            return  # The ranks are being stopped for a restart.
        reason = f"paused: waiting for {world.awaiting}" if world.awaiting else f"paused: {world.reason}"
        if status.lost:
            # a node that was lost long ago is no reason to alarm while the others leave as they were asked to
            yield Finding(
                AlertType.INSUFFICIENT_WORKERS_AFTER_FAILURE, view.job, reason, TO_GET_ONE, hold=LEAVING_SECONDS
            )
        else:
            yield Finding(AlertType.INSUFFICIENT_WORKERS, view.job, reason, TO_GET_ONE, hold=WAIT_SECONDS)


def _quarantined(view: View, now: float) -> Iterable[Finding]:
    """New workers of a node are kept out for a while: it comes and goes, or its workers fail again and again."""
    for name, node in view.status.nodes.items():
        kept = [told for told in node.held.values() if told.until > now + view.ahead]
        if node.up and kept:
            longest = max(kept, key=lambda told: told.until)
            hint = "reknit status --nodes shows until when; look at the machine and at the logs of its workers"
            yield Finding(AlertType.NODE_QUARANTINED, name, f"{name}: {longest.reason}", hint)


def _is_recovering(view: View) -> bool:
    """Return True from a change of a running world until the first step is committed in it."""
    status = view.status
    world = status.world
    if world is None or world.status != "running" or status.finished is not None or status.moved is None:
        return False
    return len(status.worlds) > 1 and status.committed_in < world.generation


# ------------------------------------------------------------------------------------------------------- Flapping nodes


FLAPPING_QUARANTINE = 20.0  # seconds for which membership keeps a node out that flaps for the sixth time within minutes
FLAPPING_RELEASE = 60.0


def _flapping(view: View, now: float) -> Iterable[Finding]:
    """Membership has kept a node out longer and longer, and it still comes and goes."""
    for name, node in view.status.nodes.items():
        told = node.held.get("flapping")
        if told is None or not node.up or told.seconds < FLAPPING_QUARANTINE or told.until <= now + view.ahead:
            continue
        reason = f"{name} comes and goes: it was there {told.count} times"
        cure = remediation.drain(view, name, f"look at the machine of {name}, or leave it out")
        yield Finding(AlertType.NODE_FLAPPING, name, reason, **cure, release=FLAPPING_RELEASE)


RULES = (
    Rule((AlertType.WORKER_LOST, AlertType.WORKER_PARTITIONED), _lost),
    Rule((AlertType.WORKER_SYNCING,), _syncing, clears_at_end=True),
    Rule((AlertType.SYNC_STALLED,), _sync_stalled, clears_at_end=True),
    Rule((AlertType.JOB_RECOVERING,), _changed),
    Rule((AlertType.RECOVERY_STALLED,), _recovery_stalled),
    Rule((AlertType.INSUFFICIENT_WORKERS, AlertType.INSUFFICIENT_WORKERS_AFTER_FAILURE), _paused),
    Rule((AlertType.NODE_QUARANTINED,), _quarantined, clears_at_end=True),
    Rule((AlertType.NODE_FLAPPING,), _flapping, clears_at_end=True),
)
