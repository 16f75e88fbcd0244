"""Derives the incidents of a job from its events, across the runs that resume each other.

In restart mode, each attempt is between two incidents. The first sign that it is ending opens an
`unexplained` incident, which later events correct. For example, a killed rank causes these events::

    WorkerExited       opens an incident, and labels it as a `failure`
    LastStepReported   moves the start of the incident back to the end of the last step
    WorkerFailed       names the root cause and its node
    WorldChanged       starts the next attempt
    MilestoneReached   ends the incident once the lost steps have been repeated

In ring mode, a membership change opens an incident. It lasts from the last step of the old ring
until a new ring has regained that progress, and the records supply both times.

The gap between two runs belongs to the incident that has ended the first one.

If the control plane moves, the timeline of the new event log starts at the takeover. `export` and
`prepend` add what has happened before.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import TypedDict

from reknit.config.hosts import HOSTNAME
from reknit.events import (
    AgentJoined,
    AgentLeft,
    Alert,
    CheckpointCommitted,
    CheckpointFailed,
    CheckpointRestored,
    Continuation,
    Event,
    HistoryChanged,
    JobFinished,
    JobSubmitted,
    LastStepReported,
    MilestoneReached,
    NodeJudged,
    NodeReady,
    NodeUnhealthy,
    NumericalFaultReported,
    ResumeChecked,
    RingRecovered,
    RunEndRequested,
    RunRequested,
    ShardsReported,
    StepsCommitted,
    WorkerExited,
    WorkerFailed,
    WorkerFinished,
    WorkerLeaving,
    WorkerRegistered,
    WorkerStarted,
    WorldChanged,
)
from reknit.events.worker import FailureCause
from reknit.job.run.failover import trains_without_host
from reknit.job.run.history import describe_report

from .cluster import Cluster
from .incidents import FAILURES, Costs, Incident, Kind, Period, StepSpan, divide, trace_name
from .text import describe_host_loss

MAX_INCIDENTS = 1500  # Beyond this number, the oldest third remains only in `Timeline.archive`.
# Seconds within which a working membership service reacts to the death of a worker.
_MAX_REACTION_SECONDS = 5.0
# These kinds already explain why the job is not training, so a subsequent stop keeps them.
_KEPT_ON_STOP = frozenset({"start", "rollback", *FAILURES})
_ALL_NODES_LOST = "all nodes were lost"
_SUBMITTED_AGAIN = "the job was submitted again"
# Unlike the events of services, users and new launchers, these show that the run has a live node.
_FROM_NODES = (
    JobSubmitted,
    AgentJoined,
    AgentLeft,
    NodeReady,
    NodeUnhealthy,
    WorkerStarted,
    WorkerRegistered,
    WorkerLeaving,
    WorkerFinished,
    WorkerExited,
    MilestoneReached,
    LastStepReported,
    StepsCommitted,
    RingRecovered,
    ShardsReported,
    CheckpointCommitted,
    CheckpointFailed,
)


class BadNode(TypedDict):
    """A node that the job has excluded, or has kept although it is faulty."""

    node: str
    host: str
    time: float
    evidence: str
    was_left: bool  # Whether the job has excluded the node.
    is_cleared: bool


@dataclass
class EarlierTimeline:
    """The part of a `Timeline` that outlives its event log. It is stored, so keep it compatible."""

    first_run: str
    runs: list[str]
    startup: Incident
    incidents: list[Incident]
    archive: Costs
    until: float  # The time of the latest activity.
    counts_steps: bool
    has_lost_events: bool
    saving_seconds: float
    outages: list[tuple[float, float]]
    bad_nodes: list[BadNode]
    term: int | None = None  # The term that has stored it.
    committed: int = 0  # Ring mode: the highest number of committed steps.


@dataclass(slots=True)
class _Attempt:
    generation: int
    nodes: list[str]  # The node of each rank.
    running: set[tuple[str, int]]  # The worker and incarnation of each rank that has not exited.
    # Rank 0 may reach a milestone of this incident after another rank has opened the next one.
    recovery: Incident
    first_step: int | None = None  # The number of completed steps at that milestone.
    saving_in_recovery: float | None = None  # In seconds. None until the attempt has recovered.


class Timeline:
    """How a job has used its time. It trains between its incidents."""

    def __init__(self, first_run: str = "") -> None:
        self.first_run = first_run  # The run with which training started. The log may lack it.
        self.runs: list[str] = []
        self.incidents: list[Incident] = []
        self.archive = Costs()
        self.startup: Incident | None = None
        self.last_event_at = 0.0
        self.alive_at = 0.0  # The time of the latest event from a node.
        self.ended: float | None = None  # None while the latest run is open.
        self.counts_steps = False  # False until a script in restart mode uses `State`.
        self.has_lost_events = False
        self.lacks_start = False  # Whether `prepend` may add the events of an earlier log.
        self.host_loss: Incident | None = None  # The loss of the earlier log's node.
        self.saving_seconds = 0.0  # Ring mode: the cost of the checkpoints during training.

        self._continuation: Continuation | None = None
        self._term: int | None = None  # That of the first run in this log.
        self._attempt: _Attempt | None = None
        self._committed = 0  # Ring mode: the highest number of committed steps.
        self._ring_generation = 0  # That of the latest running membership.
        self._progress_at: float | None = None  # The end of the latest step that is known.
        self._step_seconds: float | None = None

        # Whether a request since `alive_at` ends the run without its nodes.
        self._is_end_forced = False
        # The nodes of the latest running membership whose agents have not been replaced. The set is
        # emptied if one of them leaves gracefully.
        self._agents: set[str] = set()
        self._silence: tuple[float, float] | None = None  # The gap before the first replacement.

        self._unanswered_since: float | None = None  # The membership service has yet to react.
        self._outages: list[tuple[float, float]] = []  # The periods in which it reacted too late.

        # By node and host, because another machine may take over the name of a node.
        self.bad_nodes: dict[tuple[str, str], BadNode] = {}

    @property
    def incident(self) -> Incident:
        """The latest incident, which may have ended."""
        return self.incidents[-1]

    @property
    def is_attempt_running(self) -> bool:
        """Whether ranks have started, and no event has shown that they are stopping."""
        return self._attempt is not None and self._attempt.recovery is self.incident

    def saving_since_recovery(self, total: float) -> float:
        """Return the part of the latest attempt's time in saves that no incident has counted."""
        if self._attempt is None or self._attempt.saving_in_recovery is None:
            return 0.0
        return max(0.0, total - self._attempt.saving_in_recovery)

    def periods(self, until: float, step_seconds: float | None = None) -> list[Period]:
        """Return the incidents with their phases up to a time."""
        return divide(self.incidents, until, self._outages + self._outage(until), step_seconds)

    def count_ended(self) -> int:
        """Return the number of the first incident that can still change.

        If the run ends without recovering, its last incident stays open for a resubmitted job.
        """
        if not self.incidents:
            return 0
        if self.incident.has_recovered:
            return self.incident.number + 1
        # If the ranks fail during a recovery, only their exits show how far it has advanced.
        if self._attempt and self.ended is None and not self._attempt.recovery.has_recovered:
            return self._attempt.recovery.number
        return self.incident.number

    def recoveries(self, numbers: range) -> list[Period]:
        """Return the listed incidents among `numbers`. A very short one may have no phases."""
        # The preceding incident determines where the first one starts.
        incidents = [
            incident for incident in self.incidents if incident.number >= numbers.start - 1
        ]
        return [
            period
            for period in divide(incidents, self.ended or self.last_event_at, self._outages, None)
            if period.incident.number in numbers and period.incident.is_listed
        ]

    def export(self) -> EarlierTimeline:
        """Return a copy for a later event log. A run must have been submitted."""
        assert self.startup
        return EarlierTimeline(
            self.first_run,
            self.runs,
            replace(self.startup),
            [replace(incident) for incident in self.incidents],
            self.archive,
            self.ended or self.last_event_at,
            self.counts_steps,
            self.has_lost_events,
            self.saving_seconds,
            self._outages,
            [BadNode(**node) for node in self.bad_nodes.values()],
            committed=self._committed,
        )

    def prepend(self, earlier: EarlierTimeline) -> None:
        """Put the incidents of the earlier event logs in front of those of this log."""
        last = earlier.incidents[-1]
        if self._continuation:
            for loss in self._continuation.host_losses:
                if earlier.term and earlier.term < loss.term != self._term:
                    last = Incident(last.number + 1, "node lost", loss.at, loss.at)
                    last.label("node lost", describe_host_loss(loss.node), loss.node)
                    last.recovered_at = loss.at + loss.seconds
                    earlier.incidents.append(last)
        else:  # No node has survived, so a new run has resumed the job.
            if last.has_recovered:
                last = Incident(last.number + 1, "node lost", earlier.until, earlier.until)
                last.cause = _ALL_NODES_LOST
                earlier.incidents.append(last)
            elif last.kind == "unexplained":
                last.label("preemption", _SUBMITTED_AGAIN)
            last.lose_all_nodes(earlier.until)
        # The start of this log is usually not listed, and then needs no number of its own.
        start = self.incidents[0]
        offset = last.number + start.is_listed
        if not self._continuation and last.is_listed and not start.is_listed:
            start.follow(earlier.incidents.pop())
            if not start.has_first_step:
                self._committed = max(self._committed, earlier.committed)
        for incident in self.incidents:
            incident.number += offset
        self.incidents[:0] = earlier.incidents
        self.runs = list(dict.fromkeys(earlier.runs + self.runs))
        self.startup = earlier.startup
        self.archive = earlier.archive
        self.counts_steps |= earlier.counts_steps
        self.has_lost_events = earlier.has_lost_events
        self.saving_seconds += earlier.saving_seconds
        self._outages[:0] = earlier.outages
        self.bad_nodes |= {(node["node"], node["host"]): node for node in earlier.bad_nodes}

    def apply(self, event: Event, cluster: Cluster, at: float) -> None:
        """Apply an event of the current run, which `cluster` already includes."""
        if isinstance(event, JobSubmitted):
            self._on_submitted(event, at)
        elif isinstance(event, NodeJudged):
            self._on_node_judged(event, cluster, at)
            return
        elif not self.incidents or self.ended is not None:
            return
        elif isinstance(event, JobFinished):
            self._on_finished(event, cluster, at)
        elif cluster.mode == "ring":
            self._apply_to_ring(event, cluster, at)
        elif isinstance(event, WorldChanged):
            self._on_attempt_changed(event, at)
        elif self._attempt is not None:
            self._apply_to_attempt(self._attempt, event, cluster, at)
        if isinstance(event, WorldChanged):
            self._watch_for_host_loss(event, cluster, at)
        self._watch_membership_service(event, cluster, at)
        self._watch_nodes(event, at)

        if len(self.incidents) > MAX_INCIDENTS:
            for period in self.periods(at)[: MAX_INCIDENTS // 3]:
                self.archive.add(period)
                del self.incidents[0]
                self.incidents[0].start = period.end
            self._outages = [
                (down, up) for down, up in self._outages if up > self.incidents[0].start
            ]

    def _open(self, at: float) -> Incident:
        number = self.incident.number + 1
        name = f"recovery/{self.runs[-1]}/incident-{number}"
        self.incidents.append(Incident(number, "unexplained", at, at, name))
        return self.incident

    def _watch_for_host_loss(self, world: WorldChanged, cluster: Cluster, at: float) -> None:
        """Record the loss of the earlier log's node, at the first membership of this log."""
        spec = cluster.spec
        if self.host_loss or not (spec and spec.continuation and spec.continuation.lost_node):
            return
        start, node = self.incident, spec.continuation.lost_node
        if world.generation >= spec.generation_base:  # The run had no membership to inherit.
            incident = start
        elif trains_without_host(spec, world, node):
            start.start = start.noticed = at
            incident = self._open(at)
            incident.recovered_at = at
            if self._attempt:
                self._attempt.recovery = incident
            else:
                incident.enter("restoring", at)  # The ring exists.
        elif world.mode == "ring":
            incident = self._break_ring(at, spec.generation_base)
        else:
            incident = self._disrupt(at)
        if incident is start:
            del start.marks[0]  # The outage is the detection of this failure.
        incident.label("node lost", describe_host_loss(node), node)
        incident.start = incident.noticed = start.start
        incident.trace_name = trace_name(world.run, world.generation)
        self.host_loss = incident

    def _on_node_judged(self, event: NodeJudged, cluster: Cluster, at: float) -> None:
        node = cluster.nodes.get(event.node)
        # After a requeue, the verdict is about a node of the previous run.
        hosts = dict(self.bad_nodes.keys())
        host = node.labels.get(HOSTNAME, node.host) if node else hosts.get(event.node, "")
        entry = self.bad_nodes.get((event.node, host))
        is_excluded = event.state == "left"
        if entry and not entry["is_cleared"] and (entry["was_left"] or not is_excluded):
            entry["evidence"] = event.evidence
            entry["is_cleared"] = event.state == "cleared"
        elif node and (is_excluded or (event.is_bad and event.is_faulty)):
            self.bad_nodes[event.node, host] = BadNode(
                node=event.node,
                host=host,
                time=at,
                evidence=event.evidence,
                was_left=is_excluded,
                is_cleared=False,
            )

    def _watch_nodes(self, event: Event, at: float) -> None:
        match event:
            case Alert() | AgentLeft(is_third_party_report=True):
                return  # Services can publish these long after the job's last activity.
            case AgentLeft() if event.node in self._agents:
                self._agents.clear()
            case WorldChanged(status="running"):
                self._agents = {member.node for member in event.members}
                self._silence = None
                self.alive_at = at
            case RunRequested() | RunEndRequested():
                self._is_end_forced = True
                return
        self.last_event_at = at
        if isinstance(event, _FROM_NODES):
            self.alive_at = at
            self._is_end_forced = False

    def _watch_membership_service(self, event: Event, cluster: Cluster, at: float) -> None:
        match event:
            case (
                WorldChanged()
                | JobSubmitted()
                | JobFinished()
                | Alert(alert="service-missing", subject="membership", state="cleared")
            ):
                self._outages += self._outage(at)
                self._unanswered_since = None
            case Alert(alert="service-missing", subject="membership"):
                self._unanswered_since = self._unanswered_since or at
            # An unanswered death of a member shows an outage even if no monitor reports it.
            case WorkerExited(expected=False) if cluster.has_running_world:
                if cluster.find_member(event.worker, event.incarnation):
                    self._unanswered_since = self._unanswered_since or at

    def _outage(self, until: float) -> list[tuple[float, float]]:
        since = self._unanswered_since
        return [(since, until)] if since and until - since > _MAX_REACTION_SECONDS else []

    # --- The start and the end of a run ---

    def _on_submitted(self, spec: JobSubmitted, at: float) -> None:
        self.runs.append(spec.run)
        self.has_lost_events |= spec.continuation is not None
        if not self.incidents:
            self._continuation, self._term = spec.continuation, spec.term
            self.lacks_start = spec.has_stored_history and (
                bool(spec.continuation) or spec.run != self.first_run
            )
            # A ring keeps training during a handover.
            if spec.continuation and (spec.continuation.lost_node or spec.mode != "ring"):
                at -= spec.continuation.outage_seconds
            self.startup = Incident(0, "start", at, at)
            if spec.continuation:
                self.startup.enter("waiting_for_services", at)
            self.incidents.append(self.startup)
            self.counts_steps = spec.mode == "ring"
            return
        self._conclude_attempt()
        incident = self.incident
        incident.lose_all_nodes(self.ended or self.last_event_at)
        incident.enter("startup", at)
        incident.generation = 0  # Any ring of the new run ends the incident.
        if incident.kind not in {"stop", "preemption", *_KEPT_ON_STOP}:
            incident.label("preemption", _SUBMITTED_AGAIN)
        self._agents.clear()
        self.ended = None

    def _on_finished(self, end: JobFinished, cluster: Cluster, at: float) -> None:
        # A live node reports the exits of its ranks before the run ends.
        is_abandoned = end.outcome == "stopped" and (
            self._is_end_forced or self.is_attempt_running or not cluster.nodes_up
        )
        if is_abandoned:
            at = self.alive_at  # The nodes may have disappeared days ago.
        self.ended = at
        # The time after the last step is an incident too.
        incident = self._break_ring(at, math.inf) if cluster.mode == "ring" else self._disrupt(at)

        if end.outcome == "stopped" and incident.kind not in _KEPT_ON_STOP:
            if cluster.stop_reason:
                incident.label("stop", end.reason)
            elif is_abandoned and self._agents and incident.kind == "unexplained":
                incident.label("node lost", _ALL_NODES_LOST)
            else:
                # A preempted run ends only when it is replaced, so its earlier cause is better.
                incident.label("preemption", incident.cause or end.reason)
        elif end.numerical_fault is not None:
            # No node is blamed, because a fault that recurs may be caused by the training data.
            incident.label("failure", end.reason)
        elif end.outcome == "failed" and not incident.is_listed:
            if incident.kind == "start":  # It must still account for the startup.
                incident = self._open(at)
            incident.label("failure", end.reason, cluster.node_of(end.root_worker))

    # --- Restart mode ---

    def _disrupt(self, at: float) -> Incident:
        """Return the incident that ends the latest attempt, and open it if necessary."""
        if self._attempt and self.is_attempt_running:
            self._open(at).enter("stopping", at)
            self.incident.trace_name = trace_name(self.runs[-1], self._attempt.generation)
        return self.incident

    def _conclude_attempt(self) -> None:
        # If no rank has reported its last step, all steps since the latest checkpoint are lost.
        if self._attempt and self.incident.last_step is None and self._progress_at is not None:
            self.incident.start = self._progress_at
        self._attempt = self._progress_at = None

    def _on_attempt_changed(self, world: WorldChanged, at: float) -> None:
        incident = self._disrupt(at)
        if world.status != "running":
            if world.retry_at is not None:
                incident.enter("waiting_to_retry", at)
            elif world.awaiting:
                incident.enter("waiting_for_nodes", at)
            elif world.planned and incident.kind == "unexplained":
                incident.label("planned restart", world.reason)
            return

        nodes = [member.node for member in world.members]
        if self._attempt and self._attempt.nodes != nodes:
            if len(self._attempt.nodes) != len(nodes):
                self._step_seconds = None
            if incident.kind == "planned restart":  # Only now is its purpose known.
                incident.kind = "resize"
        self._conclude_attempt()
        incident.enter("setup", at)
        if not self.counts_steps:
            incident.recovered_at = at  # A script without `State` reports no milestones.
        running = {(member.worker, member.incarnation) for member in world.members}
        self._attempt = _Attempt(world.generation, nodes, running, incident)

    def _apply_to_attempt(  # noqa: C901, PLR0912
        self, attempt: _Attempt, event: Event, cluster: Cluster, at: float
    ) -> None:
        if getattr(event, "generation", attempt.generation) != attempt.generation:
            return
        recovery = attempt.recovery
        match event:
            case WorkerLeaving() if (event.worker, event.incarnation) in attempt.running:
                if self._disrupt(at).kind == "unexplained":
                    self.incident.label(
                        "planned restart", event.reason, cluster.node_of(event.worker)
                    )
            case WorkerExited() if (event.worker, event.incarnation) in attempt.running:
                attempt.running.remove((event.worker, event.incarnation))
                incident = self._disrupt(at)
                # Further exits are a consequence of a known failure or rollback.
                if not event.expected and incident.kind not in {"rollback", *FAILURES}:
                    incident.label("failure", f"{event.worker} has exited", event.node)
                # The ranks of a job that has completed or stopped are not replaced.
                if not attempt.running and incident.is_listed:
                    incident.enter("waiting_for_nodes", at)
            case LastStepReported():
                self._on_last_step(attempt, event, at)
            # This event has no generation. A rank outside the attempt cannot have caused its end.
            case WorkerFailed(is_root_cause=True) if event.rank < len(attempt.nodes):
                self._on_root_cause(attempt, event, at)
            case MilestoneReached():
                self._on_milestone(attempt, event, at)
            case ResumeChecked():
                recovery.verdict = event.verdict
                recovery.compared_steps = event.compared_steps
                recovery.findings = event.findings
            case NumericalFaultReported(ends_attempt=True):
                # The first report names the cause, but not a skip.
                if self._disrupt(at).kind != "rollback" or event.outcome == "skippable":
                    self.incident.label("rollback", describe_report(event), event.fault.node or "")
            case NumericalFaultReported() if event.outcome != "ignored":
                if recovery.kind == "rollback":
                    recovery.label("rollback", describe_report(event), event.fault.node or "")
            case HistoryChanged() if event.request.rollback_to is not None:
                self._on_rollback(
                    attempt, StepSpan(event.request.rollback_to, event.previous_step), at
                )
            case CheckpointCommitted() if attempt.saving_in_recovery is not None:
                self._progress_at = at - event.seconds  # The ranks were training when it started.

    def _on_root_cause(self, attempt: _Attempt, event: WorkerFailed, at: float) -> None:
        """Replace any provisional label with the diagnosis of the whole attempt."""
        incident = self._disrupt(at)
        kind: Kind = "hang"
        if event.cause is not FailureCause.HANG:
            # This event is then published when no rank is left. A lost node reports no exits, so a
            # rank that still appears to be running was lost with its node.
            is_lost = (event.worker, event.incarnation) in attempt.running
            kind = "node lost" if is_lost else "failure"
            incident.enter("waiting_for_nodes", at)
        incident.label(kind, event.error, "" if event.unattributed else attempt.nodes[event.rank])

    def _on_last_step(self, attempt: _Attempt, event: LastStepReported, at: float) -> None:
        """Record when training stopped, and derive the mean step time of the attempt."""
        incident = self._disrupt(at)
        step = event.step or 0
        is_outdated = incident.last_step is not None and step <= incident.last_step
        if event.idle_seconds is None or is_outdated:
            return
        incident.start = at - event.idle_seconds
        incident.last_step = event.step
        incident.saving_before = self.saving_since_recovery(event.saving_before)
        incident.saving_after = event.saving_after

        recovery = attempt.recovery
        if attempt.first_step is not None and recovery.first_step_at and step > attempt.first_step:
            training = max(0.0, incident.start - recovery.first_step_at - event.saving_before)
            self._step_seconds = training / (step - attempt.first_step)
            recovery.step_seconds = recovery.step_seconds or self._step_seconds

    def _on_milestone(self, attempt: _Attempt, event: MilestoneReached, at: float) -> None:
        """Advance the recovery. A milestone names the part that has just ended."""
        self.counts_steps = True
        self._progress_at = at
        incident = attempt.recovery
        match event.milestone:
            case "setup":
                incident.enter("restoring", at)
                incident.recovered_at = None  # The script uses `State` after all.
            case "restore":
                incident.enter("setup", at)
                incident.restored_step = event.step
                # If no rank has reported its last step, 0 does not prove that none was lost.
                if incident.last_step is not None or event.repeated_steps:
                    incident.repeated_steps = event.repeated_steps
                # A later `ResumeChecked` replaces this verdict.
                incident.verdict = "not compared" if event.step and event.repeated_steps else None
            case "first_step":
                incident.first_step_at = at
                incident.step_seconds = self._step_seconds
                attempt.first_step = event.step
        is_first_new_step = event.milestone == "first_step" and not incident.repeated_steps
        if event.milestone == "repeated_steps" or is_first_new_step:
            incident.recovered_at = at
            attempt.saving_in_recovery = event.saving_seconds

    def _on_rollback(self, attempt: _Attempt, steps: StepSpan, at: float) -> None:
        """Show an operator's rollback, without hiding a failure or a stop that has preceded it.

        An attempt applies the rollback while it restores its state, so it becomes the recovery::

            [planned restart]               ->  [rollback]
            [failure]                       ->  [failure, rollback]
            [failure, end of the attempt]   ->  [failure, rollback, end of the attempt]
        """
        if attempt.recovery.kind not in ("planned restart", "preemption"):
            end = None if self.is_attempt_running else self.incidents.pop()
            start = at if end is None else min(at, end.start)
            attempt.recovery = self._open(start)
            attempt.recovery.enter("restoring", start)
            if end is not None:
                end.number += 1
                self.incidents.append(end)
        cause = f"an operator rolled back from step {steps.stop} to step {steps.start}"
        attempt.recovery.label("rollback", cause)
        attempt.recovery.abandoned_steps = steps

    # --- Ring mode ---

    @property
    def _has_ring(self) -> bool:
        """Whether a ring has formed since the start of the latest incident."""
        return self.incident.has_first_step or self.incident.is_in("restoring")

    def _break_ring(self, at: float, generation: float) -> Incident:
        """Return the incident that waits for a ring, and open it if necessary."""
        if self._has_ring:
            incident = self._open(at)
            incident.start = self._progress_at or at
            incident.generation = generation
            incident.last_step = self._committed
            incident.trace_name = trace_name(self.runs[-1], self._ring_generation)
        return self.incident

    def _apply_to_ring(self, event: Event, cluster: Cluster, at: float) -> None:  # noqa: C901, PLR0912, PLR0915
        generation = cluster.world.generation if cluster.world else 0
        match event:
            case StepsCommitted():
                if timed_steps := sum(event.times.values()):
                    self._step_seconds = event.seconds / timed_steps
                steps = range(event.first, event.last + 1)
                self._on_steps(steps, event.generation, at - event.age, event.seconds)
            case WorldChanged(status="running" | "paused"):
                if self._has_ring:
                    node = cluster.node_of((*event.removed, *event.added, "")[0])
                    kind = _kind_of_ring_change(event, cluster, node)
                    self._break_ring(at, generation).label(kind, event.reason, node)
                self._update_ring_phase(cluster, at)
            case AgentLeft() if cluster.interrupted:
                incident = self._break_ring(at, generation + 1)
                if event.is_third_party_report and incident.kind == "unexplained":
                    incident.label("node lost", f"{_ALL_NODES_LOST}: {event.reason}")
                elif incident.kind not in _KEPT_ON_STOP:
                    incident.label("preemption", f"all nodes left: {event.reason}")
                # Killed nodes may be reported only when the job is submitted again.
                incident.lose_all_nodes(self.alive_at if event.is_third_party_report else at)
                self._agents.clear()
            # The eviction of a killed node's worker may precede this report.
            case AgentLeft(is_third_party_report=True, node=node) if node == self.incident.node:
                if self.incident.kind == "failure" and not self.incident.has_recovered:
                    self.incident.kind = "node lost"
            case AgentJoined(is_reregistration=False) if event.node in self._agents:
                self._agents.remove(event.node)
                self._silence = self._silence or (self.alive_at, at)
                if not self._agents:  # The job was killed as a whole, and has been started again.
                    lost_at, returned_at = self._silence
                    incident = self._break_ring(at, generation + 1)
                    incident.label("node lost", _ALL_NODES_LOST)
                    incident.lose_all_nodes(lost_at)
                    incident.enter("startup", returned_at)
            case AgentJoined() | WorkerStarted() | WorkerRegistered() | WorkerExited():
                if not self._has_ring:
                    self._update_ring_phase(cluster, at)

            # The remaining events also show steps whose records were lost.
            case CheckpointRestored(generation=restored_in) if restored_in == generation:
                self._on_ring_resumed(event.original_step)
                self.incident.restored_step = event.step
            case RingRecovered() if event.generation == generation:
                if not self.incident.has_first_step:
                    self._on_ring_resumed(event.step)
                    self._on_steps(range(event.step, event.step + 1), generation, at)
            case WorkerFinished() if event.step > self._committed:
                self._on_steps(range(event.step - 1, event.step), event.generation, at)
            case CheckpointCommitted() if self._has_ring:
                if self.incident.has_recovered:
                    self.saving_seconds += event.cost
                started = at - event.seconds
                is_of_this_ring = all(mark.at < started for mark in self.incident.marks)
                if event.step > self._committed and self._step_seconds and is_of_this_ring:
                    self._on_steps(range(event.step - 1, event.step), generation, started)

    def _update_ring_phase(self, cluster: Cluster, at: float) -> None:
        incident = self.incident
        world = cluster.world
        if cluster.interrupted:
            return
        if world and world.status == "running" and world.generation >= incident.generation:
            incident.enter("restoring", at)
            self._ring_generation = world.generation
        elif any(worker.state == "starting" for worker in cluster.workers.values()):
            incident.enter("setup", at)
        elif cluster.workers:
            is_first_node = incident.is_in("waiting_for_nodes", has_nodes=False)
            incident.enter("startup" if is_first_node else "waiting_for_nodes", at)

    def _on_ring_resumed(self, step: int) -> None:
        """Count the steps that the previous ring has committed without a record as training."""
        incident = self.incident
        if step > self._committed:
            unrecorded_seconds = (step - self._committed) * (self._step_seconds or 0.0)
            incident.start = min(incident.noticed, incident.start + unrecorded_seconds)
            self._committed = step

    def _on_steps(self, steps: range, generation: int, at: float, seconds: float = 0.0) -> None:
        """Apply steps, of which the last one ended at `at`, `seconds` after the first one.

        For example, a job had completed 100 steps of 2 s each. A record of the steps 90 to 104 that
        ends at 60 s has 10 repeated steps and 5 new ones, so it recovered at 60 - 5 * 2 = 50 s.
        """
        for incident in reversed(self.incidents):
            if incident.generation <= generation:
                break
            # The record is late, and shows that training continued until then, unless it has waited
            # for a new broker.
            if incident is not self.host_loss:
                incident.start = at
        step_seconds = self._step_seconds or 0.0
        incident.step_seconds = incident.step_seconds or self._step_seconds
        if not incident.has_first_step:
            resumed = self._committed if incident.restored_step is None else incident.restored_step
            first = min(resumed, steps.start)  # The records of the first steps may be lost.
            incident.first_step_at = at - seconds - (steps.start - first) * step_seconds
            incident.repeated_steps = max(0, self._committed - first)
        if steps.stop >= self._committed:
            if not incident.has_recovered:
                incident.recovered_at = at - (steps.stop - self._committed) * step_seconds
            self._committed = steps.stop
        self._progress_at = at


def _kind_of_ring_change(world: WorldChanged, cluster: Cluster, node: str) -> Kind:
    if not world.follows_ring_failure:
        return "resize"
    if node in cluster.nodes and not cluster.nodes[node].up:
        return "node lost"
    if any(evidence.source in ("progress", "frozen") for evidence in world.evidence):
        return "hang"
    return "failure"
