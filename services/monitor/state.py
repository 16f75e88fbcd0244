"""The monitor's immutable state for one job, derived from the event log and from heartbeats."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

from reknit.bus.service_runner.reducer_types import ReducerInput
from reknit.events import (
    Alert,
    AnyHeartbeat,
    CheckpointRestored,
    EvaluationDiffers,
    Event,
    JobFinished,
    ServerHeartbeat,
    StepNotFinite,
    StepsCommitted,
    WorkerCaughtUp,
    WorkerDiverged,
    WorkerExited,
    WorkerFailed,
    WorkerHeartbeat,
    WorldChanged,
)
from reknit.job.report import reducer as report_reducer
from reknit.job.report.summary import summarize
from reknit.job.report.timeline import Timeline
from reknit.job.status.reducer import apply_event, apply_heartbeats
from reknit.job.status.status import Key, Status

from .alerting import PendingAlerts
from .counters import Totals
from .history import History
from .notifications.notification import Muted
from .scaling_policy import ScalingState
from .trends import HealthSignals

# -------------------------------------------------------------------------------------------------- Unresolved failures


_PARTICIPATING = ("active", "spare")


@dataclasses.dataclass(frozen=True, slots=True)
class Incidents:
    """The unresolved failures of each worker, and the history of diverged results on each node."""

    failed: Mapping[str, WorkerFailed] = dataclasses.field(default_factory=dict)
    exited: Mapping[str, WorkerExited] = dataclasses.field(default_factory=dict)
    diverged: Mapping[str, WorkerDiverged] = dataclasses.field(default_factory=dict)
    nodes_diverged: Mapping[str, tuple[WorkerDiverged, ...]] = dataclasses.field(
        default_factory=dict
    )
    # The first and the latest of the consecutive steps in which a slot had non-finite values.
    not_finite: tuple[StepNotFinite, StepNotFinite] | None = None
    # The latest evaluation for which two workers computed different results.
    differed: EvaluationDiffers | None = None

    def apply(self, event: Event, status: Status) -> Incidents:  # noqa: PLR0911 - One case per event type.
        """Return the record of unresolved worker failures updated with one event, given the job status after it."""
        match event:
            case WorkerFailed():
                return dataclasses.replace(self, failed={**self.failed, event.worker: event})
            case WorkerExited() if not event.expected:
                return dataclasses.replace(self, exited={**self.exited, event.worker: event})
            case WorkerDiverged():
                events = self.nodes_diverged.get(event.node, ())
                # The script is the likelier cause of these.
                if event.by != "script" and event.what != "gradient":
                    events = (*events, event)
                return dataclasses.replace(
                    self,
                    diverged={**self.diverged, event.worker: event},
                    nodes_diverged={**self.nodes_diverged, event.node: events},
                )
            case StepNotFinite() if event.run == status.run:
                first = self.not_finite[0] if self.not_finite is not None else event
                return dataclasses.replace(self, not_finite=(first, event))
            case EvaluationDiffers() if event.run == status.run:
                return dataclasses.replace(self, differed=event)
            case StepsCommitted() | CheckpointRestored() if self.not_finite is not None:
                return self._finite_again(event, status)
            case JobFinished(outcome="completed" | "stopped"):
                return Incidents()
            case WorkerCaughtUp() if event.worker in self.diverged:
                diverged = {name: e for name, e in self.diverged.items() if name != event.worker}
                return dataclasses.replace(self, diverged=diverged)
            case _ if status.mode == "ring" or isinstance(event, WorldChanged):
                return self._without_recovered(status)
            # A restart has thousands of other events, and only its membership change replaces the
            # ranks.
            case _:
                return self

    def _finite_again(
        self, event: StepsCommitted | CheckpointRestored, status: Status
    ) -> Incidents:
        assert self.not_finite is not None
        older = isinstance(event, StepsCommitted) and event.last <= self.not_finite[1].step
        if older or event.run != status.run or status.not_finite >= 0:
            return self
        return dataclasses.replace(self, not_finite=None)

    def _without_recovered(self, status: Status) -> Incidents:
        if not self.failed and not self.exited and not self.diverged:
            return self
        failed = {
            name: e
            for name, e in self.failed.items()
            if not _was_replaced(status, name, e.incarnation)
        }
        exited = {
            name: e
            for name, e in self.exited.items()
            if not _was_replaced(status, name, e.incarnation)
        }
        # A replacement process has fresh memory and received its state from other workers, so it
        # has not diverged.
        diverged = {
            name: e
            for name, e in self.diverged.items()
            if not _was_replaced(status, name, e.incarnation)
        }
        new = (failed, exited, diverged)
        old = (self.failed, self.exited, self.diverged)
        if [len(m) for m in new] == [len(m) for m in old]:
            return self
        return dataclasses.replace(self, failed=failed, exited=exited, diverged=diverged)


def _was_replaced(status: Status, name: str, incarnation: int) -> bool:
    worker = status.workers.get(name)
    return (
        worker is not None and worker.incarnation > incarnation and worker.state in _PARTICIPATING
    )


# --------------------------------------------------------------------------------------------------- The state of a job


MAX_HEARTBEAT_AGE = 3.0  # Seconds for which a heartbeat is considered current.
MAX_QUEUED = 2000  # Maximum number of heartbeats that are buffered before they are applied.
OUTAGE_SECONDS = (
    # After this many seconds without any heartbeat, the monitor assumes that its own connection is
    # at fault.
    2.0
)


@dataclasses.dataclass(frozen=True, slots=True)
class View:
    """The monitor's state for one job, which the alert rules and the dashboard read."""

    status: Status  # Derived from the event log and from heartbeats.
    # The job's history, for the dashboard.
    history: History = dataclasses.field(default_factory=History)
    # The use of the job's time, for the report.
    timeline: Timeline = dataclasses.field(default_factory=Timeline)
    # Whether `history`, `timeline` and `totals` still lack the old periodic events.
    is_abridged: bool = False
    traced: int = 0  # The number of the timeline's incidents that need no further trace.
    # Failures that are not resolved yet.
    incidents: Incidents = dataclasses.field(default_factory=Incidents)
    signals: HealthSignals = dataclasses.field(
        default_factory=HealthSignals
    )  # Trends from which failures are predicted.
    # The state of the autoscaler.
    scalings: ScalingState = dataclasses.field(default_factory=ScalingState)
    has_provider: bool = False  # Whether a node provider is configured.
    # The unique name of this monitor instance, which identifies its own requests for nodes.
    instance_id: str = ""
    totals: Totals = dataclasses.field(default_factory=Totals)  # Counters for Prometheus.
    pending_alerts: PendingAlerts = dataclasses.field(
        default_factory=PendingAlerts
    )  # Timers of the alerts that are about to be raised or cleared.
    muted: Muted = dataclasses.field(default_factory=dict)
    waiting: tuple[
        tuple[AnyHeartbeat, float], ...
    ] = ()  # Heartbeats that are not applied yet, with their receive times.
    # Monotonic time at which the replay of the event log ended, or None during replay.
    listening: float | None = None
    # Monotonic time of the latest heartbeat from any worker or agent.
    last_heartbeat: float = float("-inf")
    last_evaluation: float = float("-inf")  # Monotonic time at which the rules were last evaluated.
    due: bool = False  # Whether events have arrived since the rules were last evaluated.
    ahead: float = 0.0  # The broker's clock minus the local monotonic clock, in seconds.
    # Monotonic time at which a worker last started a micro-batch of an evaluation.
    evaluated: float = float("-inf")

    @property
    def job(self) -> str:
        """The job's name."""
        return self.status.job

    @property
    def raised(self) -> Mapping[Key, Alert]:
        """The active alerts, according to the event log."""
        return self.status.alerts

    @property
    def lacks_state(self) -> bool:
        """Whether the job is in restart mode, and its script has not started a loop of ``reknit.State``."""
        has_stepped = self.scalings.throughput.first_step is not None
        return (
            self.status.mode == "restart" and self.status.reported.step is None and not has_stepped
        )

    def report(self) -> dict[str, Any]:
        """Compute the job's report, which docs/reference/report.md describes.

        The report ends at the latest heartbeat or event, because the time after nodes have vanished
        is not training.
        """
        has_heartbeats = self.last_heartbeat > float("-inf")
        return summarize(
            self.timeline, self.status, self.last_heartbeat + self.ahead if has_heartbeats else None
        )

    def seconds_subscribed(self, now: float) -> float:
        """Return for how many seconds the monitor has been subscribed to live heartbeats."""
        return now - self.listening if self.listening is not None else 0.0

    def heartbeats_stopped(self, now: float) -> bool:
        """Return whether the monitor has stopped receiving heartbeats from all workers and agents of the job.

        This suggests a broker or network outage rather than the failure of individual workers.
        """
        return now - self.last_heartbeat > OUTAGE_SECONDS

    def recent_heartbeats(self, now: float) -> list[WorkerHeartbeat]:
        """Return the latest heartbeat of each member of the worker group that has sent one recently."""
        return [
            w.heartbeat
            for w in self.status.members
            if w.heartbeat is not None
            and w.last_heartbeat is not None
            and now - w.last_heartbeat <= MAX_HEARTBEAT_AGE
        ]


def with_event(view: View, event: Event, item: ReducerInput) -> View:
    """Return the monitor's state after applying one event from the event log."""
    before = view.status
    status = apply_event(before, event, item.now, item.wall, item.seq)
    history = view.history.apply(
        event, before, status, time=item.at or item.wall, trace=item.trace, source=item.source
    )
    incidents = (view.incidents if status.run == before.run else Incidents()).apply(event, status)
    at = item.at or item.now + view.ahead
    signals = view.signals.apply(event, before, status, at)
    scalings = view.scalings.apply(event, before, status, at, item.seq)
    totals = view.totals.apply(event, before, status, item.wall)
    view = dataclasses.replace(
        view, status=status, history=history, incidents=incidents, totals=totals
    )
    timeline = report_reducer.apply_event(view.timeline, event, status, at)
    traced = view.traced if timeline.first_run == view.timeline.first_run else 0
    return dataclasses.replace(
        view, signals=signals, scalings=scalings, timeline=timeline, traced=traced
    )


def with_history(view: View, complete: View | None) -> View:
    """Return the monitor's state with the figures that need the whole log.

    `complete` is None while it is read.
    """
    if complete is None:
        return dataclasses.replace(view, is_abridged=True)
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
        traced=complete.traced,
        totals=complete.totals,
    )


def with_heartbeat(view: View, heartbeat: AnyHeartbeat, now: float) -> View:
    """Buffer one heartbeat.

    Heartbeats are applied in batches, because a large job sends thousands per second.
    """
    # A reduction server can outlive the job's nodes, so its heartbeats must not hide that theirs
    # have stopped.
    last = view.last_heartbeat if isinstance(heartbeat, ServerHeartbeat) else now
    view = dataclasses.replace(view, waiting=(*view.waiting, (heartbeat, now)), last_heartbeat=last)
    return view if len(view.waiting) < MAX_QUEUED else flush_heartbeats(view)


def flush_heartbeats(view: View) -> View:
    """Return the monitor's state after applying all buffered heartbeats."""
    if not view.waiting:
        return view
    status = apply_heartbeats(view.status, view.waiting)
    signals = view.signals
    evaluated = view.evaluated
    for heartbeat, now in view.waiting:
        if isinstance(heartbeat, ServerHeartbeat):
            continue
        if isinstance(heartbeat, WorkerHeartbeat):
            if heartbeat.worker not in status.workers:
                continue
            if heartbeat.phase == "evaluate":
                evaluated = max(evaluated, now)
        signals = signals.apply_heartbeat(heartbeat, now)
    history = view.history
    if status.reported is not view.status.reported and view.ahead:
        history = history.with_progress(
            view.status.reported, status.reported, view.waiting[-1][1] + view.ahead
        )
    return dataclasses.replace(
        view, status=status, history=history, signals=signals, evaluated=evaluated, waiting=()
    )
