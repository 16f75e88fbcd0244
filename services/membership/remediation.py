"""Applies the remediations that the monitor's alerts propose, if the run can continue safely.

This requires `--predict-failures act` or `--autoscale act,...`. Remediations are applied one at a time, only while the
ring is stable, and never leave fewer than the minimum number of nodes. Resolved alerts are dropped. If two service
instances decide simultaneously, compare-and-set ensures that only one decision is stored.
"""

from __future__ import annotations

import dataclasses

from reknit.config.scaling_goal import parse
from reknit.events import Alert, DrainRequested, JobScaled

from .admission import nodes_of
from .state import LogState, put

COOLDOWN = 5.0  # Minimum seconds between two remediations.
REPLACEMENT_TIMEOUT = 300.0  # Seconds to wait for a replacement worker before the next remediation may start.


def track_alert(log_state: LogState, alert: Alert) -> LogState:
    """Track the corrective action that an alert proposes, such as draining a node, until the alert is resolved."""
    known = {incident: a for incident, a in log_state.pending_remediations.items() if incident != alert.incident}
    if alert.state == "raised" and alert.remedy:
        known[alert.incident] = alert
    return (
        log_state
        if known == log_state.pending_remediations
        else dataclasses.replace(log_state, pending_remediations=known)
    )


def mark_requested(log_state: LogState, event: DrainRequested | JobScaled) -> LogState:
    """Record that the corrective action proposed by an alert, such as a drain or a resize, has been requested."""
    if not event.alert:
        return log_state
    known = {incident: a for incident, a in log_state.pending_remediations.items() if incident != event.alert}
    return dataclasses.replace(log_state, pending_remediations=known, remediated_at=log_state.clock)


def record_replacement(log_state: LogState, worker: str) -> LogState:
    """Record that a worker is being replaced."""
    known = log_state.workers.get(worker)
    if known is None or known.key in log_state.endings:
        return log_state
    return dataclasses.replace(log_state, replacing=put(log_state.replacing, worker, known.incarnation))


def next_remediation(log_state: LogState, now: float) -> DrainRequested | JobScaled | None:
    """Return the drain, replacement or scaling request that an active alert calls for now, if any.

    `now` is on the broker's clock.
    """
    if log_state.spec is None or not log_state.pending_remediations:
        return None
    in_progress = any(process not in log_state.endings for process in log_state.replacing.items())
    if not _is_stable(log_state) or now - log_state.remediated_at < (REPLACEMENT_TIMEOUT if in_progress else COOLDOWN):
        return None
    found = (_remediation_event(log_state, alert) for alert in log_state.pending_remediations.values())
    return next((event for event in found if event is not None), None)


def _remediation_event(log_state: LogState, alert: Alert) -> DrainRequested | JobScaled | None:
    """Return the drain or scaling request that an alert proposes, or ``None`` if that action is disabled or unsafe."""
    assert log_state.spec is not None
    target, reason, incident = alert.target, alert.reason, alert.incident
    acts, goal = log_state.spec.predict_failures == "act", parse(log_state.spec.autoscale)
    if alert.remedy == "scale" and goal is not None and goal.act and _can_scale_to(log_state, target):
        return JobScaled(workers=int(target), reason=reason, alert=incident)
    if alert.remedy == "replace" and acts and _is_member(log_state, target) and not _has_joining_workers(log_state, ""):
        return DrainRequested(target=target, reason=reason, replace=True, alert=incident)
    if alert.remedy == "drain" and acts and _can_drain(log_state, target):
        return DrainRequested(target=target, reason=reason, alert=incident)
    return None


def _can_scale_to(log_state: LogState, workers: str) -> bool:
    """Return whether the job can be scaled to this number of workers, and no worker is currently joining."""
    slots, minimum = log_state.terms.slots if log_state.terms else 0, log_state.spec.min_nodes if log_state.spec else 1
    return workers.isdecimal() and minimum <= int(workers) <= slots and not _has_joining_workers(log_state, "")


def _is_stable(log_state: LogState) -> bool:
    """Return whether the ring is running and no member has failed or is leaving."""
    world = log_state.world
    if (
        world is None
        or world.status != "running"
        or log_state.stop is not None
        or log_state.completed()
        or log_state.breaks
    ):
        return False
    return not any(log_state.ending(m) is not None or log_state.is_leaving(m) for m in log_state.members)


def _is_member(log_state: LogState, worker: str) -> bool:
    return any(m.worker == worker for m in log_state.members)


def _can_drain(log_state: LogState, node: str) -> bool:
    """Return whether a node can be drained without losing the quorum, and no other node has joining workers."""
    known = log_state.nodes.get(node)
    if known is None or known.left or known.draining or log_state.spec is None or _has_joining_workers(log_state, node):
        return False
    return len(nodes_of(log_state.members) - {node}) >= log_state.spec.min_nodes


def _has_joining_workers(log_state: LogState, except_node: str) -> bool:
    """Return whether any node other than `except_node` has workers that are still waiting to join the job."""
    return any(
        node != except_node and process not in log_state.member_keys for process, node in log_state.living.items()
    )
