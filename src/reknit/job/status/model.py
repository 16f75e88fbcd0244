"""The status of a job, which its events and heartbeats update in place.

Example::

    status = Status(job)
    for logged in await bus.backlog(job=job):
        status.apply(logged.event, now, logged.time, logged.seq, stored=logged.stored)
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from msgspec import structs

from reknit._utils import msgpack_codec
from reknit._utils.errors import WireError
from reknit._utils.formatting import format_names
from reknit.events import (
    AgentJoined,
    AgentLeft,
    Alert,
    AnyHeartbeat,
    CheckpointCommitted,
    CheckpointFailed,
    CheckpointRequested,
    CheckpointRestored,
    CleanupFailed,
    Event,
    FaultKind,
    GrowthDeferred,
    History,
    HistoryChanged,
    HostsListed,
    IncidentsCarried,
    JobFinished,
    JobInexact,
    JobScaled,
    JobStopRequested,
    JobSubmitted,
    LastStepReported,
    ListedHost,
    LoggedValue,
    LossSpike,
    LossSpikesChanged,
    MilestoneReached,
    NodeHeartbeat,
    NodeJudged,
    NodeProgress,
    NodeQuarantined,
    NodeReady,
    NodeUnhealthy,
    NumericalFaultReported,
    ReductionSelected,
    ReductionServerJoined,
    ReductionServerLeft,
    ResumeChecked,
    RingRecovered,
    ServerHeartbeat,
    ShardsPlanned,
    SizeLimited,
    SizeLimits,
    StepNotFinite,
    StepsCommitted,
    TrainerOutput,
    WorkerFailed,
    WorkerHeartbeat,
    WorkerRegistered,
    WorkerUnreachable,
    WorldChanged,
    merge_metrics,
)
from reknit.job.leases import state as lease_state
from reknit.job.run import history, lifecycle, retries, sizes
from reknit.job.run.history import describe_report
from reknit.job.sampling.sample_order import known_schedule

from .cluster import GONE, Cluster, NodeStatus, ServerStatus, WorkerEvent
from .deaths import Deaths, Eviction
from .failures import Failures
from .timeline import EarlierTimeline, Timeline

AlertKey = tuple[str, str]  # (alert, subject)


@dataclass(frozen=True, slots=True)
class SavingStatus:
    """A run's latest committed checkpoint, and what has happened since that commit."""

    step: int | None = None
    checkpoint: str = ""
    path: str = ""
    at: float | None = None
    finite: bool = True  # False if the weights contain NaN or Inf.
    # If this checkpoint is not finite, the step and the path of the latest one that is.
    last_good: tuple[int, str] | None = None
    requested: bool = False
    failures: int = 0
    failure_reason: str = ""
    failed_id: str = ""
    restored: int | None = None  # The step of the checkpoint from which the run resumed.
    latest_restore: tuple[int, float] | None = None  # Restart mode: the step and the time.
    is_elsewhere: bool = False  # A launcher has not found the checkpoint in its own directory.

    @property
    def resumable_step(self) -> int | None:
        """The latest step that the run has saved or restored, if any."""
        return max((step for step in (self.step, self.restored) if step is not None), default=None)

    def covers(self, step: int) -> bool:
        """Return whether the latest checkpoint is at `step` or later."""
        return self.step is not None and self.step >= step

    def after_commit(
        self, step: int, checkpoint: str, path: str, at: float | None, *, finite: bool
    ) -> SavingStatus:
        """Return the status after a further checkpoint has been committed."""
        last_good = self.last_good
        if self.finite and self.step is not None:
            last_good = (self.step, self.path)
        return SavingStatus(step, checkpoint, path, at, finite, None if finite else last_good)

    @property
    def non_finite_warning(self) -> str:
        """A warning that names the last good checkpoint; empty if the latest one is finite."""
        if self.finite:
            return ""
        problem = f"the checkpoint of step {self.step} contains NaN or Inf"
        if self.last_good is None:
            return f"{problem}; this run has saved no recent checkpoint with finite weights"
        step, path = self.last_good
        return f"{problem}; the last good checkpoint is at step {step}: {path}"


@dataclass
class RestartStatus:
    """Why the latest failed attempt has ended, and why the run does not use all of its nodes."""

    failure: WorkerFailed | None = None  # The root cause of the latest failed attempt.
    recovery_generation: int | None = None  # The first attempt after `failure`.
    last_step_generation: int | None = None  # The latest attempt that has reported its last step.
    size_limit_reason: str | None = None
    deferred_growth: GrowthDeferred | None = None


@dataclass
class ResumeVerdicts:
    """The results of comparing the steps that were repeated after a resume with the originals."""

    mismatch: ResumeChecked | None = None  # The first of the most serious differences.
    tests: tuple[ResumeChecked, ...] = ()  # From `--test-resume` and `--test-resume-at`.
    inconclusive: ResumeChecked | None = None
    unverified: ResumeChecked | None = None  # Nondeterministic or not compared.

    def add(self, check: ResumeChecked) -> None:
        """Record a further comparison."""
        is_most_serious = self.mismatch is None or check.severity > self.mismatch.severity
        if check.verdict == "differs" and is_most_serious:
            self.mismatch = check
        if check.test:
            # A difference that is found after the repeated steps replaces the verdict of its test.
            self.tests = (*(test for test in self.tests if test.step != check.step), check)
        elif check.verdict == "inconclusive":
            self.inconclusive = check
        elif check.verdict not in ("verified", "differs"):
            self.unverified = check


@dataclass
class NumericalFaults:
    """The non-finite values and differing replicas that a run in restart mode has found."""

    latest: dict[FaultKind, NumericalFaultReported] = field(default_factory=dict)
    rollbacks: int = 0  # An operator's rollbacks do not count.
    ended_attempt: int | None = None  # The latest attempt that a fault has ended.

    def add(self, report: NumericalFaultReported) -> None:
        """Record a report. Only the first report that ends an attempt counts."""
        if self.ended_attempt is not None and report.generation <= self.ended_attempt:
            return
        self.latest[report.fault.kind] = report
        if report.outcome == "detected":
            self.rollbacks += 1
        if report.ends_attempt:
            self.ended_attempt = report.generation

    def on_history_changed(self, rollback_to: int | None) -> None:
        """Drop the faults that an operator's rollback or skip makes obsolete.

        The request replaces the automatic recovery from any fault that has ended an attempt. A
        rollback also undoes the ignored faults of later steps.
        """
        for kind, report in list(self.latest.items()):
            is_undone = rollback_to is not None and report.fault.step > rollback_to
            if report.ends_attempt or (report.outcome == "ignored" and is_undone):
                del self.latest[kind]

    def summarize(self) -> list[str]:
        """Return a line for the latest fault of each kind."""
        return [describe_report(report) for report in self.latest.values()]


class NonFiniteSteps(NamedTuple):
    """Consecutive steps in which a slot had non-finite values."""

    first: StepNotFinite
    latest: StepNotFinite


@dataclass
class LossStatus:
    """The loss in ring mode. Heartbeats and records report it, in any order."""

    latest: float | None = None  # From the latest record. It may be NaN or Inf.
    non_finite_since: int | None = None  # While the loss is not finite, the first such step.
    finite_steps: int = 0  # The number of steps in the latest heartbeat with a finite loss.
    not_finite: NonFiniteSteps | None = None

    def on_heartbeat(self, heartbeat: WorkerHeartbeat) -> None:
        """Apply the heartbeat of the most advanced worker."""
        # `loss_finite` is also true if the worker has no loss to report.
        if heartbeat.loss_finite and finite_or_none(heartbeat.loss) is not None:
            self.non_finite_since = None
            self.finite_steps = heartbeat.committed
        elif not heartbeat.loss_finite and self.non_finite_since is None:
            self.non_finite_since = max(heartbeat.committed - 1, 0)

    def on_record(self, step: int, loss: float | None) -> None:
        """Apply a record, without contradicting a heartbeat about a later step."""
        if loss is not None:
            self.latest = loss
            if self.non_finite_since is None:
                if not math.isfinite(loss) and step + 1 >= self.finite_steps:
                    self.non_finite_since = step
            elif math.isfinite(loss) and self.non_finite_since <= step:
                self.non_finite_since = None
        if self.not_finite and self.not_finite.latest.step < step and self.non_finite_since is None:
            self.not_finite = None


@dataclass
class Status(Cluster):
    """Everything that is known about a job. See `Cluster` for its nodes and workers.

    A submission resets it, except for the alerts, the nodes that are up, and the leases and the
    timeline that the new run resumes.
    """

    # The reader sets these two, because no event does.
    is_abridged: bool = False  # Whether old events were omitted, so that their sums are unknown.
    services: Mapping[str, bool] = field(default_factory=dict)  # Whether each one is up.

    timeline: Timeline = field(default_factory=Timeline, compare=False)
    failures: Failures = field(default_factory=Failures, compare=False)
    deaths: Deaths = field(default_factory=Deaths, compare=False)
    saving: SavingStatus = field(default_factory=SavingStatus)
    # The step of the run's checkpoint for export. A launcher sets it, because no event does.
    final_weights_step: int | None = None
    output: TrainerOutput | None = None
    cleanup_error: str = ""  # Why the checkpoint service has last failed to delete checkpoints.
    saves_since_cleanup_error: int = 0
    hosts: tuple[ListedHost, ...] = ()  # From a discovery script or a host file.

    # --- Restart mode ---
    reported: NodeProgress = field(default_factory=NodeProgress)  # Ring mode sets only `metrics`.
    # For each metric, the lowest rank of this attempt that has reported it. The key None stands for
    # the step count.
    _reporters: dict[str | None, int] = field(default_factory=dict)
    restart: RestartStatus = field(default_factory=RestartStatus)
    judgments: dict[str, NodeJudged] = field(default_factory=dict)  # The latest one, by node.
    size_limits: SizeLimits = field(default_factory=SizeLimits)
    history: History = field(default_factory=History)  # The rollbacks and the skipped steps.
    resumes: ResumeVerdicts = field(default_factory=ResumeVerdicts)
    numerical_faults: NumericalFaults = field(default_factory=NumericalFaults)
    loss_spikes: tuple[LossSpike, ...] = ()  # The spikes for which a checkpoint is retained.

    # --- Ring mode ---
    committed: int = 0  # The number of steps, according to the records.
    commit_generation: int = 0  # The generation of the latest step.
    heartbeat_progress: tuple[int, int] = (0, 0)  # The highest (generation, committed steps).
    progressed_at: float | None = None
    computed_again: int = 0  # Micro-batches that were recomputed after failures.
    losses: LossStatus = field(default_factory=LossStatus)
    plan: ShardsPlanned | None = None
    servers: dict[str, ServerStatus] = field(default_factory=dict)
    reduction: ReductionSelected | None = None
    # How the numerics of each admitted worker differ. The key "" concerns the whole job.
    inexact: dict[str, str] = field(default_factory=dict)

    alerts: dict[AlertKey, Alert] = field(default_factory=dict)  # Only the active ones.
    raised_at: dict[AlertKey, float] = field(default_factory=dict)  # Unix times.
    alert_numbers: dict[AlertKey, int] = field(default_factory=dict)

    def apply(
        self,
        event: Event,
        now: float = 0.0,
        wall: float = 0.0,
        seq: int = 0,
        *,
        stored: float | None = None,
        trace: str = "",
    ) -> bool:
        """Apply an event from the log, and return False if it is a duplicate or stale.

        Pass the event's sequence number as `seq`. Without it, a late event about a node's previous
        agent cannot be recognized, and is applied to the current agent.
        """
        stored = wall if stored is None else stored
        self.leases = lease_state.apply_event(self.leases, event)
        if not self._admit(event, now):
            return False
        if explained := self.deaths.apply(event, stored):
            self._complete_reason(*explained)
        if isinstance(event, WorldChanged):
            if event.mode == "ring" and event.removed:
                event = structs.replace(event, reason=self.deaths.explain(event, self, stored))
            self._record_world(event, wall, stored, self.completed_steps or 0, trace)
        self.history = history.with_event(self.history, self.run, event)
        self.size_limits = sizes.limits_after(self.size_limits, event, self.run)
        if self.spec is not None:
            self.spec = retries.spec_after(self.spec, event)

        if isinstance(event, WorkerEvent):
            is_new = self._apply_worker_event(event, now, wall)
        else:
            is_new = self._apply_job_event(event, now, wall, seq)

        if node := self.nodes.get(getattr(event, "node", "")):
            is_reported_loss = isinstance(event, AgentLeft) and event.is_third_party_report
            if not is_reported_loss and not isinstance(event, NodeQuarantined | NodeJudged):
                node.last_event_at = max(node.last_event_at, wall)
        self.failures.apply(event, self)
        self.timeline.apply(event, self, stored)
        return is_new

    def _complete_reason(self, eviction: Eviction, previous: str) -> None:
        """Update each copy of the reason for an eviction."""
        reason = eviction.reason
        if self.world and self.world.generation == eviction.generation:
            self.world = structs.replace(self.world, reason=reason)
        for record in self.worlds:
            if record.generation == eviction.generation:
                record.reason = reason
        for reasons in (self.lost, self.missing_nodes):
            reasons.update({name: reason for name, text in reasons.items() if text == previous})
        for incident in reversed(self.timeline.incidents):
            if incident.cause == previous:
                incident.cause = reason
                break

    def _admit(self, event: Event, now: float) -> bool:
        """Return whether an event belongs to the current run, which it may start."""
        is_over = self.finished is not None
        match event:
            case JobSubmitted():
                if is_start := lifecycle.is_run_start(event, self.run, over=is_over):
                    self._start_run(event, now)
                return is_start
            case JobFinished():
                return lifecycle.is_run_end(event, self.run, over=is_over)
            case WorldChanged():
                if event.mode == "ring" and event.run != self.run:
                    self._reset(event.run, self.nodes)  # The log lacks the submission.
                if self.world is not None and event.generation <= self.world.generation:
                    return False
            case AgentJoined() | NodeQuarantined() | WorkerRegistered():
                return True  # These may precede the submission in a new event log.
        return getattr(event, "run", self.run) == self.run

    def _reset(self, run: str, nodes: dict[str, NodeStatus]) -> None:
        fresh = Status(
            self.job,
            run,
            nodes=nodes,
            leases=self.leases,
            timeline=self.timeline,
            is_abridged=self.is_abridged,
            alerts=self.alerts,
            raised_at=self.raised_at,
            alert_numbers=self.alert_numbers,
        )
        vars(self).update(vars(fresh))

    def _start_run(self, spec: JobSubmitted, now: float) -> None:
        nodes = {
            name: NodeStatus(
                name,
                node.host,
                labels=node.labels,
                capacity=node.capacity,
                last_event_at=node.last_event_at,
                join_seq=node.join_seq,
            )
            for name, node in self.nodes.items()
            if node.up
        }
        self._reset(spec.run, nodes)
        self.spec = spec
        self.mode = spec.mode
        self.world_changed_at = now
        self.requested_workers = spec.max_nodes * spec.nproc_per_node
        first_run = spec.first_run or spec.run
        # A continuation can follow only runs that have never started.
        if spec.continuation or first_run != self.timeline.first_run:
            self.timeline = Timeline(first_run)
        if spec.continuation and spec.continuation.checkpoint:
            self._on_checkpoint(spec.continuation.checkpoint, now)

    def _apply_worker_event(self, event: WorkerEvent, now: float, wall: float) -> bool:
        match event:
            case WorkerFailed() if event.is_root_cause or event.unattributed:
                self.restart.failure = event
                self.restart.recovery_generation = None
                if event.unattributed:
                    return True  # The named worker is only one of the affected ranks.
            case WorkerUnreachable(refused=True):
                self._on_connection_refused(event.address, wall)
            case WorkerUnreachable(lost=False):
                return True  # A timeout alone does not prove that the worker has failed.
        return self._on_worker_event(event, now)

    def _apply_job_event(self, event: Event, now: float, wall: float, seq: int) -> bool:  # noqa: C901, PLR0912
        match event:
            case StepsCommitted():
                return self._on_steps_committed(event, now)
            case Alert():
                return self._on_alert(event, wall)
            case IncidentsCarried():
                return self._on_incidents_carried(event)
            case WorldChanged():
                self._on_world_changed(event, now)
            case AgentJoined():
                self._on_agent_joined(event, seq)
            case AgentLeft():
                self._on_agent_left(event, wall)
            case NodeQuarantined():
                self._node(event.node).quarantines[event.cause] = event
            case TrainerOutput():
                self.output = event
            case HostsListed():
                self.hosts = event.hosts
            case JobScaled():
                self.requested_workers = event.workers
                # Workers that were lost earlier are not missing from the new target.
                self._forget_losses()
            case JobStopRequested():
                self.stop_reason = event.reason or "stop requested"
                self.is_stopped_by_user |= not event.missing_nodes
            case JobFinished():
                self.finished = event
                self._forget_losses()
                if event.outcome != "failed":
                    self.losses.not_finite = None
            case CheckpointRequested():
                self.saving = replace(self.saving, requested=not self.saving.covers(event.at_step))
            case CheckpointCommitted():
                self._on_checkpoint(event, now)
                self._advance_reported_step(event.step)
                self.saves_since_cleanup_error += 1
            case CleanupFailed() if not self.finished:
                # After the run, the user may move the checkpoints, so a failure is no longer a
                # problem.
                self.cleanup_error = event.reason
                self.saves_since_cleanup_error = 0
            case CheckpointFailed():
                saving = self.saving
                if event.checkpoint in (saving.checkpoint, saving.failed_id):
                    # Each writer reports its own failure, so this checkpoint may already be counted
                    # as failed, or may even have been committed.
                    return False
                self.saving = replace(
                    saving,
                    requested=False,
                    failures=saving.failures + 1,
                    failure_reason=event.reason,
                    failed_id=event.checkpoint,
                )
        self._apply_restart_event(event, now)
        self._apply_ring_event(event, now)
        return True

    def _apply_restart_event(self, event: Event, now: float) -> None:  # noqa: C901, PLR0912
        restart = self.restart
        match event:
            case WorldChanged(mode="restart", size_limits=limits):
                if event.status == "running" and restart.recovery_generation is None:
                    restart.recovery_generation = event.generation
                restart.size_limit_reason = None
                self.size_limits = structs.replace(
                    self.size_limits, failed=limits.failed, retry_at=limits.retry_at
                )
                self.reported = structs.replace(
                    self.reported, step_seconds=None, collective_rate=None
                )
                self._reporters.clear()
            case NodeReady():
                self._on_node_ready(event, now)
            case NodeUnhealthy() if event.node in self.nodes:
                self.nodes[event.node].unhealthy = event
            case NodeJudged():
                self.judgments[event.node] = event
            case GrowthDeferred():
                restart.deferred_growth = event
            case SizeLimited(generation=self.size_limits.generation):
                restart.size_limit_reason = event.reason
            case MilestoneReached(milestone="restore", step=step):
                # The restore has undone the later steps, including their loss spikes.
                self.reported = structs.replace(self.reported, step=step)
                self.loss_spikes = tuple(spike for spike in self.loss_spikes if spike.step <= step)
                self.saving = replace(self.saving, latest_restore=(step, now))
            case LastStepReported():
                restart.last_step_generation = max(
                    event.generation, restart.last_step_generation or 0
                )
                self._advance_reported_step(event.step)
            case LossSpikesChanged():
                self.loss_spikes = event.spikes
            case ResumeChecked():
                self.resumes.add(event)
            case NumericalFaultReported():
                self.numerical_faults.add(event)
            case HistoryChanged():
                self.numerical_faults.on_history_changed(event.request.rollback_to)
                if event.target is not None:
                    self.saving = SavingStatus()
                    self._on_checkpoint(event.target, now)

    def _apply_ring_event(self, event: Event, now: float) -> None:
        match event:
            case ShardsPlanned():
                self.plan = event
            case RingRecovered():
                self.commit_generation = max(event.generation, self.commit_generation)
                for record in self.worlds:
                    if record.generation == event.generation:
                        record.recovery_seconds = event.seconds
            case CheckpointRestored():
                self._on_restored(event)
            case StepNotFinite():
                earlier = self.losses.not_finite
                self.losses.not_finite = NonFiniteSteps(earlier.first if earlier else event, event)
            case JobInexact():
                self.inexact[event.worker] = event.difference
            case ReductionSelected():
                self.reduction = event
            case ReductionServerJoined():
                self.servers[event.server] = ServerStatus(
                    event.server, event.address, event.pid, now
                )
            case ReductionServerLeft():
                server = self.servers.get(event.server)
                if server is not None and server.address == event.address:
                    server.is_draining = True

    def _on_alert(self, alert: Alert, wall: float) -> bool:
        key = (alert.alert, alert.subject)
        latest_number = self.alert_numbers.get(key, 0)
        if alert.number < latest_number:
            return False
        self.alert_numbers[key] = alert.number
        self.alerts.pop(key, None)
        self.raised_at.pop(key, None)
        if alert.state == "cleared":
            return True
        self.alerts[key] = alert
        self.raised_at[key] = wall
        return alert.number > latest_number

    def _on_incidents_carried(self, event: IncidentsCarried) -> bool:
        if not self.timeline.lacks_start:
            return False
        self.timeline.lacks_start = False
        with contextlib.suppress(WireError):  # It is empty if no earlier log has stored any.
            data = msgpack_codec.inflate(event.timeline)
            self.timeline.prepend(msgpack_codec.decode(data, EarlierTimeline))
        decided = set(self.alert_numbers)  # This log knows better.
        for wall, alert in event.alerts:
            if (alert.alert, alert.subject) not in decided:
                self._on_alert(alert, wall)
        if not self.finished:
            self._inherit_missing_nodes(event.missing_nodes)
        return True

    def _on_checkpoint(self, event: CheckpointCommitted, now: float) -> None:
        self.saving = self.saving.after_commit(
            event.step, event.checkpoint, event.path, now, finite=event.finite
        )

    def _advance_reported_step(self, step: int | None) -> None:
        if self.mode == "restart" and step is not None and step >= (self.reported.step or 0):
            self.reported = structs.replace(self.reported, step=step)

    def _log_metrics(self, metrics: Mapping[str, LoggedValue]) -> None:
        if metrics:
            merged = merge_metrics([metrics, self.reported.metrics])
            self.reported = structs.replace(self.reported, metrics=merged)

    def _on_steps_committed(self, event: StepsCommitted, now: float) -> bool:
        self._log_metrics(
            {name: LoggedValue(value, event.last) for name, value in event.metrics.items()}
        )
        if event.generation < self.commit_generation or event.last < self.committed:
            return False
        self.committed = event.last + 1
        self.commit_generation = event.generation
        self.progressed_at = now
        self.computed_again += event.computed_again
        self.losses.on_record(event.last, event.loss)
        return True

    def _on_restored(self, event: CheckpointRestored) -> None:
        self.committed = event.step
        self.commit_generation = event.generation
        self.losses = LossStatus()
        if event.checkpoint:
            self.saving = replace(self.saving, restored=event.step)
        worker = self.workers.get(event.worker)
        member = self.find_member(event.worker)
        if worker and member and worker.state == "syncing":
            worker.state = member.role
            worker.has_current_state = True

    def apply_heartbeat(self, heartbeat: AnyHeartbeat, now: float) -> None:
        """Apply a heartbeat, unless it comes from an unknown or replaced worker or server."""
        match heartbeat:
            case WorkerHeartbeat():
                worker = self.workers.get(heartbeat.worker)
                if worker is None or worker.incarnation != heartbeat.incarnation:
                    return
                worker.heartbeat = heartbeat
                worker.last_heartbeat = now
                progress = (heartbeat.generation, heartbeat.committed)
                if progress > self.heartbeat_progress:
                    self.heartbeat_progress = progress
                    self.losses.on_heartbeat(heartbeat)
                    if heartbeat.committed > 0:
                        self.progressed_at = now
            case NodeHeartbeat():
                node = self._node(heartbeat.node)
                node.heartbeat = heartbeat
                node.last_heartbeat = now
                for rank in heartbeat.ranks:
                    self.apply_heartbeat(rank, now)
                self._apply_node_progress(heartbeat)
            case ServerHeartbeat():
                server = self.servers.get(heartbeat.server)
                if server is not None and server.address == heartbeat.address:
                    server.heartbeat = heartbeat
                    server.last_heartbeat = now

    def _apply_node_progress(self, heartbeat: NodeHeartbeat) -> None:
        """Take each value from the lowest rank of the current attempt that reports it."""
        progress = heartbeat.progress
        ranks = [
            self.ranks[rank.worker]
            for rank in heartbeat.ranks
            if self.find_member(rank.worker, rank.incarnation)
        ]
        if progress is None or not ranks or not self.is_running:
            return
        lowest = min(ranks)

        def has_precedence(key: str | None) -> bool:
            self._reporters[key] = min(lowest, self._reporters.get(key, lowest))
            return self._reporters[key] == lowest

        self._log_metrics(
            {name: value for name, value in progress.metrics.items() if has_precedence(name)}
        )
        if has_precedence(None):
            previous = self.reported
            snapshot_step = (
                previous.snapshot_step if progress.step is None else progress.snapshot_step
            )
            self.reported = structs.replace(
                progress, step=previous.step, snapshot_step=snapshot_step, metrics=previous.metrics
            )
            self._advance_reported_step(progress.step)

    def adopt_history(self, complete: Status) -> None:
        """Take what an abridged replay lacks from a replay of the whole log."""
        self.is_abridged = False
        self.timeline = complete.timeline
        self.computed_again = complete.computed_again
        self.missing_nodes = complete.missing_nodes
        self.worlds = complete.worlds
        self.world_count = complete.world_count
        self.running_worlds = complete.running_worlds
        self.membership_changes = complete.membership_changes
        for name, node in self.nodes.items():
            node.restarts = complete.nodes.get(name, node).restarts

    @property
    def completed_steps(self) -> int | None:
        """The number of completed steps, or None if a script in restart mode reports none."""
        return self.committed if self.mode == "ring" else self.reported.step

    @property
    def reached_step(self) -> int | None:
        """The number of steps when the workers exited, or None if they could not report it."""
        if self.mode == "ring":
            # Steps are logged in batches, and a worker that is killed loses its last batch.
            saved = 0 if self.is_running else self.saving.step or 0
            return max(self.committed, saved, self.finished.step if self.finished else 0)
        world = self.world
        if (
            self.finished
            or not world
            or not world.members
            or self.restart.last_step_generation == world.generation
        ):
            return self.reported.step or 0
        return None

    def unsaved_steps(self, outcome: str) -> int | None:
        """Return how many steps are lost when a node exits with `outcome`, if that is known."""
        if outcome == "drained":
            return 0  # The remaining nodes have those steps.
        if self.reached_step is None:
            return None
        saved = self.saving.restored if self.saving.step is None else self.saving.step
        return max(0, self.reached_step - (saved or 0))

    @property
    def slots(self) -> int:
        """The number of slots (micro-batches) per step, or 0 if it is not known yet."""
        source = self.terms or self.spec
        return source.slots if source else 0

    @property
    def steps(self) -> int:
        """The total number of steps, or 0 if it is unknown or the script decides when to stop."""
        schedule = known_schedule(self.terms)
        if schedule is None or schedule.open_ended:
            return self.output.total_steps if self.output else 0
        return schedule.steps

    @property
    def steps_per_epoch(self) -> int:
        """The number of steps per epoch, or 0 if it is unknown."""
        schedule = known_schedule(self.terms)
        return 0 if schedule is None or schedule.endless else schedule.steps_per_epoch

    @property
    def missing_services(self) -> list[str]:
        """The names of the services that are known to be down."""
        return [name for name, is_up in self.services.items() if not is_up]

    @property
    def state(self) -> str:  # noqa: PLR0911 - One case per state.
        """The job's state, or the run's outcome once it has finished."""
        if self.finished is not None:
            return self.finished.outcome
        if self.interrupted:
            return "interrupted"
        if not self.ringless:
            if self.world is None:
                return "starting"
            if not self.has_running_world:
                return "paused" if self.world.status == "paused" else "finishing"
        if self.stop_reason:
            return "stopping"
        if self.have_all_members_exited:
            have_finished = all(worker.state == "finished" for worker in self.members)
            return "finishing" if have_finished else "paused"
        return "degraded" if self.degraded_reason else "running"

    @property
    def degraded_reason(self) -> str:
        """The missing services and workers, delayed restores and alerts that degrade the job."""
        problems = [f"the {name} service is missing" for name in self.missing_services]
        if self.lost:
            verb = "is" if len(self.lost) == 1 else "are"
            problems.append(f"{format_names(sorted(self.lost), 4)} {verb} missing")
        for name, worker in self.workers.items():
            error = worker.heartbeat and worker.heartbeat.store_error
            if error and worker.state not in GONE:
                problems.append(f"{name} is waiting to restore a checkpoint (last error: {error})")
        for alert in sort_by_severity(self.alerts):
            if alert.severity == "info" or alert.subject in self.lost:
                continue
            if alert.alert == "node-lost" and self.lost:
                continue  # Its workers are already listed.
            if alert.alert == "insufficient-workers":
                continue  # The job is running again, so this alert is about to be cleared.
            if alert.alert == "service-missing" and alert.subject in self.services:
                continue  # The pings are more recent than the alert.
            subject = "" if alert.subject == self.job else f" ({alert.subject})"
            problems.append(alert.alert + subject)
        return ", ".join(problems)


def sort_by_severity(alerts: Mapping[AlertKey, Alert]) -> list[Alert]:
    """Return the alerts sorted by severity, with the most severe first."""
    severity_order = {"critical": 0, "warning": 1, "info": 2}
    return sorted(
        alerts.values(),
        key=lambda alert: (severity_order[alert.severity], alert.alert, alert.subject),
    )


def finite_or_none(value: float | None) -> float | None:
    """Return `value`, or None if it is NaN or infinite, which JSON cannot represent."""
    if value is None or not math.isfinite(value):
        return None
    return value
