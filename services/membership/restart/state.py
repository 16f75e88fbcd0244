"""The log state of a run in restart mode."""

from __future__ import annotations

from collections import Counter
from collections.abc import Set as AbstractSet

from msgspec import Struct, field
from msgspec.structs import replace

from reknit.events import (
    GrowthDeferred,
    JobFinished,
    Layout,
    Member,
    NodeFault,
    NodeReady,
    NodeUnhealthy,
    NumericalChecks,
    NumericalFaultReported,
    SizeLimited,
    SizeLimits,
    WorkerExited,
    WorkerFailed,
    WorkerLeaving,
    WorldChanged,
)
from reknit.services.membership.failure_series import FailureSeries
from reknit.services.membership.state import LogState, WorkerIncarnation, key_of


class Attempt(Struct):
    """One launch of all ranks. It has ended when `running` is empty."""

    generation: int
    members: tuple[Member, ...]  # In rank order.
    started_at: float
    ranks: dict[WorkerIncarnation, int] = {}
    by_node: dict[str, list[Member]] = {}
    restored_step: int | None = None  # Where `reknit.State` has started or resumed.

    running: dict[str, set[str]] = {}  # The workers whose exits are awaited, by node.
    exits: dict[str, WorkerExited] = {}  # By worker, in log order.
    lost: dict[str, str] = {}  # The reason for the loss of each lost node.
    # Why the ranks are stopped deliberately. Later failures do not count against the job.
    planned_stop_reason: str | None = None
    is_stopped_by_node: bool = False  # For example, because the node is being preempted.
    stopping: bool = False  # Whether the pause has been published.
    failure: WorkerFailed | None = None  # The published root cause.
    has_hang_expired: bool = False  # Whether that is an expiry of `--stuck-after`.
    # The script is not known to resume, but cannot have trained, so a bad node may be excluded.
    has_failed_to_start: bool = False
    checked_nodes: set[str] = set()  # Those that run a check if they are blamed.

    fault_report: NumericalFaultReported | None = None  # The fault that ends this attempt.
    has_unhealthy_node: bool = False
    retry_pause: float = 0.0  # The seconds between the failure and the next attempt.
    retry_at: float | None = None  # The end of that pause, once it has been announced.
    rejection: str | None = None  # Why the ranks cannot run at this world size.
    has_failed_size: bool = False  # Whether `failure` counts against the size instead of the job.

    resize_requests: dict[str, int] = {}  # The ranks that each resizing node wants; 0 to leave.
    layout: Layout = ()  # The announced layout of the next attempt.
    prepared: set[str] = set()  # The nodes that have started standbys for `layout`.
    is_layout_ready: bool = False  # Whether the agents may stop their ranks.
    announced_limit: SizeLimited | None = None
    announced_deferral: GrowthDeferred | None = None
    # The number of events of each type about this attempt's size, which makes message IDs unique.
    announcements: Counter[type] = field(default_factory=Counter)

    @classmethod
    def start(cls, world: WorldChanged, at: float) -> Attempt:
        """Return the attempt of a running membership."""
        attempt = cls(world.generation, world.members, at)
        for rank, member in enumerate(world.members):
            attempt.ranks[key_of(member)] = rank
            attempt.by_node.setdefault(member.node, []).append(member)
            attempt.running.setdefault(member.node, set()).add(member.worker)
        return attempt

    @property
    def nodes(self) -> set[str]:
        """The nodes on which the ranks were started."""
        return set(self.by_node)

    @property
    def size(self) -> int:
        """The world size."""
        return len(self.members)

    @property
    def must_stop(self) -> bool:
        """Whether a stop is planned, a rank has failed or a node was lost."""
        if self.planned_stop_reason or self.failure or self.lost:
            return True
        return not all(exit_.expected for exit_ in self.exits.values())

    @property
    def keeps_all_ranks(self) -> bool:
        """Whether all ranks are running and no pause is published. A rank may still be hanging."""
        return not (self.stopping or self.exits or self.lost)

    @property
    def is_resizing(self) -> bool:
        """Whether a resize has been requested or announced."""
        return bool(self.layout or self.resize_requests)

    @property
    def worked_seconds(self) -> float:
        """The time for which the ranks were training, according to those that have exited."""
        return max((exit_.worked_seconds for exit_ in self.exits.values()), default=0.0)

    @property
    def suspects(self) -> tuple[Member, ...]:
        """The rank that has caused the failure, or all ranks if the evidence identifies no node."""
        if not self.failure:
            return ()
        return self.members if self.failure.unattributed else (self.members[self.failure.rank],)

    def rank_of(self, exit_: WorkerExited) -> int:
        """Return the rank of one of the `exits`."""
        return self.ranks[key_of(exit_)]

    def record_departure(self, event: WorkerLeaving | WorkerExited, *, is_inherited: bool) -> None:
        """Record that a rank leaves or has exited, which may start a planned stop."""
        if key_of(event) not in self.ranks:
            return
        if isinstance(event, WorkerLeaving):
            if not self.must_stop:
                self.planned_stop_reason = event.reason
                self.is_stopped_by_node = True
            return

        self.exits[event.worker] = event
        if workers := self.running.get(event.node):
            workers.discard(event.worker)
            if not workers:
                del self.running[event.node]
        # An agent that has not received the ranks' assignment stops its idle processes without
        # `worker.leaving`. In a new event log, however, the exit of a stopped rank can precede the
        # failure that has caused it.
        if event.code != 0 and not (is_inherited or self.must_stop):
            self.planned_stop_reason = f"node {event.node} stopped its processes during the start"

    def lose(self, node: str, reason: str) -> None:
        """Stop waiting for the exits of a node's ranks."""
        self.lost[node] = reason
        self.running.pop(node, None)

    def excuse_exits(self, reason: str) -> None:
        """Treat the stop as planned, because the ranks have reported why they exit."""
        if not (self.failure or self.lost):
            self.planned_stop_reason = reason


class StepRange(Struct, frozen=True):
    """The numbers of steps that the slowest and the fastest rank of an attempt have completed."""

    slowest: int
    fastest: int


class Growth(Struct):
    """What the resizes of a run have cost. `restart.growth` defines the terms."""

    # Set when the latest attempt starts:
    setup_seconds: float = 0.0  # The latest measurement.
    carried_backoff: float = float("-inf")  # The first growth has an unlimited credit.
    downtime: float = 0.0  # The seconds without training before the start.
    cost_factor: int = 0  # The multiple of the start's cost that counts; 0 unless it is a resize.
    rejections: int = 0  # The rejected sizes since the job last trained with a new node.
    was_flapping: bool = False
    new_nodes: set[str] = set()
    stable_spares: set[str] = set()
    requested: set[str] = set()

    # What has happened since:
    has_stepped: bool = False
    stopped_at: float | None = None  # When training stopped, which precedes any hang or timeout.
    has_waited: bool = False  # For missing nodes or for a retry.
    departed: set[str] = set()  # The nodes that have left or were lost, even if they have returned.
    # The latest series of joining nodes.
    first_arrival: float = float("-inf")
    latest_arrival: float = float("-inf")


class RestartState(LogState):
    """A run's latest attempt, and what outlives an attempt.

    `worked_seconds` includes only the attempts that have ended.
    """

    attempt: Attempt | None = None
    growth: Growth = field(default_factory=Growth)
    requested_per_node: int = 0  # The most that the latest scale request needed on one node.
    uses_state: bool = False  # Whether any attempt has reached a loop of `reknit.State`.
    awaiting: str = ""  # What the latest membership waits for.
    # The failure of the run, which is published after all ranks have exited.
    pending_end: JobFinished | None = None
    # The reports about the attempt of a lost event log, which can precede its membership.
    inherited_reports: list[WorkerLeaving | WorkerExited] = []

    ready: dict[str, NodeReady] = {}  # The nodes with idle processes, in order of arrival.
    ready_seqs: dict[str, int] = {}  # The stream sequence of each node's latest `node.ready`.
    # Those of the latest attempt's spares. A replay that skips old events must still read them.
    spare_announcements: tuple[int, ...] = ()
    dead_agents: frozenset[str] = frozenset()  # Their ports have refused a connection.
    blamed: dict[str, int] = {}  # The latest generation whose failure each node may have caused.
    unhealthy: dict[str, NodeUnhealthy] = {}  # The nodes that cannot start ranks.

    # See `restart.bad_nodes`.
    node_faults: tuple[NodeFault, ...] = ()
    failed_device_checks: dict[str, str] = {}  # From each node's latest `node.ready`.
    storage_alerts: set[str] = set()  # The active incidents.

    last_steps: StepRange | None = None  # At the latest failure for which they are known.
    last_signature: str | None = None
    series: FailureSeries | None = None
    hang_expiries: int = 0  # Of `--stuck-after`, since the last progress.
    # 0 once the default limit has given way. That lasts, since the next evaluation takes as long.
    stuck_factor: int = 1

    numerical_checks: NumericalChecks = NumericalChecks()  # For the ranks of the next attempt.
    rollback_step: int = 0  # The step to which the latest rollback has returned.
    rollbacks_without_progress: int = 0

    size_limits: SizeLimits = SizeLimits()
    fallback_nodes: tuple[str, ...] = ()  # They last ran at the size `size_limits.fallback`.

    @property
    def running_nodes(self) -> AbstractSet[str]:
        """The nodes that have running ranks."""
        return self.attempt.running.keys() if self.attempt else set()

    @property
    def healthy_nodes(self) -> list[str]:
        """The staying nodes, except those with a dead agent or a failed health check."""
        faulty = self.unhealthy.keys() | self.dead_agents
        return [name for name in self.staying_nodes if name not in faulty]

    def end_processes(self, node: str, reason: str) -> None:
        """Record that all ranks and idle processes of a node have terminated."""
        self.ready.pop(node, None)
        if self.attempt and node in self.attempt.running:
            self.attempt.lose(node, reason)

    def discard_idle_process(self, exit_: WorkerExited) -> None:
        """Withdraw the readiness of a node on which an idle process has exited."""
        report = self.ready.get(exit_.node)
        if report and key_of(exit_) in map(key_of, report.members):
            del self.ready[exit_.node]

    def forget_node(self, node: str) -> None:
        """Discard the evidence against a name whose new agent may run on another machine."""
        self.dead_agents -= {node}
        for by_node in (self.unhealthy, self.failed_device_checks, self.blamed):
            by_node.pop(node, None)
        self.node_faults = tuple(fault for fault in self.node_faults if fault.node != node)

    def forgive_failures(self) -> None:
        """Stop counting the earlier failures against the job."""
        self.last_signature = self.series = None
        self.restarts_without_progress = 0
        if self.last_steps:  # Otherwise, the next hang may be the same long evaluation.
            self.hang_expiries = 0

    def reset_rollbacks(self, checks: NumericalChecks) -> None:
        """Continue with these checks, and stop counting the earlier rollbacks."""
        self.numerical_checks = checks
        self.rollback_step = self.rollbacks_without_progress = 0

    def set_fallback(self, attempt: Attempt) -> None:
        """Make the size of an attempt the one to which the job returns if a new size fails."""
        failed = tuple(entry for entry in self.size_limits.failed if entry.size != attempt.size)
        self.size_limits = replace(self.size_limits, fallback=attempt.size, failed=failed)
        self.fallback_nodes = tuple(attempt.by_node)
