"""Events that define which workers take part in a job, and at which sizes it can run."""

from __future__ import annotations

import math
from typing import Literal

from .common import Event, Layout, Member, Mode, Record
from .state import HistoryRequest, NumericalChecks

# --- World sizes in restart mode. See docs/design/restart-mode.md ---


class UsableSizes(Record, frozen=True):
    """States that a job can run only at certain world sizes, and why."""

    # Numbers of ranks, in ascending order.
    sizes: tuple[int, ...]
    # A clause without a final period that completes "the job can run only at these sizes, because".
    reason: str
    # Whether the ranks lift the restriction later, for example at the end of an epoch.
    temporary: bool = False

    @classmethod
    def divisors_of(cls, number: int, reason: str) -> UsableSizes:
        """Return the world sizes that divide a positive number, such as a micro-batch count."""
        small = [size for size in range(1, math.isqrt(number) + 1) if number % size == 0]
        large = [number // size for size in small]
        return cls(tuple(sorted({*small, *large})), reason)


class UsableSizesReported(Event, frozen=True, tag="job.usable_sizes"):
    """Reports that one part of the script restricts the world size, or no longer does."""

    run: str
    # The generation of the attempt that reports.
    generation: int
    # The part of the script, such as `batch`. The report replaces the previous one of this source.
    source: str
    # None lifts the restriction.
    usable: UsableSizes | None

    def excludes(self, world_size: int) -> bool:
        """Return whether the job cannot run with this number of ranks."""
        return self.usable is not None and world_size not in self.usable.sizes


class FailedSize(Record, frozen=True):
    """A world size at which the ranks have failed before their first step."""

    size: int
    error: str  # The root cause of the latest failure.
    node: str | None  # The node of the root cause, if it was the same in all failures.
    count: int
    first_at: float  # The time of the first failure, on the broker's clock.
    is_persistent: bool  # Whether the job waits for another size instead of retrying this one.


class SizeLimits(Record, frozen=True):
    """What a run has learned about its world sizes."""

    # The generation of the latest attempt. Later reports of earlier attempts are ignored.
    generation: int = 0
    # The latest restriction of each source.
    reports: tuple[UsableSizesReported, ...] = ()
    # The size to which the job returns if a new one fails.
    fallback: int | None = None
    failed: tuple[FailedSize, ...] = ()
    # The job avoids the failed sizes until this time on the broker's clock.
    retry_at: float | None = None


class SizeLimited(Event, frozen=True, tag="world.limited"):
    """Explains why a job does not use all of its nodes, or the requested number of ranks."""

    run: str
    # The generation of the running attempt.
    generation: int
    # None if the job is no longer limited.
    reason: str | None
    # Whether the job would be resized now if the ranks lifted their temporary restrictions.
    is_deferred: bool = False


# --- The membership ---


EvidenceSource = Literal[
    # Conclusive:
    "exit",  # The agent has collected the process's exit status.
    "dying",  # The process is being terminated.
    "refused",  # A TCP probe of the worker's port was refused.
    "verification",  # The worker failed a redundant computation check.
    "leave",  # The worker's agent has left.
    "join",  # A newer process has taken the worker's name or address.
    # Inconclusive:
    "disconnect",  # The connection to the broker has closed.
    "heartbeat",  # Heartbeats are overdue.
    "unreachable",  # A TCP probe has timed out.
    "ring",  # A ring connection has broken.
    "gossip",  # The node does not reply to the probes of other agents.
    "progress",  # Other workers are waiting for this worker.
    "frozen",  # The kernel reports that the process is stopped.
]


class Evidence(Record, frozen=True):
    """An observation from which the membership service decides whether a worker or node failed."""

    about: str  # Name of the worker or node that was observed.
    source: EvidenceSource  # The kind of observation, such as `exit` or `heartbeat`.
    observer: str  # Name of the worker, node or service that made the observation.
    detail: str = ""  # Human-readable description of the observation.
    certain: bool = False  # Whether the observation is conclusive without further evidence.


class NodeFault(Record, frozen=True):
    """An incident in restart mode that may show that a node is bad."""

    # `device` is a hardware error, which a script cannot cause. `failure` is any other error, or a
    # hang.
    kind: Literal["device", "failure", "slow"]
    at: float  # On the broker's clock.
    error: str
    rank: int
    signature: str = ""  # Identifies the error, so that a repetition can be recognized.
    node: str | None = None  # None if the script, its data or the whole cluster is the cause.
    # Whether the job excludes `node` for a trial, to learn whether the error recurs on other nodes.
    # If `node` is None, the error has already recurred on other nodes.
    is_on_trial: bool = False


class WorldChanged(Event, frozen=True, tag="world.changed"):
    """Announces a change in the set of workers that take part in a job.

    The event lists all current workers and increments the generation number. It is appended with
    compare-and-set on the previous `world.changed` event, so each generation has exactly one
    successor.

    `mode` and `status` determine the effect:

    * Ring mode: The members train (`running`), or keep their processes and wait (`paused`).
    * Restart mode: All ranks start in the order of `members` (`running`), or stop (`paused`). A
      pause with `missing_nodes` is followed by the end of the run instead of another attempt.
    * Both modes: `finished` means that the members have ended the run.
    """

    # Number of this membership. It increases with each membership change.
    generation: int
    # ID of the run that this membership belongs to.
    run: str
    # Whether the members train (`running`), wait for more workers (`paused`), or have ended the run
    # (`finished`).
    status: Literal["running", "paused", "finished"]
    # The workers of this generation, in ring order.
    members: tuple[Member, ...] = ()
    # Human-readable description of the cause of the change.
    reason: str = ""
    # The observations that caused the change.
    evidence: tuple[Evidence, ...] = ()
    # ID of the membership service instance that published the event.
    decided_by: str = ""
    # IDs of the workers that were removed since the previous generation.
    removed: tuple[str, ...] = ()
    # IDs of the workers that were added since the previous generation.
    added: tuple[str, ...] = ()
    # If the job is paused, a description of what it is waiting for.
    awaiting: str = ""
    # If the job pauses after repeated failures, the start of the next attempt, as Unix time on the
    # broker's clock.
    retry_at: float | None = None
    # Members that are draining and get no micro-batches in the next assignment.
    leaving: tuple[str, ...] = ()
    # Total number of restarts after failures so far.
    restarts: int = 0
    # Whether the membership changed gracefully, that is, without losing a worker to a failure. If
    # true, the workers finish their current step before they switch to the new all-reduce ring. If
    # false, the connections of the old ring may be broken.
    planned: bool = False
    # The workers in `removed` that are alive, but were evicted because the ring could not connect
    # to them.
    partitioned: tuple[str, ...] = ()
    # The recovery mode of the run. In restart mode, the status `running` starts all ranks in the
    # order of `members`, and `paused` stops them.
    mode: Mode = "ring"
    # Restart mode: `join_timeout` has expired, so the run saves and ends.
    missing_nodes: bool = False
    # In ring mode, the earliest generation in which this run can have committed a training step.
    first_generation: int = 1
    # Restart mode: how the ranks check their state.
    numerical_checks: NumericalChecks = NumericalChecks()
    # Restart mode: the steps to skip, if `--max-skipped-steps` lets the run avoid the numerical
    # fault that has ended the previous attempt.
    request: HistoryRequest | None = None
    # Restart mode: the limits on the world size, including the sizes at which attempts have failed.
    size_limits: SizeLimits = SizeLimits()
    # Restart mode: the name and the address of each node that runs no ranks, but may hold parts of
    # a snapshot.
    snapshot_spares: tuple[tuple[str, str], ...] = ()
    # Restart mode: the time for which the run's earlier attempts were training.
    worked_seconds: float = 0.0
    # Restart mode: the number of failures since the run last made progress.
    restarts_without_progress: int = 0
    # Restart mode: the sequence numbers of the `node.ready` events of the nodes that were spares
    # when the previous attempt started. A replay that skips old events must still read them.
    spare_announcements: tuple[int, ...] = ()
    # Restart mode: the faults of about the last day.
    node_faults: tuple[NodeFault, ...] = ()
    # Restart mode: the factor for `--stuck-after`. It becomes 0, which disables the limit, if the
    # default limit of `--slurm` expires twice without progress.
    stuck_factor: int = 1

    @property
    def follows_ring_failure(self) -> bool:
        """Ring mode: whether a worker or a link has failed, as opposed to a join or a departure."""
        # A removal without evidence is a graceful departure. It lacks the `planned` flag if the
        # last worker leaves, because no ring remains to reconfigure at a step boundary.
        has_left = self.removed and not self.evidence
        has_only_grown = self.added and not self.removed
        return not (self.planned or has_left or has_only_grown)


class ResizePlanned(Event, frozen=True, tag="world.planned"):
    """Announces the layout after a planned resize in restart mode, while the ranks still train."""

    run: str
    # The generation of the running attempt.
    generation: int
    # Empty if there is nothing to prepare, for example because the joining node has left.
    layout: Layout
    # Whether all nodes are prepared, so that the ranks may stop.
    ready: bool = False


class GrowthDeferred(Event, frozen=True, tag="world.deferred"):
    """A job in restart mode keeps its current size, although further nodes are ready."""

    run: str
    # The generation of the running attempt.
    generation: int
    nodes: tuple[str, ...]
    reason: str
    # The end of the deferral, as Unix time on the broker's clock. It is None until the attempt has
    # completed a step.
    until: float | None = None


class TargetsSet(Event, frozen=True, tag="world.targets"):
    """Sets the desired number of workers per node, without changing the membership.

    The event is appended with compare-and-set on the previous `world.targets` event.
    """

    run: str
    targets: dict[str, int] = {}
    """Maps nodes to the number of workers that their agents should run.

    Unlisted nodes keep their current number.
    """
    reason: str = ""
    decided_by: str = ""
    spares: int = 0
    """Number of the job's workers that are spares.

    Scaling down removes active workers first and keeps these.
    """


class WorkerRefused(Event, frozen=True, tag="world.refused"):
    """Reports that a worker or node was not admitted to the job.

    If `final` is true, it does not try again.
    """

    worker: str
    incarnation: int
    reason: str
    final: bool = True
