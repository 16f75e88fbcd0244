"""Converts a job's timeline to the report for `reknit report`, the dashboard and Prometheus."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import Any, get_args

import xxhash

from reknit.events import WorkerHeartbeat
from reknit.job.status.status import Status

from .advice import advise
from .incident import FAILURES, Incident, Phase, PhaseSpan, abandoned_seconds
from .timeline import Timeline

LABELS: Mapping[str, str] = {
    "training": "training",
    "startup": "startup",
    "detection": "detection",
    "stopping": "stopping",
    "waiting_for_nodes": "waiting for nodes",
    "waiting_to_retry": "waiting to retry",
    "waiting_for_services": "waiting for services",
    "setup": "the script's setup",
    "restoring": "restoring",
    "repeated_steps": "repeated steps",
    "saving": "saving",
}
MAX_LISTED_INCIDENTS = 500
_KNOWN_ONLY_WITH_STEPS = frozenset({"setup", "restoring", "repeated_steps", "saving"})


def summarize(timeline: Timeline, status: Status, now: float | None = None) -> dict[str, Any]:
    """Return a job's goodput, lost time by phase, incidents and advice as JSON values.

    Args:
        timeline: The job's timeline.
        status: The job's status, including heartbeats if it is running.
        now: The Unix time on the broker's clock. With None, the report ends at the job's latest
            event.

    Returns:
        The document that docs/reference/report.md describes. An unknown value is None.
    """
    is_running = timeline.ended is None and now is not None and not status.interrupted
    until = timeline.ended or timeline.last_event_at
    if is_running and now is not None:
        until = max(until, now)
    started = timeline.incidents[0].start if timeline.incidents else None
    ended = None if is_running else until
    wall = 0.0 if started is None else until - started

    heartbeat = _rank_zero_heartbeat(timeline, status)
    step_seconds = heartbeat.step_seconds if heartbeat is not None else None
    incidents_with_spans = list(
        zip(timeline.incidents, timeline.phases(until, step_seconds), strict=True)
    )
    all_spans = [span for _, spans in incidents_with_spans for span in spans]
    seconds_without_nodes = sum(span.seconds for span in all_spans if not span.has_nodes)
    seconds = _seconds_by_phase(
        all_spans,
        wall,
        abandoned=abandoned_seconds(timeline.incidents, until, step_seconds),
        saving=_saving_between_incidents(timeline, heartbeat),
    )
    goodput = None
    # A "ringless" job only processes leased work items, so it has no training time.
    if wall > 0 and not status.ringless:
        goodput = seconds["training"] / wall

    incidents = []
    queued_seconds: dict[str, float] = defaultdict(float)
    for number, (incident, spans) in enumerate(incidents_with_spans):
        # The startup and periods without a cause, as after the last step, count only in `phases`.
        if incident.kind not in ("start", "unexplained"):
            ongoing = is_running and incident is timeline.incident
            entry = _describe_incident(timeline, status, number, spans, ongoing=ongoing)
            incidents.append(entry)
            queued_seconds[entry["kind"]] += sum(
                span.seconds for span in spans if not span.has_nodes
            )

    report = {
        "job": status.job,
        "runs": list(timeline.runs),
        "mode": status.mode,
        "state": status.state,
        "started": started,
        "ended": ended,
        "wall_seconds": wall,
        "goodput": goodput,
        "goodput_is_upper_bound": not timeline.counts_steps,
        "has_lost_events": timeline.has_lost_events,
        "seconds_without_nodes": seconds_without_nodes,
        "phases": [_phase_total(timeline, phase, value, wall) for phase, value in seconds.items()],
        # A job with a new event log resumes during its startup, which is not listed.
        "resume_findings": [
            finding
            for incident in timeline.incidents
            if incident.kind == "start"
            for finding in incident.findings
        ],
        "incident_count": len(incidents),
        "incidents": incidents[-MAX_LISTED_INCIDENTS:],
        "nodes": _failing_nodes(incidents),
    }
    advice = advise(report, incidents, node_count=len(status.nodes), queued_seconds=queued_seconds)
    return report | {"advice": advice}


def trace_name(timeline: Timeline, number: int) -> str:
    """Return the name from which the trace ID of an incident is derived."""
    return f"recovery/{timeline.runs[0]}/{number}"


def _seconds_by_phase(
    spans: list[PhaseSpan], wall: float, *, abandoned: float, saving: float
) -> dict[str, float]:
    """Divide the wall time. `abandoned` and `saving` are the seconds lost between incidents."""
    lost = dict.fromkeys(get_args(Phase), 0.0)
    for span in spans:
        lost[span.phase] += span.seconds
    lost["repeated_steps"] += abandoned

    between_incidents = max(0.0, wall - sum(lost.values()))
    saving = min(between_incidents, saving)
    lost["saving"] += saving
    return {"training": between_incidents - saving, **lost}


def _phase_total(timeline: Timeline, phase: str, seconds: float, wall: float) -> dict[str, Any]:
    """Return an entry of `phases`. Its values are None if the phase cannot be measured."""
    total: dict[str, Any] = {"phase": phase, "label": LABELS[phase], "seconds": None, "share": None}
    is_measured = timeline.counts_steps or phase not in _KNOWN_ONLY_WITH_STEPS
    if is_measured or seconds:
        total["seconds"] = seconds
        if wall > 0:
            total["share"] = seconds / wall
    return total


def _rank_zero_heartbeat(timeline: Timeline, status: Status) -> WorkerHeartbeat | None:
    """Return the latest heartbeat of rank 0, if the ranks of a job in restart mode are running."""
    if timeline.attempt is None or timeline.attempt.disrupted:
        return None
    members = status.members
    return members[0].heartbeat if members else None


def _saving_between_incidents(timeline: Timeline, heartbeat: WorkerHeartbeat | None) -> float:
    """Return the seconds for which saving has blocked training outside incidents.

    Events cover ring mode and the attempts that have ended. For a running attempt, the time is
    known only from the heartbeat of rank 0.
    """
    seconds = timeline.saving_seconds + sum(
        incident.saving_before for incident in timeline.incidents
    )
    if heartbeat is None or timeline.attempt is None or timeline.attempt.saving_in_recovery is None:
        return seconds
    # The heartbeat includes the saving during the recovery, which belongs to an incident.
    return seconds + max(0.0, heartbeat.saving_seconds - timeline.attempt.saving_in_recovery)


def _describe_incident(
    timeline: Timeline, status: Status, number: int, spans: list[PhaseSpan], *, ongoing: bool
) -> dict[str, Any]:
    """Return an entry of `incidents`. Only an ended incident in restart mode has a trace ID."""
    incident: Incident = timeline.incidents[number]
    is_latest = incident is timeline.incident
    has_ended = incident.recovered_at is not None or not is_latest
    trace = ""
    if status.mode != "ring" and has_ended:
        trace = xxhash.xxh3_128_hexdigest(trace_name(timeline, number).encode())

    kind = incident.kind
    if status.interrupted and is_latest and kind == "planned restart":
        kind = "preemption"  # The next submission would relabel this incident in the same way.
    started = spans[0].start if spans else incident.start
    return {
        "number": number,
        "kind": kind,
        "cause": incident.cause,
        "node": incident.node,
        "started": started,
        "seconds": sum(span.seconds for span in spans),
        "ongoing": ongoing and incident.recovered_at is None,
        "repeated_steps": incident.repeated_steps,
        "resume": incident.verdict,
        "compared_steps": incident.compared_steps,
        "resume_findings": list(incident.findings),
        "trace": trace,
        "phases": [
            {
                "phase": span.phase,
                "label": LABELS[span.phase],
                "started": span.start,
                "seconds": span.seconds,
            }
            for span in spans
        ],
    }


def _failing_nodes(incidents: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the failures and the lost time of each node, with the most failures first."""
    failures: Counter[str] = Counter()
    seconds: defaultdict[str, float] = defaultdict(float)
    for incident in incidents:
        if incident["kind"] in FAILURES and incident["node"]:
            failures[incident["node"]] += 1
            seconds[incident["node"]] += sum(
                span["seconds"]
                for span in incident["phases"]
                if span["phase"] != "waiting_for_services"
            )
    return [
        {"node": node, "failures": count, "seconds": seconds[node]}
        for node, count in failures.most_common()
    ]
