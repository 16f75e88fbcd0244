"""Decides when the findings of the rules are raised and cleared as alerts."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping
from typing import Literal

from msgspec import structs

from reknit.events import Alert
from reknit.service_runner.reducer_types import Publication, not_on_the_way
from reknit.status.status import Key, Status

Severity = Literal["info", "warning", "critical"]
Remedy = Literal["", "replace", "drain", "scale"]


@dataclasses.dataclass(frozen=True, slots=True)
class Finding:
    """One thing that is true now."""

    alert: str  # stable name of the alert
    subject: str  # what it is about: a worker, a node, or the job's name
    severity: Severity  # how grave it is
    reason: str  # what was seen, in words with figures
    suggestion: str = ""  # the next thing to do, or empty
    hold: float = 0.0  # seconds it must be true without a break before it is raised
    release: float = 0.0  # seconds it must be false without a break before it is cleared
    remedy: Remedy = ""  # the suggestion, where the cluster can do it, as an alert has it
    target: str = ""  # whom the remedy is for
    details: str = ""  # Further lines, such as a Python stack.


FLAP_WINDOW = 600.0
FREE_FLAPS = 2  # raisings in the window that cost nothing; each further one doubles the release
FIRST_DAMPING = 10.0
MOST_DAMPING = 300.0
_TOLD = ("alert", "subject", "severity", "reason", "suggestion", "remedy", "target", "details")


@dataclasses.dataclass(frozen=True, slots=True)
class PendingAlerts:
    """What waits."""

    # found, not raised yet -> monotonic seconds since when.
    rising: Mapping[Key, float] = dataclasses.field(default_factory=dict)
    # raised, not found any more -> monotonic seconds since when.
    falling: Mapping[Key, float] = dataclasses.field(default_factory=dict)
    # raised -> seconds its finding asked for as release.
    releases: Mapping[Key, float] = dataclasses.field(default_factory=dict)
    # monotonic times of the raisings in the flap window.
    raisings: Mapping[Key, tuple[float, ...]] = dataclasses.field(default_factory=dict)
    # id of an alert that is on its way to the log -> when it was asked for.
    asked: Mapping[str, float] = dataclasses.field(default_factory=dict)


def alert_id(job: str, alert: Alert) -> str:
    """Return the id of an alert's publication: whoever publishes it, and however often, it is stored once."""
    return f"alert/{job}/{alert.alert}/{alert.subject}/{alert.number}/{alert.state}"


def weigh(
    book: PendingAlerts, status: Status, findings: Collection[Finding], judged: Collection[str], now: float
) -> tuple[PendingAlerts, tuple[Publication, ...]]:
    """Compare what is true with what is raised, as the log says: the new book, and what is to be published.

    `judged`: names of the alerts whose rules could tell; of others nothing is raised or cleared.
    """
    raised, job = status.alerts, status.job
    found = {(f.alert, f.subject): f for f in findings}
    rising = {key: book.rising.get(key, now) for key in found if key not in raised}
    rising |= {k: since for k, since in book.rising.items() if k[0] not in judged and k not in raised}
    falling = {key: book.falling.get(key, now) for key in raised if key not in found and key[0] in judged}
    releases = {k: found[k].release if k in found else book.releases.get(k, 0.0) for k in raised}
    raisings = _recent(book.raisings, now)
    out = []
    for key, finding in found.items():
        if key in rising and now - rising[key] >= finding.hold:
            told = {name: getattr(finding, name) for name in _TOLD}
            out.append(_out(job, Alert(state="raised", number=status.numbers.get(key, 0) + 1, **told)))
    for key, since in falling.items():
        wait = max(releases[key], damping(raisings.get(key, ())))
        if status.finished is not None or now - since >= wait:
            over = f"over: {raised[key].reason}"
            out.append(_out(job, structs.replace(raised[key], state="cleared", reason=over, suggestion="", details="")))
    new, asked = not_on_the_way(out, book.asked, now)
    for alert in (ask.event for ask in new if isinstance(ask.event, Alert) and ask.event.state == "raised"):
        raisings[alert.alert, alert.subject] = (*raisings.get((alert.alert, alert.subject), ()), now)
    return PendingAlerts(rising, falling, releases, raisings, asked), new


def damping(raisings: tuple[float, ...]) -> float:
    """Return the least release, in seconds, of an alert that was raised at these times of the flap window."""
    extra = len(raisings) - FREE_FLAPS
    return min(FIRST_DAMPING * 2.0 ** (extra - 1), MOST_DAMPING) if extra > 0 else 0.0


def _recent(raisings: Mapping[Key, tuple[float, ...]], now: float) -> dict[Key, tuple[float, ...]]:
    recent = {key: tuple(t for t in times if now - t < FLAP_WINDOW) for key, times in raisings.items()}
    return {key: times for key, times in recent.items() if times}


def _out(job: str, alert: Alert) -> Publication:
    return Publication(alert, alert_id(job, alert))
