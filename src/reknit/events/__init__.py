"""Schemas of all events and heartbeats, as msgspec structs.

Read `job` and `world` first. An event's *kind* is its tag, such as `worker.failed`, whose first
part is its *area*. Every event is a direct subclass of `Event` that this module imports. In restart
mode, an *attempt* is one launch of all ranks. A *term* is a numbered period in which one run may
commit and delete the job's checkpoints.

The types in `STABLE_EVENTS` are a public interface (docs/reference/events.md). All other events and
the heartbeats are internal and may change in any release.

Durations are in seconds, measured on the publisher's monotonic clock. The wall-clock time of
publication is in the CloudEvents header `ce-time`. That header is only displayed, and no decision
depends on it.
"""

from __future__ import annotations

import functools
import operator
from typing import Protocol, TypeAlias

from .common import (
    DatasetFingerprint,
    Event,
    GradientDtype,
    Heartbeat,
    Layout,
    Member,
    Mode,
    Record,
    RunConfiguration,
)
from .heartbeats import (
    MAX_METRICS,
    LoggedValue,
    NodeHeartbeat,
    NodeProgress,
    ServerHeartbeat,
    Stall,
    StandbyStatus,
    Waits,
    WaitWindow,
    WorkerHeartbeat,
    merge_metrics,
)
from .job import (
    Alert,
    Continuation,
    DrainRequested,
    HostLoss,
    HostsListed,
    ImportsRecorded,
    IncidentsCarried,
    JobExpired,
    JobFinished,
    JobScaled,
    JobStopRequested,
    JobSubmitted,
    ListedHost,
    NodesRequested,
    RunEndRequested,
    RunRefused,
    RunRemembered,
    RunRequested,
)
from .node import (
    AgentJoined,
    AgentLeft,
    ControlPlaneHosted,
    NodeJudged,
    NodePrepared,
    NodeQuarantined,
    NodeReady,
    NodeResizing,
    NodeUnhealthy,
)
from .ring import (
    ChaosRequested,
    EvaluationFinished,
    FailedShard,
    Grant,
    JobInexact,
    LeaseGranted,
    LeasesRestored,
    OrderDrawn,
    Range,
    ReductionSelected,
    ReductionServerJoined,
    ReductionServerLeft,
    ResultsPublished,
    RingBroken,
    RingLinked,
    RingRecovered,
    ShardResult,
    ShardsPlanned,
    ShardsReported,
    ShardsRequeued,
    ShardsRestored,
    SlotNotFinite,
    Spans,
    StepNotFinite,
    StepsCommitted,
    Taken,
)
from .state import (
    CheckpointCommitted,
    CheckpointDeleted,
    CheckpointFailed,
    CheckpointRequested,
    CheckpointRestored,
    CleanupFailed,
    FaultKind,
    FaultOutcome,
    History,
    HistoryChanged,
    HistoryChangeRefused,
    HistoryRequest,
    JobRestartRequested,
    LastStepReported,
    LossSpike,
    LossSpikesChanged,
    Milestone,
    MilestoneReached,
    NumericalChecks,
    NumericalFault,
    NumericalFaultReported,
    RestoreFailed,
    ResumeChecked,
    ResumeVerdict,
    RollbackPoint,
    StepRanges,
    TrainerOutput,
)
from .worker import (
    LeaseLoopChanged,
    ProcessStateChanged,
    RankError,
    SetupReached,
    WorkerCaughtUp,
    WorkerDiverged,
    WorkerDying,
    WorkerExited,
    WorkerFailed,
    WorkerFinished,
    WorkerLeaving,
    WorkerRegistered,
    WorkerRolledBack,
    WorkerStarted,
    WorkerUnreachable,
)
from .world import (
    Evidence,
    EvidenceSource,
    FailedSize,
    GrowthDeferred,
    NodeFault,
    ResizePlanned,
    SizeLimited,
    SizeLimits,
    TargetsSet,
    UsableSizes,
    UsableSizesReported,
    WorkerRefused,
    WorldChanged,
)

AnyHeartbeat: TypeAlias = WorkerHeartbeat | NodeHeartbeat | ServerHeartbeat

STABLE_EVENTS: tuple[type[Event], ...] = (
    JobSubmitted,
    JobFinished,
    WorldChanged,
    WorkerFailed,
    StepsCommitted,
    CheckpointCommitted,
    Alert,
)
"""The events that external subscribers may rely on.

A new field has a default. A tag or a field is removed, renamed or given another type only with an
upgrade step in CHANGELOG.md, and stored events must still open afterward.
"""


def kind_of(event: Event | type[Event]) -> str:
    """Return an event's type tag, such as `job.finished`, which ends its NATS subject."""
    return str(event.__struct_config__.tag)


def _by_area() -> dict[str, object]:
    kinds: dict[str, list[type[Event]]] = {}
    for kind in Event.__subclasses__():
        kinds.setdefault(kind_of(kind).partition(".")[0], []).append(kind)
    return {area: functools.reduce(operator.or_, classes) for area, classes in kinds.items()}


AREAS = {**_by_area(), "heartbeat": AnyHeartbeat}
"""Maps each event category, such as `job` or `worker`, to the union of its event classes."""


class Logged(Protocol):
    """An event together with its sequence number in the event log, such as `bus.Received`."""

    @property
    def event(self) -> Event:
        """The decoded event."""

    @property
    def seq(self) -> int:
        """The event's sequence number in the event log."""
