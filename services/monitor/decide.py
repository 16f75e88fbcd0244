"""Applies each input to the view of a job, and decides which alerts to raise and clear.

For example, a rank is killed:

1. The membership service publishes the root cause, which `View.apply` passes to the model.
2. The rule `failures.failed_workers` finds it there, and `AlertTimers` publishes `worker-failed`.
3. The alert returns from the event log, enters the model, and becomes a `Notification`.
4. When the new ranks have run for a while, the rule finds nothing, and the alert is cleared.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from reknit.bus.reducer_types import Decision, Publication, ReducerInput
from reknit.events import Alert, AnyHeartbeat, Event, NodesRequested
from reknit.job.status.alerts import AlertType
from reknit.job.status.incidents import FAILURES, Period

from . import autoscaler
from .alerting import Finding, Notification

# Importing a module of rules adds them to `RULES`.
from .rules import RULES, deliveries, failures, nodes, numerics, progress, stragglers  # noqa: F401
from .state import View

# The intervals at which the rules are evaluated while no events arrive.
EVALUATION_INTERVAL = 0.5
FINISHED_INTERVAL = 10.0
# A large job starts with thousands of events, so those within `BATCH_SECONDS` share an evaluation.
LARGE_JOB_WORKERS = 64
BATCH_SECONDS = 0.1
# After a takeover, the rules wait this long for the earlier alerts, which they would raise again.
CARRY_TIMEOUT = 5.0


@dataclass(frozen=True)
class RecoveryTrace:
    """A request to record the trace of an incident that has ended."""

    name: str  # Determines the trace ID.
    mode: str
    period: Period = field(compare=False)


def decide(view: View, item: ReducerInput) -> Decision[View]:
    """Apply an event, a heartbeat or a tick, and evaluate the rules if they are due."""
    event = item.event
    is_event = isinstance(event, Event)
    if item.live:
        view.subscribed_at = min(view.subscribed_at, item.now)
        # An event may be late, but is the only estimate until the first tick. Without an estimate,
        # a restarted monitor would raise the alerts of expired quarantines again.
        if item.broker_time and not (is_event and view.clock_offset):
            view.clock_offset = item.broker_time - item.now

    if isinstance(event, AnyHeartbeat):
        view.apply_heartbeat(event, item.now)
        return Decision(view)
    actions = _apply_event(view, event, item) if isinstance(event, Event) else ()
    if not item.live:
        return Decision(view)
    if view.status.timeline.lacks_start and not view.status.finished:
        since = max(view.subscribed_at, view.submitted_at)
        if item.now - since < CARRY_TIMEOUT:
            return Decision(view, actions=actions)

    if is_event or view.is_evaluation_deferred:
        interval = BATCH_SECONDS if len(view.status.workers) >= LARGE_JOB_WORKERS else 0.0
    else:
        interval = FINISHED_INTERVAL if view.status.finished else EVALUATION_INTERVAL
    if item.now - view.now < interval:
        view.is_evaluation_deferred |= is_event
        return Decision(view, actions=actions, wake=BATCH_SECONDS if is_event else None)
    view.is_evaluation_deferred = False

    publications = _evaluate_rules(view, item.now)
    alerts = [out.event for out in publications if isinstance(out.event, Alert)]
    reason = "; ".join(f"{alert.alert} {alert.state}" for alert in alerts)
    return Decision(view, publications, reason, actions)


def _apply_event(view: View, event: Event, item: ReducerInput) -> tuple[object, ...]:
    """Update the view, and return the actions for `app`."""
    status = view.status
    actions: list[object] = []
    if isinstance(event, Alert):
        since = item.publisher_time
        if event.state == "cleared":
            since = status.raised_at.get((event.alert, event.subject), since)
        actions.append(Notification(event, item.id, item.job, since))

    view.apply(event, item)

    timeline = status.timeline
    ended = range(view.traced_incidents, timeline.count_ended())
    end = status.finished if timeline.incidents else None
    if end and (end.outcome == "failed" or timeline.incident.kind in FAILURES):
        # The last incident stays open for a resubmission, but its spans need their root now.
        ended = range(ended.start, timeline.incident.number + 1)
    if timeline.lacks_start:
        # The takeover's incident may end before this monitor has started. Its trace therefore waits
        # for `IncidentsCarried`, which the monitor receives live.
        ended = range(0)
    if status.deaths.awaited:  # A ring can recover before the cause of a death is known.
        ended = range(0)
    view.traced_incidents += len(ended)
    if ended and item.live:
        actions += [
            RecoveryTrace(period.incident.trace_name, status.mode, period)
            for period in timeline.recoveries(ended)
            if period.incident.has_trace(status.mode)
        ]
    # Of several monitors, only the one whose request was stored calls its provider.
    if isinstance(event, NodesRequested) and event.decided_by == view.instance_id and status.spec:
        actions.append(autoscaler.provider_request(view, status.spec, event.nodes))
    return tuple(actions)


def _evaluate_rules(view: View, now: float) -> tuple[Publication, ...]:
    view.now = now
    view.heartbeats = [
        worker.heartbeat
        for worker in view.status.members
        if worker.heartbeat and view.is_current(worker.last_heartbeat)
    ]
    stragglers.measure(view)
    autoscaler.measure(view)

    findings: list[Finding] = []
    unknown: set[AlertType] = set()
    for rule in RULES:
        if view.status.finished and not rule.outlasts_run:
            continue
        has_data = rule.heartbeats is None or view.has_heartbeats(rule.heartbeats)
        found = rule.check(view) if has_data else None
        if found is None:
            unknown.update(rule.alerts)
        else:
            findings += found
    return view.timers.reconcile(view.status, findings, unknown, now) + autoscaler.nodes_due(view)
