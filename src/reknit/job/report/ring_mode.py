"""Derives the incidents of a job in ring mode from its events.

An *incident* is a period without progress, which starts when a membership change ends a ring of
workers. It lasts from the last step of the old ring until a new ring has regained that progress.
Both times are derived from `StepsCommitted` events (*records*). Workers publish them in batches, so
a record may arrive after later membership changes.

An incident passes through these stages:

1. Paused (`is_paused`): No ring exists. The phase follows the workers' states: `startup`, `setup`
   or `waiting_for_nodes`. Further membership changes belong to the same incident.
2. Restoring: A running `world.changed` has formed a ring. A further change starts a new incident.
3. Repeating: The ring has committed a step, but is still behind the highest earlier step count.
4. Recovered: The ring has reached that count.
"""

from __future__ import annotations

import dataclasses
import sys

from reknit.events import (
    AgentJoined,
    AgentLeft,
    CheckpointCommitted,
    Event,
    StepsCommitted,
    WorkerExited,
    WorkerRegistered,
    WorkerStarted,
    WorldChanged,
)
from reknit.job.status.status import Status

from .incident import FAILURES, Incident, Kind, Phase
from .timeline import Timeline

# The generation of an incident from which no ring of the current run recovers.
_NO_RECOVERY = sys.maxsize


def apply_event(timeline: Timeline, event: Event, status: Status, at: float) -> Timeline:
    """Return the timeline after an event that the broker stored at a given time.

    ``status`` includes the event.
    """
    match event:
        case StepsCommitted() if event.run == status.run:
            return _apply_committed_steps(timeline, event, at - event.age)
        case CheckpointCommitted() if timeline.incident.has_recovered:
            return dataclasses.replace(
                timeline, saving_seconds=timeline.saving_seconds + event.cost
            )
        case WorldChanged() if status.has_accepted(event) and event.status != "finished":
            return _update_phase(_apply_membership_change(timeline, event, status, at), status, at)
        case AgentLeft() if status.interrupted:
            return _apply_last_departure(timeline, event, status, at)
        case AgentJoined() | WorkerStarted() | WorkerRegistered() | WorkerExited():
            if is_paused(timeline) and not status.interrupted:
                return _update_phase(timeline, status, at)
    return timeline


def start_incident(timeline: Timeline, at: float, generation: int = _NO_RECOVERY) -> Timeline:
    """Start an incident from which the given generation, or a later one, can recover.

    The default generation is for the end of a run, which no ring of that run follows. The incident
    is unexplained until the caller amends its kind.
    """
    start = at if timeline.progress_at is None else timeline.progress_at
    return timeline.start(
        "unexplained", start, at, generation=generation, last_step=timeline.committed_steps
    )


def is_paused(timeline: Timeline) -> bool:
    """Return whether the latest incident has not reached the formation of a new ring."""
    incident = timeline.incident
    return not incident.has_first_step and not incident.is_restoring


def _apply_membership_change(
    timeline: Timeline, world: WorldChanged, status: Status, at: float
) -> Timeline:
    """Start an incident, unless the change belongs to one that still waits for a ring."""
    if is_paused(timeline):
        return timeline
    affected = (*world.removed, *world.added)
    worker = status.workers.get(affected[0]) if affected else None
    node = worker.node if worker is not None else ""
    kind = _kind_of_change(world, status, node)
    return start_incident(timeline, at, world.generation).amend(
        kind=kind, cause=world.reason, node=node
    )


def _kind_of_change(world: WorldChanged, status: Status, node: str) -> Kind:
    # A removal without evidence of a failure is a graceful departure. It lacks the `planned` flag
    # if the last worker leaves, because no ring remains to reconfigure at a step boundary.
    has_left = bool(world.removed) and not world.evidence
    has_only_grown = bool(world.added) and not world.removed
    if world.planned or has_left or has_only_grown:
        return "resize"
    if node in status.nodes and not status.nodes[node].up:
        return "node lost"
    if any(evidence.source in ("progress", "frozen") for evidence in world.evidence):
        return "hang"
    return "failure"


def _apply_last_departure(
    timeline: Timeline, event: AgentLeft, status: Status, at: float
) -> Timeline:
    """Record that the last node has left, which is a preemption after normal training."""
    if not is_paused(timeline):
        # The next ring ends the incident. If the run has had no ring yet, any generation does.
        generation = status.world.generation + 1 if status.world is not None else 0
        timeline = start_incident(timeline, at, generation)
    incident = timeline.incident
    if incident.kind not in {"start", *FAILURES}:
        incident = dataclasses.replace(
            incident, kind="preemption", cause=f"all nodes left: {event.reason}", node=""
        )
    # Nodes that were killed are reported only when the job is submitted again, so the last step
    # is a better estimate of when they left.
    left_at = incident.start if event.is_third_party_report else at
    return timeline.with_incident(incident.enter("waiting_for_nodes", left_at, has_nodes=False))


def _update_phase(timeline: Timeline, status: Status, at: float) -> Timeline:
    """Derive the phase of the open incident from the membership and the workers' states."""
    incident = timeline.incident
    world = status.world
    if status.interrupted:
        return timeline
    if world is not None and world.status == "running" and world.generation >= incident.generation:
        incident = incident.enter("restoring", at)
    elif any(worker.state == "starting" for worker in status.workers.values()):
        incident = incident.enter("setup", at)
    elif status.workers:
        # No worker is starting, but there is no ring. If the previous phase had no nodes, the first
        # node has just returned and is starting up. Otherwise the present nodes wait for more.
        phase: Phase = "startup" if incident.is_without_nodes else "waiting_for_nodes"
        incident = incident.enter(phase, at)
    return timeline.with_incident(incident)


def _apply_committed_steps(
    timeline: Timeline, event: StepsCommitted, committed_at: float
) -> Timeline:
    """Apply the record of some steps, the last of which was committed at a given time."""
    timed_steps = sum(event.times.values())  # `times` is a histogram of step durations.
    step_seconds = event.seconds / timed_steps if timed_steps else timeline.step_seconds
    index = _index_of_incident_before(timeline, event.generation)
    for later in range(index + 1, len(timeline.incidents)):
        # The record has arrived late, and shows that training continued until `committed_at`.
        timeline = timeline.amend(later, start=committed_at)

    incident = timeline.incidents[index]
    if not incident.has_recovered or incident.step_seconds is None:
        timeline = timeline.with_incident(
            _advance_recovery(
                incident, event, committed_at, timeline.committed_steps, step_seconds
            ),
            index,
        )
    reached = max(timeline.committed_steps, event.last + 1)
    return dataclasses.replace(
        timeline, committed_steps=reached, progress_at=committed_at, step_seconds=step_seconds
    )


def _index_of_incident_before(timeline: Timeline, generation: int) -> int:
    """Return the index of the latest incident that preceded the steps of a generation."""
    index = len(timeline.incidents) - 1
    while index > 0 and timeline.incidents[index].generation > generation:
        index -= 1
    return index


def _advance_recovery(
    incident: Incident,
    event: StepsCommitted,
    committed_at: float,
    reached: int,
    step_seconds: float | None,
) -> Incident:
    """Update an incident with steps that were committed after it.

    `reached` is the highest step count before this record, and `step_seconds` is the duration of a
    normal step. The recovery ends when the job is back at `reached`. If the record extends beyond
    that, the duration of its new steps is subtracted from `committed_at`.

    For example, a job had completed 100 steps of 2 s each. A record of the steps 90 to 104 that
    ends at 60 s has 10 repeated steps and 5 new ones, so the job recovered at 60 - 5 * 2 = 50 s.
    """
    if not incident.has_first_step:
        repeated = max(0, reached - event.first)
        incident = dataclasses.replace(
            incident, first_step_at=committed_at - event.seconds, repeated_steps=repeated
        )
    if not incident.has_recovered and event.last + 1 >= reached:
        new_steps = event.last + 1 - max(reached, event.first)
        incident = dataclasses.replace(
            incident, recovered_at=committed_at - new_steps * (step_seconds or 0.0)
        )
    return dataclasses.replace(incident, step_seconds=incident.step_seconds or step_seconds)
