"""An interruption of training, and its division into phases.

The goodput report attributes lost time to *incidents*. For example, a rank crashes after step 120,
and the job resumes from step 100. That incident can have these phases::

    detection -> stopping -> waiting_for_nodes -> setup -> restoring -> setup -> repeated_steps

It ends when the job has completed step 120 again. Times are Unix times on the broker's clock.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
from collections.abc import Iterator, Sequence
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


@dataclasses.dataclass(frozen=True, slots=True)
class Incident:
    """The time from the last step before a disruption to the start of the first new step.

    An incident is filled in as events arrive, and passes through these stages:

    1. Training has stopped. `enter` appends a mark for each phase of the recovery.
    2. `has_first_step`: A step has completed again, but lost steps may remain to be repeated.
    3. `has_recovered`: All lost steps have been repeated. A script that reports no steps skips
       stage 2, and has recovered when it is launched.

    Independently of the stage, an incident `is_unexplained` until an event determines its kind.

    The startup of a job is represented as an incident of the kind `start`.
    """

    # --- The disruption ---
    kind: Kind
    # The end of the last step. Later events may correct it.
    start: float
    # The time of the first event about the disruption.
    noticed: float
    cause: str = ""
    # The node that caused it, if there is one.
    node: str = ""
    # Ring mode: the first generation after the disruption.
    generation: int = 0
    # The phases that `enter` has added.
    marks: tuple[Mark, ...] = ()

    # --- The end of the interrupted training ---
    # The number of steps that were complete at `start`.
    last_step: int | None = None
    # Seconds for which saving blocked training since the previous incident.
    saving_before: float = 0.0
    # Seconds for which saving blocked the ranks after `start`.
    saving_after: float = 0.0

    # --- The recovery ---
    # The end of the first step after the disruption.
    first_step_at: float | None = None
    # The duration of a normal step.
    step_seconds: float | None = None
    # The number of lost steps, or None if it is unknown.
    repeated_steps: int | None = None
    # Set by the last event of the recovery.
    recovered_at: float | None = None
    # The result of comparing the repeated steps with the original ones.
    verdict: str | None = None
    compared_steps: int = 0
    findings: tuple[str, ...] = ()
    # Restart mode: the number of steps that are complete when the incident ends.
    reached_step: int | None = None
    # The steps that an operator's rollback has abandoned, counted from 0.
    abandoned_steps: range | None = None

    @property
    def is_unexplained(self) -> bool:
        """Whether no event has shown why training stopped."""
        return self.kind == "unexplained"

    @property
    def has_first_step(self) -> bool:
        """Whether a step has completed since the disruption."""
        return self.first_step_at is not None

    @property
    def has_recovered(self) -> bool:
        """Whether the job has regained the progress that it had before the disruption."""
        return self.recovered_at is not None

    @property
    def is_restoring(self) -> bool:
        """Whether the latest phase is the restore of the training state."""
        return bool(self.marks) and self.marks[-1].phase == "restoring"

    @property
    def is_without_nodes(self) -> bool:
        """Whether the job occupies no node in the latest phase."""
        return bool(self.marks) and not self.marks[-1].has_nodes

    def enter(self, phase: Phase, at: float, *, has_nodes: bool = True) -> Incident:
        """Return the incident with a further phase, unless it is in that phase already."""
        if self.marks and (self.marks[-1].phase, self.marks[-1].has_nodes) == (phase, has_nodes):
            return self
        return dataclasses.replace(self, marks=(*self.marks, Mark(phase, at, has_nodes)))

    @property
    def _first_phase(self) -> Phase:
        if self.kind == "start":
            return "startup"
        return "detection" if self.kind in FAILURES else "stopping"

    def spans(
        self, start: float, limit: float, step_seconds: float | None = None
    ) -> list[PhaseSpan]:
        """Return the consecutive phases of the incident, as far as they lie between two times.

        Args:
            start: `self.start`, adjusted so that the incident does not overlap the previous one.
            limit: The start of the next incident, or the end of the report.
            step_seconds: The duration of a normal step, in case the incident does not know it.
        """
        marks, end = self._marks_and_end(self.step_seconds or step_seconds)
        end = limit if end is None else min(end, limit)
        return _spans_between(marks, start, max(start, end))

    def _marks_and_end(self, step_seconds: float | None) -> tuple[list[Mark], float | None]:
        """Return the marks of all phases, and the end of the incident if it has ended.

        The time by which the first step exceeds a normal one belongs to the phase before it. For
        example, if `setup` starts at 10 s, the first step ends at 17 s and a normal step takes 2 s,
        `setup` lasts until 15 s. The incident then ends, or continues with `repeated_steps`.
        """
        marks = [
            Mark("saving", self.start),
            Mark(self._first_phase, self.start + self.saving_after),
            *self.marks,
        ]
        if self.first_step_at is None:
            return marks, self.recovered_at

        training_starts_at = marks[-1].at
        if step_seconds:
            training_starts_at = max(training_starts_at, self.first_step_at - step_seconds)
        if self.repeated_steps:
            return [*marks, Mark("repeated_steps", training_starts_at)], self.recovered_at
        return marks, training_starts_at


def _spans_between(marks: Sequence[Mark], start: float, end: float) -> list[PhaseSpan]:
    """Divide the time from `start` to `end` at the marks, and omit the empty phases.

    The first phase starts at `start`, regardless of the time of its mark.
    """
    # The request for a graceful stop precedes the last step, for example, so the marks may be
    # out of order.
    times = [start]
    for mark in marks[1:]:
        times.append(min(max(times[-1], mark.at), end))
    times.append(end)
    spans = (
        PhaseSpan(mark.phase, span_start, span_end, mark.has_nodes)
        for mark, (span_start, span_end) in zip(marks, itertools.pairwise(times), strict=True)
    )
    return [span for span in spans if span.seconds > 0]


def divide(
    incidents: Sequence[Incident], until: float, step_seconds: float | None = None
) -> Iterator[list[PhaseSpan]]:
    """Yield the phases of each of a job's incidents up to a time.

    An incident ends when the next one starts.
    """
    for incident, (start, limit) in zip(incidents, _periods(incidents, until), strict=True):
        yield incident.spans(start, limit, step_seconds)


def abandoned_seconds(
    incidents: Sequence[Incident], until: float, step_seconds: float | None = None
) -> float:
    """Return the training time that rollbacks have abandoned.

    A *period* lasts from the start of one incident to the start of the next. Its training time is
    assumed to be divided evenly among its steps.

    For example, one period trains from step 0 to 100 in 50 s, and the next one to step 200 in 80 s.
    A rollback to step 60 abandons 0.4 of the first and all of the second, which makes 100 s.
    """
    # The periods between incidents are visited latest first. `kept_step` is the lowest target of
    # any later rollback, so the steps of a period beyond it were abandoned.
    seconds = 0.0
    kept_step = math.inf
    end_step = 0
    periods = list(_periods(incidents, until))
    for index in reversed(range(len(incidents) - 1)):
        incident = incidents[index]
        following = incidents[index + 1]
        if following.abandoned_steps is not None:
            kept_step = min(kept_step, following.abandoned_steps.start)
        end_step = _step_before(following, next_known_step=end_step)

        if share := _abandoned_share(incident.reached_step, end_step, kept_step):
            start, limit = periods[index]
            spans = incident.spans(start, limit, step_seconds)
            lost = sum(span.seconds for span in spans) + following.saving_before
            seconds += share * max(0.0, limit - start - lost)
    return seconds


def _step_before(incident: Incident, *, next_known_step: int) -> int:
    """Return the number of steps that were complete when an incident interrupted training."""
    if incident.last_step is not None:
        return incident.last_step
    # No rank has reported its last step, so the state that the recovery has found must show it.
    if incident.abandoned_steps is not None:
        return incident.abandoned_steps.stop
    if incident.reached_step is not None:
        return incident.reached_step
    # The recovery has restored nothing, so the job was still at this step in the next incident.
    return next_known_step


def _abandoned_share(first_step: int | None, end_step: int, kept_step: float) -> float:
    """Return the fraction of a period's steps that lie beyond the target of a rollback.

    If a period trained from step 100 to step 200, a rollback to step 170 abandons 0.3 of it.
    """
    if first_step is None or end_step <= max(kept_step, first_step):
        return 0.0
    return min(1.0, (end_step - kept_step) / (end_step - first_step))


def _periods(incidents: Sequence[Incident], until: float) -> Iterator[tuple[float, float]]:
    """Return the start of each incident together with the start of the next one."""
    starts = [incident.start for incident in incidents[:1]]
    for previous, incident in itertools.pairwise(incidents):
        # If the job failed again before it completed a step, no new step marks the start of the
        # second incident. The first incident then lasts until the second failure was noticed.
        has_trained = previous.has_first_step or previous.has_recovered
        start = incident.start if has_trained else incident.noticed
        starts.append(max(starts[-1], start))
    return itertools.pairwise(min(start, until) for start in (*starts, until))
