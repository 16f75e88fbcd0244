"""The membership service's immutable state for one job.

`LogState` is derived from the event log, so it is equal in all instances that have read the same
log, including one that was restarted. `LocalObservations` holds what only this process has
observed, such as heartbeat times and disconnect notifications. Decisions need both, but local
observations are simply collected again after a restart.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Literal, TypeAlias, TypeVar

from reknit._utils import frozen
from reknit.events import (
    AgentLeft,
    Alert,
    Content,
    Evidence,
    GrowthDeferred,
    JobFinished,
    JobStopRequested,
    JobSubmitted,
    Layout,
    ListedHost,
    Member,
    Mode,
    NodeHeartbeat,
    NodeReady,
    NumericalChecks,
    NumericalFaultReported,
    RingBroken,
    RunEndRequested,
    RunRemembered,
    SizeLimited,
    SizeLimits,
    Stall,
    Terms,
    WorkerExited,
    WorkerFailed,
    WorkerHeartbeat,
    WorldChanged,
)
from reknit.events.heartbeats import INTERVAL
from reknit.job.run import lifecycle

from .failure_series import FailureSeries
from .phi_accrual import Window
from .quarantine import NodeFailureHistory

# ---------------------------------------------------------------------------------------------- Attempts (restart mode)


@dataclasses.dataclass(frozen=True, slots=True)
class StepRange:
    """The numbers of steps that the slowest and the fastest rank of an attempt have completed."""

    slowest: int
    fastest: int


@dataclasses.dataclass(frozen=True, slots=True)
class ResizePlan:
    """The preparations for the resize that is to follow an attempt. See ``resize_plan.py``."""

    # The future number of ranks, by node.
    requests: Mapping[str, int] = dataclasses.field(default_factory=dict)
    layout: Layout = ()  # The latest one that was announced.
    prepared: frozenset[str] = frozenset()
    ready: bool = False
    announcements: int = 0


@dataclasses.dataclass(frozen=True)
class MemberIndex:
    """Finds the members of an attempt without a search, which each of a restart's events would otherwise need."""

    members: tuple[Member, ...] = ()

    @functools.cached_property
    def ranks(self) -> dict[WorkerIncarnation, int]:
        """The rank of each process."""
        return {
            (member.worker, member.incarnation): rank for rank, member in enumerate(self.members)
        }

    @functools.cached_property
    def workers(self) -> dict[str, list[str]]:
        """The workers of each node, in rank order."""
        workers: dict[str, list[str]] = {}
        for member in self.members:
            workers.setdefault(member.node, []).append(member.worker)
        return workers


@dataclasses.dataclass(frozen=True, slots=True)
class Attempt:
    """One launch of all ranks of a job in restart mode. Each restart creates a new attempt."""

    generation: int
    members: tuple[Member, ...]  # In rank order.
    # By worker, in log order.
    exits: Mapping[str, WorkerExited] = dataclasses.field(default_factory=dict)
    lost: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """The nodes that were lost during this attempt, each with the reason.

    Their ranks will not report an exit.
    """
    # Why the attempt is stopped deliberately. Failures that follow such a stop do not count.
    planned: str = ""
    stopping: bool = False  # The agents have been asked to stop the ranks.
    failure: WorkerFailed | None = None  # The root cause, once it has been published.
    started_at: float = 0.0  # On the broker's clock.
    plan: ResizePlan = ResizePlan()
    # Seconds between the failure of this attempt and the start of the next one.
    retry_pause: float = 0.0
    # The end of that pause on the broker's clock, once it has been announced.
    retry_at: float | None = None
    # The numerical fault that ends this attempt.
    fault_report: NumericalFaultReported | None = None
    has_unhealthy_node: bool = False  # Whether one of its nodes has since failed a health check.
    restored_step: int | None = None  # The step at which `reknit.State` has started or resumed.
    # Why the ranks cannot run at this size, if they have reported that.
    rejection: str | None = None
    has_failed_size: bool = False  # Whether its failure counts against its world size.
    limited: SizeLimited | None = None  # The latest one that was announced.
    limit_announcements: int = 0
    # Shared by all copies.
    index: MemberIndex = dataclasses.field(default=MemberIndex(), compare=False, repr=False)

    def __post_init__(self) -> None:
        if self.index.members is not self.members:
            object.__setattr__(self, "index", MemberIndex(self.members))

    @property
    def has_failed(self) -> bool:
        """Whether a rank has failed or a node was lost."""
        return (
            self.failure is not None
            or bool(self.lost)
            or any(not e.expected for e in self.exits.values())
        )

    @property
    def nodes(self) -> set[str]:
        """The nodes on which the ranks were started."""
        return set(self.index.workers)

    @property
    def worked_seconds(self) -> float:
        """The time for which the ranks were training, according to those that have exited."""
        return max((exit_.worked_seconds for exit_ in self.exits.values()), default=0.0)

    @property
    def is_running(self) -> bool:
        """Whether any rank has neither reported its exit nor been lost with its node."""
        lost = sum(
            worker not in self.exits
            for node in self.lost
            for worker in self.index.workers.get(node, ())
        )
        return len(self.exits) + lost < len(self.members)

    @property
    def running_nodes(self) -> list[str]:
        """The nodes that have running ranks, in rank order."""
        return [node for node in self.index.workers if self.is_running_on(node)]

    def is_running_on(self, node: str) -> bool:
        """Return whether a node has not been lost, and has a rank that has not reported its exit."""
        return node not in self.lost and any(
            worker not in self.exits for worker in self.index.workers.get(node, ())
        )

    @property
    def suspects(self) -> tuple[Member, ...]:
        """The rank that has caused the failure, or all ranks if the evidence identifies no node."""
        if self.failure is None:
            return ()
        return self.members if self.failure.unattributed else (self.members[self.failure.rank],)

    def rank_of(self, worker: str, incarnation: int) -> int | None:
        """Return the rank of a process, or ``None`` if it is not part of this attempt."""
        return self.index.ranks.get((worker, incarnation))


@dataclasses.dataclass(frozen=True, slots=True)
class Growth:
    """What the resizes of a run have cost. Times are on the broker's clock. See ``growth.py``."""

    # The latest measurement of the time from the start of the ranks until they train.
    setup_seconds: float = 0.0
    backoff: float = float("-inf")
    """The seconds of backoff that remained when the previous attempt ended.

    A negative value is a credit.
    """
    # The attempts that have rejected their size since the job last trained with a new node.
    rejections: int = 0
    # The nodes that were admitted since the backoff last expired.
    new_nodes: frozenset[str] = frozenset()
    is_flapping: bool = False  # Whether such a node has left.
    # The nodes that have been waiting since before the backoff began.
    stable_spares: frozenset[str] = frozenset()
    # The nodes that were waiting when a user last changed the job.
    requested: frozenset[str] = frozenset()
    # The remaining fields describe the latest attempt.
    # The seconds without training before its start, if they count toward the backoff.
    downtime: float | None = None
    cost_factor: int = 1  # The multiple of the cost of its start that counts toward the backoff.
    has_stepped: bool = False
    stopped_at: float | None = None  # When training stopped, which precedes any hang or timeout.
    has_waited: bool = False  # Whether the job has since waited for missing nodes or for a retry.
    # Its nodes that have left or were lost, even if they have returned.
    departed: frozenset[str] = frozenset()
    # The first and the latest time of a series of arrivals.
    arrivals: tuple[float, float] | None = None
    announced: GrowthDeferred | None = None
    announcements: int = 0


@dataclasses.dataclass(frozen=True, slots=True)
class Rollbacks:
    """What a run remembers of its numerical faults. See ``rollbacks.py``."""

    # For the next attempt.
    checks: NumericalChecks = dataclasses.field(default_factory=NumericalChecks)
    good_step: int = 0  # The step to which the latest rollback has returned.
    without_progress: int = 0  # The number of rollbacks since that step last increased.


@dataclasses.dataclass(frozen=True, slots=True)
class Attempts:
    """The state of a run in restart mode: the latest launch of its ranks, the ready nodes and the latest failure."""

    # By node, in order of arrival.
    ready: Mapping[str, NodeReady] = dataclasses.field(default_factory=dict)
    # Of each node's latest `node.ready`.
    ready_seqs: Mapping[str, int] = dataclasses.field(default_factory=dict)
    # Those of `ready_seqs` that the latest attempt did not use.
    spare_announcements: tuple[int, ...] = ()
    latest: Attempt | None = None
    # Signature of the latest failure; empty if the job has made progress since.
    last_signature: str = ""
    # The steps reached at the latest failure for which they are known.
    last_steps: StepRange | None = None
    restarts_without_progress: int = 0
    series: FailureSeries | None = None
    worked_seconds: float = 0.0  # The time for which the attempts that have ended were training.
    dead_agents: frozenset[str] = frozenset()  # The nodes whose agents have refused a connection.
    timed_out: str | None = None  # If the run is ending because it has too few nodes, the reason.
    fatal: str = ""  # Why the latest failure ends the run; empty if the ranks are restarted.
    fatal_failure: WorkerFailed | None = None  # That failure, if it ends the run.
    awaiting: str = ""  # What the run is waiting for, according to the latest membership change.
    blamed: Mapping[str, int] = dataclasses.field(default_factory=dict)
    """For each node that may have caused a failure, the generation of the latest such attempt."""
    unhealthy: frozenset[str] = frozenset()  # The nodes whose latest health check has failed.
    rollbacks: Rollbacks = Rollbacks()
    size_limits: SizeLimits = dataclasses.field(default_factory=SizeLimits)
    # The nodes that last ran at the size `size_limits.fallback`.
    fallback_nodes: tuple[str, ...] = ()
    uses_state: bool = False  # Whether any attempt has reached a loop of `reknit.State`.


# --------------------------------------------------------------------------------------------- Connectivity of the ring


Link: TypeAlias = tuple[str, str]
"""A directed link: the connecting worker and the accepting worker.

A firewall may block only one direction.
"""


@dataclasses.dataclass(frozen=True, slots=True)
class LinkHistory:
    """The connectivity observed in consecutive attempts to connect a ring, since the last committed step.

    Only a link that fails to connect is evidence of a partition. A link that connected and broke
    later is not.
    """

    unmade: frozenset[Link] = frozenset()  # Links that failed to connect at least once.
    # Links of the same attempts that were not reported as failed.
    made: frozenset[Link] = frozenset()

    def after(self, members: Sequence[Member], breaks: Sequence[RingBroken]) -> LinkHistory:
        """Return the connection history updated with one more attempt to connect these workers in a ring.

        `breaks` holds the connection failures that the workers reported for that attempt.
        """
        failed = frozenset((b.worker, b.peer) for b in breaks if b.unmade)
        if not failed:
            return self
        unmade = self.unmade | failed
        return LinkHistory(unmade, (self.made | ring_links(members)) - unmade)

    def among(self, workers: Collection[str]) -> LinkHistory:
        """Return the history of successful and failed connections, restricted to those between the given workers."""
        unmade, made = (
            frozenset((a, b) for a, b in some if a in workers and b in workers)
            for some in (self.unmade, self.made)
        )
        return LinkHistory(unmade, made)


def ring_links(members: Sequence[Member]) -> frozenset[Link]:
    """Return the directed links of a ring in the given order."""
    names = [m.worker for m in members]
    return (
        frozenset(zip(names, names[1:] + names[:1], strict=True)) if len(names) > 1 else frozenset()
    )


# --------------------------------------------------------------------------------------------------- The state of a job


WorkerIncarnation = tuple[str, int]  # The ID of a worker, and its incarnation number.


@dataclasses.dataclass(frozen=True, slots=True)
class Worker:
    """A worker process that has registered with the membership service and was accepted."""

    worker: str
    incarnation: int
    node: str
    pid: int
    address: str
    client_id: int = 0
    has_state_of: int = -1
    seq: int = 0  # Stream sequence of the registration, which defines the arrival order.
    current: bool = False
    """Whether this incarnation has the training state, because it has synced or was a member from
    the start.
    """
    leaving: bool = False
    unsaved: bool = False  # Whether the worker is leaving with steps that no checkpoint contains.
    # Kernel process state as reported by the agent; empty if the process is running.
    frozen: str = ""
    unreachable: str = ""  # Error of the latest TCP probe that timed out; empty if there was none.
    # Fingerprint of the worker's dataset.
    content: Content = dataclasses.field(default_factory=Content)
    code: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """Digest of each source file, starting with the script itself."""

    @property
    def key(self) -> WorkerIncarnation:
        """The worker's ID and incarnation number."""
        return self.worker, self.incarnation

    def member(self, role: Literal["active", "spare"]) -> Member:
        """Return the worker's entry for the member list of a `WorldChanged` event, as an active or spare worker."""
        return Member(
            worker=self.worker,
            incarnation=self.incarnation,
            node=self.node,
            pid=self.pid,
            address=self.address,
            role=role,
        )


@dataclasses.dataclass(frozen=True, slots=True)
class StartedProcess:
    """A worker process that an agent has forked, but that may not have registered yet."""

    worker: str
    incarnation: int
    node: str


@dataclasses.dataclass(frozen=True, slots=True)
class Node:
    """A node whose agent has joined the run."""

    node: str
    nproc: int
    client_id: int = 0
    seq: int = 0
    host: str = ""  # Address of the node's agent.
    labels: Mapping[str, str] = dataclasses.field(default_factory=dict)
    gossip: str = ""  # The agent's gossip address; empty if gossip is disabled.
    on: ListedHost | None = None  # The node's entry in the latest host list.
    listed_as: str = ""  # The name under which the node last appeared in a host list.
    left: bool = False
    # Number of workers that the node's CPUs or accelerators support; 0 if unknown.
    capacity: int = 0
    lost: bool = False  # Whether the node was declared lost, as opposed to leaving by itself.
    # Whether the node left because its agent no longer restarts the failed workers.
    gave_up: bool = False
    draining: bool = False
    # Restart mode: the address that refuses connections once the agent has died.
    liveness: str = ""


@dataclasses.dataclass(frozen=True, slots=True)
class Termination:
    """Describes how and why a worker process stopped taking part in a job."""

    how: Literal["died", "finished", "left", "evicted"]
    """The worker died unexpectedly, finished its loop, left on request, or was evicted and may
    still be running.
    """
    evidence: Evidence
    node: str = ""
    code: int | None = None  # Exit status, once the process has been reaped.
    # Whether the process exited on request, possibly before the end of its script.
    asked_to_leave: bool = False
    complete: bool = False  # Whether the worker finished after applying the run's last step.
    step: int = -1
    state_hash: str = ""
    nan_parameter: str = ""  # A trained parameter that contained NaN when the worker finished.
    # Why the worker could not confirm that the final checkpoint is durable.
    save_error: str | None = None
    generation: int = 0  # Generation in which the worker finished; 0 if it did not finish.


@dataclasses.dataclass(frozen=True, slots=True)
class Failure:
    """An unexpected worker failure. The root cause of a failed run is chosen from these."""

    worker: str
    incarnation: int
    text: str  # Last line of the traceback, or a description of the exit.
    step: int  # The step in progress, or the number of committed steps if that is unknown.
    cause: Literal["exception", "exit", "crash", "external"]
    """The script raised, exited with an error code, crashed or ran out of memory, or had an
    external failure.
    """
    error_type: str = ""  # The name of the exception's class.
    usage_error: bool = False  # reknit rejected the script.
    registered: bool = False
    log: str = ""
    committed: int = 0  # Number of committed steps at the time of the failure.
    at: float = 0.0  # Time of the failure, on the broker's clock.
    # Whether the worker was processing a leased shard. The shards service handles such failures.
    leased: bool = False
    # False if another worker's failure in the same attempt already counts as the restart.
    counts: bool = True

    @property
    def is_script_error(self) -> bool:
        """Whether the script caused the failure, by raising an exception or exiting with an error code."""
        return self.cause in ("exception", "exit")


@dataclasses.dataclass(frozen=True, slots=True)
class RingAttempt:
    """The latest failed attempt of the workers to get past a step. See ``ring_retries.py``."""

    series: FailureSeries
    step: int  # Only a run that gets beyond this step has made progress.
    failed_at: float  # On the broker's clock.
    pause: float  # Seconds until the next attempt.
    first: WorkerIncarnation  # The process whose exit counts as the restart.
    workers: Mapping[str, int]  # The incarnation of each worker that has failed in this attempt.


@dataclasses.dataclass(frozen=True)
class LogState:
    """The state of a job's current run, derived from the event log.

    Derived properties are cached, because they rarely change but are read on every tick for every
    worker.
    """

    spec: JobSubmitted | None = None
    mode: Mode = "ring"
    attempts: Attempts = dataclasses.field(default_factory=Attempts)  # Only used in restart mode.
    growth: Growth = dataclasses.field(default_factory=Growth)  # Only used in restart mode.
    over: JobFinished | None = None
    # Run configuration of the first accepted worker, which all others must match.
    terms: Terms | None = None
    content: Content = dataclasses.field(default_factory=Content)
    """Dataset fingerprint of the run that this run resumes, if known."""
    workers: Mapping[str, Worker] = dataclasses.field(default_factory=dict)
    started: Mapping[str, StartedProcess] = dataclasses.field(default_factory=dict)
    # Workers that are processing leased shards.
    leasing: frozenset[WorkerIncarnation] = frozenset()
    nodes: Mapping[str, Node] = dataclasses.field(default_factory=dict)
    endings: Mapping[WorkerIncarnation, Termination] = dataclasses.field(default_factory=dict)
    refusals: Mapping[WorkerIncarnation, str] = dataclasses.field(
        default_factory=dict
    )  # Incarnations to reject, each with the reason.
    # Incarnations whose rejection has been published.
    refused: frozenset[WorkerIncarnation] = frozenset()
    inexact: Mapping[WorkerIncarnation, str] = dataclasses.field(default_factory=dict)
    """The workers that were accepted although their numerical settings or data differ, each with
    the difference.
    """
    # Those for which `job.inexact` was published.
    inexact_announced: frozenset[WorkerIncarnation] = frozenset()
    generation: int = 0  # The job's latest generation, which may belong to an earlier run.
    world: WorldChanged | None = None  # The latest membership of this run.
    oldest_running_generation: int = 0
    """The oldest membership generation that workers may still use, since graceful changes wait for
    the step to end.
    """
    world_seq: int = 0  # Stream sequence of the latest `world.changed`, for compare-and-set.
    # Whether some current members have formed a ring, and thus hold the training state.
    has_ring: bool = False
    # Broken-link reports of the current generation, in log order.
    breaks: tuple[RingBroken, ...] = ()
    links: Mapping[tuple[str, str], int] = dataclasses.field(default_factory=dict)
    """Number of link breaks between each sorted pair of live workers."""
    targets: Mapping[str, int] = dataclasses.field(default_factory=dict)
    """The latest published number of workers for each node."""
    targets_seq: int = 0  # Stream sequence of the latest `world.targets`, for compare-and-set.
    relinks: int = 0  # Consecutive generations with the same members and no committed step.
    linkage: LinkHistory = dataclasses.field(default_factory=LinkHistory)
    """The connections between workers that succeeded or failed during the latest attempts to
    rebuild the ring.
    """
    partitioned: frozenset[str] = frozenset()
    """Workers that were evicted in a network partition and have not committed a step since."""
    committed: int = 0  # Number of committed steps, including restored steps.
    base: int = 0  # The step at which the run started: 0, or the step of the restored checkpoint.
    has_committed: bool = False  # Whether this run has committed a step.
    restarts: int = 0
    failures: tuple[Failure, ...] = ()
    ring_attempt: RingAttempt | None = None
    worked_seconds: float = 0.0  # Ring mode: the total duration of the committed steps.
    scaled: int | None = None
    hosts: tuple[ListedHost, ...] = ()
    """The latest host list; empty if the job does not use one."""
    drains: frozenset[str] = frozenset()  # Nodes and workers that were asked to leave.
    pending_remediations: Mapping[str, Alert] = dataclasses.field(default_factory=dict)
    """The active alerts, by incident ID, whose corrective action (such as a drain) has not been
    applied yet.
    """
    replacing: Mapping[str, int] = dataclasses.field(default_factory=dict)
    """The incarnation of each worker that will leave once its replacement has joined."""
    remediated_at: float = 0.0  # Time of the latest remediation, on the broker's clock.
    scaled_for: str = ""  # The alert that caused the latest scale request; empty if a user made it.
    # The workers per node that the latest scale request needed when it was made.
    scaled_per_node: int = 0
    scale_seq: int = 0  # Stream sequence of the latest `job.scaled`, for compare-and-set.
    drain_seq: int = 0  # Stream sequence of the latest `job.drain`, for compare-and-set.
    stop: JobStopRequested | None = None
    # The latest exit of an agent, unless a node has joined since.
    last_exit: AgentLeft | None = None
    clock: float = 0.0
    """The highest broker timestamp seen so far, in seconds since the epoch."""
    dampers: Mapping[str, NodeFailureHistory] = dataclasses.field(default_factory=dict)
    """The history of rejoins and worker failures of each node."""
    announced_quarantines: Mapping[tuple[str, str], float] = dataclasses.field(default_factory=dict)
    """The published end time of the quarantine for each (node, kind)."""

    @property
    def run(self) -> str:
        """The ID of the current run; empty before the first run."""
        return self.spec.run if self.spec else ""

    @property
    def open(self) -> bool:
        """Whether a run has been submitted and has not ended."""
        return lifecycle.is_open(self.run, over=self.over is not None)

    @property
    def generation_base(self) -> int:
        """The number below which a generation was decided in an earlier event log."""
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
        if self.scaled is not None:
            return self.scaled
        return self.spec.max_nodes * self.spec.nproc_per_node if self.spec else 0

    def ending(self, member: Member | Worker | StartedProcess) -> Termination | None:
        """Return how a worker process stopped taking part in the job, or ``None`` if it has not."""
        return self.endings.get((member.worker, member.incarnation))

    @functools.cached_property
    def member_keys(self) -> frozenset[WorkerIncarnation]:
        """The (worker ID, incarnation number) pairs of the workers that currently take part in the run."""
        return frozenset((m.worker, m.incarnation) for m in self.members)

    @functools.cached_property
    def living(self) -> dict[WorkerIncarnation, str]:
        """Maps each worker process that has started and has not terminated or been evicted to the name of its node.

        A process that has not registered counts only while its node is present.
        """
        known = {w.key: w.node for w in self.workers.values()}
        known |= {
            (s.worker, s.incarnation): s.node
            for s in self.started.values()
            if not self.has_left(s.node)
        }
        return {process: node for process, node in known.items() if process not in self.endings}

    def has_left(self, name: str) -> bool:
        """Return whether a node's agent has left or was declared lost."""
        node = self.nodes.get(name)
        return node is not None and node.left

    def is_leaving(self, member: Member) -> bool:
        """Return whether a worker or its node is leaving the job or being drained."""
        worker = self.workers.get(member.worker)
        is_leaving = (
            worker is not None and worker.incarnation == member.incarnation and worker.leaving
        )
        node = self.nodes.get(member.node)
        return is_leaving or member.worker in self.drains or (node is not None and node.draining)

    def has_state_source(self, gone: Collection[str] = ()) -> bool:
        """Return whether training is running and a worker outside `gone` can send its state to joining workers."""
        if not self.has_ring or self.world is None or self.world.status != "running":
            return False
        known = ((m, self.workers.get(m.worker)) for m in self.members if m.worker not in gone)
        return any(w is not None and w.current and w.incarnation == m.incarnation for m, w in known)

    def completed(self) -> bool:
        """Return whether any member has finished the last step, after which the run only shuts down."""
        return any(e.complete for e in self.endings.values())

    @functools.cached_property
    def waiting(self) -> tuple[Worker, ...]:
        """The workers that have registered but have not been admitted to the job yet, in arrival order."""
        inside = self.member_keys
        out = [
            w for w in self.workers.values() if w.key not in inside and w.key not in self.endings
        ]
        return tuple(sorted(out, key=lambda w: (w.seq, w.worker)))


@dataclasses.dataclass(frozen=True, slots=True)
class PendingProbe:
    """A TCP probe of a worker that is in progress."""

    incarnation: int
    at: float
    # True after a disconnect, when the result is expected within milliseconds and decisions may
    # wait for it.
    urgent: bool


@dataclasses.dataclass(frozen=True)  # With slots, `frozen.replace` would be slow.
class LocalObservations:
    """Observations of this service instance that are not in the event log.

    Times are local monotonic seconds.
    """

    streams: Mapping[str, Window] = dataclasses.field(default_factory=dict)
    """The recent heartbeat intervals of each worker and agent, keyed by worker ID or `node_key`."""
    heartbeats: Mapping[str, WorkerHeartbeat] = dataclasses.field(
        default_factory=dict
    )  # Latest heartbeat of each worker.
    working: Mapping[str, tuple[int, int, float]] = dataclasses.field(default_factory=dict)
    """The incarnation, step and start time of each worker's current computation."""
    disconnected: Mapping[str, float] = dataclasses.field(default_factory=dict)
    """Time of the broker's disconnect notification, by worker ID or `node_key`."""
    checks: Mapping[str, PendingProbe] = dataclasses.field(default_factory=dict)
    noticed: Mapping[tuple[str, str], float] = dataclasses.field(default_factory=dict)
    """When this service received each report of a broken connection or a frozen or unreachable
    worker.

    The keys are (evidence source, worker ID) pairs. For broken connections, only the first report
    counts.
    """
    requested_at: Mapping[str, float] = dataclasses.field(default_factory=dict)
    """When each recent event was queued for publishing, by message ID.

    This prevents duplicate requests.
    """
    rtt: Mapping[str, Mapping[str, float]] = dataclasses.field(default_factory=dict)
    """Latency in milliseconds from each node to other nodes, including a penalty for low
    bandwidth.
    """
    reports: Mapping[str, tuple[float, tuple[str, ...] | None]] = dataclasses.field(
        default_factory=dict
    )
    """Each node's latest report of unreachable peers, with its time.

    A report of ``None`` means the node is isolated.
    """
    stalls: Mapping[str, Mapping[WorkerIncarnation, Stall]] = dataclasses.field(
        default_factory=dict
    )
    """The stalled ranks of each node, from its latest heartbeat (restart mode)."""
    snapshot_parts: Mapping[str, tuple[tuple[int, int], ...]] = dataclasses.field(
        default_factory=dict
    )
    """The latest `NodeHeartbeat.snapshot_parts` of each node (restart mode)."""
    # Where they are served.
    snapshot_addresses: Mapping[str, str | None] = dataclasses.field(default_factory=dict)
    idle_since: float | None = None  # Restart mode: since when no rank has been running.
    # Restart mode: the latest time at which a node with running ranks was unresponsive.
    outage_at: float = -1e9
    missing_since: float | None = None  # Since when the run has lacked nodes that it needs.
    last_heartbeat: float = 0.0  # Time of the latest heartbeat from any sender.
    # Seconds between two heartbeats of an agent in this job's mode.
    heartbeat_interval: float = INTERVAL
    world_at: float = -1e9
    breaks_since: float | None = None
    joins_since: float | None = None
    ready_since: float | None = None  # Since when there has been a quorum but no ring.
    no_ring_since: float | None = None  # Since when there has been no ring.
    gone: frozenset[str] = frozenset()  # Current members that are known to have died or left.
    gone_since: float = 0.0
    gone_changed: float = 0.0
    stop_since: float | None = None
    ahead: float = 0.0  # Offset of the broker's clock from the local monotonic clock, in seconds.
    join_traces: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """The traceparent of each registered worker that has not joined a running ring yet."""
    since: float = 0.0
    """Timestamp of the first event that leads to the next membership change, for tracing; 0 if
    there is none.
    """


@dataclasses.dataclass(frozen=True, slots=True)
class RunRequests:
    """The requests to open and end a job's runs, derived from the event log. See ``runs.py``."""

    submitted_seq: int = 0  # Stream sequence of the latest `job.submitted`, for compare-and-set.
    # The most recent one, by run.
    remembered: Mapping[str, RunRemembered] = dataclasses.field(default_factory=dict)
    decided: frozenset[str] = frozenset()  # The runs that this log has opened or refused.
    has_started: bool = False  # Whether any run in this log has started its workers.
    new: JobSubmitted | None = None
    requested_at: float = 0.0  # When `new` was requested, on the broker's clock.
    end: RunEndRequested | None = None
    # The types of `RunRemembered.requests` that the current run has.
    standing: frozenset[type] = frozenset()


@dataclasses.dataclass(frozen=True, slots=True)
class MembershipState:
    """The membership service's complete state for one job."""

    job: str
    # Unique name of this service instance, which is included in the IDs of its proposals.
    proposer: str
    log_state: LogState = dataclasses.field(default_factory=LogState)
    local: LocalObservations = dataclasses.field(default_factory=LocalObservations)
    pending_heartbeats: tuple[tuple[WorkerHeartbeat | NodeHeartbeat, float], ...] = ()
    """Heartbeats and their times of receipt.

    They are applied to `local` before any other input is handled.
    """
    runs: RunRequests = dataclasses.field(default_factory=RunRequests)


def node_key(node: str) -> str:
    """Return the key of a node's agent in `LocalObservations`. Worker IDs cannot start with `@`."""
    return f"@{node}"


# --------------------------------------------------------------------------------------------- Updates of the log state


K = TypeVar("K")
V = TypeVar("V")


def put(mapping: Mapping[K, V], key: K, value: V) -> dict[K, V]:
    """Return a copy of the mapping with one entry added or replaced."""
    return {**mapping, key: value}


def end_incarnation(
    log_state: LogState, process: WorkerIncarnation, ending: Termination
) -> LogState:
    """Return a copy of the membership state in which a worker process is marked as dead, finished, left or evicted."""
    return frozen.replace(log_state, endings=put(log_state.endings, process, ending))


def live_worker(log_state: LogState, worker: str, incarnation: int) -> Worker | None:
    """Return the registered worker if the given incarnation is still alive, or ``None``."""
    known = log_state.workers.get(worker)
    if known is None or known.incarnation != incarnation or known.key in log_state.endings:
        return None
    return known


def update_worker(log_state: LogState, worker: Worker, **changes: Any) -> LogState:
    """Return a copy of the membership state with the given fields of one worker replaced."""
    changed = frozen.replace(worker, **changes)
    return frozen.replace(log_state, workers=put(log_state.workers, worker.worker, changed))


def mark_node_found(log_state: LogState, name: str) -> LogState:
    """Mark a lost node as available again, because one of its processes has published an event."""
    node = log_state.nodes.get(name)
    if node is None or not node.lost:
        return log_state
    return frozen.replace(
        log_state, nodes=put(log_state.nodes, name, frozen.replace(node, left=False, lost=False))
    )


def links_with_this_break(log_state: LogState) -> dict[tuple[str, str], int]:
    """Return how often the connection between each pair of workers has broken, including the current failure."""
    first = log_state.breaks[0]
    low, high = sorted((first.worker, first.peer))
    return {**log_state.links, (low, high): log_state.links.get((low, high), 0) + 1}
