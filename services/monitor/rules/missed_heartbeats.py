"""Missed heartbeats of a worker, of a node's agent, or of the whole job.

If no heartbeats arrive at all, the fault is probably in the broker or the network. The rule then raises one alert for
the job instead of one for each worker.
"""

from __future__ import annotations

from collections.abc import Iterable

from reknit.services.monitor.alerts.finding import Finding
from reknit.services.monitor.view import View

from .rule import Rule

ALERT = "heartbeats-missed"
TIMEOUT = 15.0  # Seconds. A worker that saves a checkpoint or holds the GIL can miss heartbeats for a while.
JOB_TIMEOUT = 10.0
RELEASE = 1.0


def missed_heartbeats(view: View, now: float) -> Iterable[Finding]:
    """Find the workers and agents that send no heartbeats, or the job if none of them does."""
    if view.deaf(now) or view.since_listening(now) < TIMEOUT:
        return [*_already_raised(view), *_job(view, now)]
    return [*_workers(view, now), *_agents(view, now)]


def _already_raised(view: View) -> Iterable[Finding]:
    """Keep the alerts of members and their nodes while the monitor cannot check their heartbeats."""
    subjects = {name for worker in view.status.members for name in (worker.worker, worker.node)}
    for (name, subject), alert in view.raised.items():
        if name == ALERT and subject in subjects:
            yield Finding(ALERT, subject, alert.severity, alert.reason, release=RELEASE)


def _workers(view: View, now: float) -> Iterable[Finding]:
    if not _running(view):
        return
    for worker in view.status.members:
        last = max(worker.heard or 0.0, worker.since, view.listening or 0.0)
        if worker.state not in ("finished", "dead") and now - last > TIMEOUT:
            phase = f" (last phase: {worker.pulse.phase})" if worker.pulse else ""
            reason = f"no heartbeat from {worker.worker} on {worker.node} for more than {TIMEOUT:.0f} s{phase}"
            hint = f"check that {worker.node} is reachable and that process {worker.pid} is running"
            yield Finding(ALERT, worker.worker, "warning", reason, hint, release=RELEASE)


def _agents(view: View, now: float) -> Iterable[Finding]:
    """Check only nodes that have members. When an agent dies, `worker-lost` reports its workers."""
    needed = {worker.node for worker in view.status.members}
    for node in view.status.nodes.values():
        if node.up and node.node in needed and now - max(node.heard or 0.0, view.listening or 0.0) > TIMEOUT:
            reason = f"no heartbeat from the agent of {node.node} for more than {TIMEOUT:.0f} s"
            hint = f"check that {node.host or node.node} is reachable and that its agent is running"
            yield Finding(ALERT, node.node, "warning", reason, hint, release=RELEASE)


def _job(view: View, now: float) -> Iterable[Finding]:
    if _running(view) and view.status.members and view.deaf(now) and view.since_listening(now) > JOB_TIMEOUT:
        reason = f"no heartbeat from any worker for more than {JOB_TIMEOUT:.0f} s"
        hint = "check the broker and the network between it and the workers; training continues without the broker"
        yield Finding(ALERT, view.job, "warning", reason, hint, hold=JOB_TIMEOUT - 2.0, release=RELEASE)


def _running(view: View) -> bool:
    return view.status.world is not None and view.status.world.status == "running"


RULES = (Rule((ALERT,), missed_heartbeats, ends=True),)
