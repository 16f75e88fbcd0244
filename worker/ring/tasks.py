"""The tasks that the protocol assigns to the training thread, and the data that they carry."""

from __future__ import annotations

import dataclasses
from typing import Protocol

import msgspec

from reknit.runtime.large_buffers import Buffer
from reknit.worker.collective.flat_layout import Shape
from reknit.worker.collective.step_agreement import Committed


class Sender(Protocol):
    """The send progress of a link."""

    @property
    def closed(self) -> bool:
        """Whether the link is closed."""

    @property
    def done(self) -> int:
        """The ticket of the latest frame that was sent completely."""


@dataclasses.dataclass(slots=True)
class Result:
    """The all-reduce result of one committed step."""

    buffer: Buffer  # The sum over all slots, not yet divided.
    of: Committed
    shape: Shape
    link: Sender | None = None  # This link reads the buffer until `link.done >= ticket`.
    ticket: int = 0
    holds: int = 0  # The number of catch-up streams that still have to send the buffer.
    released: bool = False  # The protocol no longer needs the buffer.

    @property
    def sending(self) -> bool:
        """Whether a link or a catch-up stream may still read the buffer."""
        return self.holds > 0 or (self.link is not None and not self.link.closed and self.link.done < self.ticket)


@dataclasses.dataclass(frozen=True, slots=True, weakref_slot=True, eq=False)
class StateCopy:
    """A copy of the tracked state at the start of `step`."""

    step: int
    chain: int  # The rolling hash of all results before that step.
    layout: bytes  # The encoded tensor layout.
    memory: memoryview  # The tensor data.
    ledger: bytes  # The ledger records that may not be stored yet (`LedgerQueue.export`).
    script: bytes = b""  # The serialized position in a stream.


@dataclasses.dataclass(slots=True, eq=False)
class CopyRequest:
    """A syncing worker's request for a copy of the state. The protocol fills in the reply."""

    min_step: int
    started: bool = False  # The training thread is making the copy.
    copy: StateCopy | None = None
    error: str = ""  # The reason why this worker cannot provide a copy.
    permanent: bool = False  # The state cannot be serialized, so no other worker can provide a copy either.


class Begin(msgspec.Struct, frozen=True):
    """Start training at `step`, and send `StepStarted`."""

    step: int


class Compute(msgspec.Struct, frozen=True):
    """Compute a slot, and send `SlotComputed`. An `orphan` slot was taken over from a failed worker."""

    step: int
    slot: int
    orphan: bool = False


class Audit(msgspec.Struct, frozen=True):
    """Compute a slot redundantly, and send `SlotAudited`. The gradient is compared but not used."""

    step: int
    slot: int


class Verify(msgspec.Struct, frozen=True):
    """Compute the digest of the current weights, and send `DigestComputed`."""

    step: int


class Apply(msgspec.Struct, frozen=True):
    """Apply the result of a committed step, and send `StepStarted` for the next step."""

    step: int
    result: Result


class Copy(msgspec.Struct, frozen=True):
    """Copy the state for syncing workers. Send `CopyStarted`, and then `CopyFinished` or `CopyFailed`."""

    step: int


class Load(msgspec.Struct, frozen=True):
    """Load the state that was received from another worker, and send `StateLoaded`."""

    state: StateCopy


class Restore(msgspec.Struct, frozen=True):
    """No worker has the run's state. Restore a checkpoint or keep the initial state, and send `StateRestored`."""


class Rejoin(msgspec.Struct, frozen=True):
    """Register with the job again after an eviction. The protocol has already started a new incarnation."""

    last_step: int  # The latest step whose result this worker has, or -1.
    has_state: bool  # The worker may be able to catch up from its own state.


class Leave(msgspec.Struct, frozen=True):
    """Leave the training loop, because this worker was drained or the run was stopped."""

    reason: str


class Done(msgspec.Struct, frozen=True):
    """The run is complete, and all workers have the same final state."""


Task = Begin | Compute | Audit | Verify | Apply | Copy | Load | Restore | Rejoin | Leave | Done
