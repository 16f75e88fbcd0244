"""Builds the timeline of a job from its events, across the runs that resume each other.

A timeline is a list of *incidents*, the periods in which the job made no progress. This module
handles the start and the end of each run. `restart_mode` and `ring_mode` handle the events in
between.

The gap between two runs is one incident. For example, Slurm preempts a job at 10:00 and starts it
again at 10:30. The new submission labels the incident as a `preemption`, and counts the 30 minutes
as `waiting_for_nodes`. The incident ends when the new run has regained the lost progress.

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

from reknit.events import (
    AgentLeft,
    Alert,
    Event,
    JobFinished,
    JobSubmitted,
    WorkerExited,
    WorldChanged,
)
from reknit.job.status.status import Status

from . import restart_mode, ring_mode
from .incident import FAILURES, Incident, Kind
from .timeline import Timeline

# These kinds already explain why the job is not training, so a subsequent stop keeps them.
_KINDS_KEPT_ON_STOP: frozenset[Kind] = frozenset({"start", "rollback", *FAILURES})
# If a job is submitted again after any other kind of incident, it is assumed to be preempted.
_KINDS_KEPT_ON_RESUBMISSION: frozenset[Kind] = frozenset(
    {"stop", "preemption", *_KINDS_KEPT_ON_STOP}
)
# These kinds name no cause, so the reason for the failure of the run has yet to be recorded.
_KINDS_WITHOUT_CAUSE: frozenset[Kind] = frozenset({"start", "unexplained"})


def apply_event(timeline: Timeline, event: Event, status: Status, at: float) -> Timeline:
    """Return the timeline after one event.

    Args:
        timeline: The timeline before the event.
        event: The next event of the job.
        status: The result of passing this same event object to the status reducer, which decides
            whether the event is a duplicate or belongs to another run.
        at: The Unix time at which the broker stored the event.
    """
    has_open_run = bool(timeline.incidents) and timeline.ended is None
    if isinstance(event, JobSubmitted) and status.has_accepted(event):
        timeline = _apply_submission(timeline, event, at)
    elif not has_open_run:
        return timeline
    elif isinstance(event, JobFinished) and status.has_accepted(event):
        timeline = _apply_run_end(timeline, event, status, at)
    elif status.mode == "ring":
        timeline = ring_mode.apply_event(timeline, event, status, at)
    else:
        timeline = restart_mode.apply_event(timeline, event, status, at)

    timeline = _track_membership_service(timeline, event, status, at)
    if isinstance(event, JobSubmitted) and event.continuation is not None:
        timeline = dataclasses.replace(timeline, has_lost_events=True)
    # `last_event_at` estimates when the nodes were last alive. Services can publish the
    # following events long after that, so these must not advance it.
    is_reported_loss = isinstance(event, AgentLeft) and event.is_third_party_report
    if is_reported_loss or isinstance(event, Alert):
        return timeline
    return dataclasses.replace(timeline, last_event_at=at)


def _track_membership_service(
    timeline: Timeline, event: Event, status: Status, at: float
) -> Timeline:
    """Record when the job starts or stops waiting for the membership service.

    An unanswered death of a member shows an outage even if no monitor reports it.
    """
    is_waiting = False
    match event:
        case WorldChanged() | JobSubmitted() | JobFinished():
            return timeline.with_reaction(at)
        case Alert(alert="service-missing", subject="membership"):
            if event.state == "cleared":
                return timeline.with_reaction(at)
            is_waiting = True
        case WorkerExited(expected=False) if status.has_running_world:
            member = status.find_member(event.worker)
            is_waiting = member is not None and member.incarnation == event.incarnation
    if is_waiting and timeline.unanswered_since is None:
        return dataclasses.replace(timeline, unanswered_since=at)
    return timeline


def _apply_submission(timeline: Timeline, spec: JobSubmitted, at: float) -> Timeline:
    """Start a new timeline, or extend the existing one if the run resumes its training.

    For a resumed run, the time since the previous run counts as waiting for nodes.
    """
    first_run = spec.first_run or spec.run
    is_ring = spec.mode == "ring"
    if first_run != timeline.first_run:
        start = Incident("start", start=at, noticed=at)
        return Timeline(
            runs=(spec.run,), first_run=first_run, incidents=(start,), counts_steps=is_ring
        )

    left_at = timeline.ended or timeline.last_event_at
    timeline = _ensure_open_incident(timeline, left_at)

    incident = timeline.incident.enter("waiting_for_nodes", left_at, has_nodes=False)
    incident = incident.enter("startup", at)
    if incident.kind not in _KINDS_KEPT_ON_RESUBMISSION:
        incident = dataclasses.replace(
            incident, kind="preemption", cause="the job was submitted again", node=""
        )
    # Resetting the generation lets any ring of the new run end the incident.
    timeline = timeline.with_incident(dataclasses.replace(incident, generation=0))
    return dataclasses.replace(timeline, runs=(*timeline.runs, spec.run), ended=None)


def _ensure_open_incident(timeline: Timeline, at: float) -> Timeline:
    """Open an incident for the gap after a run of either mode, unless one is open.

    The timeline does not record the mode of that run, so its contents select the case:

    * Restart mode has left an attempt. `disrupt` opens the incident that ends the attempt, if
      necessary, and `conclude_attempt` corrects the start of that incident.
    * Ring mode has no attempts, so `conclude_attempt` only clears `progress_at`. If the ring
      disappeared while it was training, its latest incident has recovered, and a new one starts.
    """
    if timeline.attempt is not None:
        timeline = restart_mode.disrupt(timeline, at)
    timeline = restart_mode.conclude_attempt(timeline)
    if timeline.incident.has_recovered:
        timeline = ring_mode.start_incident(timeline, at)
    return timeline


def _apply_run_end(timeline: Timeline, event: JobFinished, status: Status, at: float) -> Timeline:
    """End the timeline, and label its last incident with the reason for the end of the run."""
    attempt = timeline.attempt
    has_nodes = any(node.up for node in status.nodes.values())
    # A live node reports the exits of its ranks before the run ends. If the ranks still appear to
    # be running, their nodes must have disappeared without a report.
    has_open_attempt = attempt is not None and not attempt.disrupted
    have_nodes_disappeared = not has_nodes or has_open_attempt
    if have_nodes_disappeared and event.outcome == "stopped":
        # The nodes may have disappeared days before the run was stopped. The timeline ends at
        # their last event, so that those days do not count as time that the run has used.
        at = timeline.last_event_at
    # The time after the last step is an incident too. Open it, unless it is already open.
    if status.mode != "ring":
        timeline = restart_mode.disrupt(timeline, at)
    elif not ring_mode.is_paused(timeline):
        timeline = ring_mode.start_incident(timeline, at)
    return dataclasses.replace(_label_run_end(timeline, event, status, at), ended=at)


def _label_run_end(timeline: Timeline, event: JobFinished, status: Status, at: float) -> Timeline:
    """Label the last incident according to the first matching case.

    1. The run was stopped, and the incident's kind is not in `_KINDS_KEPT_ON_STOP`. It becomes a
       `stop` if the stop was requested, and otherwise a `preemption`.
    2. A numerical fault has ended the run. The incident becomes a `failure` without a node.
    3. The run has failed, and no event has named a cause. The `failure` is attributed to the node
       of the worker that caused it, if that is known.

    In any other case, the incident keeps its label.
    """
    kind = timeline.incident.kind
    if event.outcome == "stopped" and kind not in _KINDS_KEPT_ON_STOP:
        if status.stop_reason:
            timeline = timeline.amend(kind="stop", cause=event.reason, node="")
        else:
            # A preempted run ends only when it is replaced, so earlier events explain it better.
            cause = timeline.incident.cause or event.reason
            timeline = timeline.amend(kind="preemption", cause=cause, node="")
    elif event.numerical_fault is not None:
        # No node is blamed, because a fault that recurs may be caused by the training data.
        timeline = timeline.amend(kind="failure", cause=event.reason, node="")
    elif event.outcome == "failed" and kind in _KINDS_WITHOUT_CAUSE:
        worker = status.workers.get(event.root_worker)
        node = worker.node if worker else ""
        if kind == "start":
            # Add an incident instead of relabeling the first, which accounts for the startup.
            timeline = timeline.start("failure", at, at)
        timeline = timeline.amend(kind="failure", cause=event.reason, node=node)
    return timeline
