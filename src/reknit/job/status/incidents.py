"""An interruption of training, its phases, and the time that several of them have cost.

For example, a rank crashes after step 120, and the job resumes from step 100::

    detection -> stopping -> waiting_for_nodes -> setup -> restoring -> setup -> repeated_steps

That incident ends when the job has completed step 120 again. See docs/design/monitor.md.
"""

from __future__ import annotations

import itertools
import math
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

Phase = Literal[
    "startup",
    "detection",
    "stopping",
    "waiting_for_nodes",
    "waiting_to_retry",
    "waiting_for_services",
    "setup",
    "restoring",
    "repeated_steps",
    "saving",
]
Kind = Literal[
    "start",
    "unexplained",  # No event has named a cause, as after the last step of a completed job.
    "failure",
    "hang",
    "node lost",
    "rollback",
    "resize",
    "planned restart",
    "preemption",
    "stop",
]
FAILURES: frozenset[Kind] = frozenset({"failure", "hang", "node lost"})


def trace_name(run: str, generation: int) -> str:
    """Return the name of the trace of the incident that interrupts a running membership.

    The membership service adds its spans to that trace, and the monitor records the root.
    """
    return f"recovery/{run}/{generation}"


class Mark(NamedTuple):
    """The moment at which an incident enters a phase."""

    phase: Phase
    at: float
    # False while the job waits for its scheduler, and therefore occupies no node.
    has_nodes: bool = True


class PhaseSpan(NamedTuple):
    """One phase of an incident."""

    phase: Phase
    start: float
    end: float
    has_nodes: bool = True

    @property
    def seconds(self) -> float:
        """The duration of the phase."""
        return self.end - self.start


class StepSpan(NamedTuple):
    """The steps from `start` up to `stop`. Unlike a `range`, it can be serialized."""

    start: int
    stop: int


@dataclass(slots=True)
class Incident:
    """The time from the last step before a disruption to the start of the first new step."""

    number: int  # The start of the job has number 0.
    kind: Kind
    start: float  # The end of the last step. Later events may correct it.
    noticed: float  # The time of the first event about the disruption.
    trace_name: str = ""  # The ID of its trace is derived from this name.
    cause: str = ""
    node: str = ""  # The node that caused it, if there is one.
    generation: float = 0  # Ring mode: the first generation that can end it.
    marks: list[Mark] = field(default_factory=list)

    last_step: int | None = None  # The number of steps that were complete at `start`.
    saving_before: float = 0.0  # Seconds for which saves blocked since the previous incident.
    saving_after: float = 0.0  # Seconds for which saves blocked after `start`.

    restored_step: int | None = None
    repeated_steps: int | None = None  # None if unknown.
    abandoned_steps: StepSpan | None = None  # By an operator's rollback, counted from 0.
    first_step_at: float | None = None  # The end of the first step after the disruption.
    step_seconds: float | None = None  # The duration of a normal step.
    recovered_at: float | None = None  # When all lost steps had been repeated.

    # The result of comparing the repeated steps with the original ones.
    verdict: str | None = None
    compared_steps: int = 0
    findings: tuple[str, ...] = ()

    @property
    def is_listed(self) -> bool:
        """Whether this is a disruption, as opposed to the start or the normal end of a job."""
        return self.kind not in ("start", "unexplained")

    @property
    def has_first_step(self) -> bool:
        """Whether a step has completed since the disruption."""
        return self.first_step_at is not None

    @property
    def has_recovered(self) -> bool:
        """Whether the job has regained the progress that it had before the disruption."""
        return self.recovered_at is not None

    @property
    def reached_step(self) -> int | None:
        """The number of steps that are complete when the incident ends, if it has restored any."""
        if self.restored_step is None:
            return None
        return self.restored_step + (self.repeated_steps or 0)

    def has_trace(self, mode: str) -> bool:
        """Return whether this is traced as an incident. A ring's graceful changes are not."""
        return mode == "restart" or self.kind in FAILURES

    def is_in(self, phase: Phase, *, has_nodes: bool = True) -> bool:
        """Return whether `phase` is the latest one."""
        return any(mark.phase == phase and mark.has_nodes == has_nodes for mark in self.marks[-1:])

    def enter(self, phase: Phase, at: float, *, has_nodes: bool = True) -> None:
        """Start a phase, unless it is the current one."""
        if not self.is_in(phase, has_nodes=has_nodes):
            self.marks.append(Mark(phase, at, has_nodes))

    def lose_all_nodes(self, at: float) -> None:
        """Record, in hindsight, that the job has had no nodes since a time."""
        self.noticed = min(self.noticed, at)
        self.start = min(self.start, at)
        self.marks = [mark for mark in self.marks if mark.at <= at]
        self.enter("waiting_for_nodes", at, has_nodes=False)

    def follow(self, earlier: Incident) -> None:
        """Make the start of a run the recovery from the incident that has ended the earlier run."""
        self.marks[:0] = [*earlier.marks, Mark("startup", self.start)]
        self.label(earlier.kind, earlier.cause, earlier.node)
        self.start, self.noticed = earlier.start, earlier.noticed
        self.trace_name, self.last_step = earlier.trace_name, earlier.last_step
        self.saving_before, self.saving_after = earlier.saving_before, earlier.saving_after

    def label(self, kind: Kind, cause: str, node: str = "") -> None:
        """Set or correct the explanation."""
        self.kind = kind
        self.cause = cause
        self.node = node

    def spans(self, start: float, limit: float, step_seconds: float | None) -> list[PhaseSpan]:
        """Return the phases between two times. `step_seconds` is a default for that field.

        The time by which the first step exceeds a normal one belongs to the phase before it. For
        example, if the first step ends at 17 s and a normal one takes 2 s, `setup` ends at 15 s.
        """
        first_phase: Phase = "detection" if self.kind in FAILURES else "stopping"
        if self.kind == "start":
            first_phase = "startup"
        marks = [
            Mark("saving", start),
            Mark(first_phase, self.start + self.saving_after),
            *self.marks,
        ]
        end = self.recovered_at
        if self.first_step_at is not None:
            trains_from = marks[-1].at
            if step_seconds := self.step_seconds or step_seconds:
                trains_from = max(trains_from, self.first_step_at - step_seconds)
            if self.repeated_steps:
                marks.append(Mark("repeated_steps", trains_from))
            else:
                end = trains_from
        end = limit if end is None else min(end, limit)

        # The marks may be out of order: the request for a graceful stop precedes the last step.
        times = [*itertools.accumulate((min(mark.at, end) for mark in marks), max), end]
        return [
            PhaseSpan(mark.phase, since, until, mark.has_nodes)
            for mark, (since, until) in zip(marks, itertools.pairwise(times), strict=True)
            if until > since
        ]


@dataclass(slots=True)
class Period:
    """An incident, and the training that follows it until the next one."""

    incident: Incident
    start: float
    end: float
    spans: list[PhaseSpan]
    abandoned_seconds: float = 0.0  # The training time that later rollbacks have undone.

    @property
    def lost_seconds(self) -> float:
        """The duration of the incident."""
        return sum(span.seconds for span in self.spans)


def divide(
    incidents: Sequence[Incident],
    until: float,
    outages: Sequence[tuple[float, float]],
    step_seconds: float | None,
) -> list[Period]:
    """Divide the time up to `until`, given the outages of the membership service."""
    starts = [incident.start for incident in incidents[:1]]
    for previous, incident in itertools.pairwise(incidents):
        # If the job failed again before it completed a step, no new step marks the start of the
        # second incident. The first incident then lasts until the second failure was noticed.
        has_trained = previous.has_first_step or previous.has_recovered
        starts.append(max(starts[-1], incident.start if has_trained else incident.noticed))
    bounds = itertools.pairwise(min(start, until) for start in (*starts, until))

    periods = []
    for incident, (start, end) in zip(incidents, bounds, strict=True):
        spans = incident.spans(start, end, step_seconds)
        for down, up in outages:
            if down < end and start < up:
                spans = [part for span in spans for part in _split_at_outage(span, down, up)]
        periods.append(Period(incident, start, end, spans))
    _charge_rollbacks(periods)
    return periods


def _split_at_outage(span: PhaseSpan, start: float, end: float) -> list[PhaseSpan]:
    """Relabel the part of a phase that an outage of the membership service has prolonged."""
    start = max(start, span.start)
    end = min(end, span.end)
    needs_service = span.phase in ("startup", "detection", "stopping", "waiting_for_nodes")
    if start >= end or not needs_service or not span.has_nodes:
        return [span]
    waiting = PhaseSpan("waiting_for_services", start, end)
    parts = (span._replace(end=start), waiting, span._replace(start=end))
    return [part for part in parts if part.seconds > 0]


def _charge_rollbacks(periods: Sequence[Period]) -> None:
    """Set `abandoned_seconds`, assuming that the steps of a period take equally long.

    For example, one period trains from step 0 to 100 in 50 s, and the next one to step 200 in 80 s.
    A rollback to step 60 abandons 0.4 of the first and all of the second, which makes 100 s.
    """
    kept_step = math.inf  # The lowest target of any later rollback.
    end_step = 0
    for later, period in itertools.pairwise(reversed(periods)):
        following = later.incident
        if following.abandoned_steps is not None:
            kept_step = min(kept_step, following.abandoned_steps.start)
            end_step = following.abandoned_steps.stop
        elif following.reached_step is not None:
            end_step = following.reached_step
        if following.last_step is not None:  # It is more exact than what the recovery has found.
            end_step = following.last_step

        first_step = period.incident.reached_step
        if first_step is not None and end_step > max(kept_step, first_step):
            share = min(1.0, (end_step - kept_step) / (end_step - first_step))
            training = period.end - period.start - period.lost_seconds - following.saving_before
            period.abandoned_seconds = share * max(0.0, training)


@dataclass
class Costs:
    """The sums over any number of periods."""

    incident_count: int = 0  # Only the listed ones.
    seconds: dict[Phase, float] = field(default_factory=dict)
    seconds_without_nodes: float = 0.0
    saving_seconds: float = 0.0  # Between the incidents.
    node_failures: dict[str, int] = field(default_factory=dict)
    node_seconds: dict[str, float] = field(default_factory=dict)
    first_differing: int | None = None  # The first incident whose resume differed.
    has_unknown_repeats: bool = False
    _with_nodes: dict[str, float] = field(default_factory=dict)  # By `<phase>/<kind>`.

    def __post_init__(self) -> None:
        # Decoding yields plain dictionaries.
        self.seconds = defaultdict(float, self.seconds)
        self.node_failures = defaultdict(int, self.node_failures)
        self.node_seconds = defaultdict(float, self.node_seconds)
        self._with_nodes = defaultdict(float, self._with_nodes)

    def add(self, period: Period) -> None:
        """Add the next period."""
        incident = period.incident
        self.seconds["repeated_steps"] += period.abandoned_seconds
        self.saving_seconds += incident.saving_before
        for span in period.spans:
            self.seconds[span.phase] += span.seconds
            if not span.has_nodes:
                self.seconds_without_nodes += span.seconds
            elif incident.is_listed:
                self._with_nodes[f"{span.phase}/{incident.kind}"] += span.seconds
        if not incident.is_listed:
            return
        self.incident_count += 1
        if incident.has_first_step and incident.repeated_steps is None:
            self.has_unknown_repeats = True
        if incident.verdict == "differs":
            self.first_differing = self.first_differing or incident.number
        if incident.kind in FAILURES and incident.node:
            self.node_failures[incident.node] += 1
            self.node_seconds[incident.node] += sum(
                span.seconds for span in period.spans if span.phase != "waiting_for_services"
            )

    def with_nodes(self, phase: Phase, kinds: Collection[str]) -> float:
        """Return the seconds for which listed incidents of some kinds kept nodes in a phase."""
        return sum(self._with_nodes[f"{phase}/{kind}"] for kind in kinds)
