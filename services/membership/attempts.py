"""The part of `LogState` that describes a run in restart mode. The `restart` package updates it."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Mapping
from typing import NamedTuple

from reknit.events import (
    GrowthDeferred,
    Layout,
    Member,
    NodeReady,
    NumericalChecks,
    NumericalFaultReported,
    SizeLimited,
    SizeLimits,
    WorkerExited,
    WorkerFailed,
)

from .failure_series import FailureSeries
from .participants import WorkerIncarnation, key_of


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
    layout: Layout = ()  # The latest layout that was announced.
    prepared: frozenset[str] = frozenset()  # The nodes that have started standbys for that layout.
    ready: bool = False  # Whether the agents may stop their ranks.
    announcements: int = 0

    @property
    def is_active(self) -> bool:
        """Whether a resize has been requested or announced."""
        return bool(self.layout or self.requests)


@dataclasses.dataclass(frozen=True)
class MemberIndex:
    """An index of an attempt's members, which saves a search for each event of a restart."""

    members: tuple[Member, ...] = ()

    @functools.cached_property
    def ranks(self) -> dict[WorkerIncarnation, int]:
        """The rank of each process."""
        return {key_of(member): rank for rank, member in enumerate(self.members)}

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
    # The nodes that were lost during this attempt, each with the reason. Their ranks will not
    # report an exit.
    lost: Mapping[str, str] = dataclasses.field(default_factory=dict)
    # Why the attempt is stopped deliberately. Failures that follow such a stop do not count.
    planned: str | None = None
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
        if self.failure is not None or self.lost:
            return True
        return any(not exit_.expected for exit_ in self.exits.values())

    @property
    def has_reason_to_stop(self) -> bool:
        """Whether the attempt has failed, or is stopped deliberately."""
        return bool(self.planned) or self.has_failed

    @property
    def is_intact(self) -> bool:
        """Whether all ranks are running, and their stop has not been published."""
        return not (self.stopping or self.exits or self.lost)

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
        ended = len(self.exits)
        for node in self.lost:
            ended += sum(worker not in self.exits for worker in self.index.workers.get(node, ()))
        return ended < len(self.members)

    @property
    def running_nodes(self) -> list[str]:
        """The nodes that have running ranks, in rank order."""
        return [node for node in self.index.workers if self.is_running_on(node)]

    def is_running_on(self, node: str) -> bool:
        """Return whether a node has not been lost, and has a rank that has not exited."""
        if node in self.lost:
            return False
        return any(worker not in self.exits for worker in self.index.workers.get(node, ()))

    @property
    def suspects(self) -> tuple[Member, ...]:
        """The rank that has caused the failure, or all ranks if the evidence identifies no node."""
        if self.failure is None:
            return ()
        if self.failure.unattributed:
            return self.members
        return (self.members[self.failure.rank],)

    def rank_of(self, worker: str, incarnation: int) -> int | None:
        """Return the rank of a process, or ``None`` if it is not part of this attempt."""
        return self.index.ranks.get((worker, incarnation))

    def explained_by(self, reason: str) -> Attempt:
        """Return the attempt with a planned stop, because its ranks have reported why they exit.

        Such a report explains neither a published failure nor the loss of a node.
        """
        if self.failure is not None or self.lost:
            return self
        return dataclasses.replace(self, planned=reason)


class Arrivals(NamedTuple):
    """The first and the latest time at which a series of nodes has joined."""

    first: float
    latest: float


@dataclasses.dataclass(frozen=True, slots=True)
class Growth:
    """What the resizes of a run have cost. Times are on the broker's clock. See ``growth.py``."""

    # The latest measurement of the time from the start of the ranks until they train.
    setup_seconds: float = 0.0
    # The seconds of backoff that remained when the previous attempt ended. A negative value is a
    # credit.
    backoff: float = float("-inf")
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
    arrivals: Arrivals | None = None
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
    """The state of a run in restart mode: its latest attempt, its ready nodes and its failures."""

    # By node, in order of arrival.
    ready: Mapping[str, NodeReady] = dataclasses.field(default_factory=dict)
    # The stream sequence of each node's latest `node.ready`.
    ready_seqs: Mapping[str, int] = dataclasses.field(default_factory=dict)
    # Those of `ready_seqs` that the latest attempt did not use.
    spare_announcements: tuple[int, ...] = ()
    latest: Attempt | None = None
    # Signature of the latest failure, unless the job has made progress since.
    last_signature: str | None = None
    # The steps reached at the latest failure for which they are known.
    last_steps: StepRange | None = None
    restarts_without_progress: int = 0
    series: FailureSeries | None = None
    worked_seconds: float = 0.0  # The time for which the attempts that have ended were training.
    dead_agents: frozenset[str] = frozenset()  # The nodes whose agents have refused a connection.
    timed_out: str | None = None  # If the run is ending because it has too few nodes, the reason.
    fatal: str | None = None  # Why the latest failure ends the run, if it does.
    fatal_failure: WorkerFailed | None = None  # That failure, if it ends the run.
    awaiting: str = ""  # What the run is waiting for, according to the latest membership change.
    # For each node that may have caused a failure, the generation of the latest such attempt.
    blamed: Mapping[str, int] = dataclasses.field(default_factory=dict)
    unhealthy: frozenset[str] = frozenset()  # The nodes whose latest health check has failed.
    rollbacks: Rollbacks = Rollbacks()
    size_limits: SizeLimits = dataclasses.field(default_factory=SizeLimits)
    # The nodes that last ran at the size `size_limits.fallback`.
    fallback_nodes: tuple[str, ...] = ()
    uses_state: bool = False  # Whether any attempt has reached a loop of `reknit.State`.

    @property
    def running_nodes(self) -> list[str]:
        """The nodes that have running ranks, in rank order."""
        if self.latest is None:
            return []
        return self.latest.running_nodes

    def without_failures(self) -> Attempts:
        """Return a copy in which the earlier failures no longer count against the job."""
        return dataclasses.replace(
            self, last_signature=None, restarts_without_progress=0, series=None
        )
