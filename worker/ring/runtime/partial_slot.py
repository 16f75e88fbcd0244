"""Lets the all-reduce start on a micro-batch's first gradient chunks during its backward pass.

    training thread:  start(step, slot_sum), advance(ready_bytes) repeatedly, `SlotsComputed`, end()
    ring thread:      start_all_reduce(generation), then the methods of `GradientChunkSource`

Only a worker's last slot can be partial, because a chunk is the sum over all of its slots.

The script can still change a gradient whose chunk was handed out, for example with a second
backward pass. The training thread therefore holds back at least one chunk until the slot is
complete, so that the step cannot commit. After such a change it calls `invalidate`, which aborts
the links, and the step is reduced again.
"""

from __future__ import annotations

import contextlib
import dataclasses
import io
import os
import threading
from collections.abc import Callable, Sequence

from reknit.network.links.connect_neighbors import MembershipChangedError
from reknit.network.links.link import LinkBroken
from reknit.network.reduction.block_sum import SlotSum
from reknit.worker.ring.protocol.state_machine import RingProtocol


@dataclasses.dataclass(slots=True)
class _OpenSlot:
    """The micro-batch whose backward pass is running."""

    step: int
    slot_sum: SlotSum  # The buffer that the backward pass is filling.
    ready_bytes: int = 0  # The length of the prefix of that buffer that is complete.
    is_retracted: bool = False  # `invalidate` was called, so no further chunk is handed out.


class PartialSlot:
    """Passes this worker's gradients to the all-reduce chunk by chunk during the backward pass.

    A slot can span several all-reduces, because a failed all-reduce is repeated. `_handed_out` and
    `invalidated` describe one all-reduce, so `start_all_reduce` resets them. `is_retracted` lasts
    until the slot ends, so the repeated all-reduce waits for the complete gradients.

    Args:
        lock: The driver's lock.
        abort_links: Aborts the links of the generations before the given one.
    """

    def __init__(
        self, protocol: RingProtocol, lock: threading.Condition, abort_links: Callable[[int], None]
    ) -> None:
        # The reason passed to `invalidate`, if the current all-reduce has used retracted chunks.
        self.invalidated: str | None = None

        self._protocol = protocol
        self._lock = lock
        self._abort_links = abort_links
        # Exists from `start` to `end`. Only the training thread assigns it, under the lock.
        self._open: _OpenSlot | None = None
        # The generation of the all-reduce in progress.
        self._generation = 0
        # The all-reduce in progress has used chunks of the partial slot.
        self._handed_out = False
        # Lets the ring thread wait for chunks and for its sockets at the same time.
        self._eventfd: io.FileIO | None = None
        # `_eventfd` is readable, so a further write is unnecessary.
        self._signaled = False

    # ------------------------------------------------------------------------------ Training thread

    def start(self, step: int, slot_sum: SlotSum) -> bool:
        """Start overlapping a micro-batch with the all-reduce.

        Return False unless it is this worker's last one.
        """
        log = self._protocol.log
        slot = slot_sum.first
        with self._lock:
            if step != log.step or slot not in log.own_slots():
                return False
            if not self._is_computed_except(slot):
                return False
            if self._eventfd is None:
                self._eventfd = io.FileIO(os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK), "r+b")
            self._open = _OpenSlot(step, slot_sum)
            self._signal()
            return True

    def advance(self, ready_bytes: int) -> None:
        """Mark the first `ready_bytes` of the current micro-batch's gradients as ready.

        The caller (``gradients.overlap``) must hold back at least the last chunk, so that the step
        cannot commit while `invalidate` is still possible.
        """
        with self._lock:
            if self._open is not None:
                self._open.ready_bytes = ready_bytes
            self._signal()

    def invalidate(self, reason: str) -> bool:
        """Retract the ready gradient chunks.

        If the all-reduce has used any, abort it and return True. In that case the caller must not
        reuse the buffer, because a link may still read it.
        """
        with self._lock:
            if self._open is not None:
                self._open.is_retracted = True
            handed_out = self._handed_out
            generation = self._generation
            if handed_out:
                self.invalidated = reason
            self._signal()
        if handed_out:
            self._abort_links(generation + 1)
        return handed_out

    def end(self) -> None:
        """Stop tracking the current micro-batch, after it was submitted or abandoned."""
        if self._open is None:
            # Most slots are not partial, and the ring thread does not need to wake up for them.
            return
        with self._lock:
            self._open = None
            self._signal()

    def close(self) -> None:
        """Close the eventfd that notifies the ring thread of ready gradient chunks."""
        with self._lock:
            if self._eventfd is not None:
                self._eventfd.close()

    def _signal(self) -> None:
        self._lock.notify_all()
        if self._eventfd is None or self._eventfd.closed:
            return
        if not self._signaled:
            os.eventfd_write(self._eventfd.fileno(), 1)
            self._signaled = True

    # ---------------------------------------------------------------------------------- Ring thread

    def start_all_reduce(self, generation: int) -> None:
        """Prepare for a new all-reduce, to which no gradient chunks have been passed yet."""
        with self._lock:
            self.invalidated = None
            self._handed_out = False
            self._generation = generation

    @property
    def partial(self) -> bool:
        """Whether a micro-batch is in progress whose chunks may become ready before it is done."""
        with self._lock:
            return self._usable_slot() is not None

    def take_ready_sums(self, num_bytes: int) -> Sequence[SlotSum] | None:
        """Hand out the sums of this worker's micro-batches, or None until `num_bytes` are ready.

        This resets the readiness of `fileno`. See `_claim_sums` for the errors.
        """
        with self._lock:
            if self._signaled and self._eventfd is not None:
                with contextlib.suppress(BlockingIOError):
                    os.eventfd_read(self._eventfd.fileno())
                self._signaled = False
            return self._claim_sums(num_bytes)

    def wait(self, num_bytes: int) -> None:
        """Block until `num_bytes` are ready and count as handed out, or `partial` changes."""
        with self._lock:
            before = self.partial
            while self._claim_sums(num_bytes) is None and self.partial == before:
                self._lock.wait()

    def fileno(self) -> int:
        """Return a file descriptor that becomes readable when more gradient chunks may be ready."""
        assert self._eventfd is not None
        return self._eventfd.fileno()

    def _usable_slot(self) -> _OpenSlot | None:
        """Return the open slot, unless it was retracted or belongs to a different step."""
        current = self._open
        if current is None or current.is_retracted or current.step != self._protocol.log.step:
            return None
        return current

    def _claim_sums(self, num_bytes: int) -> Sequence[SlotSum] | None:
        """Return the sums if `num_bytes` are ready, and record whether they are partial.

        Raises `MembershipChangedError` or `LinkBroken` if the all-reduce must be abandoned.
        """
        protocol = self._protocol
        log = self._protocol.log
        if protocol.membership.interrupted:
            raise MembershipChangedError("the membership changed while slots were being computed")
        if self.invalidated is not None:
            raise LinkBroken("next", self.invalidated)
        if (buffers := protocol.contribution.computed_slots()) is not None:
            return buffers

        current = self._usable_slot()
        if current is None or not protocol.joining.training_at_step:
            return None
        if num_bytes > current.ready_bytes or not self._is_computed_except(current.slot_sum.first):
            return None

        self._handed_out = True
        sums = [log.slots.computed.get(slot, current.slot_sum) for slot in log.own_slots()]
        return list(dict.fromkeys(sums))  # Several slots can share one sum.

    def _is_computed_except(self, partial_slot: int) -> bool:
        """Return whether all of this worker's other slots of the current step are computed."""
        log = self._protocol.log
        return all(slot in log.slots.computed for slot in log.own_slots() if slot != partial_slot)
