"""Builds the timeline of a job from its events, across the runs that resume each other.

Example::

    status = Status(job)
    timeline = Timeline()
    for logged in await bus.backlog(job=job):
        status = reknit.job.status.reducer.apply_event(status, logged.event, now=0.0)
        timeline = apply_event(timeline, logged.event, status, logged.stored)
    summarize(timeline, status)  # From report.summary.
"""

from __future__ import annotations

import dataclasses

from reknit.events import AgentLeft, Alert, AlertSilenced, Event, JobFinished, JobSubmitted
from reknit.job.status.status import Status

from . import restart_mode, ring_mode
from .incident import FAILURES, Incident
from .timeline import Timeline


def apply_event(timeline: Timeline, event: Event, status: Status, at: float) -> Timeline:
    """Return the timeline after one event.

    Args:
        timeline: The timeline before the event.
        event: The next event of the job.
        status: The status of the job after the event.
        at: The Unix time at which the broker stored the event.
    """
    if isinstance(event, JobSubmitted) and status.spec is event:
        timeline = _submitted(timeline, event, at)
    elif not timeline.incidents or timeline.ended is not None:
        return timeline
    elif isinstance(event, JobFinished) and status.finished is event:
        timeline = _finished(timeline, event, status, at)
    elif status.mode == "ring":
        timeline = ring_mode.apply_event(timeline, event, status, at)
    else:
        timeline = restart_mode.apply_event(timeline, event, status, at)

    if isinstance(event, JobSubmitted) and event.continuation is not None:
        timeline = dataclasses.replace(timeline, has_lost_events=True)
    # Services and users also publish events about a job that has no nodes.
    is_reported_loss = isinstance(event, AgentLeft) and event.arrival > 0
    if is_reported_loss or isinstance(event, Alert | AlertSilenced):
        return timeline
    return dataclasses.replace(timeline, latest=at)


def _submitted(timeline: Timeline, spec: JobSubmitted, at: float) -> Timeline:
    first_run = spec.first_run or spec.run
    is_ring = spec.mode == "ring"
    if first_run != timeline.first_run:
        return Timeline((spec.run,), first_run, (Incident("start", at, at),), counts_steps=is_ring)
    left_at = timeline.ended or timeline.latest
    timeline = restart_mode.forget_attempt(restart_mode.disrupt(timeline, left_at))
    if timeline.incident.recovered_at is not None:
        timeline = ring_mode.disrupt(timeline, left_at)

    incident = timeline.incident.enter("waiting_for_nodes", left_at, has_nodes=False)
    incident = incident.enter("startup", at)
    if incident.kind not in {"start", "stop", "preemption", "rollback", *FAILURES}:
        incident = dataclasses.replace(
            incident, kind="preemption", cause="the job was submitted again", node=""
        )
    timeline = timeline.with_incident(dataclasses.replace(incident, generation=0))
    return dataclasses.replace(timeline, runs=(*timeline.runs, spec.run), ended=None)


def _finished(timeline: Timeline, event: JobFinished, status: Status, at: float) -> Timeline:
    attempt = timeline.attempt
    has_nodes = any(node.up for node in status.nodes.values())
    has_open_attempt = attempt is not None and not attempt.disrupted
    is_abandoned = not has_nodes or has_open_attempt
    # The nodes disappeared, possibly days before an operator stopped the run.
    if is_abandoned and event.outcome == "stopped":
        at = timeline.latest
    if status.mode != "ring":
        timeline = restart_mode.disrupt(timeline, at)
    elif not ring_mode.is_paused(timeline):
        timeline = ring_mode.disrupt(timeline, at)

    kind = timeline.incident.kind
    if event.outcome == "stopped" and kind not in {"start", "rollback", *FAILURES}:
        if status.stopping:
            timeline = timeline.amend(kind="stop", cause=event.reason, node="")
        else:
            # A preempted run ends only when it is replaced, so earlier events explain it better.
            cause = timeline.incident.cause or event.reason
            timeline = timeline.amend(kind="preemption", cause=cause, node="")
    elif event.numerical_fault is not None:
        # The data may be the cause.
        timeline = timeline.amend(kind="failure", cause=event.reason, node="")
    elif event.outcome == "failed" and kind in ("start", "end"):
        worker = status.workers.get(event.root_worker)
        node = worker.node if worker else ""
        if kind == "start":
            timeline = timeline.begin("failure", at, at)
        timeline = timeline.amend(kind="failure", cause=event.reason, node=node)
    return dataclasses.replace(timeline, ended=at)
