"""Decides when to raise and clear alerts for the problems that the alert rules detect.

A rule returns a `Finding` on each evaluation for as long as it detects a problem. `reconcile` turns
the findings into `Alert` events. For example, with ``hold=10`` and ``release=5``::

     0 s  The rule first finds that a worker is slow.
    10 s  The finding has lasted for `hold` seconds, so the alert is raised.
    30 s  The rule no longer returns the finding.
    35 s  The finding has been absent for `release` seconds, so the alert is cleared.

The period from 10 s to 35 s is one *incident*. If an alert has many incidents (it is *flapping*),
its release time grows exponentially, so that further occurrences merge into one incident.

Alert types with the same name are *variants*, such as the warning and the critical form of
`insufficient-workers`. Only one variant is active for a subject. An escalation clears the active
incident and raises a new incident.

Active alerts are recorded only in the event log. `PendingAlerts` contains timers, which a restart
may reset.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping
from typing import Literal

from msgspec import structs

from reknit.bus.reducer_types import Publication, not_yet_requested
from reknit.events import Alert
from reknit.job.status.alerts import AlertType
from reknit.job.status.model import AlertKey, Status

Remedy = Literal["", "replace", "drain", "scale"]
# Identifies a finding by its type and subject. All variants of an alert share one `AlertKey`.
_FindingKey = tuple[AlertType, str]
# When each recent incident of an alert was raised, by its number.
_Incidents = Mapping[int, float]

# Seconds for which a raised alert counts toward flapping.
FLAP_WINDOW = 600.0
# The number of incidents within that window that do not lengthen the release time.
FREE_FLAPS = 2
# The first release time of a flapping alert, in seconds.
FIRST_FLAPPING_RELEASE = 10.0
# The longest release time that flapping can cause, in seconds.
MAX_FLAPPING_RELEASE = 300.0

_TYPES = {(alert.value.name, alert.value.variant): alert for alert in AlertType}
# Of two variants of an alert, the one that `AlertType` declares later supersedes the other.
_PRECEDENCE = {alert: index for index, alert in enumerate(AlertType)}


@dataclasses.dataclass(frozen=True, slots=True)
class Finding:
    """A problem that an alert rule currently detects.

    It becomes an alert if it lasts for `hold` seconds.

    Attributes:
        subject: The name of a worker, a node or the job.
        reason: What the rule observed.
        suggestion: What the user should do in this case.
        hold: Seconds for which the condition must hold before the alert is raised.
        release: Seconds for which the condition must be absent before the alert is cleared.
        remedy: An action that the membership service can carry out.
        target: The worker, node or number of workers to which the remedy applies.
        details: Further lines, such as a Python stack.
    """

    alert: AlertType
    subject: str
    reason: str
    suggestion: str = ""
    hold: float = 0.0
    release: float = 0.0
    remedy: Remedy = ""
    target: str = ""
    details: str = ""


@dataclasses.dataclass(frozen=True, slots=True)
class _ReleaseTimer:
    """Delays the clearing of one active alert."""

    seconds: float = 0.0  # The `release` of the alert's latest finding.
    absent_since: float | None = None  # Since when the rule has found no problem.

    def advance(self, finding: Finding | None, now: float, *, was_evaluated: bool) -> _ReleaseTimer:
        """Run the timer while the alert's rule finds no problem, and reset it otherwise."""
        if finding is not None:
            return _ReleaseTimer(finding.release)
        if not was_evaluated:
            return _ReleaseTimer(self.seconds)
        if self.absent_since is None:
            return _ReleaseTimer(self.seconds, absent_since=now)
        return self

    def has_expired(self, recent: _Incidents, now: float) -> bool:
        """Return whether the release time has passed, which `recent` incidents may lengthen."""
        if self.absent_since is None:
            return False
        return now - self.absent_since >= max(self.seconds, release_for_flapping(recent.values()))


@dataclasses.dataclass(frozen=True, slots=True)
class PendingAlerts:
    """The timers that delay raising and clearing the alerts of one job.

    All times are monotonic seconds.
    """

    # The time at which each current finding was first observed.
    found_since: Mapping[_FindingKey, float] = dataclasses.field(default_factory=dict)
    # The timer of each active alert.
    release_timers: Mapping[AlertKey, _ReleaseTimer] = dataclasses.field(default_factory=dict)
    # When each alert was raised within the flap window.
    raised_at: Mapping[AlertKey, _Incidents] = dataclasses.field(default_factory=dict)
    # When each publication that may not be in the event log yet was requested, by its ID.
    in_flight: Mapping[str, float] = dataclasses.field(default_factory=dict)


def alert_id(job: str, alert: Alert) -> str:
    """Return the ID with which the broker deduplicates an alert across monitors and retries."""
    return f"alert/{job}/{alert.alert}/{alert.subject}/{alert.number}/{alert.state}"


def reconcile(
    pending: PendingAlerts,
    status: Status,
    findings: Collection[Finding],
    evaluated: Collection[AlertType],
    now: float,
) -> tuple[PendingAlerts, tuple[Publication, ...]]:
    """Decide which alerts to raise or clear, given the problems that the rules now detect.

    Returns the updated timers and the alert events to publish. Only alert types in `evaluated` can
    be cleared, because the rules of the other types did not have enough data.
    """
    detected = {(finding.alert, finding.subject): finding for finding in findings}
    found_since = _advance_hold_timers(pending.found_since, detected, evaluated, now)
    due = _due_findings(detected.values(), found_since, now)
    raised_at = _within_flap_window(pending.raised_at, now)

    active_timers: dict[AlertKey, _ReleaseTimer] = {}
    cleared = []
    for alert_key, alert in status.alerts.items():
        variant = _TYPES.get((alert.alert, alert.variant))
        if variant is None:
            # Another version of reknit raised it, and no rule of this version would ever clear it.
            cleared.append(_cleared(alert, "resolved"))
        elif alert_key in due and _PRECEDENCE[due[alert_key].alert] > _PRECEDENCE[variant]:
            cleared.append(_cleared(alert, "superseded"))
        else:
            finding_key = (variant, alert.subject)
            timer = pending.release_timers.get(alert_key, _ReleaseTimer())
            timer = timer.advance(
                detected.get(finding_key), now, was_evaluated=variant in evaluated
            )
            active_timers[alert_key] = timer
            # Only the previous evaluation has the start of a finding that has just disappeared.
            found_at = pending.found_since.get(finding_key)
            has_expired = timer.has_expired(raised_at.get(alert_key, {}), now)
            if has_expired or _is_obsolete(alert, status, timer, found_at):
                cleared.append(_cleared(alert, "resolved"))

    raised = [
        _raised(finding, status.alert_numbers.get(alert_key, 0) + 1)
        for alert_key, finding in due.items()
        if alert_key not in active_timers  # Otherwise, the active incident covers the finding.
    ]
    # A superseded variant must be cleared before its successor is raised under the same key.
    publications = (Publication(event, alert_id(status.job, event)) for event in cleared + raised)
    new, in_flight = not_yet_requested(publications, pending.in_flight, now)
    raised_at = _with_raised(raised_at, new, now)
    return PendingAlerts(found_since, active_timers, raised_at, in_flight), new


def _advance_hold_timers(
    found_since: Mapping[_FindingKey, float],
    detected: Collection[_FindingKey],
    evaluated: Collection[AlertType],
    now: float,
) -> dict[_FindingKey, float]:
    """Start the timers of new findings, and drop those that an evaluated rule no longer returns."""
    unevaluated = {
        (variant, subject): since
        for (variant, subject), since in found_since.items()
        if variant not in evaluated
    }
    return unevaluated | {key: found_since.get(key, now) for key in detected}


def _is_obsolete(
    alert: Alert, status: Status, timer: _ReleaseTimer, found_at: float | None
) -> bool:
    """Return whether an absent problem cannot return, because its run or process has ended."""
    if timer.absent_since is None:
        return False
    # A restart can be the reason why the finding has disappeared, and then precedes `absent_since`.
    # `found_at`, the start of the finding, is known only in the first evaluation without it.
    observed_at = timer.absent_since if found_at is None else found_at
    return status.finished is not None or _is_replaced(alert, status, observed_at)


def _with_raised(
    raised_at: Mapping[AlertKey, _Incidents],
    publications: Collection[Publication],
    now: float,
) -> dict[AlertKey, _Incidents]:
    """Remember when each incident was first raised. A retried publication is not a new flap."""
    updated = dict(raised_at)
    for publication in publications:
        event = publication.event
        if isinstance(event, Alert) and event.state == "raised":
            key = (event.alert, event.subject)
            updated[key] = {event.number: now, **updated.get(key, {})}
    return updated


def _due_findings(
    findings: Collection[Finding], found_since: Mapping[_FindingKey, float], now: float
) -> dict[AlertKey, Finding]:
    """Return, for each alert and subject, the highest variant that has lasted long enough."""
    due = {}
    for finding in sorted(findings, key=lambda finding: _PRECEDENCE[finding.alert]):
        if now - found_since[finding.alert, finding.subject] >= finding.hold:
            due[finding.alert.value.name, finding.subject] = finding
    return due


def _is_replaced(alert: Alert, status: Status, observed_at: float) -> bool:
    """Return whether a restart has replaced the process that an alert concerns.

    For example, the ranks restart to replace a process that leaks memory. The alert is then cleared
    without its release time. A remedy is applied once per incident, so if the old incident stayed
    active, a leak in the new process would not be remedied.
    """
    if alert.remedy != "replace" or status.mode != "restart":
        return False
    return status.world_changed_at >= observed_at


def release_for_flapping(raised_at: Collection[float]) -> float:
    """Return the minimum release time of an alert, given when it was recently raised.

    Successive incidents get 0, 0, 10, 20, 40, ... seconds, until a flapping alert stays active.
    """
    extra = len(raised_at) - FREE_FLAPS
    if extra <= 0:
        return 0.0
    return min(FIRST_FLAPPING_RELEASE * 2.0 ** (extra - 1), MAX_FLAPPING_RELEASE)


def _within_flap_window(
    raised_at: Mapping[AlertKey, _Incidents], now: float
) -> dict[AlertKey, _Incidents]:
    recent: dict[AlertKey, _Incidents] = {}
    for key, incidents in raised_at.items():
        if kept := {number: at for number, at in incidents.items() if now - at < FLAP_WINDOW}:
            recent[key] = kept
    return recent


def _raised(finding: Finding, number: int) -> Alert:
    definition = finding.alert.value
    return Alert(
        alert=definition.name,
        variant=definition.variant,
        severity=definition.severity,
        subject=finding.subject,
        state="raised",
        number=number,
        reason=finding.reason,
        suggestion=finding.suggestion,
        remedy=finding.remedy,
        target=finding.target,
        details=finding.details,
    )


def _cleared(alert: Alert, cause: str) -> Alert:
    return structs.replace(
        alert, state="cleared", reason=f"{cause}: {alert.reason}", suggestion="", details=""
    )
