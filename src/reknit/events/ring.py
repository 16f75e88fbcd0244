"""What the ring says of itself: links that break, are made, and go on."""

from __future__ import annotations

from typing import Literal

from .common import Event


class RingBroken(Event, frozen=True, tag="ring.broken"):
    """A ring link failed under the worker."""

    worker: str
    incarnation: int
    generation: int
    step: int
    peer: str
    side: Literal["previous", "next"]
    error: str = ""
    unmade: bool = False  # the link could not be made at all; False: it was made, and then it broke
    diverged: bool = False  # The worker closed the link itself because a digest did not match.


class RingLinked(Event, frozen=True, tag="ring.linked"):
    """Ring linked and roll call done, as this worker saw it."""

    worker: str
    incarnation: int
    generation: int
    step: int
    link_seconds: float = 0.0
    roll_call_seconds: float = 0.0
    decision: str = ""
    """The roll call's decision in words: furthest result, what is sent again, orphaned slots and who takes them."""


class RingRecovered(Event, frozen=True, tag="ring.recovered"):
    """First step committed in a new generation (published by the worker that owns slot 0)."""

    worker: str
    generation: int
    step: int
    seconds: float  # from this worker's first notice of the break to the commit
    computed_again: int = 0  # slots that the roll call had orphaned


class RingRepaired(Event, frozen=True, tag="ring.repaired"):
    """No new world came after a death: the others have closed the ring themselves, and committed a step in it."""

    worker: str  # who tells: the owner of slot 0
    generation: int
    without: tuple[str, ...]  # the dead, as their agents told
    step: int
    seconds: float  # from this worker's first notice of the break to the commit
