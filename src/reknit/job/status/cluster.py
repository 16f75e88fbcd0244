"""The nodes, workers and memberships of a job's latest run.

In ring mode, a worker normally passes through these states::

    starting -> ready -> (syncing) -> active or spare -> (leaving) -> finished

In restart mode, `node.ready` makes a process `ready`, or `spare` during an attempt, and the start
of an attempt makes its ranks `active`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Literal

from reknit.events import (
    AgentJoined,
    AgentLeft,
    JobFinished,
    JobSubmitted,
    Member,
    Mode,
    NodeHeartbeat,
    NodeQuarantined,
    NodeReady,
    NodeUnhealthy,
    ProcessStateChanged,
    RunConfiguration,
    WorkerCaughtUp,
    WorkerExited,
    WorkerFailed,
    WorkerFinished,
    WorkerHeartbeat,
    WorkerLeaving,
    WorkerRefused,
    WorkerRegistered,
    WorkerStarted,
    WorkerUnreachable,
    WorldChanged,
)
from reknit.job.leases.state import Leases
from reknit.job.run import lifecycle

from .text import describe_host_loss, describe_worker_exit, exited_cleanly, failure_line

GONE = frozenset({"finished", "lost", "dead"})  # States of workers that no longer participate.
ABSENT_STATES = GONE | {"refused"}
UNRESPONSIVE_SECONDS = 3.0  # A node is unresponsive after this many seconds without a heartbeat.
MAX_MEMBERSHIP_RECORDS = 500
MAX_DEPARTED_NODES = 1000  # The nodes of a spot fleet keep arriving under new names.
_TRACE_ID = slice(3, 35)  # Its position in a W3C `traceparent` header.

WorkerState = Literal[
    "starting",
    "ready",  # Registered, with nothing left to sync.
    "syncing",  # Receiving the training state.
    "active",
    "spare",
    "leaving",
    "finished",
    "lost",  # Evicted or unreachable.
    "dead",  # Exited unexpectedly, or after it was lost.
    "refused",  # Not admitted to the job.
]
ChangeKind = Literal[
    "waiting", "started", "lost", "joined", "left", "rebuilt", "paused", "finished", "moved"
]
WorkerEvent = (
    WorkerStarted
    | WorkerRegistered
    | WorkerRefused
    | WorkerExited
    | WorkerFailed
    | WorkerLeaving
    | WorkerCaughtUp
    | WorkerFinished
    | ProcessStateChanged
    | WorkerUnreachable
)


@dataclass(slots=True)
class WorkerStatus:
    """One incarnation of a worker."""

    worker: str
    incarnation: int
    node: str = ""
    pid: int = 0
    state: WorkerState = "starting"
    note: str = ""  # Explains the state.
    stuck_reason: str = ""  # The kernel's process state while the process is stopped or blocked.
    has_current_state: bool = False
    heartbeat: WorkerHeartbeat | None = None
    last_heartbeat: float | None = None
    since: float = 0.0  # When this incarnation was first observed.
    exit: WorkerExited | None = None

    def become(self, state: WorkerState, note: str = "") -> None:
        """Change the state together with its explanation."""
        self.state = state
        self.note = note

    def drop_out(self, state: WorkerState, note: str) -> None:
        """Change to a state in which the worker does not follow the training."""
        self.become(state, note)
        self.has_current_state = False


@dataclass(slots=True)
class NodeStatus:
    """A node, which is up from `AgentJoined` until `AgentLeft`."""

    node: str
    host: str = ""
    up: bool = True
    labels: Mapping[str, str] = field(default_factory=dict)
    heartbeat: NodeHeartbeat | None = None
    last_heartbeat: float | None = None
    leave_reason: str = ""  # This and `left_at` apply only while the node is not up.
    left_at: float = 0.0  # Unix time.
    lost: bool = False  # A lost node may only be disconnected, and return without joining again.
    liveness_address: str | None = None  # Accepts connections for as long as the agent exists.
    capacity: int = 0  # The number of workers that the node's CPUs or accelerators can run.
    join_seq: int = 0  # The sequence number of its latest `node.joined` event, or 0 if unknown.
    last_event_at: float = 0.0  # Unix time.
    join_count: int = 0
    restarts: int = 0  # Unexpected exits of workers, whether or not a restart has followed.
    quarantines: dict[str, NodeQuarantined] = field(default_factory=dict)  # The latest, by cause.
    unhealthy: NodeUnhealthy | None = None  # The latest health check, if it has failed.

    @property
    def quarantine(self) -> NodeQuarantined | None:
        """The quarantine that ends last. It may already have ended."""
        return max(self.quarantines.values(), key=lambda event: event.until, default=None)


@dataclass(slots=True)
class MembershipRecord:
    """A `WorldChanged` event without its list of members."""

    generation: int
    status: str
    kind: ChangeKind
    size: int
    reason: str
    added: tuple[str, ...]
    removed: tuple[str, ...]
    planned: bool
    wall: float
    stored: float
    step: int
    trace: str
    recovery_seconds: float | None = None  # From detecting the change to the next committed step.


@dataclass
class Cluster:
    """The part of `Status` that describes the processes of a run."""

    job: str
    run: str = ""
    spec: JobSubmitted | None = None
    mode: Mode = "ring"
    terms: RunConfiguration | None = None  # Ring mode: from the first worker that has registered.
    stop_reason: str = ""  # Set if a stop was requested.
    is_stopped_by_user: bool = False  # A ring also stops itself if nodes are missing.
    finished: JobFinished | None = None

    nodes: dict[str, NodeStatus] = field(default_factory=dict)
    workers: dict[str, WorkerStatus] = field(default_factory=dict)
    leases: Leases = field(default_factory=Leases)
    requested_workers: int = 0
    # The reason for the removal of each worker that was lost and has not been replaced.
    lost: dict[str, str] = field(default_factory=dict)
    partitioned: set[str] = field(default_factory=set)  # The lost workers that are still running.
    # The reason for each node that has stopped training after a failure, oldest first. In ring
    # mode, such a node may be healthy, and about to replace its only worker.
    missing_nodes: dict[str, str] = field(default_factory=dict)
    _training_nodes: set[str] = field(default_factory=set)

    world: WorldChanged | None = None
    ranks: dict[str, int] = field(default_factory=dict)  # The position of each member in `world`.
    world_changed_at: float = 0.0
    running_since: float = 0.0  # When training last started or resumed after a pause.
    worlds: deque[MembershipRecord] = field(
        default_factory=lambda: deque(maxlen=MAX_MEMBERSHIP_RECORDS)
    )
    world_count: int = 0
    running_worlds: int = 0
    # The memberships that have added or removed workers, apart from the first one.
    membership_changes: int = 0

    @property
    def members(self) -> list[WorkerStatus]:
        """The workers that currently take part in the job, in ring order."""
        return [self.workers[name] for name in self.ranks if name in self.workers]

    @property
    def member_heartbeats(self) -> list[WorkerHeartbeat]:
        """The latest heartbeat of each member that has sent one."""
        return [worker.heartbeat for worker in self.members if worker.heartbeat]

    @property
    def nodes_up(self) -> list[NodeStatus]:
        """The nodes that have joined and have not left."""
        return [node for node in self.nodes.values() if node.up]

    @property
    def node_heartbeats(self) -> dict[str, NodeHeartbeat]:
        """The latest heartbeat of each node that is up and has sent one."""
        return {node.node: node.heartbeat for node in self.nodes_up if node.heartbeat}

    def find_member(self, worker: str, incarnation: int | None = None) -> Member | None:
        """Return a worker's entry in the current membership, unless it has another incarnation."""
        if self.world is None or worker not in self.ranks:
            return None
        member = self.world.members[self.ranks[worker]]
        return member if incarnation in (None, member.incarnation) else None

    def node_of(self, worker: str) -> str:
        """Return the name of a worker's node, which is empty if it is unknown."""
        return self.workers[worker].node if worker in self.workers else ""

    def live_workers(self, node: str) -> list[WorkerStatus]:
        """Return the workers of a node that have not finished, died or been lost."""
        return [
            worker
            for worker in self.workers.values()
            if worker.node == node and worker.state not in GONE
        ]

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
        """Whether all members have ended, and the membership service has not reacted yet."""
        if self.world is None or not self.has_running_world:
            return False
        for member in self.world.members:
            worker = self.workers.get(member.worker)
            if worker is None or worker.incarnation < member.incarnation:
                return False  # A launcher does not receive the events of each rank.
            if worker.incarnation == member.incarnation and worker.state not in GONE:
                return False
        return bool(self.world.members)

    @property
    def interrupted(self) -> bool:
        """Whether all nodes left or were lost before the run finished."""
        nodes_up = [node.up for node in self.nodes.values()]
        return lifecycle.is_interrupted(self.run, nodes_up, over=self.finished is not None)

    @property
    def ringless(self) -> bool:
        """Whether the job only processes leased work items and has never started training."""
        return self.terms is None and bool(self.leases.current_leases)

    def mark_launchers_exited(self, nodes: Collection[str]) -> None:
        """Mark nodes and their workers as gone, because a killed launcher cannot log its exit."""
        for node in self.nodes_up:
            if node.node in nodes:
                node.up = False
                node.leave_reason = "its launcher has exited"
                node.left_at = node.last_event_at
                for worker in self.live_workers(node.node):
                    worker.drop_out("lost", node.leave_reason)

    # --- Nodes ---

    def _node(self, name: str) -> NodeStatus:
        return self.nodes.setdefault(name, NodeStatus(name))

    def _on_agent_joined(self, event: AgentJoined, seq: int) -> None:
        if self.interrupted:
            self._forget_losses()
        node = self._node(event.node)
        node.host = event.host
        node.labels = event.labels
        node.capacity = event.capacity
        node.liveness_address = event.liveness_address or None
        node.join_seq = seq
        node.up = True
        node.lost = False
        node.heartbeat = node.last_heartbeat = None
        if event.is_reregistration:  # The broker has lost its log, but the workers keep running.
            node.join_count = max(node.join_count, 1)
        else:
            node.join_count += 1
            node.unhealthy = None
            self._mark_workers_dead(node, "its agent was restarted")

        departed = [name for name, other in self.nodes.items() if not other.up]
        for name in departed[:-MAX_DEPARTED_NODES]:
            del self.nodes[name]
            self.workers = {
                key: worker for key, worker in self.workers.items() if worker.node != name
            }

    def _on_agent_left(self, event: AgentLeft, wall: float) -> None:
        node = self._node(event.node)
        live = self.live_workers(event.node)
        if event.lost:
            # Only a worker that has joined the job refutes the loss. A worker that was still
            # starting when its node failed would otherwise keep the node up indefinitely.
            live = [
                worker
                for worker in live
                if worker.state not in ("starting", "refused") or worker.worker in self.leases.nodes
            ]
        if lifecycle.is_stale_leave(event, node.join_seq or None, has_live_process=bool(live)):
            return
        node.up = False
        node.lost = event.lost
        node.leave_reason = event.reason
        node.left_at = wall
        node.heartbeat = node.last_heartbeat = None
        self._mark_workers_dead(node, f"its node left: {event.reason}")
        if event.lost or event.is_third_party_report:
            self._mark_missing(event.node, event.reason)
        elif not event.gave_up:  # The job does not expect a node that has left gracefully.
            self.missing_nodes.pop(event.node, None)

    def _mark_missing(self, node: str, reason: str) -> None:
        if node in self._training_nodes:
            self._training_nodes.remove(node)
            self.missing_nodes[node] = reason

    def _inherit_missing_nodes(self, earlier: Mapping[str, str]) -> None:
        """Add the missing nodes of an earlier event log, unless new nodes have replaced them."""
        present = self._training_nodes | self.missing_nodes.keys()
        vacancies = (self.spec.max_nodes if self.spec else 0) - len(present)
        absent = [node for node in [*earlier][::-1] if node not in present][: max(0, vacancies)]
        self.missing_nodes = {node: earlier[node] for node in reversed(absent)} | self.missing_nodes

    def _track_training_nodes(self, world: WorldChanged) -> None:
        """Record the nodes that a membership loses. Each new node replaces a missing one."""
        nodes = {member.node for member in world.members}
        failed = {self.node_of(name) for name in world.removed if name in self.lost} - nodes
        if world.mode == "restart":
            failed = {each.about for each in world.evidence if each.source == "heartbeat"}
        for node in sorted(failed):
            self._mark_missing(node, world.reason)
        if world.mode == "restart" and world.status != "running":
            return

        new_count = len(nodes - self._training_nodes - self.missing_nodes.keys())
        self._training_nodes = nodes
        absent = [node for node in self.missing_nodes if node not in nodes]
        replaced = absent[:new_count]
        self.missing_nodes = {node: self.missing_nodes[node] for node in absent[new_count:]}
        self.lost = {
            name: reason for name, reason in self.lost.items() if self.node_of(name) not in replaced
        }

    def _on_connection_refused(self, address: str, wall: float) -> None:
        reason = "its agent has died"
        for name, node in self.nodes.items():
            if node.up and node.liveness_address == address:
                # The departure would mark some of the workers as dead instead.
                for worker in self.live_workers(name):
                    worker.drop_out("lost", reason)
                self._on_agent_left(AgentLeft(name, reason, lost=True), wall)

    def _mark_workers_dead(self, node: NodeStatus, reason: str) -> None:
        for worker in self.live_workers(node.node):
            if worker.worker not in self.ranks:  # A membership change will remove the members.
                worker.drop_out("dead", reason)
                worker.heartbeat = None

    def _on_node_ready(self, event: NodeReady, now: float) -> None:
        if node := self.nodes.get(event.node):
            node.unhealthy = None
        for member in event.members:
            # An abridged replay may have omitted the process's `worker.started` event.
            worker = self._process(member, now)
            if worker is not None and worker.state not in GONE:
                if not worker.node:
                    self._locate(worker, member)
                worker.become("spare" if self.has_running_world else "ready")

    # --- Workers ---

    def _process(self, process: WorkerEvent | Member, now: float) -> WorkerStatus | None:
        """Find or add a process. Return None if a later incarnation has replaced it."""
        name = process.worker
        worker = self.workers.get(name)
        if worker is None or worker.incarnation < process.incarnation:
            worker = self.workers[name] = WorkerStatus(name, process.incarnation, since=now)
        return worker if worker.incarnation == process.incarnation else None

    def _locate(
        self, worker: WorkerStatus, process: WorkerStarted | WorkerRegistered | Member
    ) -> None:
        """Record where a new process runs, which also shows that its node is not lost."""
        worker.node = process.node
        worker.pid = process.pid
        node = self.nodes.get(process.node)
        if node is not None and node.lost:
            node.up = True
            node.lost = False

    def _on_worker_event(self, event: WorkerEvent, now: float) -> bool:  # noqa: C901, PLR0912
        worker = self._process(event, now)
        if worker is None:
            return False
        match event:
            case WorkerStarted():
                self._locate(worker, event)
            case WorkerRegistered():
                if self.terms is None and event.run == self.run:
                    self.terms = event.terms
                # A worker in any other state registers again after reconnecting to the broker.
                if worker.state in ("starting", *ABSENT_STATES):
                    self._locate(worker, event)
                    worker.drop_out("ready", "")
            case WorkerCaughtUp():
                worker.has_current_state = True
                if worker.state == "syncing":
                    member = self.find_member(event.worker, event.incarnation)
                    worker.become(
                        member.role if member else "ready", f"caught up at step {event.step}"
                    )
            case WorkerRefused():
                worker.become("refused", event.reason)
            case WorkerFailed():
                worker.note = failure_line(event)
            # The exit or the loss may have been reported before this request was stored.
            case WorkerLeaving() if worker.exit is None and worker.state != "lost":
                worker.become("leaving", event.reason)
            case WorkerFinished():
                worker.become("finished", f"finished after step {event.step}")
            case WorkerUnreachable() if worker.state not in GONE:
                note = event.error if event.lost else f"connection to {event.address} was refused"
                worker.drop_out("lost", note)
            case ProcessStateChanged():
                worker.stuck_reason = event.state if event.is_stuck else ""
            case WorkerExited():
                return self._on_exit(worker, event)
        return True

    def _on_exit(self, worker: WorkerStatus, event: WorkerExited) -> bool:
        is_new = worker.exit is None
        is_graceful = event.expected or worker.state in ("finished", "leaving")
        succeeded_without_joining = event.code == 0 and worker.state == "starting"
        if is_new and event.node in self.nodes and not (is_graceful or succeeded_without_joining):
            self.nodes[event.node].restarts += 1
        has_finished = exited_cleanly(event) and worker.state != "lost"
        worker.become("finished" if has_finished else "dead", describe_worker_exit(event))
        worker.node = event.node
        worker.exit = event
        worker.stuck_reason = ""
        return is_new

    # --- Memberships ---

    def _on_world_changed(self, world: WorldChanged, now: float) -> None:
        if world.mode == "ring":
            self._remove_ring_members(world)
            self._admit_ring_members(world, now)
        else:
            self._change_attempt(world)
        if world.status == "running" and (world.mode == "restart" or not self.has_running_world):
            self.running_since = now
        self.world = world
        self.world_changed_at = now
        self.ranks = {member.worker: rank for rank, member in enumerate(world.members)}

        self._track_training_nodes(world)
        if self.spec and self.spec.continuation and self.spec.is_lost_with_log(world):
            node = self.spec.continuation.lost_node
            self._mark_missing(node, describe_host_loss(node))
        if world.status == "finished":
            self._forget_losses()
        elif 0 < self.requested_workers <= len(self.ranks):
            self.lost.clear()
        self.lost = {
            name: reason
            for name, reason in self.lost.items()
            if name in self.workers and name not in self.ranks
        }
        self.partitioned = {*self.partitioned, *world.partitioned} & self.lost.keys()

    def _forget_losses(self) -> None:
        self.lost.clear()
        self.partitioned.clear()
        self.missing_nodes.clear()

    def _remove_ring_members(self, world: WorldChanged) -> None:
        for name in world.removed:
            worker = self.workers.get(name)
            if worker is None:
                continue
            member = self.find_member(name)
            if member is not None and worker.incarnation > member.incarnation:
                # The agent has already started a new process, which must not be marked as dead.
                self.lost[name] = world.reason
            elif worker.state not in ("leaving", "finished"):
                self.lost[name] = world.reason
                worker.drop_out("dead" if worker.exit else "lost", world.reason)

    def _admit_ring_members(self, world: WorldChanged, now: float) -> None:
        members = [
            (member, worker) for member in world.members if (worker := self._process(member, now))
        ]
        any_has_state = any(worker.has_current_state for _, worker in members)
        for member, worker in members:
            worker.node = member.node
            worker.pid = member.pid
            if not any_has_state and world.status == "running":
                worker.has_current_state = True  # All start together, and none needs to sync.
            if worker.state in ("leaving", "finished"):
                continue
            if any_has_state and not worker.has_current_state:
                worker.become("syncing", "receiving the state")
            else:
                worker.become(member.role)

    def _change_attempt(self, world: WorldChanged) -> None:
        lost_nodes = {evidence.about for evidence in world.evidence}
        is_start = world.status == "running"
        ranks = {member.worker: member.incarnation for member in world.members}
        for name, worker in self.workers.items():
            if is_start and ranks.get(name) == worker.incarnation and worker.exit is None:
                worker.become("active")
            elif worker.node in lost_nodes and worker.state not in GONE:
                worker.become("lost", world.reason)
            elif is_start and worker.state == "ready":
                worker.become("spare")

    def _record_world(
        self, world: WorldChanged, wall: float, stored: float, step: int, trace: str
    ) -> None:
        if self.running_worlds and (world.added or world.removed):
            self.membership_changes += 1
        record = MembershipRecord(
            world.generation,
            world.status,
            self._kind_of(world),
            len(world.members),
            world.reason,
            world.added,
            world.removed,
            world.planned,
            wall,
            stored,
            step,
            trace[_TRACE_ID],
        )
        self.worlds.append(record)
        self.world_count += 1
        if world.status == "running":
            self.running_worlds += 1

    def _kind_of(self, world: WorldChanged) -> ChangeKind:
        if self.spec and world.generation < self.spec.generation_base:
            return "moved"  # The earlier event log has made this change.
        if world.status == "finished":
            return "finished"
        if world.status == "paused":
            return "paused" if self.running_worlds else "waiting"
        if not self.has_running_world:
            return "started"
        if world.removed:
            return "left" if world.planned and world.mode == "ring" else "lost"
        return "joined" if world.added else "rebuilt"
