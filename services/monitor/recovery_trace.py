"""Derives one trace for each recovery in restart mode from the incidents of `reknit report`.

An *incident* is a period without training progress. Incident 0 is the start of the job. Each
disruption of the running ranks, such as a crash or a resize, adds an incident.
"""

from __future__ import annotations

import dataclasses

from reknit.job.report.incident import Incident, PhaseSpan
from reknit.job.report.summary import trace_name
from reknit.job.report.timeline import Timeline


@dataclasses.dataclass(frozen=True, slots=True)
class RecoveryTrace:
    """A request to record the trace of an incident that has ended."""

    name: str  # Determines the trace ID.
    incident: Incident
    spans: tuple[PhaseSpan, ...]


def count_ended(timeline: Timeline) -> int:
    """Return how many incidents, from incident 0 on, have ended and can no longer change.

    For example, if the ranks crash twice::

        Event                                       Ended      Open
        The job trains.                             0
        A rank crashes.                             0          1
        A new rank crashes during the recovery.     0          1, 2
        The ranks are started again.                0, 1       2
        The job has recovered.                      0, 1, 2

    If the run ends without recovering, its last incident stays open for a resubmitted job.
    """
    if not timeline.incidents or timeline.incident.recovered_at is not None:
        return len(timeline.incidents)

    open_incidents = 2 if _is_previous_incident_open(timeline) else 1
    return len(timeline.incidents) - open_incidents


def _is_previous_incident_open(timeline: Timeline) -> bool:
    """Return whether the ranks are stopping before they have recovered from the previous incident.

    Only the ranks' exit reports show how far that recovery has advanced.
    """
    is_disrupted = timeline.attempt is not None and timeline.attempt.disrupted
    if not is_disrupted or timeline.ended is not None:
        return False
    previous = timeline.incidents[-2]  # At least incident 0 precedes a disruption.
    return previous.recovered_at is None


def traces_of(timeline: Timeline, numbers: range) -> tuple[RecoveryTrace, ...]:
    """Return the traces of the ended incidents with the given indices.

    An incident has no trace if it has no phases or is not a recovery. The latter applies to the
    job's start, and to a stop without a known cause, such as the exit after the last step.
    """
    if not numbers:
        return ()
    spans = list(timeline.phases(timeline.ended or timeline.last_event_at))
    traces = []
    for number in numbers:
        incident = timeline.incidents[number]
        if spans[number] and incident.kind not in ("start", "unexplained"):
            name = trace_name(timeline, number)
            traces.append(RecoveryTrace(name, incident, tuple(spans[number])))
    return tuple(traces)
