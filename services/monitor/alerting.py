"""Turns the findings of the rules into alerts.

For example, with ``hold=10`` and ``release=5``::

     0 s  A rule first finds that a worker is slow.
    10 s  The alert is raised.
    30 s  The rule no longer yields the finding.
    35 s  The alert is cleared.

Only the event log records which alerts are active, so a restart of the monitor loses only timers.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Literal

from msgspec import structs

from reknit.bus.reducer_types import Publication, not_yet_requested
from reknit.events import Alert
from reknit.job.status.alerts import ALERT_TYPES, AlertType
from reknit.job.status.incidents import FAILURES, trace_name
from reknit.job.status.model import AlertKey, Status

# If an alert recurs within this window, its release time is at least 0, 0, 10, 20, 40, ... seconds,
# until a flapping alert stays active.
FLAP_WINDOW = 600.0
FLAPPING_RELEASES = (0, 0, 0, 10, 20, 40, 80, 160, 300)  # By the number of recent occurrences.

# A variant supersedes those that `AlertType` declares before it.
_PRECEDENCE = {alert: index for index, alert in enumerate(AlertType)}


@dataclass
class Finding:
    """A problem that exists now. The fields without a comment become those of the `Alert`."""

    alert: AlertType
    subject: str
    reason: str
    suggestion: str = ""
    hold: float = 0.0  # Delays raising the alert.
    release: float = 0.0  # Delays clearing the alert.
    remedy: Literal["", "replace", "drain", "scale"] = ""
    target: str = ""
    details: str = ""

    def to_alert(self, number: int) -> Alert:
        """Return the event that raises the alert."""
        definition = self.alert.value
        return Alert(
            alert=definition.name,
            variant=definition.variant,
            severity=definition.severity,
            subject=self.subject,
            state="raised",
            number=number,
            reason=self.reason,
            suggestion=self.suggestion,
            remedy=self.remedy,
            target=self.target,
            details=self.details,
        )


@dataclass(frozen=True)
class Notification:
    """A request to notify the user that an alert was raised or cleared."""

    alert: Alert
    id: str  # The ID of the event, which is the same across monitors and retries.
    job: str
    since: float  # The Unix time at which the alert was raised.


@dataclass
class _Release:
    seconds: float = 0.0
    absent_since: float | None = None


class AlertTimers:
    """The timers that delay raising and clearing the alerts of one job."""

    def __init__(self) -> None:
        self._found_since: dict[tuple[AlertType, str], float] = {}
        self._releases: dict[AlertKey, _Release] = {}  # One for each active alert.
        # When each alert was raised, by its number, so that a retried publication is not a flap.
        self._raised_at: dict[AlertKey, dict[int, float]] = {}
        self._in_flight: dict[str, float] = {}

    def reconcile(
        self,
        status: Status,
        findings: Iterable[Finding],
        unknown: Collection[AlertType],
        now: float,
    ) -> tuple[Publication, ...]:
        """Return the alerts to clear and raise. Those in `unknown` could not be evaluated."""
        found = {(finding.alert, finding.subject): finding for finding in findings}
        found_before = self._found_since
        self._found_since = {key: at for key, at in found_before.items() if key[0] in unknown}
        due: dict[AlertKey, Finding] = {}
        for variant, subject in sorted(found, key=lambda key: _PRECEDENCE[key[0]]):
            finding = found[variant, subject]
            since = self._found_since[variant, subject] = found_before.get((variant, subject), now)
            if now - since >= finding.hold:
                due[variant.value.name, subject] = finding

        # A superseded variant must be cleared before its successor is raised under the same key.
        events = []
        releases = {}
        for key, alert in status.alerts.items():
            active = ALERT_TYPES.get((alert.alert, alert.variant))
            # No rule clears an alert that only an earlier release has, such as the variant `left`
            # of `bad-node` in a log of 0.5.0.
            if active is None:
                events.append(_cleared(alert, "resolved"))
                continue
            if key in due and _PRECEDENCE[due[key].alert] > _PRECEDENCE[active]:
                events.append(_cleared(alert, "superseded"))
                continue

            due.pop(key, None)
            release = releases[key] = self._releases.get(key, _Release())
            if current := found.get((active, alert.subject)):
                releases[key] = _Release(current.release)
            elif active in unknown:
                release.absent_since = None
            elif self._is_over(
                alert, release, status, found_before.get((active, alert.subject)), now
            ):
                events.append(_cleared(alert, "resolved"))
        self._releases = releases

        for key, finding in due.items():
            number = status.alert_numbers.get(key, 0) + 1
            self._raised_at[key] = {number: now} | self._recent(key, now)
            events.append(finding.to_alert(number))

        publications = (
            Publication(
                alert,
                f"alert/{status.job}/{alert.incident}/{alert.state}",
                trace_name=_trace_of(alert, status),
                span=f"{alert.state} {alert.alert}",
            )
            for alert in events
        )
        new, self._in_flight = not_yet_requested(publications, self._in_flight, now)
        return new

    def _is_over(
        self, alert: Alert, release: _Release, status: Status, found_at: float | None, now: float
    ) -> bool:
        """Run the timer of an alert without a finding, and return whether to clear the alert."""
        if release.absent_since is None:
            release.absent_since = now
        # A remedy is applied once per alert. If the alert outlasted the restart that has replaced
        # a leaking process, a leak in the new process would not be remedied. That restart precedes
        # `absent_since`, but `found_at` is known only in the first evaluation without the finding.
        is_replaced = (
            alert.remedy == "replace"
            and status.mode == "restart"
            and status.world_changed_at >= (found_at or release.absent_since)
        )
        if is_replaced or status.finished:
            return True
        occurrences = len(self._recent((alert.alert, alert.subject), now))
        seconds = max(release.seconds, *FLAPPING_RELEASES[: occurrences + 1])
        return now - release.absent_since >= seconds

    def _recent(self, key: AlertKey, now: float) -> dict[int, float]:
        raised_at = self._raised_at.get(key, {})
        return {number: at for number, at in raised_at.items() if now - at < FLAP_WINDOW}


def _trace_of(alert: Alert, status: Status) -> str:
    """Return the trace of an alert about a loss, which may precede or follow the removal."""
    world = status.world
    if alert.state != "raised" or not world:
        return ""
    failures = (each for each in reversed(status.timeline.incidents) if each.kind in FAILURES)
    latest = next((each.trace_name for each in failures), "") if world.mode == "ring" else ""
    if alert.alert == "worker-lost" and alert.subject in status.lost:
        return latest  # The alert has waited for the worker's exit, which has no trace.
    if alert.alert != "node-lost":
        return ""
    if (loss := status.timeline.host_loss) and loss.node == alert.subject not in status.nodes:
        return loss.trace_name
    if world.status == "running" and any(each.node == alert.subject for each in world.members):
        return trace_name(world.run, world.generation)
    return latest


def _cleared(alert: Alert, cause: str) -> Alert:
    return structs.replace(
        alert, state="cleared", reason=f"{cause}: {alert.reason}", suggestion="", details=""
    )
