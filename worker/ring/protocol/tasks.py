"""The tasks that the ring protocol assigns to the training thread, and their payloads."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Protocol

import msgspec

from reknit._utils.large_buffers import Buffer
from reknit.worker.reduction.flat_layout import Shape
from reknit.worker.ring.collective.step_agreement import Committed

if TYPE_CHECKING:
    import torch


class SendProgress(Protocol):
    """The interface for querying how much of its queued data a ring connection has sent."""

    @property
    def closed(self) -> bool:
        """Whether the connection to the ring neighbor is closed."""

    @property
    def done(self) -> int:
        """The sequence number of the latest frame that this connection has sent completely."""


@dataclasses.dataclass(slots=True)
class Result:
    """The all-reduce result of one committed step.

    The buffer may be reused once the protocol has released the result and `sending` is False.

    Attributes:
        buffer: The sum over all slots, not yet divided.
        link: This link reads the buffer until `link.done >= ticket`.
        ticket: The sequence number of the last frame on `link` that may read the buffer.
        on_device: The bytes of the gradient sections, if the transport has left them on the device.
            They are only copied into `buffer` when a peer needs the result.
        downloaded: `on_device` has been copied into `buffer`.
        holds: The number of catch-up streams that still have to send the buffer.
        release_deferred: The protocol has released the buffer while it was still being sent.
    """

    buffer: Buffer
    commit: Committed
    shape: Shape
    link: SendProgress | None = None
    ticket: int = 0
    on_device: torch.Tensor | None = None
    downloaded: bool = False
    holds: int = 0
    release_deferred: bool = False

    @property
    def sending(self) -> bool:
        """Whether the buffer may still be being sent to a ring neighbor or a joining worker."""
        if self.holds > 0:
            return True
        if self.link is None or self.link.closed:
            return False
        return self.link.done < self.ticket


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
    """A syncing worker's request for a copy of the state. The protocol fills in the reply.

    Attributes:
        started: The training thread is making the copy.
        error: Why this worker cannot provide a copy.
        permanent: The state cannot be serialized, so no other worker can provide a copy either.
    """

    min_step: int
    started: bool = False
    copy: StateCopy | None = None
    error: str | None = None
    permanent: bool = False


class Begin(msgspec.Struct, frozen=True):
    """Start training at `step`, and reply with `StepStarted`."""

    step: int


class Compute(msgspec.Struct, frozen=True):
    """Compute a micro-batch.

    `is_reassigned` means that its owner has failed.
    """

    step: int
    slot: int
    is_reassigned: bool = False


class Audit(msgspec.Struct, frozen=True):
    """Compute a micro-batch redundantly.

    The gradient is only compared.
    """

    step: int
    slot: int


class Verify(msgspec.Struct, frozen=True):
    """Compute the digest of the weights, and reply with `DigestComputed`."""

    step: int


class Apply(msgspec.Struct, frozen=True):
    """Apply the all-reduce result of a committed step."""

    step: int
    result: Result


class Copy(msgspec.Struct, frozen=True):
    """Copy the training state for the workers that are syncing from this one."""

    step: int


class Load(msgspec.Struct, frozen=True):
    """Load the training state that was received from another worker."""

    state: StateCopy


class Restore(msgspec.Struct, frozen=True):
    """Restore a saved or initial state, because no worker has the current one."""


class Rejoin(msgspec.Struct, frozen=True):
    """Register this worker with the job again after an eviction."""

    last_step: int  # The latest step whose result this worker has, or -1.
    has_state: bool  # The worker may be able to catch up from its own state.


class Leave(msgspec.Struct, frozen=True):
    """Exit the training loop, because this worker was drained or the run was stopped."""

    reason: str


class Done(msgspec.Struct, frozen=True):
    """The run is complete, and all workers have the same final state."""


Task = Begin | Compute | Audit | Verify | Apply | Copy | Load | Restore | Rejoin | Leave | Done
