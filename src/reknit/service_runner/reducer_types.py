"""What a reducer is told and what it answers. No clock, no chance, no I/O: reducers import this one."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from reknit.events import AnyPulse, Event

S = TypeVar("S")


@dataclass(frozen=True, slots=True)
class Tick:
    """Time has passed."""


@dataclass(frozen=True, slots=True)
class Disconnected:
    """A connection to the broker ended."""

    client_id: int
    name: str


@dataclass(frozen=True, slots=True)
class ReducerInput:
    """One input of a reducer."""

    job: str  # whose
    # what was said; or that time passed, or that a connection ended (both are told to every job).
    event: Event | AnyPulse | Tick | Disconnected
    now: float  # when this service heard it, seconds by its own monotonic clock
    seq: int = 0  # place in the log, 0 for what is not on the log
    live: bool = True  # False while the log is read at the start: what is asked for then is dropped
    trace: str = ""  # traceparent of the event, or ""
    id: str = ""  # the event's id, "" for what is not on the log
    source: str = ""  # who said it, "" for what is not on the log
    # when it was said by the speaker's clock, seconds since the epoch: for people only; 0 off the log.
    wall: float = 0.0
    # seconds since the epoch by the broker's clock: of the log, when it was stored, which every reader of the log is
    # told alike; of everything else, what that clock shows now as far as we know.
    at: float = 0.0


@dataclass(frozen=True, slots=True)
class TraceStart:
    """A trace that begins with a publication, if that is stored."""

    name: str  # of its root, e.g. `worker.died`.
    error: str = ""  # what went wrong, "" if nothing did
    since: float = 0.0  # when the first word of it was said, seconds since the epoch; 0: at the publication


@dataclass(frozen=True, slots=True)
class Publication:
    """A publication asked for."""

    event: Event  # what to say
    id: str  # names the decision: asked for twice with one id, by this or another process, it is stored once
    # store only if this is the newest sequence of events of this kind in the job (0: none yet).
    expect_last: int | None = None
    trace: str = ""  # traceparent of what it follows from; "": of the input
    opens: TraceStart | None = (
        None  # the trace that it begins where `trace` names none; then the input's does not count
    )
    error: str = ""  # what went wrong, if it tells of that: marks its span
    # seconds for which it is worth saying: what was seen at this moment may be taken back. None: any time.
    within: float | None = None


ASK_AGAIN = 2.0  # seconds after which a publication that did not come back from the log is asked for again


def not_on_the_way(
    outs: Iterable[Publication], asked: Mapping[str, float], now: float
) -> tuple[tuple[Publication, ...], dict[str, float]]:
    """Return what has to be asked for, as it was not within `ASK_AGAIN`; and id -> when, of all that was by now."""
    on_the_way = {id_: at for id_, at in asked.items() if now - at < ASK_AGAIN}
    new = tuple(out for out in outs if out.id not in on_the_way)
    return new, on_the_way | {out.id: now for out in new}


@dataclass(frozen=True, slots=True)
class Decision(Generic[S]):
    """What a reducer makes of one input."""

    state: S  # the state from now on
    out: tuple[Publication, ...] = ()  # publications asked for
    reason: str = ""  # why, in words, for the service's own log
    # actions asked for, the service's own (frozen, hashable) dataclasses; done one after another, by `act`.
    do: tuple[Any, ...] = ()
    # seconds until this job wants a tick of its own, before the next regular one; None: no need.
    wake: float | None = None
