"""The monitor's immutable state for one job, derived from the event log and from heartbeats.

`with_event` applies an event immediately. `with_heartbeat` only buffers a heartbeat, so call
`flush_heartbeats` before applying an event or evaluating the alert rules.

To start quickly in a long job, the monitor first replays an *abridged* log, which omits old events
such as earlier checkpoints and steps. That suffices for alerts, but not for charts and counters.
The service runner then calls `mark_abridged`, replays the whole log into a second `View` in the
background, and merges the two with `with_history`.
"""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Mapping
from typing import Any

from reknit.bus.reducer_types import ReducerInput
from reknit.events import (
    Alert,
    AnyHeartbeat,
    Event,
    ServerHeartbeat,
    WorkerHeartbeat,
)
from reknit.job.status.alerts import AlertType
from reknit.job.status.goodput import summarize
from reknit.job.status.model import AlertKey, Status
from reknit.job.status.timeline import Timeline

from .alerting import PendingAlerts
from .counters import Totals
from .history import JobHistory
from .scaling_policy import ScalingState
from .trends import HealthSignals
from .unresolved_failures import UnresolvedFailures

# Seconds for which a heartbeat is considered current. Agents send at least two per second, so this
# limit and `OUTAGE_SECONDS` both tolerate several missed heartbeats.
MAX_HEARTBEAT_AGE = 3.0
# Maximum number of heartbeats that are buffered before they are applied.
MAX_QUEUED = 2000
# After this many seconds without any heartbeat, the monitor suspects its own connection.
OUTAGE_SECONDS = 2.0


@dataclasses.dataclass(frozen=True, slots=True)
class View:
    """The monitor's state for one job, which the alert rules and the dashboard read.

    Attributes:
        status: Derived from the event log and from heartbeats.
        history: The job's history, for the dashboard.
        timeline: The use of the job's time, for the report.
        is_abridged: Whether `history`, `timeline` and `totals` still lack the old periodic events.
        traced_incidents: The number of the timeline's incidents that have ended and were handled,
            so that the trace of each recovery is exported only once.
        failures: Failures that are not resolved yet.
        signals: Trends from which failures are predicted.
        scaling: The state of the autoscaler.
        has_provider: Whether a node provider is configured.
        instance_id: The unique name of this monitor instance, which identifies its own requests for
            nodes.
        totals: Counters for Prometheus.
        pending_alerts: Timers of the alerts that are about to be raised or cleared.
        pending_heartbeats: Heartbeats that are not applied yet, with their receive times.
        subscribed_at: Monotonic time at which the replay of the event log ended, or None during
            replay.
        last_heartbeat: Monotonic time of the latest heartbeat from any worker or agent.
        rules_evaluated_at: Monotonic time at which the rules were last evaluated.
        is_evaluation_deferred: Whether a burst of events has postponed the evaluation of the rules.
        clock_offset: The broker's clock minus the local monotonic clock, in seconds. It is 0 until
            the first tick; see `knows_broker_time`.
        model_evaluated_at: Monotonic time at which a worker last started an evaluation batch.
    """

    status: Status
    history: JobHistory = dataclasses.field(default_factory=JobHistory)
    timeline: Timeline = dataclasses.field(default_factory=Timeline)
    is_abridged: bool = False
    traced_incidents: int = 0
    failures: UnresolvedFailures = dataclasses.field(default_factory=UnresolvedFailures)
    signals: HealthSignals = dataclasses.field(default_factory=HealthSignals)
    scaling: ScalingState = dataclasses.field(default_factory=ScalingState)
    has_provider: bool = False
    instance_id: str = ""
    totals: Totals = dataclasses.field(default_factory=Totals)
    pending_alerts: PendingAlerts = dataclasses.field(default_factory=PendingAlerts)
    pending_heartbeats: tuple[tuple[AnyHeartbeat, float], ...] = ()
    subscribed_at: float | None = None
    last_heartbeat: float = float("-inf")
    rules_evaluated_at: float = float("-inf")
    is_evaluation_deferred: bool = False
    clock_offset: float = 0.0
    model_evaluated_at: float = float("-inf")

    @property
    def job(self) -> str:
        """The job's name."""
        return self.status.job

    @property
    def raised(self) -> Mapping[AlertKey, Alert]:
        """The active alerts, according to the event log."""
        return self.status.alerts

    @property
    def min_nodes(self) -> int:
        """The number of nodes that the job needs."""
        return self.status.spec.min_nodes if self.status.spec else 1

    @property
    def lacks_state(self) -> bool:
        """Whether a script in restart mode has not started a loop of ``reknit.State``."""
        if self.status.mode != "restart":
            return False
        has_step_in_heartbeats = self.status.reported.step is not None
        has_step_in_event_log = self.scaling.throughput.first_step is not None
        return not (has_step_in_heartbeats or has_step_in_event_log)

    @property
    def knows_broker_time(self) -> bool:
        """Whether a tick has supplied the offset that `broker_time` needs."""
        return self.clock_offset != 0.0

    def broker_time(self, now: float) -> float:
        """Convert a local monotonic time to Unix time on the broker's clock."""
        return now + self.clock_offset

    def is_raised(self, alert: AlertType, subject: str) -> bool:
        """Return whether any variant of an alert is active for a subject."""
        return (alert.value.name, subject) in self.raised

    def report(self) -> dict[str, Any]:
        """Compute the job's report, which docs/reference/report.md describes.

        The report ends at the latest heartbeat or event, because the time after nodes have vanished
        is not training.
        """
        has_heartbeats = self.last_heartbeat > float("-inf")
        until = self.broker_time(self.last_heartbeat) if has_heartbeats else None
        return summarize(self.status, until)

    def seconds_subscribed(self, now: float) -> float:
        """Return for how many seconds the monitor has been subscribed to live heartbeats."""
        if self.subscribed_at is not None:
            return now - self.subscribed_at
        return 0.0

    def heartbeats_stopped(self, now: float) -> bool:
        """Return whether no worker or agent of the job has sent a heartbeat recently.

        This suggests a broker or network outage rather than the failure of individual workers.
        """
        return now - self.last_heartbeat > OUTAGE_SECONDS

    def recent_heartbeats(self, now: float) -> list[WorkerHeartbeat]:
        """Return the latest heartbeat of each member that has sent one recently."""
        heartbeats = []
        for worker in self.status.members:
            if worker.heartbeat is None or worker.last_heartbeat is None:
                continue
            if now - worker.last_heartbeat <= MAX_HEARTBEAT_AGE:
                heartbeats.append(worker.heartbeat)
        return heartbeats


def with_event(view: View, event: Event, item: ReducerInput) -> View:
    """Return the monitor's state after applying one event from the event log."""
    before = view.status
    status = copy.deepcopy(before)
    # If an event lacks the broker's timestamp, the dashboard shows that of its publisher. Rules
    # compare times with `View.broker_time`, so they need an estimate on that clock instead.
    display_time = item.broker_time or item.publisher_time
    at = item.broker_time or view.broker_time(item.now)
    status.apply(event, item.now, item.publisher_time, item.seq, stored=at)
    history = view.history.apply(
        event, before, status, time=display_time, trace=item.trace, source=item.source
    )
    failures = view.failures if status.run == before.run else UnresolvedFailures()
    timeline = status.timeline
    # A run that does not continue the previous training starts a new list of incidents.
    is_same_timeline = timeline.first_run == view.timeline.first_run
    traced = view.traced_incidents if is_same_timeline else 0
    return dataclasses.replace(
        view,
        status=status,
        history=history,
        failures=failures.apply(event, status),
        signals=view.signals.apply(event, before, status, at),
        scaling=view.scaling.apply(event, before, status, at, item.seq),
        totals=view.totals.apply(event, before, status, item.publisher_time),
        timeline=timeline,
        traced_incidents=traced,
    )


def with_services(view: View, services: Mapping[str, bool]) -> View:
    """Return the monitor's state with the current health of the services."""
    if services == view.status.services:
        return view
    return dataclasses.replace(view, status=dataclasses.replace(view.status, services=services))


def mark_abridged(view: View) -> View:
    """Mark the history, the timeline and the totals as incomplete until `with_history`."""
    return dataclasses.replace(view, is_abridged=True)


def with_history(view: View, complete: View) -> View:
    """Return `view` with the history and totals of `complete`, a replay of the whole log.

    That includes the timeline and the cumulative fields of `status`, such as each node's restarts.
    The rest remains as in `view`, which has the live heartbeats and the alert timers.
    """
    past = complete.status
    nodes = {
        name: dataclasses.replace(node, restarts=past.nodes.get(name, node).restarts)
        for name, node in view.status.nodes.items()
    }
    return dataclasses.replace(
        view,
        is_abridged=False,
        status=dataclasses.replace(
            view.status, computed_again=past.computed_again, worlds=past.worlds, nodes=nodes
        ),
        history=complete.history,
        timeline=complete.timeline,
        traced_incidents=complete.traced_incidents,
        totals=complete.totals,
    )


def with_heartbeat(view: View, heartbeat: AnyHeartbeat, now: float) -> View:
    """Buffer one heartbeat.

    Heartbeats are applied in batches, because a large job sends thousands per second.
    """
    # A reduction server can outlive the job's nodes, so its heartbeats must not hide that theirs
    # have stopped.
    last = view.last_heartbeat if isinstance(heartbeat, ServerHeartbeat) else now
    view = dataclasses.replace(
        view, pending_heartbeats=(*view.pending_heartbeats, (heartbeat, now)), last_heartbeat=last
    )
    if len(view.pending_heartbeats) < MAX_QUEUED:
        return view
    return flush_heartbeats(view)


def flush_heartbeats(view: View) -> View:
    """Return the monitor's state after applying all buffered heartbeats."""
    if not view.pending_heartbeats:
        return view
    status = copy.copy(view.status)
    for heartbeat, now in view.pending_heartbeats:
        status.apply_heartbeat(heartbeat, now)
    signals = view.signals
    evaluated = view.model_evaluated_at
    for heartbeat, now in view.pending_heartbeats:
        if isinstance(heartbeat, ServerHeartbeat):
            continue
        if isinstance(heartbeat, WorkerHeartbeat):
            if heartbeat.worker not in status.workers:
                continue
            if heartbeat.phase == "evaluate":
                evaluated = max(evaluated, now)
        signals = signals.apply_heartbeat(heartbeat, now)
    history = view.history
    if status.reported is not view.status.reported and view.knows_broker_time:
        _, received_at = view.pending_heartbeats[-1]
        time = view.broker_time(received_at)
        history = history.with_progress(view.status.reported, status.reported, time)
    return dataclasses.replace(
        view,
        status=status,
        history=history,
        signals=signals,
        model_evaluated_at=evaluated,
        pending_heartbeats=(),
    )
