"""Alerts of a job: which are raised, which are silenced, and those of a kind as one. Pure, as `status` is."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable
from typing import Any, Literal

from reknit.events import Alert, AlertSilenced
from reknit.runtime.formatting import some

from .status import Key, Status

ALL = "all"  # in place of an alert's name in a silence: whatever is raised
NAMES = (
    "checkpoint-failed",
    "checkpoint-overdue",
    "disk-filling",
    "evaluation-differs",
    "gradient-not-finite",
    "heartbeats-missed",
    "job-below-min",
    "job-failed",
    "link-errors",
    "loss-not-finite",
    "memory-growth",
    "memory-pressure",
    "no-progress",
    "node-diverges",
    "node-flaps",
    "node-quarantined",
    "node-unreachable",
    "not-caught-up",
    "out-of-memory",
    "rank-hung",
    "recovery-stalled",
    "restart-budget",
    "run-not-exact",
    "scale",
    "straggler",
    "straggler-worsens",
    "uneven-slots",
    "worker-diverged",
    "worker-failed",
    "worker-joined",
    "worker-lost",
    "worker-stuck",
    "world-changed",
)
"""All alerts that the monitor's rules may raise: one may be silenced before it ever was."""


def alerts_of(status: Status) -> dict[str, Any]:
    """What is known of a job's alerts and outlives its run, as fields of `Status`."""
    return {name: getattr(status, name) for name in ("alerts", "numbers", "raised_at", "silences")}


def with_alert(status: Status, event: Alert, wall: float) -> Status:
    """Take in that an alert was raised or cleared; late words of an earlier incident change nothing."""
    key = (event.alert, event.subject)
    if event.number < status.numbers.get(key, 0):
        return status
    alerts = {k: a for k, a in status.alerts.items() if k != key}
    raised_at = {k: at for k, at in status.raised_at.items() if k != key}
    if event.state == "raised":
        alerts[key], raised_at[key] = event, wall
    numbers = {**status.numbers, key: event.number}
    return dataclasses.replace(status, alerts=alerts, raised_at=raised_at, numbers=numbers)


def with_silence(status: Status, event: AlertSilenced) -> Status:
    """Take in that people want to hear nothing of some alerts for a while, or want to again."""
    return dataclasses.replace(status, silences={**status.silences, (event.alert, event.subject): event})


def silence_of(status: Status, alert: str, subject: str) -> AlertSilenced | None:
    """The silence that ends last, of all that hold for this alert; it may be over. A node's holds for its workers."""
    worker = status.workers.get(subject)
    abouts = {subject, "", worker.node if worker is not None else ""}
    keys: list[Key] = [(name, about) for name in (alert, ALL) for about in sorted(abouts)]
    found = [status.silences[key] for key in keys if key in status.silences]
    return max(found, key=lambda silence: silence.until, default=None)


def silenced_until(status: Status, alert: str, subject: str) -> float:
    """Until when nobody is notified of this alert, in seconds since the epoch by the broker's clock; 0: no silence."""
    silence = silence_of(status, alert, subject)
    return silence.until if silence is not None else 0.0


@dataclasses.dataclass(frozen=True, slots=True)
class AlertGroup:
    """Alerts of one name, state and severity: eight workers that were lost with their node are one line."""

    alert: str
    state: Literal["raised", "cleared"]
    severity: Literal["info", "warning", "critical"]
    subjects: tuple[str, ...]
    reason: str  # of the first; where there are more, how many
    suggestion: str


def grouped(alerts: Iterable[Alert]) -> list[AlertGroup]:
    """Put alerts of a kind together, in the order in which the first of each comes."""
    groups: dict[tuple[str, str, str], list[Alert]] = {}
    for alert in alerts:
        groups.setdefault((alert.alert, alert.state, alert.severity), []).append(alert)
    return [_group(found) for found in groups.values()]


def _group(found: list[Alert]) -> AlertGroup:
    first, subjects = found[0], tuple(dict.fromkeys(alert.subject for alert in found))
    more = f" (and {len(subjects) - 1} more: {some(subjects[1:], 4)})" if len(subjects) > 1 else ""
    return AlertGroup(first.alert, first.state, first.severity, subjects, first.reason + more, first.suggestion)
