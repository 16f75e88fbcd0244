"""Events that workers publish when the all-reduce ring breaks, is rebuilt and recovers."""

from __future__ import annotations

from typing import Literal

from .common import Event


class RingBroken(Event, frozen=True, tag="ring.broken"):
    """Reports that a worker's connection to a neighbor in the all-reduce ring has failed."""

    worker: str
    incarnation: int
    generation: int
    step: int
    peer: str
    side: Literal["previous", "next"]
    error: str = ""
    # True if the connection could not be established, and False if it broke later.
    unmade: bool = False
    # The worker closed the link itself because a digest did not match.
    diverged: bool = False


class RingLinked(Event, frozen=True, tag="ring.linked"):
    """A worker has connected to its ring neighbors and agreed with them on how to resume."""

    worker: str
    incarnation: int
    generation: int
    step: int
    link_seconds: float = 0.0
    handshake_seconds: float = 0.0
    decision: str = ""  # A description of how the ring resumes.


class RingRecovered(Event, frozen=True, tag="ring.recovered"):
    """The workers committed their first step after a membership change.

    The worker that computes the first micro-batch of the step publishes this event.
    """

    worker: str
    generation: int
    step: int
    seconds: float  # Time from when this worker detected the failure until the commit.
    computed_again: int = 0  # Number of micro-batches that had to be recomputed.
