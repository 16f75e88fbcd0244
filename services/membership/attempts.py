"""The part of `LogState` that describes a run in restart mode.

A run is a sequence of attempts. `Attempt` describes one of them, and `Attempts` holds what outlives
it. All records are immutable: the `restart` package replaces them as events arrive.
"""

from __future__ import annotations

import dataclasses
import enum
import functools
from collections.abc import Mapping
from typing import NamedTuple

from reknit.events import (
    Layout,
    Member,
    NodeReady,
    NumericalChecks,
    NumericalFaultReported,
    SizeLimited,
    SizeLimits,
    WorkerExited,
    WorkerFailed,
    WorkerLeaving,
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
    """The preparations for the resize that is to follow an attempt. See `restart.resize_plan`.

    Attributes:
        requests: The number of ranks that each resizing node has requested; 0 if it leaves.
        layout: The announced nodes of the next attempt, with their numbers of ranks. Empty if no
            layout is announced.
        prepared: The nodes that have started standbys for `layout`.
        ready: Whether the agents may stop their ranks.
        announcements: The number of `ResizePlanned` events, which makes their message IDs unique.
    """

    requests: Mapping[str, int] = dataclasses.field(default_factory=dict)
    layout: Layout = ()
    prepared: frozenset[str] = frozenset()
    ready: bool = False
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


class AttemptPhase(enum.Enum):
    """The phases of an attempt, in order. If all ranks succeed, it skips to `ENDED`."""

    # A running `WorldChanged` has started the ranks.
    ACTIVE = enum.auto()
    # A stop is planned, a rank has exited unexpectedly or hangs, or a node was lost.
    MUST_STOP = enum.auto()
    # A paused `WorldChanged` has requested that the agents stop all ranks.
    STOPPING = enum.auto()
    # Each rank has exited, or was lost with its node.
    ENDED = enum.auto()


@dataclasses.dataclass(frozen=True, slots=True)
class Attempt:
    """One launch of all ranks of a job in restart mode. Each restart creates a new attempt.

    Its `phase` is derived from the fields. If it fails without a planned stop, `failure` and the
    retry fields are set after it has ended.

    For example, if rank 1 of two ranks raises an exception::

        Event                     Recorded in     Phase afterward
        WorldChanged (running)    a new Attempt   ACTIVE
        WorkerExited of rank 1    exits           MUST_STOP
        WorldChanged (paused)     stopping        STOPPING
        WorkerExited of rank 0    exits           ENDED
        WorkerFailed of rank 1    failure         ENDED

    The ended attempt remains `Attempts.latest` until the next attempt starts.
    """

    # --- The start ---
    # The generation of the `WorldChanged` that started the ranks.
    generation: int
    # The processes, in rank order.
    members: tuple[Member, ...]
    # The start time on the broker's clock.
    started_at: float = 0.0
    # The step at which `reknit.State` has started or resumed.
    restored_step: int | None = None
    # A cache that is derived from `members`. Callers do not pass it.
    index: MemberIndex = dataclasses.field(default=MemberIndex(), compare=False, repr=False)

    # --- The end, from which `phase` is derived ---
    # The exits of the ranks by worker, in log order.
    exits: Mapping[str, WorkerExited] = dataclasses.field(default_factory=dict)
    # The reason for the loss of each lost node. The exits of its ranks are not awaited.
    lost: Mapping[str, str] = dataclasses.field(default_factory=dict)
    # Why the ranks are stopped deliberately, for example for a resize. Failures that follow such a
    # stop do not count against the job.
    planned_stop_reason: str | None = None
    # Whether that stop was started by a node, for example because the node is being preempted.
    is_stopped_by_node: bool = False
    # Whether the request to stop the ranks has been published.
    stopping: bool = False
    # The published root cause. Only a hang is published while ranks are running.
    failure: WorkerFailed | None = None

    # --- Faults and retries ---
    # The numerical fault that ends this attempt.
    fault_report: NumericalFaultReported | None = None
    # Whether one of the nodes has failed a health check since the start.
    has_unhealthy_node: bool = False
    # The seconds to wait between the failure and the next attempt.
    retry_pause: float = 0.0
    # The end of `retry_pause` on the broker's clock, once it has been announced.
    retry_at: float | None = None

    # --- Resizing ---
    # The preparations for a resize, which take place while the attempt is active.
    plan: ResizePlan = ResizePlan()
    # Why the ranks cannot run at this world size, if they have reported that.
    rejection: str | None = None
    # Whether `failure` counts against the world size instead of the job.
    has_failed_size: bool = False
    # The latest published explanation of why the job keeps its size.
    announced_limit: SizeLimited | None = None
    # The number of such explanations, which makes their message IDs unique.
    limit_announcements: int = 0

    def __post_init__(self) -> None:
        # `dataclasses.replace` passes on the same `members` and `index` objects, so all copies of
        # an attempt share one index. Only different members need a new one.
        if self.index.members is not self.members:
            object.__setattr__(self, "index", MemberIndex(self.members))

    @property
    def phase(self) -> AttemptPhase:
        """How far the attempt has advanced toward its end."""
        if not self.is_running:
            return AttemptPhase.ENDED
        if self.stopping:
            return AttemptPhase.STOPPING
        if self.has_reason_to_stop:
            return AttemptPhase.MUST_STOP
        return AttemptPhase.ACTIVE

    @property
    def has_failed(self) -> bool:
        """Whether a rank has failed or a node was lost, even before `failure` is published."""
        if self.failure is not None or self.lost:
            return True
        return any(not exit_.expected for exit_ in self.exits.values())

    @property
    def has_reason_to_stop(self) -> bool:
        """Whether the attempt has failed, or is stopped deliberately."""
        return bool(self.planned_stop_reason) or self.has_failed

    @property
    def keeps_all_ranks(self) -> bool:
        """Whether all ranks are running and no stop is published. A rank may still be hanging."""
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

        For example, ranks that reject their world size must exit, which is not a failure. If a root
        cause was already published or a node was lost, the attempt is returned unchanged.
        """
        if self.failure is not None or self.lost:
            return self
        return dataclasses.replace(self, planned_stop_reason=reason)


@dataclasses.dataclass(frozen=True, slots=True)
class Rollbacks:
    """What a run remembers of its numerical faults. See ``rollbacks.py``.

    Attributes:
        checks: The checks that the ranks of the next attempt must perform.
        good_step: The step to which the latest rollback has returned.
        without_progress: The number of rollbacks since that step last increased.
    """

    checks: NumericalChecks = dataclasses.field(default_factory=NumericalChecks)
    good_step: int = 0
    without_progress: int = 0


class FatalFailure(NamedTuple):
    """A failure that ends the run."""

    event: WorkerFailed
    reason: str  # Why it is not retried.


@dataclasses.dataclass(frozen=True, slots=True)
class Attempts:
    """The state of a run in restart mode: its latest attempt, its ready nodes and its failures.

    Once `join_timeout_reason` or `fatal_failure` is set, no further attempt starts, and the run
    fails after its ranks have exited.
    """

    # --- Progress ---
    # The running or last attempt; ``None`` before the first start.
    latest: Attempt | None = None
    # The time for which the attempts that have ended were training.
    worked_seconds: float = 0.0
    # Whether any attempt has reached a loop of `reknit.State`.
    uses_state: bool = False
    # What the run is waiting for, according to the latest membership change.
    awaiting: str = ""
    # What the agents have reported to a new event log about the attempt of the lost log. These
    # events can precede the membership that describes the attempt.
    inherited_reports: tuple[WorkerLeaving | WorkerExited, ...] = ()

    # --- The nodes for the next attempt ---
    # The nodes that have idle processes for a new attempt, in order of arrival.
    ready: Mapping[str, NodeReady] = dataclasses.field(default_factory=dict)
    # The stream sequence of each node's latest `node.ready`.
    ready_seqs: Mapping[str, int] = dataclasses.field(default_factory=dict)
    # The stream sequences of the `node.ready` events of the nodes that remained spares when the
    # latest attempt started. A replay that skips old events must still read these events, or it
    # would not know that the spares are ready.
    spare_announcements: tuple[int, ...] = ()
    # The nodes whose agents have refused a connection.
    dead_agents: frozenset[str] = frozenset()
    # For each node that may have caused a failure, the generation of the latest such attempt.
    blamed: Mapping[str, int] = dataclasses.field(default_factory=dict)
    # The nodes whose latest health check has failed.
    unhealthy: frozenset[str] = frozenset()

    # --- Failures ---
    # Signature of the latest failure, unless the job has made progress since.
    last_signature: str | None = None
    # The steps reached at the latest failure for which they are known.
    last_steps: StepRange | None = None
    # The failures that have counted since the last progress.
    restarts_without_progress: int = 0
    # The script's own failures since the last progress.
    series: FailureSeries | None = None
    # The consequences of earlier numerical faults.
    rollbacks: Rollbacks = Rollbacks()

    # --- World sizes ---
    # The world sizes that the ranks have rejected or failed at, and the size to fall back to.
    size_limits: SizeLimits = dataclasses.field(default_factory=SizeLimits)
    # The nodes that last ran at the size `size_limits.fallback`.
    fallback_nodes: tuple[str, ...] = ()

    # --- The end of the run ---
    # Why the run has stopped waiting for missing nodes.
    join_timeout_reason: str | None = None
    # The failure that ends the run.
    fatal_failure: FatalFailure | None = None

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
