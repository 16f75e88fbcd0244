"""Rules about missed heartbeats, missing services, unreachable nodes and unstable links.

A problem must last for its *hold* time to raise an alert, and be absent for its *release* time to
clear the alert.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from reknit.job.status.alerts import AlertType
from reknit.job.status.text import describe_missing_service
from reknit.network.gossip.config import TRAIN
from reknit.network.gossip.observers import aggregate_reports, observers
from reknit.services.monitor.alerting import Finding
from reknit.services.monitor.state import OUTAGE_SECONDS, View
from reknit.services.monitor.trends import LINK_FAILURE_WINDOW

from . import remediation
from .rule import Rule

# -------------------------------------------------------------------------------- Missed heartbeats
# If no heartbeats arrive at all, the fault is probably in the broker or the network. The rule then
# raises one alert for the job instead of one for each worker.


# Seconds. A worker that saves a checkpoint or holds the GIL can miss heartbeats for a while.
PROCESS_TIMEOUT = 15.0
# Seconds without any heartbeat after which the whole job is reported.
JOB_TIMEOUT = 10.0
# The monitor notices the silence only after `OUTAGE_SECONDS`, so the alert waits for the remainder.
_JOB_HOLD = JOB_TIMEOUT - OUTAGE_SECONDS
# Seconds for which heartbeats must arrive again before the alert is cleared.
HEARTBEAT_RELEASE = 1.0
# After a broker outage, a reduction server may reconnect later than the workers.
SERVER_HOLD = 3.0


def _missed_heartbeats(view: View, now: float) -> Iterable[Finding]:
    """Find the workers and agents that send no heartbeats, or the job if none of them does."""
    if view.heartbeats_stopped(now) or view.seconds_subscribed(now) < PROCESS_TIMEOUT:
        return [*_already_raised(view), *_check_job_heartbeats(view, now)]
    return [*_check_worker_heartbeats(view, now), *_check_agent_heartbeats(view, now)]


def _already_raised(view: View) -> Iterable[Finding]:
    """Keep the alerts about missed heartbeats active while the monitor cannot check them."""
    subjects = {name for worker in view.status.members for name in (worker.worker, worker.node)}
    for (name, subject), alert in view.raised.items():
        # The variant for reduction servers has its own rule, and a server may be named like a node.
        is_own = name == AlertType.HEARTBEATS_MISSED.value.name and not alert.variant
        if is_own and subject in subjects:
            yield Finding(
                AlertType.HEARTBEATS_MISSED, subject, alert.reason, release=HEARTBEAT_RELEASE
            )


def _check_worker_heartbeats(view: View, now: float) -> Iterable[Finding]:
    """Report the ring workers that send no heartbeats."""
    # In restart mode, the agent sends the heartbeats of its ranks, so one alert covers the whole
    # node.
    if not view.status.has_running_world or view.status.mode != "ring":
        return
    for worker in view.status.members:
        last = max(worker.last_heartbeat or 0.0, worker.since, view.subscribed_at or 0.0)
        if worker.state not in ("finished", "dead") and now - last > PROCESS_TIMEOUT:
            phase = f" (last phase: {worker.heartbeat.phase})" if worker.heartbeat else ""
            reason = (
                f"no heartbeat from {worker.worker} on {worker.node} for more than "
                f"{PROCESS_TIMEOUT:.0f} s{phase}"
            )
            hint = f"check that {worker.node} is reachable and that process {worker.pid} is running"
            yield Finding(
                AlertType.HEARTBEATS_MISSED, worker.worker, reason, hint, release=HEARTBEAT_RELEASE
            )


def _check_agent_heartbeats(view: View, now: float) -> Iterable[Finding]:
    """Report the agents that send no heartbeats, although their workers are still members."""
    needed_since = {worker.node: worker.since for worker in view.status.members}
    for node in view.status.nodes.values():
        if not node.up or node.node not in needed_since:
            continue
        last = max(node.last_heartbeat or needed_since[node.node], view.subscribed_at or 0.0)
        if now - last > PROCESS_TIMEOUT:
            reason = (
                f"no heartbeat from the agent of {node.node} for more than {PROCESS_TIMEOUT:.0f} s"
            )
            hint = f"check that {node.host or node.node} is reachable and that its agent is running"
            if view.status.mode != "ring":
                hint += (
                    "; the ranks keep running until --unresponsive-timeout, or join_timeout if "
                    "the job needs the node"
                )
            yield Finding(
                AlertType.HEARTBEATS_MISSED, node.node, reason, hint, release=HEARTBEAT_RELEASE
            )


def _check_job_heartbeats(view: View, now: float) -> Iterable[Finding]:
    """Report one alert for the whole job if no heartbeats arrive at all."""
    if not view.status.has_running_world or not view.status.members:
        return
    if view.heartbeats_stopped(now) and view.seconds_subscribed(now) > JOB_TIMEOUT:
        reason = f"no heartbeat from any worker for more than {JOB_TIMEOUT:.0f} s"
        hint = (
            "check the broker and the network between it and the workers; training continues "
            "without the broker"
        )
        yield Finding(
            AlertType.HEARTBEATS_MISSED,
            view.job,
            reason,
            hint,
            hold=_JOB_HOLD,
            release=HEARTBEAT_RELEASE,
        )


def _lost_servers(view: View, now: float) -> Iterable[Finding]:
    """Report the reduction servers that have stopped sending heartbeats without being drained."""
    for name, server in view.status.servers.items():
        last = max(server.last_heartbeat or 0.0, server.since)
        if not server.is_draining and now - last > PROCESS_TIMEOUT:
            reason = (
                f"no heartbeat from reduction server {name} at {server.address} for more than "
                f"{PROCESS_TIMEOUT:.0f} s"
            )
            hint = "restart the server under the same name; training continues without it"
            yield Finding(AlertType.REDUCTION_SERVER_LOST, name, reason, hint, hold=SERVER_HOLD)


# --------------------------------------------------------------------------------- Missing services


def _missing_services(view: View, _now: float) -> Iterable[Finding]:
    """Report the services that are down. An alert remains while a service's health is unknown."""
    status = view.status
    if status.spec is None or status.interrupted:
        return
    alert = AlertType.SERVICE_MISSING
    raised = [subject for name, subject in view.raised if name == alert.value.name]
    unknown = [service for service in raised if service not in status.services]
    for service in (*status.missing_services, *unknown):
        problem, hint = describe_missing_service(service)
        yield Finding(alert, service, problem, hint)


# -------------------------------------------------------------------------------- Unreachable nodes
# These nodes are not evicted, because their heartbeats still reach the broker. Without gossip,
# however, the failure detector has one source of evidence less when a real failure occurs.


# Seconds for which the reachability report in a node's heartbeat counts.
MAX_HEARTBEAT_AGE = 3.0
# Seconds for which a node must remain unreachable before the alert is raised.
UNREACHABLE_HOLD = 5.0
_HINT = "allow UDP traffic between the nodes; gossip uses an ephemeral port on each node's address"


def _check_unreachable_nodes(view: View, now: float) -> Iterable[Finding]:
    """Report nodes that reach the broker, but cannot exchange UDP gossip with other nodes."""
    heartbeats = {}
    for name, node in view.status.nodes.items():
        if node.heartbeat is None or node.last_heartbeat is None:
            continue
        if node.up and now - node.last_heartbeat <= MAX_HEARTBEAT_AGE:
            heartbeats[name] = node.heartbeat

    reasons = {
        name: (
            f"{name} cannot reach most of the nodes that it probes, although its heartbeats arrive"
        )
        for name, heartbeat in heartbeats.items()
        if heartbeat.isolated
    }
    # For each node, the peers that do not respond to its probes.
    reports = {
        name: heartbeat.silent for name, heartbeat in heartbeats.items() if not heartbeat.isolated
    }
    if any(reports.values()):
        # `TRAIN` is the default preset of the gossip protocol.
        reachability = aggregate_reports(reports, observers(heartbeats, TRAIN), TRAIN)
        for name, reporters in reachability.unreachable.items():
            if name in heartbeats:
                reasons[name] = (
                    f"{', '.join(reporters)} cannot reach {name}; it is not evicted, because its "
                    "heartbeats arrive"
                )
    return [
        Finding(AlertType.NODE_UNREACHABLE, name, reason, _HINT, UNREACHABLE_HOLD)
        for name, reason in reasons.items()
    ]


# -------------------------------------------------------------------------------------- Link errors


# The number of broken connections of a node within `LINK_FAILURE_WINDOW` that raises the alert.
MIN_LINK_FAILURES = 3
# Seconds for which the count must stay lower before the alert is cleared.
LINK_RELEASE = 60.0


def _link_errors(view: View, now: float) -> Iterable[Finding]:
    """Report the node with the most broken connections, if enough of them broke recently."""
    recent = [
        link.nodes
        for link in view.signals.breaks
        if view.broker_time(now) - link.at < LINK_FAILURE_WINDOW
    ]
    if len(recent) < MIN_LINK_FAILURES:
        return
    failures = Counter(node for nodes in recent for node in nodes)
    worst = max(failures, key=lambda node: failures[node])
    count = failures.pop(worst)
    if count < MIN_LINK_FAILURES:
        return

    involved: set[str] = set()
    for nodes in recent:
        if worst in nodes:
            involved.update(nodes)
    others = sorted(involved - {worst})
    hint = f"check the network between {worst} and {', '.join(others[:3])}"
    # The message spells out `LINK_FAILURE_WINDOW`.
    reason = (
        f"connections from {worst} to {', '.join(others)} broke {count} times in ten minutes, "
        "although no worker failed"
    )
    # If all broken connections lead to the same peer, either node may be at fault.
    at_fault = len(others) > 1 and count > max(failures.values())
    action = remediation.drain(view, worst, hint) if at_fault else remediation.suggest(hint)
    yield Finding(AlertType.LINK_ERRORS, worst, reason, **action, release=LINK_RELEASE)


RULES = (
    Rule((AlertType.SERVICE_MISSING,), _missing_services, clears_at_end=True),
    Rule((AlertType.HEARTBEATS_MISSED,), _missed_heartbeats, clears_at_end=True),
    Rule(
        (AlertType.REDUCTION_SERVER_LOST,),
        _lost_servers,
        clears_at_end=True,
        heartbeat_seconds=PROCESS_TIMEOUT,
    ),
    Rule(
        (AlertType.NODE_UNREACHABLE,),
        _check_unreachable_nodes,
        clears_at_end=True,
        heartbeat_seconds=0.0,  # The rule needs current heartbeats, but no earlier ones.
    ),
    Rule((AlertType.LINK_ERRORS,), _link_errors, clears_at_end=True),
)
