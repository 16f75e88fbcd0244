"""The membership service's state for one job. Each mode's `state` module extends it."""

from __future__ import annotations

import functools
import re
from collections import defaultdict
from collections.abc import Mapping
from typing import Generic, Protocol, TypeVar

from msgspec import Struct, field

from reknit.events import (
    Alert,
    DatasetFingerprint,
    JobFinished,
    JobStopRequested,
    JobSubmitted,
    ListedHost,
    NodeJudged,
    NodeQuarantined,
    RunEndRequested,
    RunRemembered,
)

from .observations import LocalObservations
from .quarantine import NodeFailureHistory

WorkerIncarnation = tuple[str, int]


class _Process(Protocol):
    @property
    def worker(self) -> str: ...
    @property
    def incarnation(self) -> int: ...


def key_of(process: _Process) -> WorkerIncarnation:
    """Return the worker ID and the incarnation that identify a process."""
    return process.worker, process.incarnation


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


class LogState(Struct):
    """The state of a job's current run, derived from the event log.

    These are the fields that both modes use. A run has a subclass, `RestartState` or `RingState`.
    """

    spec: JobSubmitted = JobSubmitted(run="", script="")  # The default precedes the first run.
    # All runs of a job share these three fields:
    generation: int = 0
    last_seqs: dict[type, int] = {}  # By event type, for compare-and-set.
    clock: float = 0.0  # The highest timestamp of the events that `decide` has accepted.

    finish_event: JobFinished | None = None
    stop_request: JobStopRequested | None = None
    restarts: int = 0  # Those that count toward `--max-restarts`.
    restarts_without_progress: int = 0  # Only these are limited without that flag.
    committed: int = 0  # The number of committed steps, including restored steps.
    worked_seconds: float = 0.0  # The training time, which determines the retry period.
    resumed_fingerprint: DatasetFingerprint = DatasetFingerprint()  # Of the resumed run's dataset.

    nodes: dict[str, Node] = {}  # Including those that have left.
    hosts: tuple[ListedHost, ...] = ()
    node_histories: defaultdict[str, NodeFailureHistory] = field(
        default_factory=lambda: defaultdict(NodeFailureHistory)
    )
    announced_quarantines: dict[tuple[str, str], float] = {}  # The end, by node and cause.
    judgments: dict[str, NodeJudged] = {}  # The latest one about each node.

    requested_workers: int | None = None  # In the latest scale request.
    is_autoscaled: bool = False  # Whether the autoscaler has made that request.
    targets: Mapping[str, int] = {}
    drains: set[str] = set()  # The drained workers. See also `Node.draining`.
    remediations: dict[str, Alert] = {}  # The pending ones, by incident.
    remediated_at: float = 0.0

    @property
    def run(self) -> str:
        """The ID of the current run; empty before the first run."""
        return self.spec.run

    @property
    def open(self) -> bool:
        """Whether a run has been submitted and has not ended."""
        return bool(self.spec.run) and not self.finish_event

    @property
    def is_ending(self) -> bool:
        """Whether the run's workers are about to exit."""
        return bool(self.stop_request)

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

    @property
    def dataset_fingerprint(self) -> DatasetFingerprint:
        """The fingerprint of the job's dataset, with which a resumed run detects changes."""
        return self.resumed_fingerprint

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

    def is_drained(self, worker: str, node: str) -> bool:
        """Return whether a worker or its node is being drained."""
        return worker in self.drains or (node in self.nodes and self.nodes[node].draining)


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


_Log_co = TypeVar("_Log_co", bound=LogState, covariant=True)


class MembershipState(Struct, Generic[_Log_co]):
    """Everything that an instance of the service knows about a job."""

    job: str
    proposer: str  # The unique name of the instance.
    log_state: _Log_co = field(default_factory=LogState)  # type: ignore[assignment]
    local: LocalObservations = field(default_factory=LocalObservations)
    runs: RunRequests = field(default_factory=RunRequests)
    # If the control plane can move, the node that runs it, and the node that ran it before.
    host: str = ""
    previous_host: str = ""
