"""Immutable data classes for the status of a job, which the monitor and `reknit status` share.

Example::

    status = Status(job)
    for logged in await bus.backlog(job=job):
        status = reducer.apply_event(status, logged.event, now=0.0, wall=logged.time)
    json_report.report(status)

Unless stated otherwise, times are seconds on the receiver's monotonic clock. Wall-clock times are
only for display.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from typing import Any, Literal, NamedTuple

from reknit._utils import frozen
from reknit._utils.formatting import format_names
from reknit.events import (
    Alert,
    GrowthDeferred,
    History,
    JobFinished,
    JobSubmitted,
    ListedHost,
    LossSpike,
    Member,
    Mode,
    NodeHeartbeat,
    NodeProgress,
    NodeQuarantined,
    NodeUnhealthy,
    ReductionSelected,
    ResumeChecked,
    RunConfiguration,
    ServerHeartbeat,
    ShardsPlanned,
    SizeLimits,
    WorkerExited,
    WorkerFailed,
    WorkerHeartbeat,
    WorldChanged,
)
from reknit.job.leases.state import Leases
from reknit.job.run import lifecycle
from reknit.job.sampling.sample_order import known_schedule

from .numerical_faults import NumericalFaults

GONE = frozenset({"finished", "lost", "dead"})  # States of workers that no longer participate.
UNRESPONSIVE_SECONDS = 3.0  # A node is unresponsive after this many seconds without a heartbeat.
MAX_MEMBERSHIP_RECORDS = 200
MAX_LOSS_POINTS = 400  # When the loss curve exceeds this many points, every other point is dropped.

AlertKey = tuple[str, str]  # (alert, subject)
WorkerState = Literal[
    "starting",
    "ready",  # Registered, with nothing left to sync.
    "syncing",  # Receiving the training state.
    "active",
    "spare",
    "leaving",
    "finished",
    "lost",  # Evicted or unreachable.
    "dead",  # Exited unexpectedly.
    "refused",  # Not admitted to the job.
    "unresponsive",  # Only in reports: joining, on a node whose heartbeats are overdue.
]


@dataclasses.dataclass(frozen=True, slots=True)
class WorkerStatus:
    """The status of a worker process. It is reset when the worker restarts."""

    worker: str
    incarnation: int
    node: str = ""
    pid: int = 0
    state: WorkerState = "starting"
    # A readable explanation of the state.
    note: str = ""
    # The kernel's process state while the process is stopped or blocked, otherwise empty.
    stuck_reason: str = ""
    # Whether the worker has the current training state.
    has_current_state: bool = False
    heartbeat: WorkerHeartbeat | None = None
    # Monotonic time of the latest heartbeat, or None if none was received.
    last_heartbeat: float | None = None
    # Monotonic time at which this incarnation was first observed.
    since: float = 0.0
    exit: WorkerExited | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class NodeStatus:
    """The status of a node, as reported by its agent."""

    node: str
    host: str = ""
    up: bool = True
    labels: Mapping[str, str] = dataclasses.field(default_factory=dict)
    heartbeat: NodeHeartbeat | None = None
    last_heartbeat: float | None = None
    # Why the node left. Empty while it is up.
    leave_reason: str = ""
    # Unix time at which the node left, or 0 while it is up.
    left_at: float = 0.0
    # Whether the node was declared lost. Such a node can return without joining again.
    lost: bool = False
    # The address that accepts connections for as long as the node's agent exists.
    liveness_address: str | None = None
    # Number of workers that the node's CPUs or accelerators can run.
    capacity: int = 0
    # Stream sequence of the node's latest `node.joined` event, or 0 if unknown.
    join_seq: int = 0
    # Unix time of the node's latest event.
    last_event_at: float = 0.0
    # Number of times that the node has joined this run.
    join_count: int = 0
    # Number of unexpected worker exits on the node in this run.
    restarts: int = 0
    # The latest quarantine for each cause: frequent rejoining or repeated worker failures.
    quarantines: Mapping[str, NodeQuarantined] = dataclasses.field(default_factory=dict)
    # The result of the node's latest health check, if it has failed.
    unhealthy: NodeUnhealthy | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class ServerStatus:
    """The status of a reduction server.

    It is reset when a new process offers itself under the same name.
    """

    server: str
    address: str
    pid: int = 0
    since: float = 0.0  # Monotonic time at which the server's offer was observed.
    is_draining: bool = False  # Whether the server has announced that it is draining.
    heartbeat: ServerHeartbeat | None = None
    last_heartbeat: float | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class MembershipRecord:
    """One entry in the membership history of a run."""

    generation: int
    status: str
    members: tuple[str, ...]
    reason: str
    added: tuple[str, ...]
    removed: tuple[str, ...]
    wall: float  # Unix time of the change.
    # Seconds from detecting the change to the next committed step.
    recovery_seconds: float | None = None
    planned: bool = False  # Whether the change happened gracefully, at a step boundary.


@dataclasses.dataclass(frozen=True, slots=True)
class SavingStatus:
    """A run's latest committed checkpoint, and any request or failure since then."""

    step: int | None = None
    checkpoint: str = ""
    path: str = ""
    # Monotonic time at which the latest checkpoint was committed.
    at: float | None = None
    # Whether a user has requested a checkpoint since the latest commit or failure.
    requested: bool = False
    # Reason for the latest failure. It is cleared by the next commit.
    failure_reason: str = ""
    # ID of the latest failed checkpoint.
    failed_id: str = ""
    # Number of failed checkpoints since the latest commit.
    failures: int = 0
    # The step from which the run resumed, according to `checkpoint.restored`. A commit clears it.
    restored: int | None = None
    # False if the weights in the latest checkpoint contain NaN or Inf.
    finite: bool = True
    # If `finite` is False, the step and path of the run's latest checkpoint with finite weights, if
    # there is one.
    last_good: tuple[int, str] | None = None
    # Restart mode: the step and monotonic time of the latest `restore` milestone, from which the
    # monitor measures unsaved work. A commit clears it.
    latest_restore: tuple[int, float] | None = None

    @property
    def resumable_step(self) -> int | None:
        """The latest step that the run has saved or restored, if any."""
        steps = [step for step in (self.step, self.restored) if step is not None]
        return max(steps, default=None)

    def covers(self, step: int) -> bool:
        """Return whether the latest checkpoint is at `step` or later."""
        return self.step is not None and self.step >= step

    def after_commit(
        self, step: int, checkpoint: str, path: str, at: float | None, *, finite: bool
    ) -> SavingStatus:
        """Return the status after a further checkpoint has been committed."""
        if finite:
            return SavingStatus(step, checkpoint, path, at)
        last_good = self.last_good
        if self.finite and self.step is not None:
            last_good = (self.step, self.path)
        return SavingStatus(step, checkpoint, path, at, finite=False, last_good=last_good)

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


@dataclasses.dataclass(frozen=True)
class RestartStatus:
    """Why the attempts of a run in restart mode have ended, or do not use all nodes."""

    # The root cause of the latest failed attempt.
    failure: WorkerFailed | None = None
    # The first generation that started ranks after `failure`, or None until one has.
    recovery_generation: int | None = None
    # The latest generation in which a rank has reported its last step.
    last_step_generation: int | None = None
    # Why the running attempt is smaller than its nodes would allow.
    size_limit_reason: str | None = None
    # The latest reason for which nodes had to wait.
    deferred_growth: GrowthDeferred | None = None


@dataclasses.dataclass(frozen=True)
class ResumeVerdicts:
    """The results of comparing the steps that were repeated after a resume with the originals."""

    # The first of the most serious differences. It affects all later steps.
    mismatch: ResumeChecked | None = None
    # The latest resume outside a test that may not have been exact.
    inconclusive: ResumeChecked | None = None
    # The verdicts of `--test-resume` and `--test-resume-at`.
    tests: tuple[ResumeChecked, ...] = ()
    # The latest resume outside a test that was nondeterministic or not compared.
    unverified: ResumeChecked | None = None

    def after(self, event: ResumeChecked) -> ResumeVerdicts:
        """Return the verdicts after a further comparison."""
        verdicts = self
        is_most_serious = self.mismatch is None or event.severity > self.mismatch.severity
        if event.verdict == "differs" and is_most_serious:
            verdicts = frozen.replace(self, mismatch=event)
        if event.test:
            # A difference that is found after the repeated steps replaces the verdict of its test.
            other_tests = (test for test in self.tests if test.step != event.step)
            return frozen.replace(verdicts, tests=(*other_tests, event))
        if event.verdict in {"verified", "differs"}:
            return verdicts
        if event.verdict == "inconclusive":
            return frozen.replace(verdicts, inconclusive=event)
        return frozen.replace(verdicts, unverified=event)


class LossPoint(NamedTuple):
    """The loss of one step."""

    step: int
    loss: float


@dataclasses.dataclass(frozen=True)
class LossStatus:
    """The losses of the committed steps."""

    # The latest recorded loss, which may be NaN or Inf.
    latest: float | None = None
    # Up to `MAX_LOSS_POINTS` finite losses, oldest first.
    curve: tuple[LossPoint, ...] = ()
    # While the loss is not finite, the first such step.
    non_finite_since: int | None = None
    # Number of committed steps in the latest heartbeat with a finite loss.
    finite_steps: int = 0


@dataclasses.dataclass(frozen=True)  # With slots, `frozen.replace` would be slow.
class Status:
    """The status of one job: its current run, workers, nodes, progress, checkpoints and alerts.

    The functions in `reducer` derive each status from the previous one. Three fields mark the
    stages of a run: `spec` is set by its submission, `world` by each membership change, and
    `finished` by its end. The next submission resets the status, except for the alerts, the nodes
    that are up, and any leases that the new run resumes.

    Ring mode counts its steps in `committed`, and restart mode in `reported`. Use
    `completed_steps` for either mode.
    """

    # --- The run ---
    job: str
    run: str = ""
    spec: JobSubmitted | None = None
    mode: Mode = "ring"
    # Whether old ledger records were omitted, so that sums over them are unknown.
    is_abridged: bool = False
    # Ring mode: the run configuration of the first worker that has registered.
    terms: RunConfiguration | None = None
    # The reason for a requested stop, if any.
    stop_reason: str = ""
    finished: JobFinished | None = None
    # Whether each service is up, according to this process's pings. No event sets this.
    services: Mapping[str, bool] = dataclasses.field(default_factory=dict)

    # --- Membership ---
    # The current membership.
    world: WorldChanged | None = None
    # Monotonic time of the latest membership change.
    world_changed_at: float = 0.0
    # Monotonic time at which training last started or resumed after a pause.
    running_since: float = 0.0
    # The recent memberships, oldest first.
    worlds: tuple[MembershipRecord, ...] = ()
    workers: Mapping[str, WorkerStatus] = dataclasses.field(default_factory=dict)
    nodes: Mapping[str, NodeStatus] = dataclasses.field(default_factory=dict)
    servers: Mapping[str, ServerStatus] = dataclasses.field(default_factory=dict)
    # The workers' latest choice of reduction servers.
    reduction: ReductionSelected | None = None
    # The hosts that a discovery script or host file lists.
    hosts: tuple[ListedHost, ...] = ()
    # The requested number of active workers.
    requested_workers: int = 0
    # The reason for the removal of each worker that was lost and has not been replaced.
    lost: Mapping[str, str] = dataclasses.field(default_factory=dict)
    # The lost workers that are still running, but were evicted because of a network partition.
    partitioned: frozenset[str] = frozenset()
    size_limits: SizeLimits = dataclasses.field(default_factory=SizeLimits)
    restart: RestartStatus = dataclasses.field(default_factory=RestartStatus)

    # --- Progress ---
    # Ring mode: the latest assignment of micro-batches to workers.
    plan: ShardsPlanned | None = None
    # The state of leased work items.
    leases: Leases = dataclasses.field(default_factory=Leases)
    # Number of committed steps, which is also the index of the next step.
    committed: int = 0
    # Generation in which the latest step was committed.
    commit_generation: int = 0
    # The highest (generation, committed steps) in any heartbeat.
    heartbeat_progress: tuple[int, int] = (0, 0)
    # Monotonic time at which a committed step was last observed, or None.
    progressed_at: float | None = None
    # Micro-batches that were recomputed after failures.
    computed_again: int = 0
    # The progress of the whole job in restart mode. In ring mode, only the metrics are set.
    reported: NodeProgress = dataclasses.field(default_factory=NodeProgress)

    # --- Numerics ---
    losses: LossStatus = dataclasses.field(default_factory=LossStatus)
    # Restart mode: the spikes for which a checkpoint is retained.
    loss_spikes: tuple[LossSpike, ...] = ()
    numerical_faults: NumericalFaults = dataclasses.field(default_factory=NumericalFaults)
    # How the numerics differ, for each worker that was admitted despite a difference. The key ""
    # holds a cause that concerns the whole job.
    inexact: Mapping[str, str] = dataclasses.field(default_factory=dict)

    # --- Checkpoints ---
    saving: SavingStatus = dataclasses.field(default_factory=SavingStatus)
    resumes: ResumeVerdicts = dataclasses.field(default_factory=ResumeVerdicts)
    # The rollbacks and the skipped steps.
    history: History = dataclasses.field(default_factory=History)

    # --- Alerts, which outlast a run ---
    # The active alerts.
    alerts: Mapping[AlertKey, Alert] = dataclasses.field(default_factory=dict)
    # The latest `Alert.number` of each alert, by which events of earlier incidents are ignored.
    alert_numbers: Mapping[AlertKey, int] = dataclasses.field(default_factory=dict)
    # Unix time at which each active alert was raised.
    raised_at: Mapping[AlertKey, float] = dataclasses.field(default_factory=dict)

    def with_restart(self, **changes: Any) -> Status:
        """Return a copy with changes to the fields of `restart`."""
        return frozen.replace(self, restart=frozen.replace(self.restart, **changes))

    @property
    def members(self) -> tuple[WorkerStatus, ...]:
        """The workers that currently take part in the job, in ring order."""
        names = self.world.members if self.world else ()
        return tuple(
            self.workers[member.worker] for member in names if member.worker in self.workers
        )

    @property
    def member_names(self) -> set[str]:
        """The IDs of the workers in the current membership."""
        if self.world is None:
            return set()
        return {member.worker for member in self.world.members}

    def has_accepted(self, event: JobSubmitted | WorldChanged | JobFinished) -> bool:
        """Return whether the event that was just applied took effect, instead of being ignored.

        The reducer stores an accepted event itself. This method compares identities, because an
        ignored duplicate is equal to the stored event.
        """
        return event is self.spec or event is self.world or event is self.finished

    def find_member(self, worker: str) -> Member | None:
        """Return a worker's entry in the current membership, if it has one."""
        if self.world is not None:
            for member in self.world.members:
                if member.worker == worker:
                    return member
        return None

    @property
    def has_running_world(self) -> bool:
        """Whether a membership exists, and is neither paused nor finished."""
        return self.world is not None and self.world.status == "running"

    @property
    def is_running(self) -> bool:
        """Whether the membership is running and the run has not ended."""
        return self.has_running_world and self.finished is None

    @property
    def have_all_members_exited(self) -> bool:
        """Whether all processes of the running membership have ended.

        This lasts until the membership service reacts, which it cannot do while it is down.
        """
        if self.world is None or not self.has_running_world or not self.world.members:
            return False
        return all(self._has_exited(member) for member in self.world.members)

    def _has_exited(self, member: Member) -> bool:
        worker = self.workers.get(member.worker)
        if worker is None or worker.incarnation < member.incarnation:
            return False  # A launcher does not receive the events of each rank.
        return worker.incarnation > member.incarnation or worker.state in GONE

    @property
    def missing_services(self) -> list[str]:
        """The names of the services that are known to be down."""
        return [name for name, is_up in self.services.items() if not is_up]

    @property
    def completed_steps(self) -> int | None:
        """The number of completed steps, or None if a script in restart mode reports none."""
        if self.mode == "ring":
            return self.committed
        return self.reported.step

    @property
    def slots(self) -> int:
        """The number of slots (micro-batches) per step, or 0 if it is not known yet."""
        if self.terms is not None:
            return self.terms.slots
        return self.spec.slots if self.spec else 0

    @property
    def steps(self) -> int:
        """The total number of steps, or 0 if it is unknown or the script decides when to stop."""
        schedule = known_schedule(self.terms)
        if schedule is None or schedule.open_ended:
            return 0
        return schedule.steps

    @property
    def steps_per_epoch(self) -> int:
        """The number of steps per epoch, or 0 if it is unknown."""
        schedule = known_schedule(self.terms)
        if schedule is None or schedule.endless:
            return 0
        return schedule.steps_per_epoch

    @property
    def interrupted(self) -> bool:
        """Whether all nodes left or were lost before the run finished.

        The run resumes when a node rejoins.
        """
        nodes_up = [node.up for node in self.nodes.values()]
        return lifecycle.is_interrupted(self.run, nodes_up, over=self.finished is not None)

    @property
    def ringless(self) -> bool:
        """Whether the job only processes leased work items and has never started training."""
        return self.terms is None and bool(self.leases.current_leases)

    @property
    def state(self) -> str:  # noqa: PLR0911 - One case per state.
        """The job's state, or the run's outcome once it has finished.

        The states are `starting`, `running`, `degraded`, `paused`, `interrupted`, `stopping` and
        `finishing`.
        """
        if self.finished is not None:
            return self.finished.outcome
        if self.interrupted:
            return "interrupted"
        if not self.ringless:
            if self.world is None:
                return "starting"
            if self.world.status != "running":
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

        for worker in self.workers.values():
            if worker.heartbeat is None or worker.state in GONE:
                continue
            if error := worker.heartbeat.store_error:
                problems.append(
                    f"{worker.worker} is waiting to restore a checkpoint (last error: {error})"
                )

        for alert in sort_by_severity(self.alerts):
            if alert.severity == "info" or alert.subject in self.lost:
                continue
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
