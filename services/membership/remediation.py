"""Applies the remediations that the monitor's alerts propose, if the run can continue safely.

This requires `--predict-failures act` or `--autoscale act,...`. Remediations are applied one at a
time, only while the job is stable, and never leave it without a usable number of nodes. Resolved
alerts are dropped. If two service instances decide simultaneously, compare-and-set ensures that
only one decision is stored.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection

from reknit.config.scaling_goal import parse
from reknit.events import Alert, DrainRequested, JobScaled

from .admission import nodes_of
from .restart import growth, world_sizes
from .state import Attempt, LogState, put

COOLDOWN = 5.0  # Minimum seconds between two remediations.
# Seconds to wait for a replacement worker before the next remediation may start.
REPLACEMENT_TIMEOUT = 300.0


def track_alert(log_state: LogState, alert: Alert) -> LogState:
    """Track the corrective action that an alert proposes, such as draining a node, until the alert is resolved."""
    known = {
        incident: a
        for incident, a in log_state.pending_remediations.items()
        if incident != alert.incident
    }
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
    known = {
        incident: a
        for incident, a in log_state.pending_remediations.items()
        if incident != event.alert
    }
    return dataclasses.replace(log_state, pending_remediations=known, remediated_at=log_state.clock)


def record_replacement(log_state: LogState, worker: str) -> LogState:
    """Record that a worker is being replaced."""
    known = log_state.workers.get(worker)
    if known is None or known.key in log_state.endings:
        return log_state
    return dataclasses.replace(
        log_state, replacing=put(log_state.replacing, worker, known.incarnation)
    )


def forget_replacements(log_state: LogState) -> LogState:
    """Drop the proposals to replace a rank, because a restart replaces all ranks before their alerts are cleared."""
    pending = {
        incident: a
        for incident, a in log_state.pending_remediations.items()
        if a.remedy != "replace"
    }
    return dataclasses.replace(log_state, pending_remediations=pending)


def next_remediation(
    log_state: LogState, now: float, spares: Collection[str] = ()
) -> DrainRequested | JobScaled | None:
    """Return the drain, replacement or scaling request that an active alert calls for now, if any.

    `now` is on the broker's clock. `spares` are the nodes that are ready to start ranks in restart
    mode.
    """
    if log_state.spec is None or not log_state.pending_remediations:
        return None
    in_progress = any(process not in log_state.endings for process in log_state.replacing.items())
    if now - log_state.remediated_at < (REPLACEMENT_TIMEOUT if in_progress else COOLDOWN):
        return None
    for alert in log_state.pending_remediations.values():
        if _is_enabled(log_state, alert) and _is_safe(log_state, alert, spares, now):
            if alert.remedy == "scale":
                return JobScaled(
                    workers=int(alert.target), reason=alert.reason, alert=alert.incident
                )
            is_replacement = alert.remedy == "replace"
            return DrainRequested(
                alert.target, alert.reason, replace=is_replacement, alert=alert.incident
            )
    return None


def _is_enabled(log_state: LogState, alert: Alert) -> bool:
    assert log_state.spec is not None
    if alert.remedy != "scale":
        return log_state.spec.predict_failures == "act"
    goal = parse(log_state.spec.autoscale)
    return goal is not None and goal.act and alert.target.isdecimal()


def _is_safe(log_state: LogState, alert: Alert, spares: Collection[str], now: float) -> bool:
    if (attempt := log_state.attempts.latest) is not None:
        return _is_training_with_state(log_state, attempt) and _can_restart_for(
            log_state, attempt, alert, spares, now
        )
    if not _is_stable(log_state):
        return False
    if alert.remedy == "scale":
        return _can_scale_to(log_state, int(alert.target))
    if alert.remedy == "replace":
        return _is_member(log_state, alert.target) and not _has_joining_workers(log_state, "")
    return _can_drain(log_state, alert.target)


# --------------------------------------------------------------------------------------------------------- restart mode


def _is_training_with_state(log_state: LogState, attempt: Attempt) -> bool:
    """Return whether a planned restart would lose no step, and no other change is in progress."""
    is_ending = (
        attempt.stopping
        or attempt.planned
        or attempt.exits
        or attempt.has_failed
        or log_state.stop is not None
    )
    is_resizing = (
        attempt.plan.layout
        or attempt.plan.requests
        or any(map(log_state.is_leaving, attempt.members))
    )
    return log_state.growth.has_stepped and not is_ending and not is_resizing


def _can_restart_for(
    log_state: LogState, attempt: Attempt, alert: Alert, spares: Collection[str], now: float
) -> bool:
    if alert.remedy == "scale":
        # New nodes would be idle until the end of the backoff.
        return int(alert.target) <= len(attempt.members) or now >= growth.backoff_end(
            log_state, attempt
        )
    if alert.remedy == "replace":
        return any(member.worker == alert.target for member in attempt.members)
    node = log_state.nodes.get(alert.target)
    if node is None or node.left or node.draining:
        return False
    return world_sizes.has_alternative(log_state, attempt.nodes.union(spares) - {alert.target}, now)


# ------------------------------------------------------------------------------------------------------------ ring mode


def _can_scale_to(log_state: LogState, workers: int) -> bool:
    """Return whether the job can be scaled to this number of workers, and no worker is currently joining."""
    slots = log_state.terms.slots if log_state.terms else 0
    minimum = log_state.spec.min_nodes if log_state.spec else 1
    return minimum <= workers <= slots and not _has_joining_workers(log_state, "")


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
    return not any(
        log_state.ending(m) is not None or log_state.is_leaving(m) for m in log_state.members
    )


def _is_member(log_state: LogState, worker: str) -> bool:
    return any(m.worker == worker for m in log_state.members)


def _can_drain(log_state: LogState, node: str) -> bool:
    """Return whether a node can be drained without losing the quorum, and no other node has joining workers."""
    known = log_state.nodes.get(node)
    if (
        known is None
        or known.left
        or known.draining
        or log_state.spec is None
        or _has_joining_workers(log_state, node)
    ):
        return False
    return len(nodes_of(log_state.members) - {node}) >= log_state.spec.min_nodes


def _has_joining_workers(log_state: LogState, except_node: str) -> bool:
    """Return whether any node other than `except_node` has workers that are still waiting to join the job."""
    return any(
        node != except_node and process not in log_state.member_keys
        for process, node in log_state.living.items()
    )
