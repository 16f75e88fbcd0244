"""Updates the monitor's state for a job, and decides which alerts to raise and clear."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from reknit.bus.reducer_types import Decision, Publication, ReducerInput
from reknit.events import Alert, Event, Heartbeat
from reknit.job.status.alerts import AlertType
from reknit.job.status.model import AlertKey

from . import autoscaler, node_requests
from .alerting import Finding, reconcile
from .notifications.formats import Notification
from .recovery_trace import RecoveryTrace
from .rules import RULES
from .rules.stragglers import slowness
from .state import View, flush_heartbeats, with_event, with_heartbeat

# Seconds by which the estimated offset of the broker's clock must be wrong to be corrected.
CLOCK_TOLERANCE = 0.05

ALL_RULES = (*RULES, *autoscaler.RULES)
# Seconds between two rule evaluations while no events arrive.
EVALUATION_INTERVAL = 0.5
# Maximum seconds between the ticks that `app` requests while all jobs are in restart mode. Their
# alerts are less urgent, and fewer ticks save CPU time.
QUIET_TICK = 1.2
# With at least this many workers, bursts of events are evaluated together. A large job starts with
# thousands of events.
LARGE_JOB_WORKERS = 64
# Maximum number of seconds by which the evaluation of such an event is delayed.
BATCH_SECONDS = 0.1
# Seconds between periodic rule evaluations after the run has finished.
FINISHED_INTERVAL = 10.0


def decide(view: View, item: ReducerInput) -> Decision[View]:
    """Apply one event, heartbeat or timer tick to a job's state, and raise or clear alerts.

    The alert rules are never evaluated during the replay at startup. Afterward:

    * A heartbeat only updates the state.
    * An event evaluates the rules, unless the job is large and the previous evaluation was less
      than `BATCH_SECONDS` ago. The event then requests an extra tick instead.
    * A tick evaluates the rules if `_evaluation_interval` has passed.

    Intervals use the local monotonic clock (`item.now`). Notifications show the time of the alert
    (`item.publisher_time`).
    """
    if item.live and view.subscribed_at is None:
        view = dataclasses.replace(view, subscribed_at=item.now)
    if isinstance(item.event, Heartbeat):
        if item.live:
            view = with_heartbeat(view, item.event, item.now)
        return Decision(view)

    view = flush_heartbeats(view)
    if isinstance(item.event, Event):
        return _on_event(view, item.event, item)
    return _on_tick(view, item)


def _on_event(before: View, event: Event, item: ReducerInput) -> Decision[View]:
    view = with_event(before, event, item)
    has_ended_run = before.status.finished is None and view.status.finished is not None
    if has_ended_run:
        view = dataclasses.replace(view, history=view.history.downsampled())
    # An event that clears an alert removes its start time, which the notification still needs.
    return _decide_outputs(view, item, raised_at=before.status.raised_at)


def _on_tick(view: View, item: ReducerInput) -> Decision[View]:
    """Correct the offset of the broker's clock, and evaluate the rules if they are due."""
    clock_offset = item.broker_time - item.now
    if item.broker_time and abs(clock_offset - view.clock_offset) > CLOCK_TOLERANCE:
        view = dataclasses.replace(view, clock_offset=clock_offset)
    if item.now - view.rules_evaluated_at < _evaluation_interval(view):
        return Decision(view)
    return _decide_outputs(view, item, raised_at=view.status.raised_at)


def _decide_outputs(
    view: View, item: ReducerInput, raised_at: Mapping[AlertKey, float]
) -> Decision[View]:
    """Return the actions for an input, and the alerts unless a burst of events defers them."""
    event = item.event
    now = item.now
    view, traces = _recovery_traces(view)
    if not item.live:
        # During the replay at startup, the call above only updates the state. Old notifications and
        # traces must not be sent again.
        return Decision(view)
    actions = (
        *_notifications(item, raised_at),
        *traces,
        *node_requests.provider_requests(view, event),
    )
    is_large = len(view.status.workers) >= LARGE_JOB_WORKERS
    is_burst = isinstance(event, Event) and now - view.rules_evaluated_at < BATCH_SECONDS
    if is_large and is_burst:
        return Decision(
            dataclasses.replace(view, is_evaluation_deferred=True),
            actions=actions,
            wake=BATCH_SECONDS,
        )

    view, publications = _evaluate_rules(view, now)
    events = (publication.event for publication in publications)
    alerts = (event for event in events if isinstance(event, Alert))
    reason = "; ".join(f"{alert.alert} {alert.state}" for alert in alerts)
    return Decision(view, publications, reason, actions)


def is_restart_mode(view: View) -> bool:
    """Return whether a job is in restart mode, where no heartbeat needs a prompt alert."""
    return view.status.mode != "ring"


def _recovery_traces(view: View) -> tuple[View, tuple[RecoveryTrace, ...]]:
    """Return the new state, and the traces of the incidents that ended since the last call."""
    ended = view.timeline.count_ended()
    if ended <= view.traced_incidents:
        return view, ()
    traces: tuple[RecoveryTrace, ...] = ()
    if is_restart_mode(view):
        traces = tuple(
            RecoveryTrace(name, incident, tuple(spans))
            for name, incident, spans in view.timeline.recoveries(
                range(view.traced_incidents, ended)
            )
        )
    return dataclasses.replace(view, traced_incidents=ended), traces


def _evaluation_interval(view: View) -> float:
    """Return the number of seconds between rule evaluations when no events arrive."""
    if view.is_evaluation_deferred:
        return BATCH_SECONDS
    if view.status.finished is None:
        return EVALUATION_INTERVAL
    return FINISHED_INTERVAL


def _notifications(
    item: ReducerInput, raised_at: Mapping[AlertKey, float]
) -> tuple[Notification, ...]:
    """Return the notification to send if the input raises or clears an alert."""
    alert = item.event
    if not isinstance(alert, Alert):
        return ()
    since = item.publisher_time
    if alert.state == "cleared":
        since = raised_at.get((alert.alert, alert.subject), since)
    return (Notification(alert, item.id, item.job, since),)


def _evaluate_rules(view: View, now: float) -> tuple[View, tuple[Publication, ...]]:
    """Evaluate all alert rules, and return the new state and the events to publish."""
    view = dataclasses.replace(view, signals=view.signals.with_slowness(slowness(view, now), now))
    if autoscaler.is_steady(view, now):
        view = dataclasses.replace(view, scaling=autoscaler.measure(view, now))

    findings: list[Finding] = []
    evaluated: set[AlertType] = set()
    for rule in ALL_RULES:
        rule_findings = rule.evaluate(view, now)
        if rule_findings is not None:
            findings += rule_findings
            evaluated |= set(rule.alerts)

    pending_alerts, publications = reconcile(
        view.pending_alerts, view.status, findings, evaluated, now
    )
    publications += node_requests.nodes_due(view, now)
    view = dataclasses.replace(
        view, pending_alerts=pending_alerts, rules_evaluated_at=now, is_evaluation_deferred=False
    )
    return view, publications
