"""The inputs and outputs of a *reducer*, which is the decision function of a service.

A reducer uses no clock, randomness or I/O. It may change its state in place, but nothing else, and
the state must support `copy.deepcopy`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from reknit.events import AnyHeartbeat, Event

# Seconds after which a publication that has not appeared in the event log is requested again.
RETRY_AFTER = 2.0

S = TypeVar("S")


@dataclass(frozen=True)
class Tick:
    """A timer signal, which lets a service make time-based decisions when no events arrive."""


@dataclass(frozen=True)
class Disconnected:
    """A notification, sent to every job, that a client's connection to the broker has closed."""

    client_id: int
    name: str


@dataclass(slots=True)
class ReducerInput:
    """An input for one job. Only events have a `seq`, `trace`, `id` and publisher."""

    job: str
    event: Event | AnyHeartbeat | Tick | Disconnected
    now: float  # The time of receipt on this service's monotonic clock.
    seq: int = 0
    live: bool = True  # False during a replay, when the reducer's outputs are discarded.
    trace: str = ""
    id: str = ""
    publisher_time: float = 0.0  # Unix time, for display only.
    # Unix time on the broker's clock: when the event was stored, or else an estimate for `now`.
    broker_time: float = 0.0


@dataclass(frozen=True)
class Publication:
    """An event to publish. `Bus.publish` describes `id` and `expect_last`."""

    event: Event
    id: str
    expect_last: int | None = None
    # The first of these three that is set selects the event's trace. Default: that of the input.
    trace: str = ""
    trace_name: str = ""  # The name of a `telemetry.Root` that another process records.
    new_trace: str = ""  # The name of a root that is recorded with the event.
    span: str = ""  # The decision, as the name of the event's span. Default: `publish <kind>`.
    error: str = ""  # If the event reports a failure, the error message for its spans.
    # The subject and the name of a span for each failed worker or node that cannot record its own.
    failed: tuple[tuple[str, str], ...] = ()
    ttl: float | None = None  # Seconds until it is dropped, because its evidence may be outdated.


@dataclass(slots=True)
class Decision(Generic[S]):
    """The result of a reducer."""

    state: S
    publications: tuple[Publication, ...] = ()
    reason: str = ""  # An explanation for the service's log.
    actions: tuple[Any, ...] = ()  # Hashable values, which `Service.act` performs in order.
    wake: float | None = None  # Seconds until an extra tick for this job.


def not_yet_requested(
    publications: Iterable[Publication], requested: Mapping[str, float], now: float
) -> tuple[tuple[Publication, ...], dict[str, float]]:
    """Return the events that were not requested recently, and the new request time of each ID."""
    recent = {id_: at for id_, at in requested.items() if now - at < RETRY_AFTER}
    new = tuple(publication for publication in publications if publication.id not in recent)
    return new, recent | {publication.id: now for publication in new}
