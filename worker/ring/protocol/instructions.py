"""The outputs of the ring protocol, other than the training thread's ``tasks``.

An *operation* may block. The ring thread performs one operation at a time without holding the lock,
and replies with an event. An *effect* never blocks. The thread that caused it performs it before
releasing the lock.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from reknit._utils.large_buffers import Buffer
from reknit.events import Event, Member, Range, WorldChanged
from reknit.worker.reduction.flat_layout import Shape

from .recovery_plan import HandshakeReport
from .tasks import Result

# --------------------------------------------------------------------------------------- Operations


class StartCatchUp(msgspec.Struct, frozen=True):
    """Start catching up with the given workers before this worker joins their ring."""

    members: tuple[Member, ...]
    generation: int
    # The latest result that this worker has, or None if it needs a copy of the state.
    last_step: int | None


class FinishCatchUp(msgspec.Struct, frozen=True):
    """Stop catching up.

    With `wait`, first receive the remaining results.
    """

    members: tuple[Member, ...]
    generation: int
    wait: bool


class Connect(msgspec.Struct, frozen=True):
    """Close the ring connections, and connect to both neighbors in a new membership."""

    world: WorldChanged  # Its members do not include the bypassed workers.
    incarnation: int
    bypassed: tuple[str, ...]


class Handshake(msgspec.Struct, frozen=True):
    """All-gather the workers' progress reports after the ring was rebuilt."""

    rank: int
    size: int
    report: HandshakeReport


class PrepareRestore(msgspec.Struct, frozen=True):
    """Cancel any state transfer and, optionally, find the latest checkpoint."""

    list_checkpoints: bool


class FetchState(msgspec.Struct, frozen=True):
    """Fetch the training state from one of `sources` in the background."""

    sources: tuple[Member, ...]
    generation: int
    min_step: int


class SendResult(msgspec.Struct, frozen=True):
    """Resend a stored all-reduce result to the workers that missed it."""

    result: Result


class ReceiveResult(msgspec.Struct, frozen=True):
    """Receive a resent all-reduce result and, with `forward`, pass it on."""

    step: int
    forward: bool


class AllReduce(msgspec.Struct, frozen=True):
    """All-reduce the gradients of one step and exchange its control message."""

    step: int
    generation: int
    ring: tuple[str, ...]
    owners: tuple[Range, ...]  # The slots that each worker computes.
    shape: Shape
    chain: int  # The rolling hash of the results before this step.
    # Send the shape even if it has not changed, because some member may not know it.
    announce_shape: bool


class DrainLinks(msgspec.Struct, frozen=True):
    """Wait until all queued data has been sent to the next worker."""


class StoreLedger(msgspec.Struct, frozen=True):
    """Publish the remaining sample ledger records and wait until they are stored."""


class GatherFinalDigests(msgspec.Struct, frozen=True):
    """All-gather the digests of the workers' final training states."""

    rank: int
    size: int
    weights_digest: int
    optimizer_digest: int


class SendGoodbye(msgspec.Struct, frozen=True):
    """Notify the next worker that the run is complete after `steps` steps."""

    steps: int


class Stop(msgspec.Struct, frozen=True):
    """Abort the ring connections, and stop the ring thread."""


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

# ------------------------------------------------------------------------------------------ Effects


class Wake(msgspec.Struct, frozen=True):
    """Wake all threads that wait for the ring protocol's state to change."""


class Commit(msgspec.Struct, frozen=True):
    """Record a committed step in the sample ledger and send it to joining workers."""

    result: Result
    publish: bool  # This worker publishes the ledger records.


class ReleaseBuffers(msgspec.Struct, frozen=True):
    """Return micro-batch gradient buffers to the buffer pool."""

    buffers: tuple[Buffer, ...]


class ReleaseResult(msgspec.Struct, frozen=True):
    """Return an all-reduce result's buffer to the pool once it has been sent."""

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
    """Publish all sample ledger records that this worker has not published yet."""


class RewindLedger(msgspec.Struct, frozen=True):
    """Discard the queued sample ledger records of `step` and of later steps."""

    step: int


class ResendLedger(msgspec.Struct, frozen=True):
    """Mark all unacknowledged sample ledger records for publishing again."""


class EnterGeneration(msgspec.Struct, frozen=True):
    """Notify the node's agent of the membership generation that this worker has entered."""

    generation: int


class AbortLinks(msgspec.Struct, frozen=True):
    """Abort the ring connections of generations before `before`, or all if it is None."""

    before: int | None = None


class RestartCatchUp(msgspec.Struct, frozen=True):
    """Restart this joining worker's catch-up with a new copy of the training state."""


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
