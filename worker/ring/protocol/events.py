"""The inputs of the ring protocol, grouped by sender.

These events never leave the process. The events of the job's event log are defined in
``reknit.events``.

A field named `chain` is a rolling hash of the all-reduce results, which identifies a run's history.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

import msgspec

from reknit._utils.large_buffers import Buffer
from reknit.events import (
    CheckpointRestored,
    WorldChanged,
)
from reknit.job.run.ring_repair_without_broker import ConfirmedExit
from reknit.network.reduction.block_sum import SlotSum
from reknit.worker.reduction.flat_layout import Shape
from reknit.worker.ring.collective.step_agreement import (
    SaveActivity,
    SlotNote,
    SlotPlan,
    StepDecision,
)

from .recovery_plan import HandshakeReport
from .tasks import CopyRequest, Result, SendProgress, StateCopy
from .verification import NO_DIGEST

if TYPE_CHECKING:
    import torch

Phase = Literal[
    "starting", "compute", "reduce", "recover", "wait", "sync", "user", "evaluate", "finish"
]
"""The activity that a worker reports in its heartbeats."""


class Observations(msgspec.Struct, frozen=True):
    """The state of the ledger, checkpoints and joining workers, which is reported in each step.

    Attributes:
        last_stored_step: The latest step whose ledger record is known to be stored, or -1.
        open_streams: The number of catch-up streams that this worker serves.
        interrupted_streams: The number of its catch-up streams that have ever ended prematurely.
    """

    last_stored_step: int = -1
    saving: SaveActivity = SaveActivity.IDLE
    open_streams: int = 0
    interrupted_streams: int = 0


class ProtocolEvent(msgspec.Struct, frozen=True):
    """The base class of the inputs to the ring protocol's state machine."""


# --------------------------------------------------------------------------- From the control plane


class MembershipChanged(ProtocolEvent, frozen=True):
    """The membership service has published a new set of workers (a new generation)."""

    world: WorldChanged
    trace: str = ""


class DeathsReported(ProtocolEvent, frozen=True):
    """An agent has reported failed workers directly, because it cannot reach the broker."""

    deaths: tuple[ConfirmedExit, ...]


class PlanReceived(ProtocolEvent, frozen=True):
    """The shards service has published a new assignment of micro-batch slots to workers."""

    plan: SlotPlan


class CheckpointDue(ProtocolEvent, frozen=True):
    """A user has requested a checkpoint with at least `step` steps."""

    step: int


class Saved(ProtocolEvent, frozen=True):
    """A checkpoint with `step` steps was committed."""

    step: int


class PeerLeaving(ProtocolEvent, frozen=True):
    """A worker has announced that it is leaving, and that it has unsaved steps."""

    worker: str
    incarnation: int


class LeaveRequested(ProtocolEvent, frozen=True):
    """This worker was asked to leave the job gracefully."""

    reason: str


class RunStopRequested(ProtocolEvent, frozen=True):
    """The run should stop."""


class RunEnded(ProtocolEvent, frozen=True):
    """The run has ended without completing."""

    reason: str


class Failed(ProtocolEvent, frozen=True):
    """Signals a fatal error, which the training thread raises when it requests its next task."""

    error: BaseException


class Closed(ProtocolEvent, frozen=True):
    """This worker's training session is closing, so the ring protocol must stop."""


# ------------------------------------------------------------------------- From the training thread


class Initialized(ProtocolEvent, frozen=True):
    """The script has built its initial state.

    Workers with equal digests need no state transfer.

    Attributes:
        digest: The nonzero digest of that state.
        restorable_step: The number of steps in the latest state that this worker can restore, or
            -1.
    """

    digest: int
    restorable_step: int = -1


class ResumeStepDeclared(ProtocolEvent, frozen=True):
    """The script has loaded its own checkpoint, which was saved after `step` steps."""

    step: int


class LoopEntered(ProtocolEvent, frozen=True):
    """The script's training loop starts or continues at `step`, skipping all earlier steps."""

    step: int


class LoopLeft(ProtocolEvent, frozen=True):
    """The script has left the training loop before the last step."""


class StepStarted(ProtocolEvent, frozen=True):
    """The training thread has started `step`: its weights include all earlier steps."""

    step: int


class PhaseEntered(ProtocolEvent, frozen=True):
    """The training thread has started a new activity, which the worker's heartbeats report."""

    phase: Phase


class SlotShapeChanged(ProtocolEvent, frozen=True):
    """The set of trained parameters, and thus the layout of the gradient buffer, has changed."""

    shape: Shape


class SlotsComputed(ProtocolEvent, frozen=True):
    """Passes the gradient sum of consecutive micro-batches to the protocol, which then owns it."""

    step: int
    sum: SlotSum
    notes: tuple[SlotNote, ...] = ()  # The other outputs of the micro-batches, such as metrics.
    # Whether to wake the ring thread now, instead of when the digest of the weights is ready too.
    urgent: bool = True


class SlotAbandoned(ProtocolEvent, frozen=True):
    """The script did not finish a micro-batch, which must therefore be computed again."""

    slot: int


class SlotAudited(ProtocolEvent, frozen=True):
    """Reports the digests of a redundantly computed micro-batch, for comparison with peers."""

    step: int
    slot: int
    batch: int  # The digest of the micro-batch, or 0 if it has none.
    gradient: int  # The digest of the gradient, or `NO_GRADIENT`.
    caught: str | None = None  # The error that the script caught instead of producing a gradient.


class DigestComputed(ProtocolEvent, frozen=True):
    """Reports the digests of the weights and the optimizer state, in reply to a `Verify` task."""

    step: int
    digest: int
    optimizer_digest: int = NO_DIGEST
    sketch: int = NO_DIGEST  # Hashes of eight small regions, which show how widely weights differ.


class StateLoaded(ProtocolEvent, frozen=True):
    """The training state received from a peer has been loaded, in reply to a `Load` task."""

    step: int


class StateRestored(ProtocolEvent, frozen=True):
    """A `Restore` task has finished, and the run continues from this worker's state.

    Attributes:
        saved: The state is also on disk.
        announcement: Published only if the protocol still needs this state.
    """

    step: int
    chain: int
    saved: bool = True
    announcement: CheckpointRestored | None = None


class DataExhausted(ProtocolEvent, frozen=True):
    """The data stream has ended, so the run ends with the state before `step`."""

    step: int


class CopyStarted(ProtocolEvent, frozen=True):
    """The training thread has started to copy its state for joining workers, before `step`."""

    step: int


class CopyFinished(ProtocolEvent, frozen=True):
    """A copy of the state is ready for the syncing workers."""

    copy: StateCopy


class CopyFailed(ProtocolEvent, frozen=True):
    """The training state could not be copied.

    If `permanent` is set, no worker can copy it.
    """

    error: str
    permanent: bool = False


# ------------------------------------------------------------------ From the state transfer threads


class CopyRequested(ProtocolEvent, frozen=True):
    """A syncing worker has requested a copy of the state."""

    request: CopyRequest


class CopyRequestWithdrawn(ProtocolEvent, frozen=True):
    """A syncing worker has withdrawn its request for a copy of the training state."""

    request: CopyRequest


class StateReceived(ProtocolEvent, frozen=True):
    """A copy of the state has arrived from another worker."""

    copy: StateCopy


class CatchUpRestarted(ProtocolEvent, frozen=True):
    """This joining worker receives results from `step` on, and needs a new copy of the state."""

    step: int
    chain: int


class CatchUpResultReceived(ProtocolEvent, frozen=True):
    """Delivers the next verified all-reduce result while this worker catches up with the run."""

    result: Result


# ----------------------------------------------------------------------------- From the ring thread


class CatchUpFinished(ProtocolEvent, frozen=True):
    """This joining worker has stopped receiving results, in reply to `FinishCatchUp`."""

    complete: bool  # All results of the earlier generations have arrived.


class Connected(ProtocolEvent, frozen=True):
    """This worker has connected to both of its ring neighbors, in reply to `Connect`."""


class ReportsReceived(ProtocolEvent, frozen=True):
    """Delivers the progress reports of all workers, in ring order, from the recovery handshake."""

    reports: tuple[HandshakeReport, ...]


class RestorePrepared(ProtocolEvent, frozen=True):
    """This worker is ready to restore the training state, in reply to `PrepareRestore`."""

    restorable_step: int | None  # The number of steps in the latest checkpoint, if one was found.


class ResultSent(ProtocolEvent, frozen=True):
    """An all-reduce result was resent for the workers that missed it, in reply to `SendResult`."""


class ResultCorrupted(ProtocolEvent, frozen=True):
    """A stored all-reduce result was not resent, because it no longer matches its hash."""

    chain: int  # The rolling hash that the stored bytes produce.


class ResultReceived(ProtocolEvent, frozen=True):
    """Delivers an all-reduce result that another worker has resent, in reply to `ReceiveResult`."""

    result: Result


class AllReduceFinished(ProtocolEvent, frozen=True):
    """Delivers the result of an all-reduce.

    The protocol takes ownership of the buffer only if the step commits.

    The outgoing `link` may still read the buffer until `link.done >= ticket`.
    """

    decision: StepDecision
    chain: int
    buffer: Buffer
    shape: Shape
    link: SendProgress | None = None
    ticket: int = 0
    on_device: torch.Tensor | None = None  # The gradients, if they have remained on the device.


class LedgerWaitEnded(ProtocolEvent, frozen=True):
    """The wait for the broker to store the last sample ledger records has ended."""


class FinalDigestsReceived(ProtocolEvent, frozen=True):
    """Delivers each worker's digests of its final weights and optimizer state."""

    digests: tuple[tuple[int, int], ...]


class GoodbyeSent(ProtocolEvent, frozen=True):
    """The next worker in the ring was notified that the run is complete."""


class OperationCancelled(ProtocolEvent, frozen=True):
    """A network operation was canceled by a membership change or a shutdown."""


class LinkFailed(ProtocolEvent, frozen=True):
    """A network operation failed because a connection to a ring neighbor broke.

    The protocol reports the first cause that exists: a digest mismatch that it has found itself,
    `send_error` or `reason`.

    Attributes:
        side: The neighbor whose connection broke: "previous" or "next".
        orderly: The neighbor closed the connection because the run is complete.
        unmade: The connection was never established.
        diverged: The workers' digests differ.
        send_error: The error of the outgoing link, which also interrupts the incoming link.
    """

    side: str
    reason: str
    orderly: bool = False
    unmade: bool = False
    diverged: bool = False
    send_error: str | None = None

    @classmethod
    def aborted_locally(cls, reason: str) -> LinkFailed:
        """Return the event for links that this worker has aborted. Its `side` is arbitrary."""
        return cls("next", reason)
