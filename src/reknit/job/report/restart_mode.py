"""Derives the incidents of a job in restart mode from its events.

An *attempt* is one launch of all ranks, and an *incident* is a period without progress. Each
attempt lies between two incidents:

1. A running `world.changed` starts the attempt. Its milestones (`setup`, `restore`, `first_step`
   and `repeated_steps`) complete the incident from which it recovers.
2. The first sign that the attempt is ending calls `disrupt`, which opens the next incident with the
   kind `unexplained`. Later events correct its kind, its cause and its start.
   `_OVERRIDES` defines which evidence takes precedence.

For example, a crash of one rank causes these events::

    WorkerExited       opens an incident, and labels it as a `failure`
    LastStepReported   moves the start of the incident back to the end of the last step
    WorkerFailed       names the root cause and its node
    WorldChanged       starts the next attempt
    MilestoneReached   ends the incident once the lost steps have been repeated

These events also divide the incident into *phases*, which are typically `stopping`,
`waiting_for_nodes`, `setup`, `restoring` and `setup` again.

Rank 0 may reach a milestone after another rank has failed and opened the next incident.
`_recovery_index` therefore locates the incident that the milestones amend::

    before `disrupt`   [..., recovery]
    after `disrupt`    [..., recovery, end of the attempt]
"""

from __future__ import annotations

import dataclasses
import enum
from typing import Any, get_args

from reknit.events import (
    CheckpointCommitted,
    Event,
    HistoryChanged,
    LastStepReported,
    MilestoneReached,
    NumericalFaultReported,
    ResumeChecked,
    WorkerExited,
    WorkerFailed,
    WorkerLeaving,
    WorldChanged,
)
from reknit.events.worker import FailureCause
from reknit.job.run.numerical_faults import describe_report
from reknit.job.status.status import Status

from .incident import FAILURES, Incident, Kind
from .timeline import Timeline, TimelineAttempt

_LATEST = -1  # Indexes into `Timeline.incidents`.
_PREVIOUS = -2


class _Evidence(enum.Enum):
    """An observation that can determine the kind of an incident."""

    GRACEFUL_STOP = enum.auto()
    CHANGED_RANKS = enum.auto()
    OPERATOR_ROLLBACK = enum.auto()
    UNEXPECTED_EXIT = enum.auto()
    NUMERICAL_FAULT = enum.auto()
    ROOT_CAUSE = enum.auto()


_ALL_KINDS: frozenset[Kind] = frozenset(get_args(Kind))
# The kinds that each observation replaces. An incident of any other kind keeps its label.
_OVERRIDES: dict[_Evidence, frozenset[Kind]] = {
    _Evidence.GRACEFUL_STOP: frozenset({"unexplained"}),
    # A resize or an operator's rollback first looks like any other graceful stop. Only the next
    # attempt shows why the ranks were stopped.
    _Evidence.CHANGED_RANKS: frozenset({"planned restart"}),
    _Evidence.OPERATOR_ROLLBACK: frozenset({"planned restart", "preemption"}),
    # Further exits are a consequence of a known failure or rollback.
    _Evidence.UNEXPECTED_EXIT: _ALL_KINDS - FAILURES - {"rollback"},
    # The first report of a fault names its cause.
    _Evidence.NUMERICAL_FAULT: _ALL_KINDS - {"rollback"},
    # The root cause is a diagnosis of the whole attempt, so it replaces any provisional label.
    _Evidence.ROOT_CAUSE: _ALL_KINDS,
}


def apply_event(timeline: Timeline, event: Event, status: Status, at: float) -> Timeline:
    """Return the timeline after an event that the broker stored at a given time.

    ``status`` includes the event.
    """
    if isinstance(event, WorldChanged) and status.has_accepted(event):
        if event.status == "running":
            return _start_attempt(timeline, event, at)
        return _apply_pause(timeline, event, at)
    if timeline.attempt is None:
        return timeline
    return _apply_to_attempt(timeline, event, status, at)


def _apply_to_attempt(timeline: Timeline, event: Event, status: Status, at: float) -> Timeline:
    """Apply an event of the latest attempt. Events of earlier attempts are ignored."""
    attempt = _attempt(timeline)
    match event:
        case WorkerLeaving() if (event.worker, event.incarnation) in attempt.running:
            node = status.workers[event.worker].node if event.worker in status.workers else ""
            timeline = _label_as_planned(disrupt(timeline, at), event.reason, node)
        case WorkerExited() if (event.worker, event.incarnation) in attempt.running:
            timeline = _apply_rank_exit(disrupt(timeline, at), event, at)
        case LastStepReported(run=status.run, generation=attempt.generation):
            timeline = _apply_last_step(disrupt(timeline, at), event, at)
        # This event has no generation. A rank outside the attempt cannot have caused its end.
        case WorkerFailed(is_root_cause=True) if event.rank < len(attempt.nodes):
            timeline = _apply_root_cause(disrupt(timeline, at), event, at)
        case MilestoneReached(run=status.run, generation=attempt.generation):
            timeline = _apply_milestone(timeline, event, at)
        case ResumeChecked(run=status.run, generation=attempt.generation):
            timeline = timeline.amend(
                _recovery_index(timeline),
                verdict=event.verdict,
                compared_steps=event.compared_steps,
                findings=event.findings,
            )
        case NumericalFaultReported(run=status.run, generation=attempt.generation):
            timeline = _apply_numerical_fault(timeline, event, at)
        case HistoryChanged(run=status.run, generation=attempt.generation):
            timeline = _apply_history_change(timeline, event, at)
        case CheckpointCommitted() if attempt.has_recovered:
            # The attempt was still training when this checkpoint started.
            timeline = dataclasses.replace(timeline, progress_at=at - event.seconds)
    return timeline


def disrupt(timeline: Timeline, at: float) -> Timeline:
    """Start the incident that ends the running attempt, unless it has started.

    It is unexplained until a later event identifies the cause.
    """
    if timeline.attempt is None or timeline.attempt.disrupted:
        return timeline
    timeline = dataclasses.replace(
        timeline, attempt=dataclasses.replace(timeline.attempt, disrupted=True)
    )
    timeline = timeline.start("unexplained", at, at)
    return timeline.with_incident(timeline.incident.enter("stopping", at))


def conclude_attempt(timeline: Timeline) -> Timeline:
    """Conclude the latest attempt.

    If no rank has reported its last step, all steps since a checkpoint are lost, so the start of
    the incident moves back to the latest known progress.
    """
    lacks_last_step = timeline.attempt is not None and timeline.incident.last_step is None
    if lacks_last_step and timeline.progress_at is not None:
        timeline = timeline.amend(start=timeline.progress_at)
    return dataclasses.replace(timeline, attempt=None, progress_at=None)


def _overrides(evidence: _Evidence, incident: Incident) -> bool:
    return incident.kind in _OVERRIDES[evidence]


def _relabel(timeline: Timeline, evidence: _Evidence, kind: Kind, **details: Any) -> Timeline:
    """Set the kind and the details of the latest incident, if the evidence takes precedence."""
    if not _overrides(evidence, timeline.incident):
        return timeline
    return timeline.amend(kind=kind, **details)


def _attempt(timeline: Timeline) -> TimelineAttempt:
    """Return the latest attempt. Call this again after `disrupt`, which replaces the attempt."""
    assert timeline.attempt is not None
    return timeline.attempt


def _recovery_index(timeline: Timeline) -> int:
    """Return the index of the incident from which the latest attempt recovers."""
    return _PREVIOUS if _attempt(timeline).disrupted else _LATEST


def _start_attempt(timeline: Timeline, world: WorldChanged, at: float) -> Timeline:
    """Replace the previous attempt, and move the open incident to the script's setup.

    A planned restart turns out to be a resize if the ranks have changed. The known step time is
    discarded if their number has changed.
    """
    previous = timeline.attempt
    timeline = conclude_attempt(disrupt(timeline, at))
    nodes = tuple(member.node for member in world.members)
    if previous is not None and previous.nodes != nodes:
        if len(previous.nodes) != len(nodes):
            timeline = dataclasses.replace(timeline, step_seconds=None)
        timeline = _relabel(timeline, _Evidence.CHANGED_RANKS, "resize")

    timeline = timeline.with_incident(timeline.incident.enter("setup", at))
    if not timeline.counts_steps:
        # A script without `State` reports no milestones, so its recovery ends with its launch.
        timeline = timeline.amend(recovered_at=at)
    running = frozenset((member.worker, member.incarnation) for member in world.members)
    return dataclasses.replace(timeline, attempt=TimelineAttempt(world.generation, nodes, running))


def _apply_pause(timeline: Timeline, world: WorldChanged, at: float) -> Timeline:
    """End the running attempt, and record what the job waits for or why it has paused."""
    timeline = disrupt(timeline, at)
    if world.retry_at is not None:
        return timeline.with_incident(timeline.incident.enter("waiting_to_retry", at))
    if world.awaiting:
        return timeline.with_incident(timeline.incident.enter("waiting_for_nodes", at))
    if world.planned:
        return _label_as_planned(timeline, world.reason, "")
    return timeline


def _label_as_planned(timeline: Timeline, cause: str, node: str) -> Timeline:
    return _relabel(timeline, _Evidence.GRACEFUL_STOP, "planned restart", cause=cause, node=node)


def _apply_rank_exit(timeline: Timeline, event: WorkerExited, at: float) -> Timeline:
    """Record the exit of a rank. The last exit ends the phase `stopping` of a restart."""
    attempt = _attempt(timeline)
    running = attempt.running - {(event.worker, event.incarnation)}
    attempt = dataclasses.replace(attempt, running=running)
    timeline = dataclasses.replace(timeline, attempt=attempt)
    if not event.expected:
        # `worker.failed` will name the root cause.
        cause = f"{event.worker} has exited"
        timeline = _relabel(
            timeline, _Evidence.UNEXPECTED_EXIT, "failure", cause=cause, node=event.node
        )
    # The ranks of a job that has completed or stopped are not replaced.
    if not attempt.running and not timeline.incident.is_unexplained:
        timeline = timeline.with_incident(timeline.incident.enter("waiting_for_nodes", at))
    return timeline


def _apply_last_step(timeline: Timeline, event: LastStepReported, reported_at: float) -> Timeline:
    """Record when training stopped, and derive the normal step time from the ended attempt."""
    step = event.step or 0
    reported_step = timeline.incident.last_step
    is_outdated = reported_step is not None and step <= reported_step
    if event.idle_seconds is None or is_outdated:
        return timeline
    attempt = _attempt(timeline)
    # These are the seconds for which saves blocked the attempt before its last step ended.
    total_saving = event.saving_before
    saving_since_recovery = 0.0
    if attempt.saving_in_recovery is not None:
        # The event's total includes the saves during the recovery, which its incident has counted.
        saving_since_recovery = max(0.0, total_saving - attempt.saving_in_recovery)
    timeline = timeline.amend(
        start=reported_at - event.idle_seconds,
        last_step=event.step,
        saving_before=saving_since_recovery,
        saving_after=event.saving_after,
    )
    return _estimate_step_time(timeline, step, total_saving=total_saving)


def _estimate_step_time(timeline: Timeline, step: int, *, total_saving: float) -> Timeline:
    """Record the mean step time of an attempt that has ended after `step` steps.

    If step 11 ended at 100 s, step 31 ended at 145 s, and saving took 5 s, the result is
    (145 - 100 - 5) / (31 - 11) = 2 s.
    """
    attempt = _attempt(timeline)
    recovery = timeline.incidents[_PREVIOUS]
    if attempt.first_step is None or recovery.first_step_at is None or step <= attempt.first_step:
        return timeline

    training_seconds = max(0.0, timeline.incident.start - recovery.first_step_at - total_saving)
    step_seconds = training_seconds / (step - attempt.first_step)
    if not recovery.step_seconds:
        timeline = timeline.amend(_PREVIOUS, step_seconds=step_seconds)
    return dataclasses.replace(timeline, step_seconds=step_seconds)


def _apply_root_cause(timeline: Timeline, event: WorkerFailed, at: float) -> Timeline:
    """Label the open incident as a hang, a lost node or a failure, and name its node."""
    attempt = _attempt(timeline)
    node = "" if event.unattributed else attempt.nodes[event.rank]
    if event.cause is FailureCause.HANG:
        return _relabel(timeline, _Evidence.ROOT_CAUSE, "hang", cause=event.error, node=node)
    # The root cause of any other failure is published when no rank is left. A lost node reports no
    # exits, so a rank that still appears to be running was lost with its node.
    kind: Kind = "node lost" if (event.worker, event.incarnation) in attempt.running else "failure"
    timeline = _relabel(timeline, _Evidence.ROOT_CAUSE, kind, cause=event.error, node=node)
    return timeline.with_incident(timeline.incident.enter("waiting_for_nodes", at))


def _apply_numerical_fault(
    timeline: Timeline, report: NumericalFaultReported, at: float
) -> Timeline:
    """Start the incident of a rollback, or add the result of its replay."""
    details = {"cause": describe_report(report), "node": report.fault.node or ""}
    if report.ends_attempt:
        return _relabel(disrupt(timeline, at), _Evidence.NUMERICAL_FAULT, "rollback", **details)

    index = _recovery_index(timeline)
    if report.outcome != "ignored" and timeline.incidents[index].kind == "rollback":
        return timeline.amend(index, **details)
    return timeline


def _apply_history_change(timeline: Timeline, event: HistoryChanged, at: float) -> Timeline:
    """Show an operator's rollback, without hiding a failure or a stop that has preceded it.

    An attempt applies the rollback while it restores its state, so the event describes its
    recovery. A graceful restart is relabeled. After any other incident, the rollback is inserted
    as the new recovery, and receives the remaining milestones::

        [planned restart]               ->  [rollback]
        [failure]                       ->  [failure, rollback]
        [failure, end of the attempt]   ->  [failure, rollback, end of the attempt]
    """
    if (step := event.request.rollback_to) is None:
        return timeline
    cause = f"an operator rolled back from step {event.previous_step} to step {step}"
    abandoned = range(step, event.previous_step)
    index = _recovery_index(timeline)
    if _overrides(_Evidence.OPERATOR_ROLLBACK, timeline.incidents[index]):
        return timeline.amend(
            index, kind="rollback", cause=cause, node="", abandoned_steps=abandoned
        )

    start = min(at, timeline.incident.start) if _attempt(timeline).disrupted else at
    rollback = Incident("rollback", start, start, cause=cause, abandoned_steps=abandoned)
    incidents = list(timeline.incidents)
    recovery_position = len(incidents) + index  # `index` is negative.
    incidents.insert(recovery_position + 1, rollback.enter("restoring", start))
    return dataclasses.replace(timeline, incidents=tuple(incidents))


def _apply_milestone(timeline: Timeline, event: MilestoneReached, at: float) -> Timeline:
    """Advance the recovery of an attempt.

    A milestone names the part that has just ended, so `setup` starts the phase `restoring`, and
    `restore` returns to the rest of the script's setup. The recovery ends after the repeated steps,
    or with the first step if there are none.
    """
    attempt = _attempt(timeline)
    incident = timeline.incidents[_recovery_index(timeline)]
    match event.milestone:
        case "setup":
            # The script uses `State`, so undo any `recovered_at` that `_start_attempt` has assumed.
            incident = dataclasses.replace(incident.enter("restoring", at), recovered_at=None)
        case "restore":
            incident = _with_restored_step(incident.enter("setup", at), event)
        case "first_step":
            incident = dataclasses.replace(
                incident, first_step_at=at, step_seconds=timeline.step_seconds
            )
            attempt = dataclasses.replace(attempt, first_step=event.step)

    is_first_new_step = event.milestone == "first_step" and not incident.repeated_steps
    if event.milestone == "repeated_steps" or is_first_new_step:
        incident = dataclasses.replace(incident, recovered_at=at)
        # This also makes `attempt.has_recovered` true.
        attempt = dataclasses.replace(attempt, saving_in_recovery=event.saving_seconds)
    timeline = timeline.with_incident(incident, _recovery_index(timeline))
    return dataclasses.replace(timeline, attempt=attempt, counts_steps=True, progress_at=at)


def _with_restored_step(incident: Incident, event: MilestoneReached) -> Incident:
    """Record how many steps the recovery must repeat, according to the milestone `restore`."""
    # If no rank has reported its last step, a count of 0 does not prove that none was lost.
    has_last_step = incident.last_step is not None or incident.kind == "start"
    is_known = has_last_step or event.repeated_steps > 0
    repeated_steps = event.repeated_steps if is_known else None
    verdict = None
    if event.step and event.repeated_steps:
        verdict = "not compared"  # A later `ResumeChecked` replaces this verdict.
    return dataclasses.replace(
        incident,
        repeated_steps=repeated_steps,
        reached_step=event.step + event.repeated_steps,
        verdict=verdict,
    )
