"""Schemas of all events and heartbeats, as msgspec structs.

Publish an event with `Bus.publish(job, event)`. Subscribers receive an instance of the same class.
The NATS subject is derived from the event type by `subject_of`, and each event category (*area*)
has its own closed union in `AREAS`.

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

from .alert import Alert, NodesRequested
from .checkpoint import (
    CheckpointCommitted,
    CheckpointDeleted,
    CheckpointFailed,
    CheckpointRequested,
    CheckpointRestored,
)
from .common import (
    DatasetFingerprint,
    Event,
    Evidence,
    EvidenceSource,
    GradientDtype,
    Heartbeat,
    Layout,
    ListedHost,
    Member,
    Mode,
    Range,
    RankError,
    Record,
    RunConfiguration,
    SlotNotFinite,
)
from .evaluation import EvaluationFinished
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
from .history import (
    History,
    HistoryChanged,
    HistoryChangeRefused,
    HistoryRequest,
    JobRestartRequested,
    RollbackPoint,
    StepRanges,
)
from .job import (
    ChaosRequested,
    Continuation,
    DrainRequested,
    HostsListed,
    ImportsRecorded,
    JobExpired,
    JobFinished,
    JobInexact,
    JobScaled,
    JobStopRequested,
    JobSubmitted,
    LastStepReported,
    Milestone,
    MilestoneReached,
    ResumeChecked,
    ResumeVerdict,
    RunEndRequested,
    RunRefused,
    RunRemembered,
    RunRequested,
)
from .lease import (
    FailedShard,
    Grant,
    LeaseGranted,
    ResultsPublished,
    ShardResult,
    ShardsReported,
    ShardsRequeued,
    Spans,
    Taken,
)
from .node import (
    AgentJoined,
    AgentLeft,
    NodePrepared,
    NodeQuarantined,
    NodeReady,
    NodeResizing,
    NodeUnhealthy,
)
from .numerics import (
    FaultKind,
    FaultOutcome,
    LossSpike,
    LossSpikesChanged,
    NumericalChecks,
    NumericalFault,
    NumericalFaultReported,
)
from .reduction import ReductionSelected, ReductionServerJoined, ReductionServerLeft
from .ring import RingBroken, RingLinked, RingRecovered
from .shards import OrderDrawn, ShardsPlanned, StepNotFinite, StepsCommitted
from .sizes import FailedSize, SizeLimited, SizeLimits, UsableSizes, UsableSizesReported
from .worker import (
    LeaseLoopChanged,
    ProcessStateChanged,
    WorkerCaughtUp,
    WorkerDiverged,
    WorkerDying,
    WorkerExited,
    WorkerFailed,
    WorkerFinished,
    WorkerLeaving,
    WorkerRegistered,
    WorkerStarted,
    WorkerUnreachable,
)
from .world import GrowthDeferred, ResizePlanned, TargetsSet, WorkerRefused, WorldChanged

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

Their tags never change, their fields are never removed, renamed or given another type, and a new
field has a default. tests/unit/events/test_wire_format.py checks this against stored bytes.
"""


def kind_of(event: Event | type[Event]) -> str:
    """Return an event's type tag, such as `job.finished`, which ends its NATS subject."""
    tag = event.__struct_config__.tag
    assert isinstance(tag, str)
    return tag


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
