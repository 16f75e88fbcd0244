"""Records one trace for each recovery in restart mode, from the incidents that `reknit report` also shows."""

from __future__ import annotations

import dataclasses

from reknit.report.incident import FAILURES, Incident, Span, divide
from reknit.report.summary import trace_name
from reknit.report.timeline import Timeline
from reknit.runtime import telemetry


@dataclasses.dataclass(frozen=True, slots=True)
class RecoveryTrace:
    """A request to record the trace of an incident that has ended."""

    name: str  # Determines the trace ID.
    incident: Incident
    spans: tuple[Span, ...]


def count_ended(timeline: Timeline) -> int:
    """Return the number of a job's incidents whose phases can no longer change, including the start of the job."""
    if not timeline.incidents or timeline.ended is not None or timeline.incident.recovered_at is not None:
        return len(timeline.incidents)
    # If the ranks fail again during a recovery, their exits still have to tell when that recovery ended.
    is_stopping = timeline.attempt is not None and timeline.attempt.disrupted
    return len(timeline.incidents) - (2 if is_stopping and timeline.incidents[-2].recovered_at is None else 1)


def traces_of(timeline: Timeline, numbers: range) -> tuple[RecoveryTrace, ...]:
    """Return the traces of some incidents that have ended."""
    if not numbers:
        return ()
    spans = list(divide(timeline.incidents, timeline.ended or timeline.latest))
    return tuple(
        RecoveryTrace(trace_name(timeline, number), timeline.incidents[number], tuple(spans[number]))
        for number in numbers
        if spans[number] and timeline.incidents[number].kind not in ("start", "end")
    )


def record(job: str, trace: RecoveryTrace) -> None:
    """Record a root span for an incident, and a child span for each of its phases."""
    incident = trace.incident
    attributes: dict[str, telemetry.Value] = {"job": job, "kind": incident.kind, "cause": incident.cause}
    optional = {"node": incident.node or None, "repeated_steps": incident.repeated_steps}
    attributes |= {name: value for name, value in optional.items() if value is not None}
    error = incident.cause if incident.kind in FAILURES else ""
    start, end = _nanoseconds(trace.spans[0].start), _nanoseconds(trace.spans[-1].end)
    root = telemetry.Root("recovery", at=start, error=error, attributes=attributes, named=trace.name)
    root.end(end)
    for span in trace.spans:
        telemetry.add(root.trace, f"recovery.{span.phase}", _nanoseconds(span.start), _nanoseconds(span.end))


def _nanoseconds(seconds: float) -> int:
    return round(seconds * 1e9)
