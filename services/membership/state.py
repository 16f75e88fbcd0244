"""The membership service's state for one job."""

from __future__ import annotations

import functools
import itertools
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Literal

from msgspec import Struct, field

from reknit.events import (
    AgentLeft,
    Alert,
    DatasetFingerprint,
    Evidence,
    EvidenceSource,
    JobFinished,
    JobStopRequested,
    JobSubmitted,
    ListedHost,
    Member,
    NodeQuarantined,
    RingBroken,
    RunConfiguration,
    RunEndRequested,
    RunRemembered,
    WorkerDiverged,
    WorkerFinished,
    WorkerStarted,
    WorldChanged,
)

from .attempts import Attempts, FailureSeries, Growth
from .evidence import make_evidence
from .observations import LocalObservations
from .quarantine import NodeFailureHistory

WorkerIncarnation = tuple[str, int]
TerminationKind = Literal["died", "finished", "left", "evicted"]  # An evicted worker may still run.
Link = tuple[
    str, str
]  # The connecting and the accepting worker. A firewall may block one direction.


def key_of(process: Member | Worker | WorkerStarted | Failure) -> WorkerIncarnation:
    """Return the worker ID and the incarnation that identify a process."""
    return process.worker, process.incarnation


def names_of(workers: Iterable[Member | Worker]) -> tuple[str, ...]:
    """Return the IDs of workers, in the same order."""
    return tuple(worker.worker for worker in workers)


def nodes_of(workers: Iterable[Member | Worker]) -> set[str]:
    """Return the nodes on which workers run."""
    return {worker.node for worker in workers}


@functools.lru_cache(maxsize=1 << 16)
def natural_sort_key(name: str) -> tuple[tuple[int, int | str], ...]:
    """Return a key that orders n2 before n10, and numbers before text."""
    parts = re.findall(r"\d+|\D+", name)
    return tuple((0, int(part)) if part.isdigit() else (1, part) for part in parts)


class Node(Struct):
    """A node whose agent has joined the run. `AgentJoined` describes the first fields."""

    node: str
    nproc: int
    client_id: int = 0
    host: str = ""
    labels: Mapping[str, str] = {}
    gossip_address: str = ""
    liveness_address: str = ""
    capacity: int = 0
    seq: int = 0  # The stream sequence of the latest `node.joined`.

    host_entry: ListedHost | None = None  # In the latest host list.
    listed_as: str | None = None  # The name under which the node last appeared in a host list.
    draining: bool = False
    left: bool = False  # For any cause, including the next two.
    lost: bool = False
    gave_up: bool = False  # Its agent no longer restarts the failed workers.


# ------------------------------------------------------------------------- The records of ring mode


class Worker(Struct):
    """A worker process whose registration was accepted."""

    worker: str
    incarnation: int
    node: str
    pid: int
    address: str
    client_id: int = 0  # The broker's ID of its connection; 0 if unknown.
    state_step: int | None = None  # The step whose state a rejoining worker holds.
    seq: int = 0  # The stream sequence of the registration, which defines the arrival order.
    dataset: DatasetFingerprint = DatasetFingerprint()
    source_digests: Mapping[str, str] = {}  # By file, starting with the script.

    is_inherited: bool = False  # It is a member from a lost log, and has not registered again.
    has_state: bool = False  # It has synced, or was a member from the start.
    leaving: bool = False
    unsaved: bool = False  # It is leaving with steps that no checkpoint contains.
    frozen_state: str | None = None  # The kernel's state of a frozen process.
    probe_error: str | None = None  # From the latest TCP probe that timed out.

    @property
    def key(self) -> WorkerIncarnation:
        """The worker's ID and incarnation."""
        return self.worker, self.incarnation

    def is_process(self, node: str, pid: int) -> bool:
        """Return whether this worker runs in the given operating system process."""
        return self.node == node and self.pid == pid

    def member(self, role: Literal["active", "spare"]) -> Member:
        """Return the worker's entry in a membership."""
        return Member(self.worker, self.incarnation, self.node, self.pid, self.address, role)


class Termination(Struct):
    """How and why a worker process stopped taking part in a job."""

    how: TerminationKind
    evidence: Evidence
    code: int | None = None  # The exit status, once the process has been reaped.
    asked_to_leave: bool = False  # It exited on request, possibly before the end of its script.
    complete: bool = False  # It finished after applying the run's last step.
    generation: int = 0  # The generation in which it finished, if it did.

    @property
    def is_graceful(self) -> bool:
        """Whether the worker finished its loop or left on request."""
        return self.how in ("finished", "left")


class Failure(Struct):
    """An unexpected end of a worker. The root cause of a failed run is chosen from these."""

    worker: str
    incarnation: int
    text: str  # The last line of the traceback, or a description of the exit.
    step: int  # The step in progress, or `committed` if that is unknown.
    committed: int
    registered: bool
    leased: bool  # It was processing a leased shard. The shards service handles such failures.
    cause: Literal["exception", "exit", "crash", "external"] = "exception"
    error_type: str | None = None
    usage_error: bool = False  # reknit rejected the script.
    log: str | None = None
    counts_as_restart: bool = True  # False if another failure of its attempt has counted.

    @property
    def is_script_error(self) -> bool:
        """Whether the script raised an exception or exited with an error code."""
        return self.cause in ("exception", "exit")


class RingAttempt(Struct):
    """The latest failed attempt to get past a step. See `ring.run_outcome`."""

    series: FailureSeries
    step: int  # Only a run that gets beyond this step has made progress.
    failed_at: float
    pause: float  # The seconds until the next attempt.
    counted_process: WorkerIncarnation  # Its exit counts as the restart.
    workers: dict[str, int]  # The incarnation of each worker that has failed in this attempt.


def ring_links(members: Sequence[Member]) -> frozenset[Link]:
    """Return the directed links of a ring in the given order."""
    if len(members) < 2:
        return frozenset()
    return frozenset(itertools.pairwise(member.worker for member in [*members, members[0]]))


class LinkHistory(Struct, frozen=True):
    """Which links have connected in the rebuilds of a ring since the last committed step.

    A link fails if it cannot connect or deliver data, but not if it is closed or reset. The result
    of a link between two nodes applies to all pairs of their workers, which share the network path.
    """

    failed_links: frozenset[Link] = frozenset()
    working_links: frozenset[Link] = frozenset()

    def after(self, members: Sequence[Member], breaks: Sequence[RingBroken]) -> LinkHistory:
        """Return the history after one more rebuild, unless all of its links have connected."""
        unmade = {(report.worker, report.peer) for report in breaks if report.unmade}
        if not unmade:
            return self
        on_node = defaultdict(list)
        for member in members:
            on_node[member.node].append(member.worker)
        siblings = {member.worker: on_node[member.node] for member in members}

        failed: set[Link] = set()
        working: set[Link] = set()
        for link in ring_links(members) | unmade:
            sources, targets = siblings[link[0]], siblings[link[1]]
            results = failed if link in unmade else working
            if sources is targets:
                results.add(link)
            # The first failure may have stopped a running ring before data reached the other links.
            elif link in unmade or self.failed_links:
                results.update(itertools.product(sources, targets))
        if (working - failed) & self.failed_links:  # The network has changed since those results.
            return LinkHistory().after(members, breaks)
        all_failed = self.failed_links | failed
        return LinkHistory(all_failed, (self.working_links | working) - all_failed)

    def among(self, workers: Collection[str]) -> LinkHistory:
        """Return the history of the links between the given workers."""
        is_inside = set(workers).issuperset
        return LinkHistory(
            frozenset(filter(is_inside, self.failed_links)),
            frozenset(filter(is_inside, self.working_links)),
        )


# ------------------------------------------------------------------------------------------ The run


class LogState(Struct):
    """The state of a job's current run, derived from the event log.

    In ring mode, a process appears in `started_processes` when it is forked, in `workers` when its
    registration is accepted, in `members` when it is admitted, and in `endings` when it terminates
    or is evicted. Restart mode tracks its ranks in `attempts` instead.
    """

    spec: JobSubmitted = JobSubmitted(run="", script="")  # The default precedes the first run.
    # All runs of a job share these three fields:
    generation: int = 0
    last_seqs: dict[type, int] = {}  # By event type, for compare-and-set.
    clock: float = 0.0  # The highest timestamp of the events that `decide` has accepted.

    finish_event: JobFinished | None = None
    stop_request: JobStopRequested | None = None
    restarts: int = 0  # Those that count toward `--max-restarts`.
    committed: int = 0  # The number of committed steps, including restored steps.

    nodes: dict[str, Node] = {}  # Including those that have left.
    hosts: tuple[ListedHost, ...] = ()
    last_exit: AgentLeft | None = None  # Unless a node has joined since.
    node_histories: defaultdict[str, NodeFailureHistory] = field(
        default_factory=lambda: defaultdict(NodeFailureHistory)
    )
    announced_quarantines: dict[tuple[str, str], float] = {}  # The end, by node and cause.

    requested_workers: int | None = None  # In the latest scale request.
    requested_per_node: int = 0  # The most that this request needed on one node when it was made.
    is_autoscaled: bool = False  # Whether the autoscaler has made that request.
    targets: Mapping[str, int] = {}
    drains: set[str] = set()  # The drained workers. See also `Node.draining`.
    remediations: dict[str, Alert] = {}  # The pending ones, by incident.
    remediated_at: float = 0.0
    replacing: dict[str, int] = {}  # The incarnations that leave once their replacements join.

    # Restart mode:
    attempts: Attempts = field(default_factory=Attempts)
    growth: Growth = field(default_factory=Growth)

    # Ring mode, the workers:
    started_processes: dict[str, WorkerStarted] = {}
    workers: dict[str, Worker] = {}  # The latest accepted incarnations, even if they have ended.
    endings: dict[WorkerIncarnation, Termination] = {}
    completions: list[WorkerFinished] = []  # After the last step, the run only shuts down.
    suspect: WorkerDiverged | None = None  # Until a rollback has undone the steps that it names.
    leasing_workers: set[WorkerIncarnation] = set()
    failures: list[Failure] = []
    ring_attempt: RingAttempt | None = None

    # Ring mode, compatibility:
    terms: RunConfiguration | None = None  # That of the first worker. Unrelated to `spec.term`.
    resumed_fingerprint: DatasetFingerprint = DatasetFingerprint()
    refusals: dict[WorkerIncarnation, str] = {}
    announced_refusals: set[WorkerIncarnation] = set()
    inexact_workers: dict[WorkerIncarnation, str] = {}  # Accepted despite this difference.
    inexact_announced: set[WorkerIncarnation] = set()

    # Ring mode, the ring:
    world: WorldChanged | None = None
    member_keys: set[WorkerIncarnation] = set()
    has_ring: bool = False  # Whether some members have formed a ring, and thus hold the state.
    oldest_running_generation: int = 0  # After a planned change, the old ring finishes its step.
    start_step: int = 0
    has_committed: bool = False
    worked_seconds: float = 0.0
    breaks: list[RingBroken] = []  # Those of the current generation.
    break_counts: dict[Link, int] = {}  # By sorted pair, in earlier generations.
    link_history: LinkHistory = LinkHistory()
    rebuilds_without_progress: int = 0
    partitioned: set[str] = set()  # Evicted in a partition, and without a committed step since.

    @property
    def run(self) -> str:
        """The ID of the current run; empty before the first run."""
        return self.spec.run

    @property
    def open(self) -> bool:
        """Whether a run has been submitted and has not ended."""
        return bool(self.spec.run) and not self.finish_event

    @property
    def is_ring(self) -> bool:
        """Whether the run uses ring mode."""
        return self.spec.mode == "ring"

    @property
    def is_ending(self) -> bool:
        """Whether a stop was requested, or a member has finished the last step."""
        return bool(self.stop_request or self.completions)

    @property
    def is_inherited(self) -> bool:
        """Whether the latest membership was decided in an event log that is lost."""
        return self.generation < self.spec.generation_base

    @property
    def next_generation(self) -> int:
        """The number of the next membership."""
        return max(self.generation, self.spec.generation_base) + 1

    @property
    def max_active(self) -> int:
        """The maximum number of active workers."""
        if self.requested_workers is not None:
            return self.requested_workers
        return self.spec.max_nodes * self.spec.nproc_per_node

    def last_seq(self, kind: type) -> int:
        """Return the stream sequence that a compare-and-set of this event type must match."""
        return self.last_seqs.get(kind, 0)

    # ---------------------------------------------------------------------------------------- Nodes

    @property
    def present_nodes(self) -> dict[str, Node]:
        """The nodes that have neither left nor been declared lost."""
        return {name: node for name, node in self.nodes.items() if not node.left}

    @property
    def staying_nodes(self) -> dict[str, Node]:
        """The present nodes that are not being drained."""
        return {name: node for name, node in self.present_nodes.items() if not node.draining}

    @property
    def healthy_nodes(self) -> list[str]:
        """The staying nodes, except those with a dead agent or a failed health check."""
        faulty = self.attempts.unhealthy.keys() | self.attempts.dead_agents
        return [name for name in self.staying_nodes if name not in faulty]

    def quarantined_nodes(self, at: float) -> dict[str, NodeQuarantined]:
        """Return the nodes whose new workers are not admitted at this time."""
        return {
            node: period
            for node, history in self.node_histories.items()
            if (period := history.active_period(node, self.run, at))
        }

    def has_left(self, name: str) -> bool:
        """Return whether a node's agent has left or was declared lost."""
        return name in self.nodes and self.nodes[name].left

    def mark_found(self, name: str) -> bool:
        """Record that a process of a node has published, and return whether the node was lost."""
        node = self.nodes.get(name)
        if not node or not node.lost:
            return False
        node.left = node.lost = False
        return True

    def is_leaving(self, member: Member | Worker) -> bool:
        """Return whether a worker or its node is leaving the job or being drained."""
        worker, node = self.worker_of(member), self.nodes.get(member.node)
        if (worker and worker.leaving) or (node and node.draining):
            return True
        return member.worker in self.drains

    # ------------------------------------------------------------------------------------ Ring mode

    @property
    def status(self) -> str | None:
        """The status of the latest membership."""
        return self.world.status if self.world else None

    @property
    def members(self) -> tuple[Member, ...]:
        """The workers that take part in the run, in ring order."""
        return self.world.members if self.world else ()

    @property
    def slots(self) -> int:
        """The number of micro-batches in a step; 0 until a worker has registered."""
        return self.terms.slots if self.terms else 0

    @property
    def live_workers(self) -> list[Worker]:
        """The registered workers that have neither terminated nor been evicted."""
        return [worker for worker in self.workers.values() if worker.key not in self.endings]

    @property
    def waiting(self) -> list[Worker]:
        """The live workers that have not been admitted yet, in arrival order."""
        waiting = [worker for worker in self.live_workers if worker.key not in self.member_keys]
        return sorted(waiting, key=lambda worker: (worker.seq, worker.worker))

    @property
    def live_process_nodes(self) -> dict[WorkerIncarnation, str]:
        """The node of each live worker, and of each process that is starting on a present node."""
        nodes = {worker.key: worker.node for worker in self.live_workers}
        for started in self.started_processes.values():
            if not (self.has_left(started.node) or self.termination_of(started)):
                nodes[key_of(started)] = started.node
        return nodes

    def is_registered(self, process: WorkerIncarnation) -> bool:
        """Return whether a process is the latest accepted incarnation of its worker."""
        name, incarnation = process
        return name in self.workers and self.workers[name].incarnation == incarnation

    def worker_of(self, member: Member | Worker) -> Worker | None:
        """Return a member's registration, unless another incarnation has replaced it."""
        return self.workers[member.worker] if self.is_registered(key_of(member)) else None

    def workers_of(self, members: Iterable[Member | Worker]) -> Iterator[Worker]:
        """Yield the registrations of the members that have not been replaced."""
        return filter(None, map(self.worker_of, members))

    def live_worker(self, name: str, incarnation: int | None = None) -> Worker | None:
        """Return a registered worker if it is alive, and has `incarnation` if that is given."""
        worker = self.workers.get(name)
        if worker and worker.key not in self.endings and incarnation in (None, worker.incarnation):
            return worker
        return None

    def termination_of(self, member: Member | Worker | WorkerStarted) -> Termination | None:
        """Return how a process has stopped taking part in the job, if it has."""
        return self.endings.get(key_of(member))

    def end_process(
        self,
        process: WorkerIncarnation,
        how: TerminationKind,
        source: EvidenceSource,
        observer: str,
        detail: str,
    ) -> Termination:
        """Record that a process has stopped taking part in the job, with the evidence."""
        ending = Termination(how, make_evidence(source, process[0], observer, detail))
        self.endings[process] = ending
        return ending

    def count_breaks(self) -> dict[Link, int]:
        """Return `break_counts` with the break of the current generation."""
        # One break makes the other workers close their links too, so only the first report counts.
        report = self.breaks[0]
        low, high = sorted((report.worker, report.peer))
        return self.break_counts | {(low, high): self.break_counts.get((low, high), 0) + 1}


class RunRequests(Struct):
    """The requests to open and end a job's runs, derived from the event log. See `runs`."""

    remembered: dict[str, RunRemembered] = {}  # The latest memory of each run of a lost log.
    decided: set[str] = set()  # The runs that this log has opened or refused.
    last_started_run: str = ""  # The latest run whose workers have started in this log.

    # Each submission resets these:
    requested_run: JobSubmitted | None = None
    requested_at: float = 0.0
    end_request: RunEndRequested | None = None
    standing_requests: set[type] = set()  # The types of requests that this log has for the run.


class MembershipState(Struct):
    """Everything that an instance of the service knows about a job."""

    job: str
    proposer: str  # The unique name of the instance.
    log_state: LogState = field(default_factory=LogState)
    local: LocalObservations = field(default_factory=LocalObservations)
    runs: RunRequests = field(default_factory=RunRequests)
    version: str = ""  # The instance's version of reknit.
    # If the control plane can move, the node that runs it, and the node that ran it before.
    host: str = ""
    previous_host: str = ""
