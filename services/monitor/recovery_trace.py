"""Derives one trace for each recovery in restart mode from the incidents of `reknit report`."""

from __future__ import annotations

import dataclasses

from reknit.job.report.incident import Incident, PhaseSpan, divide
from reknit.job.report.summary import trace_name
from reknit.job.report.timeline import Timeline


@dataclasses.dataclass(frozen=True, slots=True)
class RecoveryTrace:
    """A request to record the trace of an incident that has ended."""

    name: str  # Determines the trace ID.
    incident: Incident
    spans: tuple[PhaseSpan, ...]


def count_ended(timeline: Timeline) -> int:
    """Return the number of incidents, including the job's start, whose phases are final.

    The incident that ends a run can still change, because it continues if the job is submitted
    again.
    """
    if not timeline.incidents or timeline.incident.recovered_at is not None:
        return len(timeline.incidents)

    # If the ranks fail again during a recovery, only their exits show when that recovery ended.
    is_disrupted = timeline.attempt is not None and timeline.attempt.disrupted
    is_stopping = is_disrupted and timeline.ended is None
    if is_stopping and timeline.incidents[-2].recovered_at is None:
        return len(timeline.incidents) - 2
    return len(timeline.incidents) - 1


def traces_of(timeline: Timeline, numbers: range) -> tuple[RecoveryTrace, ...]:
    """Return the traces of some incidents that have ended."""
    if not numbers:
        return ()
    spans = list(divide(timeline.incidents, timeline.ended or timeline.last_event_at))
    traces = []
    for number in numbers:
        incident = timeline.incidents[number]
        if spans[number] and incident.kind not in ("start", "unexplained"):
            name = trace_name(timeline, number)
            traces.append(RecoveryTrace(name, incident, tuple(spans[number])))
    return tuple(traces)
