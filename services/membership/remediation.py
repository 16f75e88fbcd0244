"""Tracks the remediations that the monitor's alerts propose, and determines which are due.

A *remediation* drains a node, replaces a worker or scales the job. It is pending from `track_alert`
until its alert is resolved or `mark_requested` is called. It is due if `--predict-failures act` or
`--autoscale act,...` enables it, and the cooldown after the previous remediation has passed.

`ring.decide` and `restart.remediation` decide whether a due remediation is safe to request.
"""

from __future__ import annotations

import dataclasses

from reknit.config.value_types import parse_goal
from reknit.events import Alert, DrainRequested, JobScaled

from .state import LogState
from .state_updates import find_live_worker, put, without

# Minimum seconds between two remediations.
COOLDOWN = 5.0
# The cooldown while a worker that is being replaced is still in the job. That worker leaves once
# its replacement has joined.
REPLACEMENT_TIMEOUT = 300.0


def track_alert(log_state: LogState, alert: Alert) -> LogState:
    """Track the remediation that an alert proposes, such as a drain, until it is resolved."""
    pending = without(log_state.remediations.pending, alert.incident)
    if alert.state == "raised" and alert.remedy:
        pending[alert.incident] = alert
    if pending == log_state.remediations.pending:
        return log_state
    remediations = dataclasses.replace(log_state.remediations, pending=pending)
    return dataclasses.replace(log_state, remediations=remediations)


def mark_requested(log_state: LogState, event: DrainRequested | JobScaled) -> LogState:
    """Record that the remediation of an alert has been requested."""
    if not event.alert:
        return log_state
    pending = without(log_state.remediations.pending, event.alert)
    remediations = dataclasses.replace(
        log_state.remediations, pending=pending, latest_at=log_state.clock
    )
    return dataclasses.replace(log_state, remediations=remediations)


def record_replacement(log_state: LogState, name: str) -> LogState:
    """Record that a worker is being replaced, which extends the cooldown until it has left."""
    worker = find_live_worker(log_state, name)
    if worker is None:
        return log_state
    remediations = dataclasses.replace(
        log_state.remediations,
        replacing=put(log_state.remediations.replacing, name, worker.incarnation),
    )
    return dataclasses.replace(log_state, remediations=remediations)


def drop_replacement_proposals(log_state: LogState) -> LogState:
    """Drop the proposals to replace a rank, because a restart has replaced all ranks."""
    pending = {
        incident: alert
        for incident, alert in log_state.remediations.pending.items()
        if alert.remedy != "replace"
    }
    remediations = dataclasses.replace(log_state.remediations, pending=pending)
    return dataclasses.replace(log_state, remediations=remediations)


def due_alerts(log_state: LogState, broker_time: float) -> list[Alert]:
    """Return the alerts that may be remediated now. Each mode decides whether that is safe."""
    is_replacing = any(
        process not in log_state.endings for process in log_state.remediations.replacing.items()
    )
    cooldown = REPLACEMENT_TIMEOUT if is_replacing else COOLDOWN
    if broker_time - log_state.remediations.latest_at < cooldown:
        return []
    return [
        alert
        for alert in log_state.remediations.pending.values()
        if _is_actionable(log_state, alert)
    ]


def request_for(alert: Alert) -> DrainRequested | JobScaled:
    """Return the drain, replacement or scale request that remediates an alert."""
    if alert.remedy == "scale":
        return JobScaled(workers=int(alert.target), reason=alert.reason, alert=alert.incident)
    is_replacement = alert.remedy == "replace"
    return DrainRequested(alert.target, alert.reason, replace=is_replacement, alert=alert.incident)


def _is_actionable(log_state: LogState, alert: Alert) -> bool:
    """Return whether the settings enable a remediation, and a scale target is a worker count."""
    if alert.remedy != "scale":
        return log_state.settings.predict_failures == "act"
    if not alert.target.isdecimal():
        return False
    goal = parse_goal(log_state.settings.autoscale)
    return goal is not None and goal.act
