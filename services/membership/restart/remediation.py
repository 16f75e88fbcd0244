"""Decides whether a job can safely restart in order to remediate an alert."""

from __future__ import annotations

from reknit.events import Alert, DrainRequested, JobScaled
from reknit.services.membership.attempts import Attempt
from reknit.services.membership.local_state import LocalObservations
from reknit.services.membership.remediation import due_alerts, request_for
from reknit.services.membership.state import LogState

from . import growth_backoff, world_sizes
from .availability import available_nodes


def propose(
    log_state: LogState, local: LocalObservations, now: float
) -> DrainRequested | JobScaled | None:
    """Return the first remediation that is due and safe, if any."""
    attempt = log_state.attempts.latest
    has_outage = local.restart.is_in_outage
    if attempt is None or has_outage:
        return None
    for alert in due_alerts(log_state, local.broker_time(now)):
        if _is_stable(log_state, attempt) and _is_safe(log_state, local, attempt, alert, now):
            return request_for(alert)
    return None


def _is_stable(log_state: LogState, attempt: Attempt) -> bool:
    """Return whether a planned restart would lose no step, and no other change is in progress."""
    if log_state.stop_request is not None:
        return False
    if not attempt.keeps_all_ranks or attempt.has_reason_to_stop:
        return False
    if attempt.plan.is_active or any(map(log_state.is_leaving, attempt.members)):
        return False
    return log_state.growth.has_stepped


def _is_safe(
    log_state: LogState, local: LocalObservations, attempt: Attempt, alert: Alert, now: float
) -> bool:
    """Return whether the job can apply an alert's remedy to its target now."""
    broker_time = local.broker_time(now)
    if alert.remedy == "scale":
        if int(alert.target) <= len(attempt.members):
            return True
        # New nodes would be idle until the end of the backoff.
        return broker_time >= growth_backoff.backoff_end(log_state, attempt)
    if alert.remedy == "replace":
        return any(member.worker == alert.target for member in attempt.members)

    # The remedy drains a node, so the remaining nodes must allow a usable world size.
    if alert.target not in log_state.staying_nodes:
        return False
    remaining = attempt.nodes.union(available_nodes(log_state, local, now)) - {alert.target}
    return world_sizes.has_alternative(log_state, remaining, broker_time)
