"""Converts the timeline of a job to the JSON report that `reknit report`, the dashboard and Prometheus use."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import Any, get_args

import xxhash

from reknit.events import WorkerHeartbeat
from reknit.job.status.status import Status

from .advice import advise
from .incident import FAILURES, Incident, Phase, Span, abandoned_seconds, divide
from .timeline import Timeline

LABELS: Mapping[str, str] = {
    "training": "training",
    "startup": "startup",
    "detection": "detection",
    "stopping": "stopping",
    "waiting_for_nodes": "waiting for nodes",
    "waiting_to_retry": "waiting to retry",
    "setup": "the script's setup",
    "restoring": "restoring",
    "repeated_steps": "repeated steps",
    "saving": "saving",
}
MAX_LISTED_INCIDENTS = 500
_KNOWN_ONLY_WITH_STEPS = frozenset({"setup", "restoring", "repeated_steps", "saving"})


def summarize(timeline: Timeline, status: Status, now: float | None = None) -> dict[str, Any]:
    """Return the goodput of a job, its lost time by phase, its incidents and advice, as JSON-compatible values.

    Args:
        timeline: The job's timeline.
        status: The job's status, including heartbeats if it is running.
        now: The Unix time on the broker's clock. With None, the report ends at the job's latest
            event.

    Returns:
        The document that docs/reference/report.md describes. An unknown value is None.
    """
    is_running = timeline.ended is None and now is not None and not status.interrupted
    until = timeline.ended or max(timeline.latest, now if now is not None and is_running else 0.0)
    heartbeat = _first_rank(timeline, status)
    step_seconds = heartbeat.step_seconds if heartbeat is not None else None
    divided = list(
        zip(timeline.incidents, divide(timeline.incidents, until, step_seconds), strict=True)
    )
    wall = until - timeline.incidents[0].start if timeline.incidents else 0.0
    seconds = dict.fromkeys(get_args(Phase), 0.0)
    for _, spans in divided:
        for span in spans:
            seconds[span.phase] += span.seconds
    seconds["repeated_steps"] += abandoned_seconds(timeline.incidents, until, step_seconds)
    between_incidents = max(0.0, wall - sum(seconds.values()))
    saving = min(between_incidents, _saving_between_incidents(timeline, heartbeat))
    seconds = {
        "training": between_incidents - saving,
        **seconds,
        "saving": seconds["saving"] + saving,
    }
    incidents = [
        _describe(
            timeline, status, number, spans, ongoing=is_running and incident is timeline.incident
        )
        for number, (incident, spans) in enumerate(divided)
        if incident.kind not in ("start", "end")
    ]
    unknown = (
        ()
        if timeline.counts_steps
        else {phase for phase in _KNOWN_ONLY_WITH_STEPS if not seconds[phase]}
    )
    report = {
        "job": status.job,
        "runs": list(timeline.runs),
        "mode": status.mode,
        "state": status.state,
        "started": timeline.incidents[0].start if timeline.incidents else None,
        "ended": None if is_running else until,
        "wall_seconds": wall,
        "goodput": seconds["training"] / wall if wall > 0 and not status.ringless else None,
        "goodput_is_upper_bound": not timeline.counts_steps,
        "has_lost_events": timeline.has_lost_events,
        "seconds_without_nodes": sum(
            span.seconds for _, spans in divided for span in spans if not span.has_nodes
        ),
        "phases": [
            {
                "phase": phase,
                "label": LABELS[phase],
                "seconds": None if phase in unknown else value,
                "share": None if phase in unknown or wall <= 0 else value / wall,
            }
            for phase, value in seconds.items()
        ],
        "incident_count": len(incidents),
        "incidents": incidents[-MAX_LISTED_INCIDENTS:],
        "nodes": _failing_nodes(incidents),
    }
    return report | {"advice": advise(report, incidents, node_count=len(status.nodes))}


def trace_name(timeline: Timeline, number: int) -> str:
    """Return the name from which the trace ID of an incident is derived."""
    return f"recovery/{timeline.runs[0]}/{number}"


def _first_rank(timeline: Timeline, status: Status) -> WorkerHeartbeat | None:
    """Return the latest heartbeat of rank 0, if the ranks of a job in restart mode are running."""
    is_running = timeline.attempt is not None and not timeline.attempt.disrupted
    return next((worker.heartbeat for worker in status.members), None) if is_running else None


def _saving_between_incidents(timeline: Timeline, heartbeat: WorkerHeartbeat | None) -> float:
    seconds = timeline.saving_seconds + sum(
        incident.saving_before for incident in timeline.incidents
    )
    if heartbeat is None or timeline.attempt is None or timeline.attempt.saving_in_recovery is None:
        return seconds
    return seconds + max(0.0, heartbeat.saving_seconds - timeline.attempt.saving_in_recovery)


def _describe(
    timeline: Timeline, status: Status, number: int, spans: list[Span], *, ongoing: bool
) -> dict[str, Any]:
    incident: Incident = timeline.incidents[number]
    is_traced = status.mode != "ring" and (
        incident.recovered_at is not None or incident is not timeline.incident
    )
    # The next submission would relabel this incident in the same way.
    has_ended_run = (
        status.interrupted and incident is timeline.incident and incident.kind == "planned restart"
    )
    return {
        "number": number,
        "kind": "preemption" if has_ended_run else incident.kind,
        "cause": incident.cause,
        "node": incident.node,
        "started": spans[0].start if spans else incident.start,
        "seconds": sum(span.seconds for span in spans),
        "ongoing": ongoing and incident.recovered_at is None,
        "repeated_steps": incident.repeated_steps,
        "resume": incident.verdict,
        "compared_steps": incident.compared_steps,
        "trace": xxhash.xxh3_128_hexdigest(trace_name(timeline, number).encode())
        if is_traced
        else "",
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
    failures: Counter[str] = Counter()
    seconds: defaultdict[str, float] = defaultdict(float)
    for incident in incidents:
        if incident["kind"] in FAILURES and incident["node"]:
            failures[incident["node"]] += 1
            seconds[incident["node"]] += incident["seconds"]
    return [
        {"node": node, "failures": count, "seconds": seconds[node]}
        for node, count in failures.most_common()
    ]
