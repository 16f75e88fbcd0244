"""The world: who was lost, who joins and when that fails, changes that are not mended, too few workers."""

from __future__ import annotations

from collections.abc import Iterable

from reknit.services.monitor.alerts.finding import Finding
from reknit.services.monitor.view import View
from reknit.status.json_report import learning_in_words
from reknit.status.worker_counts import TO_GET_ONE

from .rule import Rule

MEND_SECONDS = 10.0
MEND_STEPS = 3.0
"""A mended ring has committed a step after this many usual step times, and after MEND_SECONDS at the latest."""
LEAVING_SECONDS = 5.0
WAIT_SECONDS = 60.0  # seconds that a job may wait for nodes none of which was lost
LEARN_SECONDS = 120.0  # seconds that a newcomer may take to receive the state and catch up


def lost(view: View, _now: float) -> Iterable[Finding]:
    """A worker was taken out of the world that was not to go, and is not back.

    One that went with its node is news until the others go on: nobody is there who would bring it back.
    """
    world = view.status.world
    go_on = world is not None and world.status == "running" and not not_mended(view)
    for worker, reason in view.status.lost.items():
        known = view.status.workers.get(worker)
        node = view.status.nodes.get(known.node) if known is not None else None
        if worker in view.status.apart:
            where = f"{worker} on {known.node}" if known is not None else worker
            hint = "check the network between its host and the other hosts; the worker rejoins automatically"
            yield Finding("worker-lost", worker, "warning", f"{where} is running but partitioned: {reason}", hint)
        elif not go_on or node is None or node.up:
            yield Finding("worker-lost", worker, "info", reason, "reknit events --area worker shows how it ended")


def joined(view: View, _now: float) -> Iterable[Finding]:
    """A worker has come and is still receiving state, beside the ring or in it."""
    for name, worker in view.status.workers.items():
        if worker.state == "learning":
            yield Finding("worker-joined", name, "info", f"{name} joined and is receiving state")


def behind(view: View, _now: float) -> Iterable[Finding]:
    """A worker that learns does not catch up: until then it takes no part, and nobody waits for it."""
    for name, worker in view.status.workers.items():
        if worker.state == "learning":
            where = learning_in_words(worker, view.status.committed)
            reason = f"{name} on {worker.node} has not caught up within {LEARN_SECONDS:.0f} s: {where}"
            hint = "see its log; it must receive the state and apply results faster than the ring makes them"
            yield Finding("not-caught-up", name, "warning", reason, hint, hold=LEARN_SECONDS)


def changed(view: View, _now: float) -> Iterable[Finding]:
    """The world changed and no step is committed in it yet; who came or was lost is an alert of its own."""
    if not_mended(view):
        world = view.status.world
        assert world is not None
        if not world.added and view.status.lost.keys().isdisjoint(world.removed):
            yield Finding("world-changed", view.job, "info", f"generation {world.generation}: {world.reason}")


def unmended(view: View, _now: float) -> Iterable[Finding]:
    """The world changed and for long no step has been committed in it."""
    if not_mended(view):
        world = view.status.world
        assert world is not None
        usual = max((p.step_seconds for w in view.status.members if (p := w.pulse) is not None), default=0.0)
        hold = max(MEND_SECONDS, MEND_STEPS * usual)
        reason = f"no step was committed in generation {world.generation} for {hold:.0f} s ({world.reason})"
        yield Finding(
            "recovery-stalled", view.job, "warning", reason, "reknit status shows what each worker does", hold
        )


def paused(view: View, _now: float) -> Iterable[Finding]:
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
            yield Finding("job-below-min", view.job, "critical", reason, TO_GET_ONE, hold=LEAVING_SECONDS)
        else:
            yield Finding("job-below-min", view.job, "warning", reason, TO_GET_ONE, hold=WAIT_SECONDS)


def held(view: View, now: float) -> Iterable[Finding]:
    """New workers of a node are kept out for a while: it comes and goes, or its workers fail again and again."""
    for name, node in view.status.nodes.items():
        kept = [told for told in node.held.values() if told.until > now + view.ahead]
        if node.up and kept:
            longest = max(kept, key=lambda told: told.until)
            hint = "reknit status --nodes shows until when; look at the machine and at the logs of its workers"
            yield Finding("node-quarantined", name, "warning", f"{name}: {longest.reason}", hint)


def not_mended(view: View) -> bool:
    """Return True from a change of a running world until the first step is committed in it."""
    status = view.status
    world = status.world
    if world is None or world.status != "running" or status.finished is not None or status.moved is None:
        return False
    return len(status.worlds) > 1 and status.committed_in < world.generation


RULES = (
    Rule(("worker-lost",), lost),
    Rule(("worker-joined",), joined, ends=True),
    Rule(("not-caught-up",), behind, ends=True),
    Rule(("world-changed",), changed),
    Rule(("recovery-stalled",), unmended),
    Rule(("job-below-min",), paused),
    Rule(("node-quarantined",), held, ends=True),
)
