"""The membership service's immutable state for one job.

`LogState` is derived from the event log, so it is equal in all instances that have read the same log, including one
that was restarted. `LocalObservations` holds what only this process has observed, such as heartbeat times and
disconnect notifications. Decisions need both, but local observations are simply collected again after a restart.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Literal, TypeAlias, TypeVar

from reknit.events import (
    Alert,
    AnyPulse,
    Content,
    Evidence,
    JobFinished,
    JobStopAsked,
    JobSubmitted,
    ListedHost,
    Member,
    Mode,
    ModeSelected,
    NodeReady,
    RingBroken,
    Stall,
    Terms,
    WorkerExited,
    WorkerFailed,
    WorkerHeartbeat,
    WorldChanged,
)
from reknit.run import lifecycle

from .phi_accrual import Window
from .quarantine import Damper

# ---------------------------------------------------------------------------------------------- Attempts (restart mode)


@dataclasses.dataclass(frozen=True, slots=True)
class Attempt:
    """One start of all ranks."""

    generation: int
    members: tuple[Member, ...]  # In rank order.
    exits: Mapping[str, WorkerExited] = dataclasses.field(default_factory=dict)  # By worker, in log order.
    lost: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """Node -> reason, for nodes whose remaining ranks will never be reported as exited."""
    planned: str = ""  # Why the attempt is stopped deliberately. Failures that follow such a stop do not count.
    stopping: bool = False  # The agents have been asked to stop the ranks.
    failure: WorkerFailed | None = None  # The root cause, once it has been published.

    @property
    def running(self) -> tuple[Member, ...]:
        """The members that may still be running."""
        return tuple(m for m in self.members if m.worker not in self.exits and m.node not in self.lost)

    def rank_of(self, worker: str, incarnation: int) -> int | None:
        """Return the rank of a process, or ``None`` if it is not part of this attempt."""
        ranks = (rank for rank, m in enumerate(self.members) if (m.worker, m.incarnation) == (worker, incarnation))
        return next(ranks, None)


@dataclasses.dataclass(frozen=True, slots=True)
class Attempts:
    """The latest attempt of a run, and what the next one depends on."""

    ready: Mapping[str, NodeReady] = dataclasses.field(default_factory=dict)  # By node, in order of arrival.
    latest: Attempt | None = None
    last_signature: str = ""  # Signature of the latest failure.
    last_node: str = ""  # Node of the latest failure.
    fatal: str = ""  # Why the latest failure ends the run; empty if the ranks are restarted.
    awaiting: str = ""  # What the latest world said that the run is waiting for.
    selections: tuple[ModeSelected, ...] = ()  # The first selection of each mode. Two entries fail the run.


# --------------------------------------------------------------------------------------------- Connectivity of the ring


Link: TypeAlias = tuple[str, str]
"""Who dials, and whom. A path that is cut fails both ways; a firewall may let one of them through."""


@dataclasses.dataclass(frozen=True, slots=True)
class LinkHistory:
    """What rings that were tried one after the other, without a step between them, have told of the network.

    A link that was made and broke says nothing here: only one that cannot be made is evidence of a path that is not
    there. When a step is committed, everything is forgotten: the network is what it is today.
    """

    unmade: frozenset[Link] = frozenset()  # links that could not be made, once or more often
    made: frozenset[Link] = frozenset()  # links of the same rings of which nobody said so

    def after(self, members: Sequence[Member], breaks: Sequence[RingBroken]) -> LinkHistory:
        """Return it with one more ring of these members, which ended with these reports."""
        told = frozenset((b.worker, b.peer) for b in breaks if b.unmade)
        if not told:
            return self
        unmade = self.unmade | told
        return LinkHistory(unmade, (self.made | ring_links(members)) - unmade)

    def among(self, workers: Collection[str]) -> LinkHistory:
        """Return what is known of the links between these workers."""
        unmade, made = (
            frozenset((a, b) for a, b in some if a in workers and b in workers) for some in (self.unmade, self.made)
        )
        return LinkHistory(unmade, made)


def ring_links(members: Sequence[Member]) -> frozenset[Link]:
    """Return the links of a ring in this order, each as who dials and whom."""
    names = [m.worker for m in members]
    return frozenset(zip(names, names[1:] + names[:1], strict=True)) if len(names) > 1 else frozenset()


# --------------------------------------------------------------------------------------------------- The state of a job


WorkerIncarnation = tuple[str, int]  # The ID of a worker, and its incarnation number.


@dataclasses.dataclass(frozen=True, slots=True)
class Worker:
    """A worker that registered and was let in: its newest life."""

    worker: str
    incarnation: int
    node: str
    pid: int
    address: str
    client_id: int = 0
    has_state_of: int = -1
    seq: int = 0  # stream sequence of the registration: the order of arrival
    current: bool = False
    """This life has the state: it has caught up, in the ring or beside it, or was there at the beginning."""
    leaving: bool = False
    unsaved: bool = False  # it leaves with steps that no checkpoint has
    frozen: str = ""  # kernel process state as its agent reported it, empty when it runs
    unreachable: str = ""  # why a dial got no answer, empty when none was tried or it was answered
    content: Content = dataclasses.field(default_factory=Content)  # what its dataset holds, as far as it has told
    code: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """File of its script -> digest; the script itself is the first."""

    @property
    def life(self) -> WorkerIncarnation:
        """Id and incarnation."""
        return self.worker, self.incarnation

    def member(self, role: Literal["active", "spare"]) -> Member:
        """Return the worker as a member of a world."""
        return Member(
            worker=self.worker,
            incarnation=self.incarnation,
            node=self.node,
            pid=self.pid,
            address=self.address,
            role=role,
        )


@dataclasses.dataclass(frozen=True, slots=True)
class Started:
    """A process that an agent forked; it may not have registered yet."""

    worker: str
    incarnation: int
    node: str


@dataclasses.dataclass(frozen=True, slots=True)
class Node:
    """An agent's node."""

    node: str
    nproc: int
    client_id: int = 0
    seq: int = 0
    host: str = ""  # address that its agent is reached at
    labels: Mapping[str, str] = dataclasses.field(default_factory=dict)
    gossip: str = ""  # address at which its agent takes gossip, empty if it takes none
    on: ListedHost | None = None  # of the newest list of hosts the one that it is on
    listed_as: str = ""  # what a list called the host that it is on, or was on last
    left: bool = False
    room: int = 0  # workers that its processors or accelerators are enough for; 0: not told
    lost: bool = False  # left, but not by its own word: its agent was found gone
    draining: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class Ending:
    """How one life of a worker ended."""

    how: Literal["died", "finished", "left", "evicted"]
    """died: unexpectedly; finished: the loop is done; left: as asked; evicted: found dead, may still run."""
    evidence: Evidence
    node: str = ""
    code: int | None = None  # exit status once the process was reaped
    complete: bool = False  # finished without having been asked to leave: the run's last step is applied
    step: int = -1
    state_hash: str = ""
    generation: int = 0  # in which it finished; 0 for every other ending


@dataclasses.dataclass(frozen=True, slots=True)
class Failure:
    """Something that went wrong by itself, in log order: what the root cause of a failed run is looked up in."""

    worker: str
    incarnation: int
    text: str  # last line of the traceback, or how the process ended
    step: int  # step it worked on, or the job's steps so far where unknown
    cause: Literal["exception", "exit", "crash", "external"]
    """The script raised, exited with an error code, crashed or ran out of memory, or was terminated from outside."""
    error_type: str = ""  # The name of the exception's class.
    usage_error: bool = False  # reknit rejected the script.
    registered: bool = False
    log: str = ""
    committed: int = 0  # the job's committed steps at that moment
    at: float = 0.0  # the log's time
    leased: bool = False  # it worked on a leased shard: that is tried elsewhere, and the shards service counts it


@dataclasses.dataclass(frozen=True)
class LogState:
    """What the log says about the present run of the job.

    What follows from it is worked out once: ten times a second a thousand workers are looked at, and it seldom changes.
    """

    spec: JobSubmitted | None = None
    mode: Mode = "ring"
    attempts: Attempts = dataclasses.field(default_factory=Attempts)  # Only used outside ring mode.
    over: JobFinished | None = None
    terms: Terms | None = None  # of the first worker that was let in; all others are compared with it
    content: Content = dataclasses.field(default_factory=Content)
    """What the dataset held in the run that this one goes on from, as far as it was told."""
    workers: Mapping[str, Worker] = dataclasses.field(default_factory=dict)
    started: Mapping[str, Started] = dataclasses.field(default_factory=dict)
    leasing: frozenset[WorkerIncarnation] = frozenset()  # who takes leased shards
    nodes: Mapping[str, Node] = dataclasses.field(default_factory=dict)
    endings: Mapping[WorkerIncarnation, Ending] = dataclasses.field(default_factory=dict)
    refusals: Mapping[WorkerIncarnation, str] = dataclasses.field(
        default_factory=dict
    )  # lives that must not be let in, and why
    refused: frozenset[WorkerIncarnation] = frozenset()  # those that were told so
    inexact: Mapping[WorkerIncarnation, str] = dataclasses.field(default_factory=dict)
    """Lives that were let in although their arithmetic differs, and in what."""
    inexact_told: frozenset[WorkerIncarnation] = frozenset()  # those of which the job was told
    generation: int = 0  # of the newest world of the job, in this run or an earlier one
    world: WorldChanged | None = None  # the newest world of this run
    at_work: int = 0
    """Oldest generation whose ring may still be at work: planned worlds wait for the end of a step in an older one."""
    world_seq: int = 0  # stream sequence of the job's newest `world.changed`, what the next one is compared with
    knit: bool = False  # the members of the newest world, or some of them, have been linked: somebody has state
    breaks: tuple[RingBroken, ...] = ()  # reports of the present generation, in log order
    links: Mapping[tuple[str, str], int] = dataclasses.field(default_factory=dict)
    """Pair of workers (sorted) -> how often their link broke while both lived."""
    targets: Mapping[str, int] = dataclasses.field(default_factory=dict)
    """Node -> workers that its agent was last told to keep."""
    targets_seq: int = 0  # stream sequence of the job's newest `world.targets`, what the next one is compared with
    relinks: int = 0  # generations of unchanged members in a row, without a step committed between
    linkage: LinkHistory = dataclasses.field(default_factory=LinkHistory)
    """What they have told of the links between the members."""
    apart: frozenset[str] = frozenset()
    """Workers that were put out because the ring was split, and have committed no step in a ring since."""
    committed: int = 0  # steps committed, the restored ones included
    base: int = 0  # step that the run began with: 0, or that of the checkpoint it was restored from
    began: bool = False  # A step was committed in this run
    restarts: int = 0
    failures: tuple[Failure, ...] = ()
    scaled: int | None = None
    hosts: tuple[ListedHost, ...] = ()
    """Hosts that shall take part, as a script or file said last; () if nobody lists them."""
    drains: frozenset[str] = frozenset()  # nodes and workers that were asked to leave
    foreseen: Mapping[str, Alert] = dataclasses.field(default_factory=dict)
    """Alert's incident -> the alert, of those that name a remedy, are not over, and about which nothing was done."""
    replacing: Mapping[str, int] = dataclasses.field(default_factory=dict)
    """Worker -> its incarnation that leaves once another worker has taken its place."""
    helped_at: float = 0.0  # the log's time when something was done about what was foreseen last
    scaled_for: str = ""  # alert that the newest scaling followed from; empty: a person asked for it
    scale_seq: int = 0  # stream sequence of the job's newest `job.scaled`, what the next one is compared with
    drain_seq: int = 0  # stream sequence of the job's newest `job.drain`, what the next one is compared with
    stop: JobStopAsked | None = None
    clock: float = 0.0
    """Newest time of the log that was seen, seconds since the epoch by the broker's clock; it never goes back."""
    dampers: Mapping[str, Damper] = dataclasses.field(default_factory=dict)
    """Node -> what it has cost so far by coming and going, and by failing."""
    kept_told: Mapping[tuple[str, str], float] = dataclasses.field(default_factory=dict)
    """(node, kind) -> until when it was said to be kept out."""

    @property
    def run(self) -> str:
        """Id of the present run, empty before the first."""
        return self.spec.run if self.spec else ""

    @property
    def open(self) -> bool:
        """True while a run is submitted and not over."""
        return lifecycle.is_open(self.run, over=self.over is not None)

    @property
    def members(self) -> tuple[Member, ...]:
        """Members of the newest world of this run."""
        return self.world.members if self.world else ()

    @property
    def most_active(self) -> int:
        """How many active workers there may be."""
        if self.scaled is not None:
            return self.scaled
        return self.spec.max_nodes * self.spec.nproc_per_node if self.spec else 0

    def ending(self, member: Member | Worker | Started) -> Ending | None:
        """How this life of a worker ended, None while it goes on."""
        return self.endings.get((member.worker, member.incarnation))

    @functools.cached_property
    def lives(self) -> frozenset[WorkerIncarnation]:
        """Lives of the members."""
        return frozenset((m.worker, m.incarnation) for m in self.members)

    @functools.cached_property
    def living(self) -> dict[WorkerIncarnation, str]:
        """Lives that were let in or forked and have not ended -> their nodes."""
        known = {w.life: w.node for w in self.workers.values()}
        known |= {(s.worker, s.incarnation): s.node for s in self.started.values()}
        return {life: node for life, node in known.items() if life not in self.endings}

    def has_left(self, name: str) -> bool:
        """True if the agent of this node is known to be gone."""
        node = self.nodes.get(name)
        return node is not None and node.left

    def is_leaving(self, member: Member) -> bool:
        """True if the worker, or its node, was asked to leave."""
        worker = self.workers.get(member.worker)
        mine = worker is not None and worker.incarnation == member.incarnation and worker.leaving
        node = self.nodes.get(member.node)
        return mine or member.worker in self.drains or (node is not None and node.draining)

    def teaches(self, gone: Collection[str] = ()) -> bool:
        """True if a ring runs and somebody who has the state stays in it, so that a newcomer can learn beside it."""
        if not self.knit or self.world is None or self.world.status != "running":
            return False
        known = ((m, self.workers.get(m.worker)) for m in self.members if m.worker not in gone)
        return any(w is not None and w.current and w.incarnation == m.incarnation for m, w in known)

    def completed(self) -> bool:
        """True once a member has finished with every step applied: from then on the run only ends."""
        return any(e.complete for e in self.endings.values())

    @functools.cached_property
    def waiting(self) -> tuple[Worker, ...]:
        """Workers that registered and are not in the world, in order of arrival."""
        inside = self.lives
        out = [w for w in self.workers.values() if w.life not in self.endings and w.life not in inside]
        return tuple(sorted(out, key=lambda w: (w.seq, w.worker)))


@dataclasses.dataclass(frozen=True, slots=True)
class Check:
    """A targeted check under way: the worker's address is being dialled."""

    incarnation: int
    at: float
    urgent: bool  # true after a disconnect: an answer is expected within milliseconds, a decision may wait for it


@dataclasses.dataclass(frozen=True, slots=True)
class LocalObservations:
    """What this process sees; all times are its own monotonic seconds."""

    streams: Mapping[str, Window] = dataclasses.field(default_factory=dict)
    """Worker id, or `@` and node id -> its heartbeats."""
    pulses: Mapping[str, WorkerHeartbeat] = dataclasses.field(default_factory=dict)  # worker -> its newest heartbeat
    working: Mapping[str, tuple[int, int, float]] = dataclasses.field(default_factory=dict)
    """Worker -> (incarnation, step, since when it computes that step)."""
    disconnected: Mapping[str, float] = dataclasses.field(default_factory=dict)
    """Worker id, or `@` and node id -> when the broker said that its connection ended."""
    checks: Mapping[str, Check] = dataclasses.field(default_factory=dict)
    noticed: Mapping[tuple[str, str], float] = dataclasses.field(default_factory=dict)
    """(source, worker) -> when evidence of the log was heard: `ring` (first report), `frozen`, `unreachable`."""
    asked: Mapping[str, float] = dataclasses.field(default_factory=dict)
    """Id of a publication asked for and not heard yet -> when."""
    rtt: Mapping[str, Mapping[str, float]] = dataclasses.field(default_factory=dict)
    """Node -> node -> round trip in milliseconds, more over a thin line; from the first one's newest heartbeat."""
    reports: Mapping[str, tuple[float, tuple[str, ...] | None]] = dataclasses.field(default_factory=dict)
    """Node -> when it said last whom it gets no answer from, and whom, None: it is sick; only of who misses some."""
    stalls: Mapping[str, Mapping[WorkerIncarnation, Stall]] = dataclasses.field(default_factory=dict)
    """Node -> its stalled ranks, from its latest heartbeat (restart mode)."""
    heard: float = 0.0  # last heartbeat of anybody
    world_at: float = -1e9
    breaks_since: float | None = None
    joins_since: float | None = None
    ready_since: float | None = None  # since when the minimum of nodes is there, while no ring exists
    ringless_since: float | None = None  # since when the run is without a ring
    gone: frozenset[str] = frozenset()  # members of the present world that are known to be gone
    gone_since: float = 0.0
    gone_changed: float = 0.0
    stop_since: float | None = None
    ahead: float = 0.0  # the broker's clock less ours: what turns a time of the log into one of ours
    comes: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """Worker that registered and is in no running world yet -> traceparent of its coming."""
    since: float = 0.0
    """When the first word was said of what makes the next world, by the speaker's clock; 0: nothing was."""


@dataclasses.dataclass(frozen=True, slots=True)
class View:
    """State of one job: the record, the sight, and who we are."""

    job: str
    proposer: str  # unique name of this process, part of the ids of the worlds it proposes
    record: LogState = dataclasses.field(default_factory=LogState)
    sight: LocalObservations = dataclasses.field(default_factory=LocalObservations)
    pending_heartbeats: tuple[tuple[AnyPulse, float], ...] = ()
    """Heartbeats and their times of receipt. They are applied to `sight` before any other input is handled."""


def node_key(node: str) -> str:
    """Key of an agent's stream in `LocalObservations`; `@` cannot begin a worker's name."""
    return f"@{node}"


# --------------------------------------------------------------------------------------------- Updates of the log state


K = TypeVar("K")
V = TypeVar("V")


def put(mapping: Mapping[K, V], key: K, value: V) -> dict[K, V]:
    """Return the mapping with one entry more or changed."""
    return {**mapping, key: value}


def end_incarnation(record: LogState, life: WorkerIncarnation, ending: Ending) -> LogState:
    """Return the record with one life ended."""
    return dataclasses.replace(record, endings=put(record.endings, life, ending))


def live_worker(record: LogState, worker: str, incarnation: int) -> Worker | None:
    """Return the registered worker if this very life goes on."""
    known = record.workers.get(worker)
    if known is None or known.incarnation != incarnation or known.life in record.endings:
        return None
    return known


def update_worker(record: LogState, worker: Worker, **changes: Any) -> LogState:
    """Return the record with one worker changed."""
    changed = dataclasses.replace(worker, **changes)
    return dataclasses.replace(record, workers=put(record.workers, worker.worker, changed))


def mark_node_found(record: LogState, name: str) -> LogState:
    """A process of the node speaks: if its agent was held for gone, it was only cut off."""
    node = record.nodes.get(name)
    if node is None or not node.lost:
        return record
    return dataclasses.replace(record, nodes=put(record.nodes, name, dataclasses.replace(node, left=False, lost=False)))


def links_with_this_break(record: LogState) -> dict[tuple[str, str], int]:
    """How often each link broke while both ends lived, the present break included."""
    first = record.breaks[0]
    low, high = sorted((first.worker, first.peer))
    return {**record.links, (low, high): record.links.get((low, high), 0) + 1}
