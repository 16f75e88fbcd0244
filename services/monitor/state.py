"""The monitor's immutable state for one job, derived from the event log and from heartbeats."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from reknit.events import (
    Alert,
    AnyPulse,
    CheckpointRestored,
    EvaluationDiffers,
    Event,
    JobFinished,
    StepNotFinite,
    StepsCommitted,
    WorkerCaughtUp,
    WorkerDiverged,
    WorkerExited,
    WorkerFailed,
    WorkerHeartbeat,
)
from reknit.service_runner.reducer_types import ReducerInput
from reknit.status.reducer import hear_all, see
from reknit.status.status import Key, Status

from .alerting import PendingAlerts
from .counters import Totals
from .history import History
from .notifications.notification import Muted
from .scaling_policy import ScalingState
from .trends import HealthSignals

# -------------------------------------------------------------------------------------------------- Unresolved failures


_BACK = ("active", "spare")


@dataclasses.dataclass(frozen=True, slots=True)
class Incidents:
    """Worker -> its newest failure that is not healed, by kind; node -> all divergences of its workers."""

    failed: Mapping[str, WorkerFailed] = dataclasses.field(default_factory=dict)
    exited: Mapping[str, WorkerExited] = dataclasses.field(default_factory=dict)
    diverged: Mapping[str, WorkerDiverged] = dataclasses.field(default_factory=dict)
    nodes_diverged: Mapping[str, tuple[WorkerDiverged, ...]] = dataclasses.field(default_factory=dict)
    # first and newest step, of those in a row, of which a slot was not finite.
    not_finite: tuple[StepNotFinite, StepNotFinite] | None = None
    # newest evaluation in which a worker got other values than the one before it.
    differed: EvaluationDiffers | None = None

    def see(self, event: Event, status: Status) -> Incidents:  # noqa: PLR0911 - a table
        """Take in one event, with the status after it."""
        match event:
            case WorkerFailed():
                return dataclasses.replace(self, failed={**self.failed, event.worker: event})
            case WorkerExited() if not event.expected:
                return dataclasses.replace(self, exited={**self.exited, event.worker: event})
            case WorkerDiverged():
                events = self.nodes_diverged.get(event.node, ())
                if event.by != "script" and event.what != "gradient":  # The script is the likelier cause of these.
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
            case _:
                return self._healed(status)

    def _finite_again(self, event: StepsCommitted | CheckpointRestored, status: Status) -> Incidents:
        assert self.not_finite is not None
        older = isinstance(event, StepsCommitted) and event.last <= self.not_finite[1].step
        if older or event.run != status.run or status.not_finite >= 0:
            return self
        return dataclasses.replace(self, not_finite=None)

    def _healed(self, status: Status) -> Incidents:
        if not self.failed and not self.exited and not self.diverged:
            return self
        failed = {name: e for name, e in self.failed.items() if not _is_back(status, name, e.incarnation)}
        exited = {name: e for name, e in self.exited.items() if not _is_back(status, name, e.incarnation)}
        # another process has other memory, and received its state from the others
        diverged = {name: e for name, e in self.diverged.items() if not _is_back(status, name, e.incarnation)}
        new, old = (failed, exited, diverged), (self.failed, self.exited, self.diverged)
        if [len(m) for m in new] == [len(m) for m in old]:
            return self
        return dataclasses.replace(self, failed=failed, exited=exited, diverged=diverged)


def _is_back(status: Status, name: str, incarnation: int) -> bool:
    worker = status.workers.get(name)
    return worker is not None and worker.incarnation > incarnation and worker.state in _BACK


# --------------------------------------------------------------------------------------------------- The state of a job


FRESH = 3.0  # seconds for which a heartbeat says what a worker does now
MOST_WAITING = 2000  # heartbeats that wait at most until they are taken in
DEAF = 2.0  # seconds without a single heartbeat of anybody after which the monitor doubts its own hearing


@dataclasses.dataclass(frozen=True, slots=True)
class View:
    """One job."""

    status: Status  # the fold of log and heartbeats
    history: History = dataclasses.field(default_factory=History)  # what the page tells of the job's past
    incidents: Incidents = dataclasses.field(default_factory=Incidents)  # failures whose worker is not back yet
    signs: HealthSignals = dataclasses.field(
        default_factory=HealthSignals
    )  # figures over time that may come to a failure
    scalings: ScalingState = dataclasses.field(default_factory=ScalingState)  # speeds, for the number of workers
    provides: bool = False  # True: nodes can be had from a provider
    me: str = ""  # unique name of this monitor: what it alone shall do
    totals: Totals = dataclasses.field(default_factory=Totals)  # what is counted for Prometheus
    book: PendingAlerts = dataclasses.field(
        default_factory=PendingAlerts
    )  # which findings wait to be raised or cleared
    muted: Muted = dataclasses.field(default_factory=dict)
    waiting: tuple[tuple[AnyPulse, float], ...] = ()  # heartbeats that are heard and not taken in yet, each with when
    listening: float | None = None  # monotonic seconds since when inputs are live, None while the log is replayed
    heard: float = float("-inf")  # monotonic seconds of the newest heartbeat of anybody
    looked: float = float("-inf")  # monotonic seconds when the rules were looked at last
    due: bool = False  # events have come since that no rule has seen
    ahead: float = 0.0  # the broker's clock, in which some events name a time, less ours
    # monotonic seconds when a worker was seen to begin a micro-batch of an evaluation last.
    evaluated: float = float("-inf")

    @property
    def job(self) -> str:
        """The job's name."""
        return self.status.job

    @property
    def raised(self) -> Mapping[Key, Alert]:
        """Alerts that are raised, as the log says."""
        return self.status.alerts

    def since_listening(self, now: float) -> float:
        """Return for how many seconds heartbeats could be heard."""
        return now - self.listening if self.listening is not None else 0.0

    def deaf(self, now: float) -> bool:
        """Return True if nobody at all is heard: then silence says nothing about one."""
        return now - self.heard > DEAF

    def fresh(self, now: float) -> list[WorkerHeartbeat]:
        """Return the newest heartbeats of the world's members, of those heard lately."""
        return [
            w.pulse
            for w in self.status.members
            if w.pulse is not None and w.heard is not None and now - w.heard <= FRESH
        ]


def with_event(view: View, event: Event, told: ReducerInput) -> View:
    """Take in one event of the log."""
    before = view.status
    status = see(before, event, told.now, told.wall, told.seq)
    history = view.history.see(event, before, status, time=told.at or told.wall, trace=told.trace, source=told.source)
    incidents = (view.incidents if status.run == before.run else Incidents()).see(event, status)
    at = told.at or told.now + view.ahead
    signs = view.signs.see(event, before, status, at)
    scalings = view.scalings.see(event, before, status, at, told.seq)
    totals = view.totals.see(event, before, status, told.wall)
    view = dataclasses.replace(view, status=status, history=history, incidents=incidents, totals=totals)
    return dataclasses.replace(view, signs=signs, scalings=scalings)


def with_pulse(view: View, pulse: AnyPulse, now: float) -> View:
    """Hear one heartbeat; it waits until the view is needed, as thousands come each second."""
    view = dataclasses.replace(view, waiting=(*view.waiting, (pulse, now)), heard=now)
    return view if len(view.waiting) < MOST_WAITING else up_to_date(view)


def up_to_date(view: View) -> View:
    """Take in the heartbeats that wait."""
    if not view.waiting:
        return view
    status, signs, evaluated = hear_all(view.status, view.waiting), view.signs, view.evaluated
    for pulse, now in view.waiting:
        if isinstance(pulse, WorkerHeartbeat):
            if pulse.worker not in status.workers:
                continue
            if pulse.phase == "evaluate":
                evaluated = max(evaluated, now - pulse.in_phase)
        signs = signs.hear(pulse, now)
    return dataclasses.replace(view, status=status, signs=signs, evaluated=evaluated, waiting=())
