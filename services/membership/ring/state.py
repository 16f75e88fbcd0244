"""The log state of a run in ring mode."""

from __future__ import annotations

import itertools
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Literal

from msgspec import Struct

from reknit.events import (
    AgentLeft,
    DatasetFingerprint,
    Evidence,
    EvidenceSource,
    Member,
    RingBroken,
    RunConfiguration,
    WorkerDiverged,
    WorkerFinished,
    WorkerStarted,
    WorldChanged,
)
from reknit.services.membership.evidence import make_evidence
from reknit.services.membership.failure_series import FailureSeries
from reknit.services.membership.state import LogState, WorkerIncarnation, key_of

TerminationKind = Literal["died", "finished", "left", "evicted"]  # An evicted worker may still run.
# The connecting and the accepting worker. A firewall may block one direction.
Link = tuple[str, str]


def names_of(workers: Iterable[Member | Worker]) -> tuple[str, ...]:
    """Return the IDs of workers, in the same order."""
    return tuple(worker.worker for worker in workers)


def nodes_of(workers: Iterable[Member | Worker]) -> set[str]:
    """Return the nodes on which workers run."""
    return {worker.node for worker in workers}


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


class RingState(LogState):
    """The workers and the ring of a run.

    A process appears in `started_processes` when it is forked, in `workers` when its registration
    is accepted, in `members` when it is admitted, and in `endings` when it terminates or is
    evicted.
    """

    # The workers:
    started_processes: dict[str, WorkerStarted] = {}
    workers: dict[str, Worker] = {}  # The latest accepted incarnations, even if they have ended.
    endings: dict[WorkerIncarnation, Termination] = {}
    completions: list[WorkerFinished] = []  # After the last step, the run only shuts down.
    suspect: WorkerDiverged | None = None  # Until a rollback has undone the steps that it names.
    leasing_workers: set[WorkerIncarnation] = set()
    replacing: dict[str, int] = {}  # The incarnations that leave once their replacements join.
    last_exit: AgentLeft | None = None  # Unless a node has joined since.
    failures: list[Failure] = []
    ring_attempt: RingAttempt | None = None

    # Compatibility:
    terms: RunConfiguration | None = None  # That of the first worker. Unrelated to `spec.term`.
    refusals: dict[WorkerIncarnation, str] = {}
    announced_refusals: set[WorkerIncarnation] = set()
    inexact_workers: dict[WorkerIncarnation, str] = {}  # Tolerated differences, until announced.

    # The ring:
    world: WorldChanged | None = None
    member_keys: set[WorkerIncarnation] = set()
    has_ring: bool = False  # Whether some members have formed a ring, and thus hold the state.
    oldest_running_generation: int = 0  # After a planned change, the old ring finishes its step.
    start_step: int = 0
    has_committed: bool = False
    most_committed: int = 0  # Unlike `committed`, it does not decrease in a restore.
    breaks: list[RingBroken] = []  # Those of the current generation.
    break_counts: dict[Link, int] = {}  # By sorted pair, in earlier generations.
    link_history: LinkHistory = LinkHistory()
    rebuilds_without_progress: int = 0
    partitioned: set[str] = set()  # Evicted in a partition, and without a committed step since.

    @property
    def is_ending(self) -> bool:
        """Whether a stop was requested, or a member has finished the last step."""
        return bool(self.stop_request or self.completions)

    @property
    def dataset_fingerprint(self) -> DatasetFingerprint:
        """The fingerprint from a worker, once the run has trained on that dataset."""
        if not self.has_committed:
            return self.resumed_fingerprint
        for worker in self.workers.values():
            if worker.key not in self.refusals and worker.dataset.samples:
                return worker.dataset
        return DatasetFingerprint()

    @property
    def limited_restarts(self) -> int:
        """The number of restarts that `spec.max_restarts` limits."""
        return self.restarts_without_progress if self.spec.stop_on_repeat else self.restarts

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

    def is_leaving(self, member: Member | Worker) -> bool:
        """Return whether a worker has announced its departure, or is being drained."""
        worker = self.worker_of(member)
        return (worker is not None and worker.leaving) or self.is_drained(
            member.worker, member.node
        )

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
        return Counter(self.break_counts) + Counter([(low, high)])
