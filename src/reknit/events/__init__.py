"""Every event and heartbeat that crosses the bus, as closed msgspec unions, one union an area.

Used like this: build a struct, publish it with `Bus.publish(job, event)`; a subscriber gets the struct back, typed.
The subject is derived from the struct (`subject_of`), never written by hand.

The types in `STABLE_EVENTS` are a public interface (docs/events.md). All other events and the heartbeats are internal
and may change in any release.

Times in events are what the publisher measured with its own monotonic clock (durations, seconds); the wall time of
publishing travels in the CloudEvents header `ce-time` and is for people only, never for decisions.
"""

from __future__ import annotations

import functools
import operator
from typing import Protocol, TypeAlias

from .alert import Alert, AlertSilenced, NodesAsked
from .checkpoint import (
    CheckpointCommitted,
    CheckpointDeleted,
    CheckpointFailed,
    CheckpointHeld,
    CheckpointRequested,
    CheckpointRestored,
    CheckpointWritten,
    TrainerSaveProgress,
)
from .common import (
    Content,
    Event,
    Evidence,
    EvidenceSource,
    ListedHost,
    Member,
    Mode,
    Part,
    Pulse,
    Range,
    RankError,
    Scores,
    SlotNotFinite,
    Terms,
)
from .evaluation import EvaluationDiffers, EvaluationFinished, EvaluationPart
from .heartbeats import NodeHeartbeat, Stall, WorkerHeartbeat
from .job import (
    ChaosAsked,
    DrainAsked,
    HostsListed,
    ImportsRecorded,
    JobDoubted,
    JobFinished,
    JobInexact,
    JobScaled,
    JobStopAsked,
    JobSubmitted,
    ModeSelected,
)
from .lease import (
    FailedShard,
    Grant,
    LeaseGranted,
    ResultsGiven,
    ShardResult,
    ShardsReported,
    ShardsRequeued,
    Spans,
    Taken,
)
from .node import AgentJoined, AgentLeft, NodeHeld, NodeReady
from .ring import RingBroken, RingLinked, RingRecovered, RingRepaired
from .shards import OrderDrawn, ShardsPlanned, StepNotFinite, StepsCommitted
from .worker import (
    WorkerCaughtUp,
    WorkerDiverged,
    WorkerDying,
    WorkerExited,
    WorkerFailed,
    WorkerFinished,
    WorkerLeasing,
    WorkerLeaving,
    WorkerRegistered,
    WorkerStarted,
    WorkerStuck,
    WorkerUnreachable,
)
from .world import TargetsSet, WorkerRefused, WorldChanged

AnyPulse: TypeAlias = WorkerHeartbeat | NodeHeartbeat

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

Their tags never change, their fields are never removed, renamed or given another type, and a new field has a default.
tests/unit/events/test_wire_format.py checks this against stored bytes.
"""


def kind_of(event: Event | type[Event]) -> str:
    """Return `<area>.<what>` of an event, which is also the tail of its subject."""
    tag = event.__struct_config__.tag
    assert isinstance(tag, str)
    return tag


def _by_area() -> dict[str, object]:
    kinds: dict[str, list[type[Event]]] = {}
    for kind in Event.__subclasses__():
        kinds.setdefault(kind_of(kind).partition(".")[0], []).append(kind)
    return {area: functools.reduce(operator.or_, found) for area, found in kinds.items()}


AREAS = {**_by_area(), "heartbeat": AnyPulse}
"""Area (third token of a subject) -> the closed union that may appear there."""


class Logged(Protocol):
    """An event with its place in the log, as `bus.Received` is."""

    @property
    def event(self) -> Event:
        """The event."""

    @property
    def seq(self) -> int:
        """Its sequence in the log."""
