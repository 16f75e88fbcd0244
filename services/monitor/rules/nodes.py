"""Rules about the connectivity, the health, the memory and the disks of nodes."""

from __future__ import annotations

from collections import Counter, defaultdict

from reknit._utils.formatting import format_names
from reknit.events import NodeJudged
from reknit.job.status.alerts import AlertType
from reknit.job.status.text import (
    describe_missing_service,
)
from reknit.network.gossip.config import TRAIN
from reknit.network.gossip.observers import aggregate_reports, observers
from reknit.services.monitor.alerting import Finding
from reknit.services.monitor.state import (
    MIN_TREND_SECONDS,
    OUTAGE_SECONDS,
    Trend,
    View,
)

from . import Findings, rule, with_drain, with_replacement

# A worker that saves a checkpoint or holds the GIL can miss heartbeats for a while.
PROCESS_TIMEOUT = 15.0
JOB_TIMEOUT = 10.0
MIN_LINK_FAILURES = 3
# The membership service's quarantine reaches this length at the sixth rejoin in quick succession.
MIN_FLAPPING_BACKOFF = 20.0

MIB = 1 << 20
RESOURCE_HOLD = 10.0
RESOURCE_RELEASE = 30.0
# How far ahead a trend is extrapolated, and by how much it must have grown.
MEMORY_HORIZON = 600.0
MIN_MEMORY_GROWTH = 64 * MIB
DISK_HORIZON = 900.0
MIN_DISK_GROWTH = 16 * MIB
MIN_FREE_DISK = 64 * MIB
PRESSURE_THRESHOLD = 0.25  # The share of time in which all tasks were stalled on memory (PSI).


@rule(AlertType.SERVICE_MISSING)
def _missing_services(view: View) -> Findings:
    status = view.status
    if status.spec and not status.interrupted:
        # An alert remains while the health of its service is unknown.
        raised = [subject for name, subject in status.alerts if name == "service-missing"]
        for service in status.missing_services + raised:
            if not status.services.get(service):
                problem, hint = describe_missing_service(service)
                yield Finding(AlertType.SERVICE_MISSING, service, problem, hint)


@rule(AlertType.HEARTBEATS_MISSED)
def _missed_heartbeats(view: View) -> Findings:
    if view.has_heartbeats(PROCESS_TIMEOUT):
        yield from _unresponsive_processes(view)
        return
    # The processes cannot be checked, so their alerts remain. A reduction server has its own
    # variant and rule, and may be named like a node.
    status = view.status
    for worker in status.members:
        for subject in worker.worker, worker.node:
            alert = status.alerts.get(("heartbeats-missed", subject))
            if alert and not alert.variant:
                yield _missed(subject, alert.reason)
    # If no heartbeat arrives, the broker or the network is at fault, so the job gets one alert.
    is_outage = not view.has_heartbeats() and view.now - view.subscribed_at > JOB_TIMEOUT
    if is_outage and status.is_running and status.members:
        yield _missed(
            view.job,
            f"no heartbeat from any worker for more than {JOB_TIMEOUT:.0f} s",
            "check the broker and the network between it and the workers; training continues "
            "without the broker",
            hold=JOB_TIMEOUT - OUTAGE_SECONDS,
        )


def _unresponsive_processes(view: View) -> Findings:
    status = view.status
    # In restart mode, the agent sends the heartbeats of its ranks, so one alert covers the node.
    if status.mode == "ring" and status.is_running:
        for worker in status.members:
            if worker.state not in ("finished", "dead") and _is_overdue(
                view, worker.last_heartbeat or worker.since
            ):
                phase = f" (last phase: {worker.heartbeat.phase})" if worker.heartbeat else ""
                yield _missed(
                    worker.worker,
                    _no_heartbeat(f"{worker.worker} on {worker.node}") + phase,
                    f"check that {worker.node} is reachable and that process {worker.pid} is "
                    "running",
                )
    needed_since = {worker.node: worker.since for worker in status.members}
    for name, node in status.nodes.items():
        is_needed = node.up and name in needed_since
        if is_needed and _is_overdue(view, node.last_heartbeat or needed_since[name]):
            hint = f"check that {node.host or name} is reachable and that its agent is running"
            if status.mode == "restart":
                hint += (
                    "; the ranks keep running until --unresponsive-timeout, or join_timeout if "
                    "the job needs the node"
                )
            yield _missed(name, _no_heartbeat(f"the agent of {name}"), hint)


def _is_overdue(view: View, last_seen: float) -> bool:
    return view.now - max(last_seen, view.subscribed_at) > PROCESS_TIMEOUT


def _no_heartbeat(process: str) -> str:
    return f"no heartbeat from {process} for more than {PROCESS_TIMEOUT:.0f} s"


def _missed(subject: str, reason: str, hint: str = "", hold: float = 0.0) -> Finding:
    return Finding(AlertType.HEARTBEATS_MISSED, subject, reason, hint, hold, release=1.0)


@rule(AlertType.REDUCTION_SERVER_LOST, heartbeats=PROCESS_TIMEOUT)
def _lost_servers(view: View) -> Findings:
    for name, server in view.status.ring.servers.items():
        age = view.now - (server.last_heartbeat or server.since)
        if age > PROCESS_TIMEOUT and not server.is_draining:
            yield Finding(
                AlertType.REDUCTION_SERVER_LOST,
                name,
                _no_heartbeat(f"reduction server {name} at {server.address}"),
                "restart the server under the same name; training continues without it",
                hold=3.0,  # After a broker outage, a server may reconnect later than the workers.
            )


@rule(AlertType.NODE_UNREACHABLE, heartbeats=0.0)
def _nodes_without_gossip(view: View) -> Findings:
    """Find the nodes for which the failure detector has one source of evidence less."""
    current = []
    reasons = {}
    reports = {}
    for name, heartbeat in view.status.node_heartbeats.items():
        if not view.is_current(view.status.nodes[name].last_heartbeat):
            continue
        current.append(name)
        if heartbeat.isolated:
            reasons[name] = (
                f"{name} cannot reach most of the nodes that it probes, although its heartbeats "
                "arrive"
            )
        else:
            reports[name] = heartbeat.silent
    if any(reports.values()):
        reachability = aggregate_reports(reports, observers(current, TRAIN), TRAIN)
        for name, reporters in reachability.unreachable.items():
            if name in current:
                reasons[name] = (
                    f"{', '.join(reporters)} cannot reach {name}; it is not evicted, because its "
                    "heartbeats arrive"
                )
    hint = (
        "allow UDP traffic between the nodes; gossip uses an ephemeral port on each node's address"
    )
    for name, reason in reasons.items():
        yield Finding(AlertType.NODE_UNREACHABLE, name, reason, hint, hold=5.0)


@rule(AlertType.LINK_ERRORS)
def _link_errors(view: View) -> Findings:
    links = [nodes for _, nodes in view.recent_broken_links(view.broker_time)]
    if not links:
        return
    (worst, count), (_, next_count) = Counter(node for link in links for node in link).most_common(
        2
    )
    if count >= MIN_LINK_FAILURES:
        peers = sorted({node for link in links if worst in link for node in link} - {worst})
        finding = Finding(
            AlertType.LINK_ERRORS,
            worst,
            f"connections from {worst} to {', '.join(peers)} broke {count} times in ten minutes, "
            "although no worker failed",
            f"check the network between {worst} and {', '.join(peers[:3])}",
            release=60.0,
        )
        # If all broken connections lead to the same peer, either node may be at fault.
        yield with_drain(view, worst, finding) if count > next_count else finding


@rule(
    AlertType.NODE_QUARANTINED,
    AlertType.NODE_FLAPPING,
    AlertType.NODE_UNHEALTHY,
    AlertType.NODE_SUSPECTED,
    AlertType.NODE_FAULTY,
    AlertType.NODE_EXCLUDED,
)
def _quarantined_nodes(view: View) -> Findings:
    for node in view.status.nodes_up:
        name = node.node
        active = [event for event in node.quarantines.values() if event.until > view.broker_time]
        if active:
            yield Finding(
                AlertType.NODE_QUARANTINED,
                name,
                f"{name}: {max(active, key=lambda event: event.until).reason}",
                "check the machine and its worker logs; `reknit status --nodes` shows when the "
                "quarantine ends",
            )
        for event in active:
            if event.cause == "flapping" and event.seconds >= MIN_FLAPPING_BACKOFF:
                finding = Finding(
                    AlertType.NODE_FLAPPING,
                    name,
                    f"{name} is flapping: it has joined {event.count} times",
                    f"check the machine of {name}, or remove it from the job",
                    release=60.0,  # The node may flap again after its quarantine.
                )
                yield with_drain(view, name, finding)
        if node.unhealthy and node.unhealthy.cause != "slow-exit":  # That is often harmless.
            yield Finding(
                AlertType.NODE_UNHEALTHY,
                name,
                f"{name} is quarantined, because {node.unhealthy.description}",
                "repair or replace the machine; it is admitted again as soon as it recovers",
                details=node.unhealthy.output,
            )
        elif (judgment := view.status.restart.judgments.get(name)) and judgment.is_bad:
            yield _bad_node(judgment)


def _bad_node(judgment: NodeJudged) -> Finding:
    name = judgment.node
    verdict = "is faulty" if judgment.is_faulty else "may be bad"
    if judgment.state == "left":
        alert, effect = AlertType.NODE_EXCLUDED, "so the job continues without it"
        hint = "`reknit report` lists its host and the evidence"
    else:
        alert = AlertType.NODE_FAULTY if judgment.is_faulty else AlertType.NODE_SUSPECTED
        effect = "but the job still uses it"
        hint = "if the job has a spare node, it takes over at the next restart"
    if judgment.is_faulty:
        hint = f"have the machine checked; {hint}"
    return Finding(alert, name, f"{name} {verdict}, {effect}: {judgment.evidence}", hint)


def _horizon(trend: Trend, maximum: float) -> float:
    """Return how far to extrapolate. A trend of less than a minute may be a temporary burst."""
    return maximum if trend.span >= 60 else 3 * trend.span


@rule(AlertType.MEMORY_GROWTH, heartbeats=MIN_TREND_SECONDS)
def _memory_growth(view: View) -> Findings:
    """Find the fastest-growing worker of each node whose workers will exhaust its memory."""
    growing = defaultdict(list)
    for worker in view.status.members:
        trend = view.memory.get((worker.worker, worker.incarnation))
        if trend and (slope := trend.slope(MIN_MEMORY_GROWTH)):
            growing[worker.node].append((slope, worker.worker, trend))
    heartbeats = view.status.node_heartbeats
    for node, workers in growing.items():
        free = heartbeats[node].memory_free if node in heartbeats else 0
        left = free / sum(slope for slope, _, _ in workers)
        slope, fastest, trend = max(workers)
        if 0 < left < _horizon(trend, MEMORY_HORIZON):
            remaining = f"{left:.0f} seconds" if left < 90 else f"{left / 60:.0f} minutes"
            finding = Finding(
                AlertType.MEMORY_GROWTH,
                fastest,
                f"the memory use of {fastest} on {node} is growing by {slope * 60 / MIB:.0f} MiB "
                f"per minute; the node's {free // MIB} MiB of free memory will run out in about "
                f"{remaining}",
                hold=min(RESOURCE_HOLD, left / 10),  # A fast leak must be reported in time.
                release=RESOURCE_RELEASE,
            )
            yield with_replacement(view, finding)


@rule(AlertType.MEMORY_PRESSURE, heartbeats=MIN_TREND_SECONDS)
def _memory_pressure(view: View) -> Findings:
    for node, heartbeat in view.status.node_heartbeats.items():
        share = heartbeat.pressure.get("memory", 0.0)
        if share >= PRESSURE_THRESHOLD:
            finding = Finding(
                AlertType.MEMORY_PRESSURE,
                node,
                f"{node} is stalled on memory {share:.0%} of the time",
                f"check what else runs on {node}, or run fewer workers on it",
                hold=15.0,
                release=RESOURCE_RELEASE,
            )
            yield with_drain(view, node, finding)


@rule(AlertType.DISK_SPACE_LOW, heartbeats=MIN_TREND_SECONDS)
def _full_disks(view: View) -> Findings:
    problems = {}
    for node, heartbeat in view.status.node_heartbeats.items():
        free = heartbeat.disk_free
        if free is None:
            continue
        trend = view.disk_use[node]
        slope = trend.slope(MIN_DISK_GROWTH)
        if free < MIN_FREE_DISK:
            problems[node] = f"has {free // MIB} MiB left"
        elif slope and free / slope < _horizon(trend, DISK_HORIZON):
            problems[node] = (
                f"is filling at {slope * 60 / MIB:.0f} MiB per minute; the remaining "
                f"{free // MIB} MiB will run out in about {free / slope / 60:.0f} minutes"
            )
    may_be_shared = all(worker.node in problems for worker in view.status.members)
    for node, problem in problems.items():
        finding = Finding(
            AlertType.DISK_SPACE_LOW,
            node,
            f"the log disk of {node} {problem}",
            f"free up space on the log disk of {node}, or keep fewer checkpoints there",
            RESOURCE_HOLD,
            RESOURCE_RELEASE,
        )
        yield finding if may_be_shared else with_drain(view, node, finding)


@rule(AlertType.STATE_DIRECTORY_FAILING, heartbeats=2.0)
def _failing_state_directory(view: View) -> Findings:
    heartbeats = view.status.node_heartbeats
    # The nodes usually share the directory, so they share an alert.
    if nodes := sorted(node for node in heartbeats if heartbeats[node].state_directory_problem):
        yield Finding(
            AlertType.STATE_DIRECTORY_FAILING,
            view.job,
            f"on {format_names(nodes, 4)}, {heartbeats[nodes[0]].state_directory_problem}",
            "check the free space, the quota and the file server of REKNIT_HOME",
        )
