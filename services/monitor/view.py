"""What the monitor knows of one job: its status, incidents that are not healed, signs of new ones, the alert book."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from reknit.events import Alert, AnyPulse, Event, WorkerHeartbeat
from reknit.service_runner.reducer_types import ReducerInput
from reknit.status.reducer import hear_all, see
from reknit.status.status import Key, Status

from .alerts.lifecycle import PendingAlerts
from .history.job_history import History
from .notifications.silencing import Muted
from .signs.signs import Signs
from .signs.speeds_and_last_scaling import Scalings
from .totals import Totals
from .unresolved_failures import Incidents

FRESH = 3.0  # seconds for which a heartbeat says what a worker does now
MOST_WAITING = 2000  # heartbeats that wait at most until they are taken in
DEAF = 2.0  # seconds without a single heartbeat of anybody after which the monitor doubts its own hearing


@dataclasses.dataclass(frozen=True, slots=True)
class View:
    """One job."""

    status: Status  # the fold of log and heartbeats
    history: History = dataclasses.field(default_factory=History)  # what the page tells of the job's past
    incidents: Incidents = dataclasses.field(default_factory=Incidents)  # failures whose worker is not back yet
    signs: Signs = dataclasses.field(default_factory=Signs)  # figures over time that may come to a failure
    scalings: Scalings = dataclasses.field(default_factory=Scalings)  # speeds, for the number of workers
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
