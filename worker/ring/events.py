"""The inputs of the ring protocol, grouped by sender.

These events never leave the process. The events of the job's event log are defined in ``reknit.events``.
"""

from __future__ import annotations

from typing import Literal

import msgspec

from reknit.events import CheckpointCommitted, CheckpointFailed, CheckpointRequested, WorldChanged
from reknit.run.ring_repair_without_broker import Death
from reknit.runtime.large_buffers import Buffer
from reknit.worker.collective.flat_layout import Shape
from reknit.worker.collective.step_agreement import Plan, Settled, SlotNote

from .recovery import Report
from .tasks import CopyRequest, Result, Sender, StateCopy

Phase = Literal["starting", "compute", "reduce", "mend", "wait", "learn", "user", "evaluate", "finish"]
"""The activity that a worker reports in its heartbeats."""


class Event(msgspec.Struct, frozen=True):
    """An input of the protocol."""


# ------------------------------------------------------------------------------------------ From the control plane


class MembershipChanged(Event, frozen=True):
    """The membership service has published a generation."""

    world: WorldChanged
    trace: str = ""


class DeathsReported(Event, frozen=True):
    """An agent has reported failed workers directly, because it cannot reach the broker."""

    deaths: tuple[Death, ...]


class PlanReceived(Event, frozen=True):
    """The shards service has published a slot assignment."""

    plan: Plan


class CheckpointEventReceived(Event, frozen=True):
    """A checkpoint was requested, was committed or has failed."""

    event: CheckpointRequested | CheckpointCommitted | CheckpointFailed


class LeaveRequested(Event, frozen=True):
    """This worker should leave gracefully."""

    reason: str


class StopRequested(Event, frozen=True):
    """The whole run should stop. With `awaits_checkpoint`, the request for a last checkpoint will follow."""

    awaits_checkpoint: bool


class RunEnded(Event, frozen=True):
    """The run has ended without completing."""

    reason: str


class Failed(Event, frozen=True):
    """This worker cannot continue. The training thread raises the error when it asks for its next task."""

    error: BaseException


class Closed(Event, frozen=True):
    """The session is closing."""


# ---------------------------------------------------------------------------------------- From the training thread


class Initialized(Event, frozen=True):
    """The script has built its state. Workers whose initial states have equal digests need no state transfer."""

    digest: int  # 0 if the initial state must not be compared.
    restorable: int = -1  # The number of steps in the latest state that this worker can restore, or -1.


class ResumeStepDeclared(Event, frozen=True):
    """The script has loaded a state of its own, which contains `step` steps."""

    step: int


class LoopEntered(Event, frozen=True):
    """The script runs every step from `step` on. It has skipped the earlier ones."""

    step: int


class LoopLeft(Event, frozen=True):
    """The script has left the training loop before the last step."""


class StepStarted(Event, frozen=True):
    """The tracked objects hold the state before `step`."""

    step: int


class PhaseEntered(Event, frozen=True):
    """The training thread has started another activity."""

    phase: Phase


class SlotShapeChanged(Event, frozen=True):
    """The script trains other parameters from now on, so its slots have another shape."""

    shape: Shape


class SlotComputed(Event, frozen=True):
    """The gradient of a slot is in `buffer`, which the protocol now owns."""

    step: int
    slot: int
    buffer: Buffer
    note: SlotNote | None = None
    urgent: bool = True  # If False, the ring thread may sleep until the digest of the weights is ready too.


class SlotAbandoned(Event, frozen=True):
    """The script did not finish a slot, so the slot can be assigned again."""

    slot: int


class SlotAudited(Event, frozen=True):
    """This worker has computed a slot that other workers also compute."""

    step: int
    slot: int
    batch: int  # The digest of the micro-batch, or 0 if it has none.
    gradient: int  # The digest of the gradient.
    caught: str = ""  # The error that the script caught instead of producing a gradient.


class DigestComputed(Event, frozen=True):
    """The reply to `Verify`. See `WeightsCheck` for the fields."""

    step: int
    digest: int
    state: int = 0
    sketch: int = 0


class StateLoaded(Event, frozen=True):
    """The reply to `Load`."""

    step: int


class StateRestored(Event, frozen=True):
    """The reply to `Restore`. This worker's state, which contains `step` steps, is now the state of the run."""

    step: int
    chain: int
    saved: bool = True  # The state is also on disk.


class DataExhausted(Event, frozen=True):
    """The data stream has ended, so the run ends with the state before `step`."""

    step: int


class CopyStarted(Event, frozen=True):
    """The training thread has started to copy the state before `step`."""

    step: int


class CopyFinished(Event, frozen=True):
    """A copy of the state is ready for the syncing workers."""

    copy: StateCopy


class CopyFailed(Event, frozen=True):
    """The state could not be copied. See `CopyRequest` for the fields."""

    error: str
    permanent: bool = False


class FinalCheckpointTaken(Event, frozen=True):
    """The run is complete, and this worker holds its final state for `checkpoint`."""

    checkpoint: str


class OfflineCheckpointStarted(Event, frozen=True):
    """This worker has started to write a checkpoint without the checkpoint service."""

    checkpoint: str


class OfflineCheckpointCommitted(Event, frozen=True):
    """An offline checkpoint of `step` steps is on disk. It took `cost` seconds of training time."""

    step: int
    cost: float


class OfflineCheckpointEnded(Event, frozen=True):
    """This worker no longer writes an offline checkpoint, whether it succeeded or failed."""

    checkpoint: str


# -------------------------------------------------------------------------------- From the state transfer threads


class CopyRequested(Event, frozen=True):
    """A syncing worker has requested a copy of the state."""

    request: CopyRequest


class CopyRequestWithdrawn(Event, frozen=True):
    """A syncing worker no longer waits for its copy."""

    request: CopyRequest


class StateReceived(Event, frozen=True):
    """A copy of the state has arrived from another worker."""

    copy: StateCopy


class CatchUpRestarted(Event, frozen=True):
    """The catch-up stream starts at `step`, and this worker needs a copy of the state to apply its results."""

    step: int
    chain: int


class CatchUpResultReceived(Event, frozen=True):
    """The next result has arrived on the catch-up stream, and it matches the rolling hash."""

    result: Result


# -------------------------------------------------------------------------------------------- From the ring thread


class CatchUpFinished(Event, frozen=True):
    """The reply to `FinishCatchUp`."""

    complete: bool  # All results of the earlier generations have arrived.


class Connected(Event, frozen=True):
    """The reply to `Connect`."""


class ReportsReceived(Event, frozen=True):
    """The reply to `Handshake`, with the reports of all members in ring order."""

    reports: tuple[Report, ...]


class RestorePrepared(Event, frozen=True):
    """The reply to `PrepareRestore`."""

    restorable: int  # The number of steps in the latest checkpoint, or -1 if none was found.


class ResultSent(Event, frozen=True):
    """The reply to `SendResult`."""


class ResultCorrupted(Event, frozen=True):
    """The reply to `SendResult` if the stored result no longer matches its hash. Nothing was sent."""

    chain: int  # The rolling hash that the stored bytes produce.


class ResultReceived(Event, frozen=True):
    """The reply to `ReceiveResult`."""

    result: Result


class AllReduceFinished(Event, frozen=True):
    """The reply to `AllReduce`. The protocol owns the buffer only if `settled.commits`."""

    settled: Settled
    chain: int
    buffer: Buffer
    shape: Shape
    link: Sender | None = None
    ticket: int = 0


class LedgerStored(Event, frozen=True):
    """The reply to `StoreLedger`."""


class FinalDigestsReceived(Event, frozen=True):
    """The reply to `GatherFinalDigests`, with each member's digests of the weights and of the optimizer state."""

    digests: tuple[tuple[int, int], ...]


class GoodbyeSent(Event, frozen=True):
    """The reply to `SendGoodbye`."""


class OperationCancelled(Event, frozen=True):
    """The reply to any operation that stopped waiting because the protocol was `interrupted`."""


class LinkFailed(Event, frozen=True):
    """The reply to any operation whose link broke. See `LinkBroken` for the first five fields."""

    side: str
    reason: str
    orderly: bool = False
    unmade: bool = False
    diverged: bool = False
    invalidated: str = ""  # The reason if this worker broke the link to retract chunks of a partial slot.
    send_error: str = ""  # The error of the outgoing link, which also interrupts the incoming link.
