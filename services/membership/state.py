"""The membership service's immutable state for one job.

`LogState` is derived from the event log, so it is equal in all instances that have read the same
log, including one that was restarted. `LocalObservations` holds what only this process has
observed, such as heartbeat times and disconnect notifications. Decisions need both, but local
observations are simply collected again after a restart.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Collection, Iterable, Iterator, Mapping

from reknit.events import (
    AgentLeft,
    Alert,
    DatasetFingerprint,
    JobFinished,
    JobStopRequested,
    JobSubmitted,
    ListedHost,
    Member,
    Mode,
    NodeHeartbeat,
    RingBroken,
    RunConfiguration,
    RunEndRequested,
    RunRemembered,
    WorkerHeartbeat,
    WorldChanged,
)
from reknit.job.run import lifecycle

from .attempts import Attempts
from .failure_series import FailureSeries
from .growth_state import Growth
from .link_history import LinkHistory
from .local_state import LocalObservations
from .participants import (
    Failure,
    Node,
    StartedProcess,
    Termination,
    Worker,
    WorkerIncarnation,
    key_of,
)
from .quarantine import NodeFailureHistory


@dataclasses.dataclass(frozen=True, slots=True)
class RingAttempt:
    """The latest failed attempt to get past a step. See ``ring/run_outcome.py``."""

    series: FailureSeries
    step: int  # Only a run that gets beyond this step has made progress.
    failed_at: float  # On the broker's clock.
    pause: float  # Seconds until the next attempt.
    counted_process: WorkerIncarnation  # The process whose exit counts as the restart.
    workers: Mapping[str, int]  # The incarnation of each worker that has failed in this attempt.


@dataclasses.dataclass(frozen=True, slots=True)
class Compatibility:
    """The results of comparing each worker's configuration and data with those of the run."""

    # Dataset fingerprint of the run that this run resumes, if known.
    resumed_fingerprint: DatasetFingerprint = dataclasses.field(default_factory=DatasetFingerprint)
    # Incarnations to reject, each with the reason.
    refusals: Mapping[WorkerIncarnation, str] = dataclasses.field(default_factory=dict)
    # Incarnations whose rejection has been published.
    announced_refusals: frozenset[WorkerIncarnation] = frozenset()
    # The workers that were accepted although their numerical settings or data differ, each with the
    # difference.
    inexact_workers: Mapping[WorkerIncarnation, str] = dataclasses.field(default_factory=dict)
    # The workers in `inexact_workers` for which `job.inexact` was published.
    inexact_announced: frozenset[WorkerIncarnation] = frozenset()


@dataclasses.dataclass(frozen=True, slots=True)
class RingLinks:
    """The connection failures that outlive a generation of the ring."""

    # Number of link breaks between each sorted pair of live workers.
    break_counts: Mapping[tuple[str, str], int] = dataclasses.field(default_factory=dict)
    # Consecutive generations with the same members and no committed step.
    rebuilds_without_progress: int = 0
    # The connections between workers that succeeded or failed during the latest attempts to rebuild
    # the ring.
    history: LinkHistory = dataclasses.field(default_factory=LinkHistory)
    # Workers that were evicted in a network partition and have not committed a step since.
    partitioned: frozenset[str] = frozenset()


@dataclasses.dataclass(frozen=True, slots=True)
class ScaleRequest:
    """The latest request to change the run's number of workers."""

    # The number of workers in the latest scale request; ``None`` before the first one.
    workers: int | None = None
    # The alert that caused the latest scale request; empty if a user made it.
    alert: str = ""
    # The workers per node that the latest scale request needed when it was made.
    per_node: int = 0


@dataclasses.dataclass(frozen=True, slots=True)
class Remediations:
    """The corrective actions for alerts."""

    # The active alerts, by incident ID, whose corrective action (such as a drain) has not been
    # applied yet.
    pending: Mapping[str, Alert] = dataclasses.field(default_factory=dict)
    # The incarnation of each worker that will leave once its replacement has joined.
    replacing: Mapping[str, int] = dataclasses.field(default_factory=dict)
    # Time of the latest remediation, on the broker's clock.
    latest_at: float = 0.0


@dataclasses.dataclass(frozen=True)
class LogState:
    """The state of a job's current run, derived from the event log.

    Derived properties are cached, because they rarely change but are read on every tick for every
    worker.

    A run is `open` from its `JobSubmitted`, which creates a new state, until its `JobFinished`. In
    ring mode, a process appears in `started_processes` when it is forked, in `workers` when its
    registration is accepted, and in `members` when it is admitted. It gets an entry in
    `endings` when it terminates or is evicted. Restart mode tracks its ranks in `attempts`.
    """

    # -------------------------------------------------------------------------------------- The run
    # The submission of the current run; ``None`` before the first run.
    spec: JobSubmitted | None = None
    # The mode in `spec`.
    mode: Mode = "ring"
    # The event that has ended the run.
    finish_event: JobFinished | None = None
    # The request to stop the run.
    stop_request: JobStopRequested | None = None
    # The highest broker timestamp seen so far, in seconds since the epoch.
    clock: float = 0.0

    # ---------------------------------------------------------------------------------------- Nodes
    # All nodes that have joined, including those that have left.
    nodes: Mapping[str, Node] = dataclasses.field(default_factory=dict)
    # The latest host list; empty if the job does not use one.
    hosts: tuple[ListedHost, ...] = ()
    # The latest exit of an agent, unless a node has joined since.
    last_exit: AgentLeft | None = None
    # The history of rejoins and worker failures of each node.
    node_histories: Mapping[str, NodeFailureHistory] = dataclasses.field(default_factory=dict)
    # The published end time of the quarantine for each (node, kind).
    announced_quarantines: Mapping[tuple[str, str], float] = dataclasses.field(default_factory=dict)

    # ----------------------------------------------------------------------------- Worker processes
    # The latest process that was forked for each worker.
    started_processes: Mapping[str, StartedProcess] = dataclasses.field(default_factory=dict)
    # The latest accepted incarnation of each worker, even if it has ended.
    workers: Mapping[str, Worker] = dataclasses.field(default_factory=dict)
    # Workers that are processing leased shards.
    leasing_workers: frozenset[WorkerIncarnation] = frozenset()
    # How each process stopped taking part in the job.
    endings: Mapping[WorkerIncarnation, Termination] = dataclasses.field(default_factory=dict)
    # Run configuration of the first accepted worker, which all others must match. It is unrelated
    # to `spec.term`, the number that fences the checkpoint directory.
    terms: RunConfiguration | None = None
    compatibility: Compatibility = dataclasses.field(default_factory=Compatibility)

    # ----------------------------------------------------------------------------------- Membership
    # The job's latest generation, which may belong to an earlier run.
    generation: int = 0
    # Ring mode: the latest membership of this run. Restart mode uses `attempts` instead.
    world: WorldChanged | None = None
    # Stream sequence of the latest `world.changed`, for compare-and-set.
    world_seq: int = 0
    # The oldest membership generation that workers may still use, since graceful changes wait for
    # the step to end.
    oldest_running_generation: int = 0
    # Whether some current members have formed a ring, and thus hold the training state.
    has_ring: bool = False
    # Broken-link reports of the current generation, in log order.
    breaks: tuple[RingBroken, ...] = ()
    links: RingLinks = dataclasses.field(default_factory=RingLinks)

    # ------------------------------------------------------------------------ Progress and failures
    # Number of committed steps, including restored steps.
    committed: int = 0
    # The step at which the run started: 0, or the step of the restored checkpoint.
    start_step: int = 0
    # Whether this run has committed a step.
    has_committed: bool = False
    # Ring mode: the total duration of the committed steps.
    worked_seconds: float = 0.0
    # The number of restarts that count toward `--max-restarts`.
    restarts: int = 0
    # Ring mode: the latest worker failures, in log order.
    failures: tuple[Failure, ...] = ()
    # Ring mode: the latest group of script failures that counts as one restart.
    ring_attempt: RingAttempt | None = None

    # -------------------------------------------------------------------------------------- Scaling
    scale_request: ScaleRequest = dataclasses.field(default_factory=ScaleRequest)
    # Stream sequence of the latest `job.scaled`, for compare-and-set.
    scale_seq: int = 0
    # The latest published number of workers for each node.
    targets: Mapping[str, int] = dataclasses.field(default_factory=dict)
    # Stream sequence of the latest `world.targets`, for compare-and-set.
    targets_seq: int = 0

    # ---------------------------------------------------------------------- Drains and remediations
    # The workers that were requested to leave. The drain of a node is in `Node.draining`.
    drains: frozenset[str] = frozenset()
    # Stream sequence of the latest `job.drain`, for compare-and-set.
    drain_seq: int = 0
    remediations: Remediations = dataclasses.field(default_factory=Remediations)

    # --------------------------------------------------------------------------------- Restart mode
    # The latest attempt, the ready nodes and the failures.
    attempts: Attempts = dataclasses.field(default_factory=Attempts)
    # The cost of recent resizes.
    growth: Growth = dataclasses.field(default_factory=Growth)

    @property
    def settings(self) -> JobSubmitted:
        """The same object as `spec`, for code that is only reached once there is a run."""
        assert self.spec is not None
        return self.spec

    @property
    def run(self) -> str:
        """The ID of the current run; empty before the first run."""
        return self.spec.run if self.spec else ""

    @property
    def open(self) -> bool:
        """Whether a run has been submitted and has not ended."""
        return lifecycle.is_open(self.run, over=self.finish_event is not None)

    @property
    def is_running(self) -> bool:
        """Whether the latest membership of the ring is training."""
        return self.world is not None and self.world.status == "running"

    @property
    def is_paused(self) -> bool:
        """Whether the latest membership of the ring is paused."""
        return self.world is not None and self.world.status == "paused"

    @property
    def is_ending(self) -> bool:
        """Whether a stop was requested, or a member has finished the last step."""
        return self.stop_request is not None or self.has_completed()

    @property
    def is_autoscaled(self) -> bool:
        """Whether the latest scale request was made by the autoscaler instead of a user."""
        return bool(self.scale_request.alert)

    @property
    def slots(self) -> int:
        """The number of micro-batches in a step; 0 until a worker has registered."""
        return self.terms.slots if self.terms else 0

    @property
    def generation_base(self) -> int:
        """The offset of the generations in this event log.

        It is 0 unless the run has survived the loss of an event log. After the first loss it is
        1,000,000, and any lower generation is known to be from the lost log.
        """
        return self.spec.generation_base if self.spec else 0

    @property
    def next_generation(self) -> int:
        """The number of the next membership."""
        return max(self.generation, self.generation_base) + 1

    @property
    def members(self) -> tuple[Member, ...]:
        """The workers that currently take part in the run, in ring order."""
        return self.world.members if self.world else ()

    @property
    def max_active(self) -> int:
        """The maximum number of active workers."""
        if self.scale_request.workers is not None:
            return self.scale_request.workers
        return self.settings.max_nodes * self.settings.nproc_per_node

    @functools.cached_property
    def present_nodes(self) -> Mapping[str, Node]:
        """The nodes that have neither left nor been declared lost."""
        return {name: node for name, node in self.nodes.items() if not node.left}

    @functools.cached_property
    def staying_nodes(self) -> Mapping[str, Node]:
        """The present nodes that are not being drained."""
        return {name: node for name, node in self.present_nodes.items() if not node.draining}

    @property
    def healthy_nodes(self) -> list[str]:
        """The staying nodes, except those with a dead agent or a failed health check."""
        faulty = self.attempts.unhealthy | self.attempts.dead_agents
        return [name for name in self.staying_nodes if name not in faulty]

    @functools.cached_property
    def live_workers(self) -> tuple[Worker, ...]:
        """The registered workers that have neither terminated nor been evicted."""
        return tuple(worker for worker in self.workers.values() if worker.key not in self.endings)

    def is_inherited(self, world: WorldChanged) -> bool:
        """Return whether a membership was decided in an earlier event log."""
        return world.generation < self.generation_base

    def is_registered(self, process: WorkerIncarnation) -> bool:
        """Return whether a process is the latest accepted incarnation of its worker."""
        name, incarnation = process
        worker = self.workers.get(name)
        return worker is not None and worker.incarnation == incarnation

    def worker_of(self, member: Member | Worker) -> Worker | None:
        """Return a member's registration, unless another incarnation has replaced it."""
        if not self.is_registered(key_of(member)):
            return None
        return self.workers[member.worker]

    def workers_of(self, members: Iterable[Member | Worker]) -> Iterator[Worker]:
        """Yield the registrations of the members that have not been replaced."""
        for member in members:
            if worker := self.worker_of(member):
                yield worker

    def members_except(self, names: Collection[str]) -> list[Member]:
        """Return the members other than the named workers, in ring order."""
        return [member for member in self.members if member.worker not in names]

    def termination_of(self, member: Member | Worker | StartedProcess) -> Termination | None:
        """Return how a worker process stopped taking part in the job, or ``None`` if it has not."""
        return self.endings.get((member.worker, member.incarnation))

    @functools.cached_property
    def member_keys(self) -> frozenset[WorkerIncarnation]:
        """The worker IDs and incarnation numbers of the members."""
        return frozenset((member.worker, member.incarnation) for member in self.members)

    @functools.cached_property
    def live_process_nodes(self) -> dict[WorkerIncarnation, str]:
        """The node of each process that has started, and has neither terminated nor been evicted.

        A process that has not registered counts only while its node is present.
        """
        nodes = {worker.key: worker.node for worker in self.workers.values()}
        for started in self.started_processes.values():
            if not self.has_left(started.node):
                nodes[started.worker, started.incarnation] = started.node
        return {process: node for process, node in nodes.items() if process not in self.endings}

    def has_left(self, name: str) -> bool:
        """Return whether a node's agent has left or was declared lost."""
        node = self.nodes.get(name)
        return node is not None and node.left

    def is_leaving(self, member: Member | Worker) -> bool:
        """Return whether a worker or its node is leaving the job or being drained."""
        if member.worker in self.drains:
            return True
        worker = self.worker_of(member)
        if worker is not None and worker.leaving:
            return True
        node = self.nodes.get(member.node)
        return node is not None and node.draining

    def has_state_source(self, gone: Collection[str] = ()) -> bool:
        """Return whether the ring is running, and a member outside `gone` can send its state."""
        if not self.has_ring or not self.is_running:
            return False
        return any(
            worker.has_state
            for worker in self.workers_of(self.members)
            if worker.worker not in gone
        )

    def has_completed(self) -> bool:
        """Return whether a member has finished the last step, so that the run only shuts down."""
        return any(ending.complete for ending in self.endings.values())

    @functools.cached_property
    def waiting(self) -> tuple[Worker, ...]:
        """The workers that have registered but have not been admitted yet, in arrival order."""
        waiting = [worker for worker in self.live_workers if worker.key not in self.member_keys]
        return tuple(sorted(waiting, key=lambda worker: (worker.seq, worker.worker)))


@dataclasses.dataclass(frozen=True, slots=True)
class RunRequests:
    """The requests to open and end a job's runs, derived from the event log. See ``runs.py``.

    Attributes:
        submitted_seq: Stream sequence of the latest `job.submitted`, for compare-and-set.
        remembered: The most recent `RunRemembered` event of each run from an earlier event log.
        decided_runs: The runs that this log has opened or refused.
        has_any_run_started: Whether any run in this log has started its workers.
        requested_run: The run that a launcher has requested, until a run is submitted.
        requested_at: When `requested_run` was requested, on the broker's clock.
        end_request: The first request to end the current run.
        standing_requests: The types of the requests (scale, host list, stop) that this log contains
            for the current run. Requests of these types are not restored from a lost log.
    """

    submitted_seq: int = 0
    remembered: Mapping[str, RunRemembered] = dataclasses.field(default_factory=dict)
    decided_runs: frozenset[str] = frozenset()
    has_any_run_started: bool = False
    requested_run: JobSubmitted | None = None
    requested_at: float = 0.0
    end_request: RunEndRequested | None = None
    standing_requests: frozenset[type] = frozenset()


@dataclasses.dataclass(frozen=True, slots=True)
class MembershipState:
    """The membership service's complete state for one job.

    Attributes:
        proposer: Unique name of this service instance, which is included in the IDs of its
            proposals.
        pending_heartbeats: Heartbeats and their times of receipt. They are applied to `local`
            before any other input is handled.
    """

    job: str
    proposer: str
    log_state: LogState = dataclasses.field(default_factory=LogState)
    local: LocalObservations = dataclasses.field(default_factory=LocalObservations)
    pending_heartbeats: tuple[tuple[WorkerHeartbeat | NodeHeartbeat, float], ...] = ()
    runs: RunRequests = dataclasses.field(default_factory=RunRequests)
