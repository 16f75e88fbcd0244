"""What the main thread is told to do next, and the result that it applies."""

from __future__ import annotations

import dataclasses

import msgspec

from reknit.runtime.large_buffers import Buffer
from reknit.worker.collective.pieces import Shape
from reknit.worker.collective.resend_result import Committed
from reknit.worker.links.link import Link

from .copy_requests import StateCopy


class Compute(msgspec.Struct, frozen=True):
    """Work: compute this slot; `orphan`: another worker had it and died."""

    step: int
    slot: int
    orphan: bool = False


class Apply(msgspec.Struct, frozen=True):
    """Work: the step's result is complete; apply it."""

    step: int
    result: Result


class Begin(msgspec.Struct, frozen=True):
    """Work: this worker has the state; its next step is `step`."""

    step: int


class Load(msgspec.Struct, frozen=True):
    """Work: put this state, received from a peer, into the tracked objects."""

    state: StateCopy


class Restore(msgspec.Struct, frozen=True):
    """Work: nobody has the run's state; restore the newest checkpoint, or declare the fresh state to be the run's."""


class Copy(msgspec.Struct, frozen=True):
    """Work: a learner waits for a copy of the state as it is at the beginning of `step`."""

    step: int


class Audit(msgspec.Struct, frozen=True):
    """Work: compute this slot of the step in flight, to be compared with what another worker gets."""

    step: int
    slot: int


class Verify(msgspec.Struct, frozen=True):
    """Work: take a digest of the weights that `step` is computed with, as they are now."""

    step: int


class Leave(msgspec.Struct, frozen=True):
    """Work: this worker is out of the world for good (drained, or the run was stopped)."""

    reason: str


class ComeBack(msgspec.Struct, frozen=True):
    """Work: a world was made without this worker; it may ask to be taken in again."""


class Done(msgspec.Struct, frozen=True):
    """Work: none is left; everybody has the last result."""


Work = Compute | Apply | Begin | Load | Restore | Copy | Audit | Verify | Leave | ComeBack | Done


@dataclasses.dataclass(slots=True)
class Result:
    """The reduced sum of one step."""

    buffer: Buffer  # flat bytes, the sum over all slots (not yet divided)
    of: Committed  # the committed step
    shape: Shape  # of the buffer
    # link, ticket: the buffer is still being sent until `link.done >= ticket`.
    link: Link | None = None
    ticket: int = 0
    holds: int = 0  # feeds that have yet to send the buffer
    forgotten: bool = False  # nothing else needs the buffer any more

    @property
    def sending(self) -> bool:
        """True while a link or a feed may still read the buffer."""
        return self.holds > 0 or (self.link is not None and not self.link.closed and self.link.done < self.ticket)
