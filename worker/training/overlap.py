"""Overlaps the all-reduce with the backward pass by copying each gradient as soon as autograd has finished it.

A gradient can still change after its hook has run: through a second backward pass, clipping or unscaling in place, a
hook of the script, or ``p.grad.data.mul_``, which no version counter detects. Three rules keep the result exact:

* Nothing is copied until each parameter's hook has run equally often in ``STABLE_SLOTS`` consecutive slots.
* Nothing is sent until the copies were bitwise identical to the final gradients in ``DRY_RUNS`` slots.
* The copies of every slot are compared in the same way before its last chunks are sent, so no worker commits a step in
  which they differ. That step is reduced again, and this worker stops overlapping.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable

import torch

from reknit.runtime.large_buffers import Buffer
from reknit.worker.collective.flat_layout import Chunk
from reknit.worker.ring.driver import RingDriver

from .flat_buffer import FlatLayout
from .module_buffers import as_real

DRY_RUNS = 3
STABLE_SLOTS = 3


class BackwardOverlap:
    """Overlaps the all-reduce with the backward pass, by copying each gradient to the flat buffer when it is ready.

    Args:
        flat: The layout of the flat buffer.
        driver: The interface to the ring protocol.
        warn: Called with the reason when overlap is turned off during the run.
        enabled: Whether to overlap at all.
    """

    def __init__(self, flat: FlatLayout, driver: RingDriver, warn: Callable[[str], None], *, enabled: bool) -> None:
        self._flat = flat
        self._driver = driver
        self._early = driver.partial_slot
        self._warn = warn
        self.overlapped_slots = 0  # The number of slots that released chunks before their backward pass ended.
        self._enabled = enabled
        self._prefix = 0
        self._chunks_released = 0
        self._views: list[torch.Tensor] = []
        self._buffer: Buffer | None = None
        self._sending = self._full = False
        self._hooks: list[torch.utils.hooks.RemovableHandle] = []
        self._reset()

    def _reset(self) -> None:
        """Restart the warm-up that checks whether overlap is safe, for the current flat buffer layout."""
        flat = self._flat
        self._chunks_complete = _chunks_complete(flat.shape.chunks(), flat.gradient_offsets())
        self._enabled = self._enabled and all(p.device.type == "cpu" for p in flat.layout)
        self._dry_runs = 0
        self._stable_slots = 0
        self._expected_calls: list[int] = []
        self._calls = [0] * len(flat.layout)
        self._copied = [False] * len(flat.layout)

    @property
    def enabled(self) -> bool:
        """False if overlap is disabled, or is known to be incompatible with this model or script."""
        return self._enabled

    def begin(self, step: int, slot: int, *, full: bool) -> None:
        """Prepare to overlap the all-reduce with a micro-batch. ``full`` is whether it has the full batch size."""
        if not self._enabled:
            self._remove_hooks()
            return
        if not self._hooks:
            self._register_hooks()
        self._full = full
        self._calls = [0] * len(self._calls)
        if self._stable_slots < STABLE_SLOTS or not self._flat.is_current:
            return
        verified = self._dry_runs >= DRY_RUNS
        if verified and not full:
            return
        self._buffer = self._driver.pool.take(self._driver.state.slot_shape)
        self._sending = verified and self._early.begin(step, slot, self._buffer)
        if verified and not self._sending:
            self._driver.pool.give(self._buffer)  # Only a worker's last slot can overlap with the all-reduce.
            self._buffer = None
            return
        self._views = self._flat.gradients(self._buffer)
        self._copied = [False] * len(self._copied)
        self._prefix = self._chunks_released = 0
        for position, times in enumerate(self._expected_calls):
            if not times:  # This parameter received no gradient in the previous slots.
                self._views[position].zero_()
                self._copied[position] = True
        self._advance()

    def end(self, *, scaled: bool = False) -> tuple[Buffer | None, list[bool]]:
        """Check that the gradients copied during the backward pass of a micro-batch have not changed since.

        Args:
            scaled: Whether the gradients still have to be multiplied by a weight, which invalidates the copies.

        Returns:
            The slot's flat buffer, or None if the caller must allocate one, and whether each gradient is in it already.
        """
        if not self._hooks:
            return None, []
        if self._calls == self._expected_calls:
            self._stable_slots += 1
        else:
            self._expected_calls, self._stable_slots = list(self._calls), 1
        buffer, self._buffer = self._buffer, None
        if buffer is None:
            return None, []
        sending, self._sending = self._sending, False
        self.overlapped_slots += bool(sending and self._chunks_released)
        if scaled and self._full:
            reason = "the script passes a weight to step.backward"
        else:
            mismatch = self._first_mismatch()
            if mismatch is None:
                self._dry_runs += 1
                return buffer, self._copied
            reason = f"the gradient of {self._flat.name_of(mismatch)} changes after backward has finished it"
        self._enabled = False
        self._remove_hooks()
        self._warn(f"{reason}, so --overlap is disabled for the rest of this run")
        if sending and self._early.invalidate(f"overlap: {reason}; repeating the all-reduce without overlap"):
            return None, []  # The ring thread may still be sending the buffer.
        return buffer, []

    def cancel(self) -> None:
        """Stop overlapping the current micro-batch, because the script has abandoned it."""
        self._buffer, self._sending = None, False
        self._early.end()

    def layout_changed(self) -> None:
        """Restart the overlap warm-up after a layout change, and retract any gradient chunks that were already sent."""
        buffer, sending = self._buffer, self._sending
        self._sending = False
        self._remove_hooks()
        self._reset()
        if buffer is not None and not (
            sending and self._early.invalidate("overlap: the set of trained parameters has changed")
        ):
            self._driver.pool.give(buffer)

    def submitted(self) -> None:
        """Record that the complete gradient of the micro-batch was passed to the ring thread."""
        self._early.end()

    def close(self) -> None:
        """Disable overlap permanently, and remove the gradient hooks from the parameters."""
        self._enabled = False
        self._remove_hooks()

    def _remove_hooks(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()
        self._buffer = None
        self._stable_slots = 0

    def _register_hooks(self) -> None:
        if not all(parameter.requires_grad for parameter in self._flat.layout):
            return  # A parameter is temporarily frozen.
        weak_callback = weakref.WeakMethod(self._on_gradient)  # The model can outlive this object.

        def hook(position: int) -> Callable[[torch.Tensor], None]:
            def on_gradient(parameter: torch.Tensor) -> None:
                call = weak_callback()
                if call is not None:
                    call(position, parameter)

            return on_gradient

        self._hooks = [p.register_post_accumulate_grad_hook(hook(n)) for n, p in enumerate(self._flat.layout)]

    def _on_gradient(self, position: int, parameter: torch.Tensor) -> None:
        self._calls[position] += 1
        if self._buffer is None or self._calls[position] != self._expected_calls[position] or self._copied[position]:
            return
        grad = parameter.grad
        if grad is None or grad.layout is not torch.strided:
            return
        self._views[position].copy_(as_real(grad.detach()))
        self._copied[position] = True
        if position == self._prefix:
            self._advance()

    def _advance(self) -> None:
        while self._prefix < len(self._copied) and self._copied[self._prefix]:
            self._prefix += 1
        released = self._chunks_complete[self._prefix]
        if self._sending and released > self._chunks_released:
            self._chunks_released = released
            self._early.advance(released)

    def _first_mismatch(self) -> int | None:
        """Return the position of the first parameter whose gradient differs bitwise from its copy."""
        for position, (parameter, copied) in enumerate(zip(self._flat.layout, self._copied, strict=True)):
            if copied and not _bitwise_equal(parameter.grad, self._views[position]):
                return position
        return None


def _bitwise_equal(grad: torch.Tensor | None, copy: torch.Tensor) -> bool:
    if grad is None:
        return not copy.view(_BITS[copy.dtype]).any()
    if grad.layout is not torch.strided:
        return False
    value = as_real(grad.detach()).to(copy.dtype)
    return value.shape == copy.shape and torch.equal(value.view(_BITS[copy.dtype]), copy.view(_BITS[copy.dtype]))


_BITS = {torch.float32: torch.int32, torch.float64: torch.int64}


def _chunks_complete(chunks: tuple[Chunk, ...], ends: list[int]) -> list[int]:
    """Return, for each byte offset in ``ends``, the number of chunks that end at or before it."""
    counts = []
    complete = 0
    for end in ends:
        while complete < len(chunks) and chunks[complete].end <= end:
            complete += 1
        counts.append(complete)
    return counts
