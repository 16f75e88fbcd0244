"""The outputs of the ring protocol, other than the training thread's ``tasks``.

An *operation* may block. The ring thread performs one operation at a time without holding the lock, and replies with
an event. An *effect* never blocks. The thread that caused it performs it before releasing the lock.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from reknit.events import Event, Member, Range, WorldChanged
from reknit.runtime.large_buffers import Buffer
from reknit.worker.collective.flat_layout import Shape

from .recovery import Report
from .tasks import Result

# ------------------------------------------------------------------------------------------------------ Operations


class StartCatchUp(msgspec.Struct, frozen=True):
    """Follow the run of these members from outside the ring. There is no reply."""

    members: tuple[Member, ...]
    generation: int
    last_step: int | None  # The latest result that this worker has, or None if it needs a copy of the state.


class FinishCatchUp(msgspec.Struct, frozen=True):
    """Stop following the run, because this worker is now a member. With `wait`, first read the stream to its end."""

    members: tuple[Member, ...]
    generation: int
    wait: bool


class Connect(msgspec.Struct, frozen=True):
    """Close the current links, and connect to the two neighbors in `world`."""

    world: WorldChanged  # Its members do not include the bypassed workers.
    incarnation: int
    bypassed: tuple[str, ...]


class Handshake(msgspec.Struct, frozen=True):
    """All-gather the members' reports."""

    rank: int
    size: int
    report: Report


class PrepareRestore(msgspec.Struct, frozen=True):
    """Cancel any state transfer. With `list_checkpoints`, also look for the latest checkpoint."""

    list_checkpoints: bool


class FetchState(msgspec.Struct, frozen=True):
    """Start to fetch a copy of the state from one of the sources in the background. There is no reply."""

    sources: tuple[Member, ...]
    generation: int
    min_step: int


class SendResult(msgspec.Struct, frozen=True):
    """Send a stored result around the ring for the members that missed it."""

    result: Result


class ReceiveResult(msgspec.Struct, frozen=True):
    """Receive the result that another member resends. With `forward`, also pass it to the next member."""

    step: int
    forward: bool


class AllReduce(msgspec.Struct, frozen=True):
    """Reduce the slots of one step, followed by the control message."""

    step: int
    generation: int
    ring: tuple[str, ...]
    owners: tuple[Range, ...]
    shape: Shape
    chain: int
    announce_shape: bool  # Send the shape even if it has not changed, because some member may not know it.


class DrainLinks(msgspec.Struct, frozen=True):
    """Wait until all frames for the next member are sent. There is no reply."""


class StoreLedger(msgspec.Struct, frozen=True):
    """Publish the remaining ledger records, and wait until the broker has stored them."""


class GatherFinalDigests(msgspec.Struct, frozen=True):
    """All-gather the digests of the members' final states."""

    rank: int
    size: int
    weights: int
    state: int


class SendGoodbye(msgspec.Struct, frozen=True):
    """Notify the next member that the run is complete after `steps` steps."""

    steps: int


class Stop(msgspec.Struct, frozen=True):
    """Abort the links and end the ring thread. There is no reply."""


Operation = (
    StartCatchUp
    | FinishCatchUp
    | Connect
    | Handshake
    | PrepareRestore
    | FetchState
    | SendResult
    | ReceiveResult
    | AllReduce
    | DrainLinks
    | StoreLedger
    | GatherFinalDigests
    | SendGoodbye
    | Stop
)

# --------------------------------------------------------------------------------------------------------- Effects


class Wake(msgspec.Struct, frozen=True):
    """Wake all threads that wait for the protocol."""


class Commit(msgspec.Struct, frozen=True):
    """Add a committed step to the ledger queue and to the catch-up streams."""

    result: Result
    publish: bool  # This worker publishes the ledger records.


class ReleaseBuffers(msgspec.Struct, frozen=True):
    """Return slot buffers to the pool."""

    buffers: tuple[Buffer, ...]


class ReleaseResult(msgspec.Struct, frozen=True):
    """Return the buffer of a result to the pool as soon as it is no longer being sent."""

    result: Result


class Publish(msgspec.Struct, frozen=True):
    """Publish an event in the job's event log."""

    event: Event
    trace: str = ""


class RecordSpan(msgspec.Struct, frozen=True):
    """Record a span of a trace."""

    name: str
    start: float
    end: float
    trace: str
    attributes: Mapping[str, str | int] = {}
    error: str = ""


class FlushLedger(msgspec.Struct, frozen=True):
    """Publish all ledger records that this worker has not published yet."""


class RewindLedger(msgspec.Struct, frozen=True):
    """Discard the ledger records of `step` and of later steps."""

    step: int


class ResendLedger(msgspec.Struct, frozen=True):
    """Treat all ledger records that are not known to be stored as unpublished."""


class EnterGeneration(msgspec.Struct, frozen=True):
    """Let the agent know which generation this worker serves, and restore the process's normal CPU priority."""

    generation: int


class AbortLinks(msgspec.Struct, frozen=True):
    """Abort the links of the generations earlier than `before`, or all links if it is None."""

    before: int | None = None


class RestartCatchUp(msgspec.Struct, frozen=True):
    """If this worker follows the run from outside the ring, start over with a new copy of the state."""


Effect = (
    Wake
    | Commit
    | ReleaseBuffers
    | ReleaseResult
    | Publish
    | RecordSpan
    | FlushLedger
    | RewindLedger
    | ResendLedger
    | EnterGeneration
    | AbortLinks
    | RestartCatchUp
)
