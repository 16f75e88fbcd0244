"""The reducer: an input and the view before it give the view after it, and the alerts to raise and clear."""

from __future__ import annotations

import dataclasses

from reknit.events import Alert, Event, Pulse
from reknit.service_runner.reducer_types import Decision, Publication, ReducerInput
from reknit.status.alerts import AlertType, silenced_until

from . import autoscaler
from .alerting import Finding, reconcile
from .notifications import notification
from .notifications.notification import Notification
from .rules import RULES
from .rules.stragglers import slowness
from .state import View, up_to_date, with_event, with_pulse

CLOCK_MOVED = 0.05  # seconds by which the broker's clock must differ from what we know of it until that is corrected
ALL_RULES = (*RULES, *autoscaler.RULES)
LOOK_EVERY = 0.5
MANY = 64  # workers from which on events that come together are looked at together: a large world begins with thousands
BURST = 0.1  # seconds that one of them waits then
AFTER_THE_END = 10.0  # seconds between two looks at the rules when only time goes on, while a run goes on and after it


def decide(view: View, told: ReducerInput) -> Decision[View]:
    """Take in one input; rules are looked at after each event of the log, and twice a second."""
    event, now = told.event, told.now
    if told.live and view.listening is None:
        view = dataclasses.replace(view, listening=now)
    if isinstance(event, Pulse):
        return Decision(with_pulse(view, event, now) if told.live else view)
    before = view = up_to_date(view)
    if isinstance(event, Event):
        view = with_event(view, event, told)
        if view.status.finished is event:
            view = dataclasses.replace(view, history=view.history.thinned())
    elif told.at and abs(told.at - now - view.ahead) > CLOCK_MOVED:
        return decide(dataclasses.replace(view, ahead=told.at - now), told)
    elif now - view.looked < _pause(view):
        return Decision(view, wake=_silence_ends(view, told.at))
    view, notices = _notices(before, view, told)
    if not told.live:
        return Decision(view)
    do = (*notices, *autoscaler.asked_of_us(view, event))
    if isinstance(event, Event) and len(view.status.workers) >= MANY and now - view.looked < BURST:
        return Decision(dataclasses.replace(view, due=True), do=do, wake=BURST)
    view, out = _look(view, now)
    reason = "; ".join(f"{o.event.alert} {o.event.state}" for o in out if isinstance(o.event, Alert))
    return Decision(view, out, reason, do, _silence_ends(view, told.at))


def _pause(view: View) -> float:
    """Return how long after a look at the rules there is another one, when only time goes on."""
    if view.due:
        return BURST
    return LOOK_EVERY if view.status.finished is None else AFTER_THE_END


def _silence_ends(view: View, at: float) -> float | None:
    """Return in how many seconds to look for what was raised in silence: after a run no ticks come for long."""
    if view.status.finished is None or not view.muted:
        return None
    return max(min(silenced_until(view.status, *key) for key in view.muted) - at, AFTER_THE_END)


def _notices(before: View, view: View, told: ReducerInput) -> tuple[View, tuple[Notification, ...]]:
    """What people are to be told after an input: an alert that is on the log, and those whose silence is over."""
    muted, notices = notification.expire_silences(view.muted, view.status, told.at)
    if isinstance(alert := told.event, Alert):
        since = before.status.raised_at.get((alert.alert, alert.subject), told.wall)
        notice = Notification(alert, told.id, told.job, since if alert.state == "cleared" else told.wall, told.wall)
        muted, notice = notification.apply_silences(muted, view.status, notice, told.at)
        notices = (*notices, notice)
    return (view if muted is view.muted else dataclasses.replace(view, muted=muted)), notices


def _look(view: View, now: float) -> tuple[View, tuple[Publication, ...]]:
    """Ask all rules, and publish what changed."""
    view = dataclasses.replace(view, signs=view.signs.compare(slowness(view, now), now))
    if autoscaler.is_steady(view, now):
        scalings = view.scalings.measured(view.fresh(now), view.status.slots, now)
        view = dataclasses.replace(view, scalings=scalings)
    findings: list[Finding] = []
    judged: set[AlertType] = set()
    for rule in ALL_RULES:
        found = rule.evaluate(view, now)
        if found is not None:
            findings += found
            judged |= set(rule.alerts)
    book, asks = reconcile(view.book, view.status, findings, judged, now)
    return dataclasses.replace(view, book=book, looked=now, due=False), (*asks, *autoscaler.nodes_due(view, now))
