"""Decides whether a ring can safely change its members in order to remediate an alert."""

from __future__ import annotations

from reknit.events import Alert, DrainRequested, JobScaled
from reknit.services.membership.remediation import due_alerts, request_for
from reknit.services.membership.state import LogState

from .admission import nodes_of
from .failure_detector import Verdict


def propose(
    log_state: LogState, verdict: Verdict, broker_time: float
) -> DrainRequested | JobScaled | None:
    """Return the first remediation that is due and safe, if any."""
    for alert in due_alerts(log_state, broker_time):
        if _is_stable(log_state, verdict) and _is_safe(log_state, alert):
            return request_for(alert)
    return None


def _is_stable(log_state: LogState, verdict: Verdict) -> bool:
    """Return whether the ring is running and no member has failed or is leaving."""
    if not log_state.is_running or log_state.is_ending:
        return False
    if verdict.gone or log_state.breaks:
        return False
    return not any(
        log_state.termination_of(member) is not None or log_state.is_leaving(member)
        for member in log_state.members
    )


def _is_safe(log_state: LogState, alert: Alert) -> bool:
    if alert.remedy == "scale":
        return _can_scale_to(log_state, int(alert.target))
    if alert.remedy == "replace":
        return _can_replace(log_state, alert.target)
    return _can_drain(log_state, alert.target)


def _can_scale_to(log_state: LogState, workers: int) -> bool:
    if _nodes_with_joining_workers(log_state):
        return False
    return log_state.settings.min_nodes <= workers <= log_state.slots


def _can_replace(log_state: LogState, worker: str) -> bool:
    if _nodes_with_joining_workers(log_state):
        return False
    return any(member.worker == worker for member in log_state.members)


def _can_drain(log_state: LogState, node: str) -> bool:
    if node not in log_state.staying_nodes:
        return False
    if _nodes_with_joining_workers(log_state) - {node}:
        return False
    return len(nodes_of(log_state.members) - {node}) >= log_state.settings.min_nodes


def _nodes_with_joining_workers(log_state: LogState) -> set[str]:
    return {
        node
        for process, node in log_state.live_process_nodes.items()
        if process not in log_state.member_keys
    }
