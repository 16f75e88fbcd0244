"""Overlaps the all-reduce with the backward pass, by copying each gradient once it is computed.

A gradient can still change after its hook has run: through a second backward pass, clipping or
unscaling in place, a hook of the script, or ``p.grad.data.mul_``, which no version counter detects.
Three rules keep the result exact:

* Nothing is copied until each parameter's hook has run equally often in ``STABLE_SLOTS``
  consecutive slots.
* Nothing is sent until the copies were bitwise identical to the final gradients in ``DRY_RUNS``
  slots.
* `BackwardOverlap.end` compares the copies of every slot in the same way. The hooks never release
  the buffer's trailer, which follows the gradients, so no worker can commit the step before that
  comparison. If a copy differs, the step is reduced again, and this worker stops overlapping.
"""

from __future__ import annotations

import bisect
import dataclasses
import weakref
from collections.abc import Callable
from typing import NamedTuple

import torch

from reknit.worker.reduction.flat_layout import BufferChunk
from reknit.worker.ring.runtime.driver import RingDriver

from .buffer_strategies import as_real
from .flat_buffer import FlatPacker
from .slot_sums import GradientBuffer, SlotSums

# The warm-up detects most incompatible scripts before they cost a repeated all-reduce. Its length
# does not affect the result, because of the third rule.
DRY_RUNS = 3
STABLE_SLOTS = 3
_SAME_SIZE_INTEGERS = {
    torch.bfloat16: torch.int16,
    torch.float32: torch.int32,
    torch.float64: torch.int64,
}


class CopiedGradients(NamedTuple):
    """What the hooks have copied during a slot's backward pass."""

    # The slot's flat buffer, or None if the caller must allocate one.
    buffer: GradientBuffer | None
    # For each parameter, whether the buffer has its final gradient. It is empty if none is usable.
    copied: list[bool]


@dataclasses.dataclass(slots=True)
class _SlotCopy:
    """The progress of a slot whose gradients the hooks copy."""

    step: int
    buffer: GradientBuffer
    # False in a dry run, which releases nothing to the ring thread.
    is_sending: bool
    is_full_batch: bool
    # For each parameter, whether its gradient has been copied.
    copied: list[bool]
    # The number of leading gradients that have been copied.
    num_leading_copied: int = 0
    # The number of bytes that the all-reduce may read.
    released_bytes: int = 0


class BackwardOverlap:
    """Copies each gradient to the flat buffer when it is ready, and releases it to the all-reduce.

    A *slot* is one micro-batch of a step. Each slot passes through these calls:

    1. `start` creates a `_SlotCopy` if the slot's gradients should be copied.
    2. Autograd runs the hooks, which count their calls and fill any `_SlotCopy`.
    3. `end` verifies the copies, and passes their buffer to the caller.
    4. `submitted` follows once the ring thread has the complete sum.

    If the script abandons the slot, `cancel` replaces the last two calls.

    Only a worker's last slot of a step is ever copied. A layout change restarts the warm-up, and a
    failed comparison disables overlap for the rest of the run.

    Args:
        flat: Provides the current layout of the flat buffer.
        sums: Provides the buffers.
        driver: The interface to the ring protocol.
        warn: Called with the reason when overlap is turned off during the run.
        enabled: Whether to overlap at all.
    """

    def __init__(
        self,
        flat: FlatPacker,
        sums: SlotSums,
        driver: RingDriver,
        warn: Callable[[str], None],
        *,
        enabled: bool,
    ) -> None:
        self._flat = flat
        self._sums = sums
        self._driver = driver
        # Passes the chunks of an unfinished slot to the ring thread, and can retract them.
        self._partial_slot = driver.partial_slot
        self._warn = warn
        # The number of slots that released chunks before their backward pass ended.
        self.overlapped_slots = 0
        self._enabled = enabled
        self._copy: _SlotCopy | None = None
        # The step in which the script has abandoned a slot that was being sent. See `start`.
        self._abandoned_step: int | None = None
        self._hooks: list[torch.utils.hooks.RemovableHandle] = []
        self._reset()

    def _reset(self) -> None:
        """Restart the warm-up that checks whether overlap is safe with the current layout."""
        flat = self._flat
        # Entry n is the number of bytes that can be released once the first n gradients are copied.
        self._releasable_bytes = _round_down_to_chunks(
            flat.gradient_layout.offsets(), flat.shape.chunks()
        )
        self._verified_slots = 0
        self._stable_slots = 0
        # For each parameter, the number of hook calls in the previous slot and in the current one.
        self._expected_calls: list[int] = []
        self._calls = [0] * len(flat.parameters_in_model_order)

    @property
    def enabled(self) -> bool:
        """False if overlap is disabled, or has proved incompatible with this model or script."""
        return self._enabled

    def start(self, step: int, slot: int, *, full: bool, last: bool) -> None:
        """Prepare to overlap the all-reduce with a micro-batch.

        Args:
            full: Whether the micro-batch has the full batch size.
            last: Whether it is this worker's last one in the step. The all-reduce cannot start
                before that one.
        """
        if not self._enabled:
            return
        if self._abandoned_step == step:
            # The script has left `for batch in step`, and now iterates over the same step again.
            # The new gradient may differ from the chunks that the abandoned attempt has sent.
            self._abandoned_step = None
            self._partial_slot.invalidate("overlap: the script repeats a micro-batch")
        if not self._hooks:
            self._register_hooks()
        self._calls = [0] * len(self._calls)

        if last and self._stable_slots >= STABLE_SLOTS and self._flat.is_current:
            self._prepare_copy(step, slot, full=full)

    def _prepare_copy(self, step: int, slot: int, *, full: bool) -> None:
        """Start a dry run during the warm-up, and afterward a copy that is sent, if possible."""
        verified = self._verified_slots >= DRY_RUNS
        if verified and not full:
            return  # The gradients of a short batch must be scaled before they are sent.

        buffer = self._sums.allocate(self._driver.state.slot_shape)
        if verified:
            slot_sum = self._sums.as_slot_sum(range(slot, slot + 1), buffer)
            if not self._partial_slot.start(step, slot_sum):
                self._sums.release(buffer)  # A recovery has changed this worker's slots.
                return
        self._copy = _SlotCopy(
            step, buffer, is_sending=verified, is_full_batch=full, copied=[False] * len(self._calls)
        )
        self._start_copying(self._copy)

    def _start_copying(self, copy: _SlotCopy) -> None:
        for position, times in enumerate(self._expected_calls):
            if not times:  # This parameter received no gradient in the previous slots.
                copy.buffer.views[position].zero_()
                copy.copied[position] = True
        self._release_copied_chunks(copy)

    def _take_copy(self) -> _SlotCopy | None:
        """Stop copying, and return the progress of the current slot if it was being copied."""
        copy = self._copy
        self._copy = None
        return copy

    def end(self, *, scaled: bool = False) -> CopiedGradients:
        """Check that the gradients that were copied during the backward pass are unchanged.

        Args:
            scaled: Whether the gradients still have to be multiplied by a weight, so that they
                cannot be sent during the backward pass.
        """
        if not self._hooks:
            return CopiedGradients(buffer=None, copied=[])
        if self._calls == self._expected_calls:
            self._stable_slots += 1
        else:
            self._expected_calls = list(self._calls)
            self._stable_slots = 1

        copy = self._take_copy()
        if copy is None:
            return CopiedGradients(buffer=None, copied=[])
        if copy.is_sending and copy.released_bytes:
            self.overlapped_slots += 1

        reason = self._find_incompatibility(copy, scaled=scaled)
        if reason is None:
            self._verified_slots += 1
            return CopiedGradients(copy.buffer, copied=copy.copied)

        self.close()
        self._warn(f"{reason}, so --overlap is disabled for the rest of this run")
        message = f"overlap: {reason}; repeating the all-reduce without overlap"
        return CopiedGradients(self._retract(copy, message), copied=[])

    def _retract(self, copy: _SlotCopy, reason: str) -> GradientBuffer | None:
        """Retract the released chunks, and return the buffer if it can be reused.

        An all-reduce that has already used a chunk is aborted, but may still be sending the buffer.
        """
        was_used = copy.is_sending and self._partial_slot.invalidate(reason)
        return None if was_used else copy.buffer

    def _find_incompatibility(self, copy: _SlotCopy, *, scaled: bool) -> str | None:
        """Return why this micro-batch shows that the script is incompatible, or None."""
        # A short batch is scaled even without a weight from the script. It is copied only in a
        # dry run, and the caller of `end` scales those copies.
        if scaled and copy.is_full_batch:
            return "the script passes a weight to step.backward"
        mismatch = self._first_mismatch(copy)
        if mismatch is None:
            return None
        name = self._flat.name_of(mismatch)
        return f"the gradient of {name} changes after backward has finished it"

    def cancel(self) -> None:
        """Stop overlapping the current micro-batch, because the script has abandoned it."""
        copy = self._take_copy()
        if copy is not None and copy.is_sending:
            self._abandoned_step = copy.step  # The ring thread may still be reading the buffer.
        elif copy is not None:
            self._sums.release(copy.buffer)
        self._partial_slot.end()

    def layout_changed(self) -> None:
        """Restart the warm-up after a layout change, and retract any chunks that were sent."""
        copy = self._take_copy()
        self._remove_hooks()
        self._reset()
        if copy is None:
            return
        buffer = self._retract(copy, "overlap: the set of trained parameters has changed")
        if buffer is not None:
            self._sums.release(buffer)

    def submitted(self) -> None:
        """Record that the complete gradient of the micro-batch was passed to the ring thread."""
        self._partial_slot.end()

    def close(self) -> None:
        """Disable overlap permanently, and remove the gradient hooks from the parameters."""
        self._enabled = False
        self._copy = None
        self._remove_hooks()

    def _remove_hooks(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()

    def _register_hooks(self) -> None:
        if not all(parameter.requires_grad for parameter in self._flat.parameters_in_model_order):
            return  # A parameter is temporarily frozen.
        weak_callback = weakref.WeakMethod(self._on_gradient)  # The model can outlive this object.

        def hook(position: int) -> Callable[[torch.Tensor], None]:
            def on_gradient(parameter: torch.Tensor) -> None:
                call = weak_callback()
                if call is not None:
                    call(position, parameter)

            return on_gradient

        self._hooks = [
            parameter.register_post_accumulate_grad_hook(hook(position))
            for position, parameter in enumerate(
                self._flat.gradient_layout.parameters_in_buffer_order
            )
        ]

    def _on_gradient(self, position: int, parameter: torch.Tensor) -> None:
        """Count a hook call, and copy the gradient if no further call is expected for it."""
        self._calls[position] += 1
        copy = self._copy
        if copy is None or copy.copied[position]:
            return
        if self._calls[position] != self._expected_calls[position]:
            return
        grad = parameter.grad
        if grad is None or grad.layout is not torch.strided:
            return

        copy.buffer.views[position].copy_(as_real(grad.detach()))
        copy.copied[position] = True
        if position == copy.num_leading_copied:
            self._release_copied_chunks(copy)

    def _release_copied_chunks(self, copy: _SlotCopy) -> None:
        """Release the chunks that the leading copied gradients fill completely."""
        while copy.num_leading_copied < len(copy.copied) and copy.copied[copy.num_leading_copied]:
            copy.num_leading_copied += 1
        released = self._releasable_bytes[copy.num_leading_copied]
        if copy.is_sending and released > copy.released_bytes:
            copy.released_bytes = released
            self._partial_slot.advance(released)

    def _first_mismatch(self, copy: _SlotCopy) -> int | None:
        """Return the position of the first gradient that differs bitwise from its copy."""
        positions = [position for position, copied in enumerate(copy.copied) if copied]
        if not positions:
            return None

        differs = [
            _differs(
                self._flat.gradient_layout.parameters_in_buffer_order[position].grad,
                copy.buffer.views[position],
            )
            for position in positions
        ]
        # This waits for the device only once.
        flags = torch.stack(differs).cpu().tolist()
        if not any(flags):
            return None
        return positions[flags.index(True)]


def _differs(grad: torch.Tensor | None, copy: torch.Tensor) -> torch.Tensor:
    """Return whether a gradient differs bitwise from its copy, as a tensor on the copy's device."""
    bits = copy.view(_SAME_SIZE_INTEGERS[copy.dtype])
    if grad is None:
        return bits.any()
    value = as_real(grad.detach()).to(copy.dtype) if grad.layout is torch.strided else None
    if value is None or value.shape != copy.shape:
        return torch.ones((), dtype=torch.bool, device=copy.device)
    if copy.is_cpu:
        # This needs no memory.
        return torch.tensor(not torch.equal(value.view(bits.dtype), bits), device=copy.device)
    return (value.view(bits.dtype) != bits).any()


def _round_down_to_chunks(offsets: list[int], chunks: tuple[BufferChunk, ...]) -> list[int]:
    """Round offsets down to chunk boundaries, so small gradients do not wake the ring thread."""
    boundaries = [0, *(chunk.end for chunk in chunks)]
    return [boundaries[bisect.bisect(boundaries, offset) - 1] for offset in offsets]
