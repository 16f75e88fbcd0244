"""The inputs and outputs of a reducer, which is a service's pure decision function.

Like reducers, this module uses no clocks, randomness or I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from reknit.events import AnyHeartbeat, Event

S = TypeVar("S")


@dataclass(frozen=True, slots=True)
class Tick:
    """A timer signal, which lets a service make time-based decisions when no events arrive."""


@dataclass(frozen=True, slots=True)
class Disconnected:
    """A notification that a client's connection to the broker has closed."""

    client_id: int
    name: str


@dataclass(frozen=True, slots=True)
class ReducerInput:
    """An event, heartbeat, tick or disconnect that is passed to a service's decision function."""

    # Name of the job that the input belongs to.
    job: str
    # Ticks and disconnect notifications are delivered to every job.
    event: Event | AnyHeartbeat | Tick | Disconnected
    # Time of receipt in seconds, on this service's monotonic clock.
    now: float
    # Stream sequence of the event; 0 for inputs that are not in the event log.
    seq: int = 0
    # False during replay at startup, when the reducer's outputs are discarded.
    live: bool = True
    # Traceparent of the event, if any.
    trace: str = ""
    # ID of the event; empty for inputs that are not in the event log.
    id: str = ""
    # Publisher of the event; empty for inputs that are not in the event log.
    source: str = ""
    # The publisher's timestamp in seconds since the epoch, for display only; 0 for inputs that are
    # not in the event log.
    publisher_time: float = 0.0
    # Seconds since the epoch on the broker's clock. For an event, this is the time at which it was
    # stored, which is the same for all readers. For other inputs, it is an estimate of the broker's
    # current time.
    broker_time: float = 0.0


@dataclass(frozen=True, slots=True)
class TraceStart:
    """Describes a new distributed trace to start when an event is successfully published."""

    # Name of the root span, such as `worker.died`.
    name: str
    # Error message of the root span, if any.
    error: str = ""
    # Start of the trace in seconds since the epoch; 0 means the time of publication.
    since: float = 0.0


@dataclass(frozen=True, slots=True)
class Publication:
    """An event to publish to the event log, with its deduplication ID and publishing options."""

    event: Event
    # Deduplication ID. The broker stores only one event per ID, even across service instances.
    id: str
    # For compare-and-set: the expected sequence of the job's latest event of this type, or 0 if
    # there is none.
    expect_last: int | None = None
    # Traceparent of the cause. Defaults to the trace of the input.
    trace: str = ""
    # A new trace to start instead of the input's trace, if `trace` is empty.
    new_trace: TraceStart | None = None
    # If the event reports a failure, the error message for its span.
    error: str = ""
    # Seconds after which the event is dropped, because its evidence may be outdated. None means no
    # limit.
    ttl: float | None = None


# Seconds after which a publication that has not appeared in the event log is requested again.
RETRY_AFTER = 2.0


def not_yet_requested(
    publications: Iterable[Publication], requested: Mapping[str, float], now: float
) -> tuple[tuple[Publication, ...], dict[str, float]]:
    """Filter out the events that were already queued in the last `RETRY_AFTER` seconds.

    Returns the remaining events, and the updated mapping from message IDs to the times at which
    they were queued.
    """
    recent = {id_: at for id_, at in requested.items() if now - at < RETRY_AFTER}
    new = tuple(publication for publication in publications if publication.id not in recent)
    return new, recent | {publication.id: now for publication in new}


@dataclass(frozen=True, slots=True)
class Decision(Generic[S]):
    """The result of a reducer: the new state, the events to publish and the actions to perform."""

    # The new state.
    state: S
    # The events to publish.
    publications: tuple[Publication, ...] = ()
    # An explanation for the service's log.
    reason: str = ""
    # Service-specific actions (frozen, hashable dataclasses), which `Service.act` performs in
    # order.
    actions: tuple[Any, ...] = ()
    # Seconds until an extra tick for this job; None if the regular ticks suffice.
    wake: float | None = None
