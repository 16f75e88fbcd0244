"""An interruption of training, and its division into phases.

Times are Unix times on the broker's clock.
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
    "setup",
    "restoring",
    "repeated_steps",
    "saving",
]
Kind = Literal[
    "start",
    "end",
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

    An incident is filled in as events arrive. Its kind is `end` while no cause is known, and
    remains so if the job has simply completed. `enter` appends a mark for each phase of the
    recovery. The first step afterward sets `first_step_at`, and `recovered_at` is set once any lost
    steps have been repeated. A script that reports no steps has recovered when it is launched.

    The startup of a job is represented as an incident of the kind `start`.
    """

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
    marks: tuple[Mark, ...] = ()
    # The number of steps that were complete at `start`.
    last_step: int | None = None
    # Seconds for which saving blocked training since the previous incident.
    saving_before: float = 0.0
    # Seconds for which saving blocked the ranks after `start`.
    saving_after: float = 0.0
    # The end of the first step after the disruption.
    first_step_at: float | None = None
    # The duration of a normal step.
    step_seconds: float | None = None
    repeated_steps: int | None = None
    # Set by the last event of the recovery.
    recovered_at: float | None = None
    # The result of comparing the repeated steps with the original ones.
    verdict: str | None = None
    compared_steps: int = 0
    # Restart mode: the number of steps that are complete when the incident ends.
    reached_step: int | None = None
    # The steps that an operator's rollback has abandoned, counted from 0.
    abandoned_steps: range | None = None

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

        ``step_seconds`` is used if the incident does not know the duration of a normal step.
        """
        marks = [
            Mark("saving", self.start),
            Mark(self._first_phase, self.start + self.saving_after),
            *self.marks,
        ]
        end = limit if self.recovered_at is None else self.recovered_at
        if self.first_step_at is not None:
            # The time by which the first step exceeds a normal one belongs to the phase before it.
            normal = self.step_seconds or step_seconds
            step_start = marks[-1].at
            if normal:
                step_start = max(step_start, self.first_step_at - normal)
            if self.repeated_steps:
                marks.append(Mark("repeated_steps", step_start))
            else:
                end = step_start
        end = max(start, min(end, limit))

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

    The speed is assumed to be constant between two incidents.
    """
    # The periods between incidents are visited latest first. `kept_step` is the lowest target of
    # any later rollback, so the steps of a period beyond it were abandoned.
    seconds = 0.0
    kept_step = math.inf
    last_step = 0
    periods = zip(itertools.pairwise(incidents), _periods(incidents, until), strict=False)
    for (incident, following), (start, limit) in reversed(list(periods)):
        # If no rank has reported its last step, the training time ends at the state that the next
        # attempt has found.
        found_step = following.reached_step
        if following.abandoned_steps is not None:
            kept_step = min(kept_step, following.abandoned_steps.start)
            found_step = following.abandoned_steps.stop
        if following.last_step is not None:
            last_step = following.last_step
        elif found_step is not None:
            last_step = found_step
        if incident.reached_step is None or last_step <= max(kept_step, incident.reached_step):
            continue

        spans = incident.spans(start, limit, step_seconds)
        lost = sum(span.seconds for span in spans) + following.saving_before
        share = min(1.0, (last_step - kept_step) / (last_step - incident.reached_step))
        seconds += share * max(0.0, limit - start - lost)
    return seconds


def _periods(incidents: Sequence[Incident], until: float) -> Iterator[tuple[float, float]]:
    """Return the start of each incident together with the start of the next one."""
    starts = [incident.start for incident in incidents[:1]]
    for previous, incident in itertools.pairwise(incidents):
        has_trained = previous.first_step_at is not None or previous.recovered_at is not None
        start = incident.start if has_trained else incident.noticed
        starts.append(max(starts[-1], start))
    return itertools.pairwise(min(start, until) for start in (*starts, until))
