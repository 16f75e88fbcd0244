"""Adds up the gradients of a worker's micro-batches, as far as the canonical order allows.

The *canonical order* first adds the slots within each block, and then the blocks (see `block_sum`).
With blocks of 2, slot 1 is added directly to slot 0. Slot 2 needs a new buffer, and slot 3 is added
to it. That completes the block, which is then merged into the sum of the slots 0 and 1.

The gradients stay on the model's device. The rest of a flat buffer, its *trailer*, is small and is
added on the host. `SlotSums.add` only enqueues work on the device. `SlotSums.finish` and
`SlotSums.discard` wait for that work.
"""

from __future__ import annotations

import bisect
import dataclasses
from collections.abc import Callable

import torch

from reknit._utils.large_buffers import Buffer
from reknit.network.reduction.block_sum import Blocks, SlotSum, Target
from reknit.worker.process.accelerator import HOST, Downloads
from reknit.worker.reduction import flat_layout
from reknit.worker.reduction.flat_layout import Shape
from reknit.worker.ring.runtime.buffer_pool import BufferPool

from .flat_buffer import FlatPacker
from .slot_gradients import add_gradients, check_finite, copy_gradients


@dataclasses.dataclass(slots=True)
class GradientBuffer:
    """A flat buffer, and the memory on the model's device in which its gradients are added.

    The fields depend on where the gradients reside:

        residency                  host              gradients       views
        on the CPU                 whole buffer      view of `host`  set
        before the download        None              device memory   set
        downloaded                 whole buffer      view of `host`  empty
        reduced on the device      only the trailer  device memory   set
    """

    host: Buffer | None  # None until it is needed, if the gradients have their own memory.
    gradients: torch.Tensor  # The bytes of the gradient sections.
    views: list[torch.Tensor]  # One view of them for each parameter, in the order of the layout.
    is_downloaded: bool = False  # The sum is complete, so it needs no `views`.


@dataclasses.dataclass(slots=True)
class _Sum:
    slots: range
    buffer: GradientBuffer


class SlotSums:
    """The sums of the micro-batches that this worker has not yet passed to the all-reduce.

    Call `add` and `set_trailer` for each slot, and then `finish` or `discard`. Floating-point
    addition is not associative, so two ranges of slots share a buffer only if `Blocks.can_merge`
    allows it.

    Args:
        flat: Provides the current layout of the flat buffers.
        pool: Provides the flat buffers in host memory.
        downloads: Copies the gradients to the host.
        keep_on_device: Whether the transport reduces the gradients on the device, so that they are
            not downloaded.
    """

    def __init__(
        self, flat: FlatPacker, pool: BufferPool, downloads: Downloads, *, keep_on_device: bool
    ) -> None:
        self._flat = flat
        self._pool = pool
        self._downloads = downloads
        self._keep_on_device = keep_on_device
        self._sums: list[_Sum] = []  # In the order of their slots.
        self._trailers: dict[int, Buffer] = {}

    def __bool__(self) -> bool:
        return bool(self._sums)

    def allocate(self, shape: Shape) -> GradientBuffer:
        """Return an uninitialized buffer. ``shape`` is the transport's version of the layout."""
        layout = self._flat.gradient_layout
        if layout.device == HOST and not self._keep_on_device:
            views = layout.host_views(self._pool.take(shape))
            layout.clear_padding(views.gradients)
            return GradientBuffer(views.buffer, views.gradients, views.parameters)

        host = self._pool.take(shape) if self._keep_on_device else None
        gradients = torch.empty(shape.gradient_bytes, dtype=torch.uint8, device=layout.device)
        layout.clear_padding(gradients)
        sections = layout.section_views(gradients)
        return GradientBuffer(host, gradients, layout.parameter_views(sections))

    def _release(self, buffer: GradientBuffer) -> None:
        """Return a buffer that was not passed to the all-reduce."""
        if buffer.host is not None:
            self._pool.give(buffer.host)

    def add(self, slot: int, blocks: Blocks, shape: Shape, scale: float) -> Callable[[], bool]:
        """Move the gradients, multiplied by ``scale``, into the sums, and clear ``.grad``.

        Args:
            slot: The micro-batch that produced the gradients. :meth:`set_trailer` must be called
                for it too.
            blocks: The division of the step's slots into blocks.
            shape: See :meth:`allocate`.

        Returns:
            A function that returns, after the downloads, whether the sum that received the
            gradients was free of NaN and Inf.
        """
        layout = self._flat.gradient_layout
        sums = self._sums
        slots = range(slot, slot + 1)
        # The slot is usually the last one, but a recovery can add earlier slots.
        insertion = bisect.bisect(sums, slot, key=lambda item: item.slots.start)
        if self._continues_previous(insertion, slots, blocks):
            index = insertion - 1
            self._extend_sum(sums[index], slots, scale)
        else:
            index = insertion
            sums.insert(index, self._start_sum(slots, blocks, shape))
            copy_gradients(layout, sums[index].buffer.views, scale)
        target = sums[index]

        is_finite = check_finite(layout, target.buffer.gradients, self._downloads)
        self._flat.drop_gradients()
        # The slot may have completed a block, which can now join the sum before it.
        if self._continues_previous(index, target.slots, blocks):
            self._merge_into_previous(index)
        return is_finite

    def _extend_sum(self, target: _Sum, slots: range, scale: float) -> None:
        assert not target.buffer.is_downloaded
        add_gradients(self._flat.gradient_layout, target.buffer.views, scale)
        target.slots = range(target.slots.start, slots.stop)

    def _start_sum(self, slots: range, blocks: Blocks, shape: Shape) -> _Sum:
        # Download the sums that cannot grow, so that their device memory can be freed.
        # `Blocks.can_merge` never adds to such a sum, so neither merge in `add` writes to it.
        for item in self._sums:
            if not blocks.can_grow(item.slots):
                self._move_to_host(item, shape)
        return _Sum(slots, self.allocate(shape))

    def _continues_previous(self, index: int, slots: range, blocks: Blocks) -> bool:
        """Return whether ``slots`` may be added to the sum before position ``index``."""
        return index > 0 and blocks.can_merge(self._sums[index - 1].slots, slots)

    def _merge_into_previous(self, index: int) -> None:
        total = self._sums[index - 1]
        block = self._sums.pop(index)
        targets = self._flat.gradient_layout.section_views(total.buffer.gradients)
        sources = self._flat.gradient_layout.section_views(block.buffer.gradients)
        for target, source in zip(targets, sources, strict=True):
            target.add_(source)
        total.slots = range(total.slots.start, block.slots.stop)
        self._release(block.buffer)

    def _move_to_host(self, item: _Sum, shape: Shape) -> None:
        """Start to download a complete sum, unless the all-reduce can read it in place."""
        if item.buffer.host is None:
            host = self._pool.take(shape)
            gradients = torch.from_numpy(host[: shape.gradient_bytes])
            self._downloads.start_into(gradients, item.buffer.gradients)
            item.buffer = GradientBuffer(host, gradients, views=[], is_downloaded=True)

    def set_trailer(self, slot: int, trailer: Buffer) -> None:
        """Store the module buffers, the counts and the loss of a micro-batch."""
        self._trailers[slot] = trailer

    def finish(self, blocks: Blocks, shape: Shape) -> list[SlotSum]:
        """Wait for the device, and return and forget all sums."""
        sums = self._sums
        self._sums = []
        for item in sums:
            self._move_to_host(item, shape)
        self._downloads.wait()

        finished = [self._as_slot_sum(item.slots, item.buffer) for item in sums]
        for slot_sum in finished:
            trailer = self._sum_of_trailers(slot_sum.slots, blocks, shape)
            slot_sum.buffer[shape.gradient_bytes :] = trailer
        return finished

    def _sum_of_trailers(self, slots: range, blocks: Blocks, shape: Shape) -> Buffer:
        def add(left: Buffer, right: Buffer, _target: Target) -> Buffer:
            return flat_layout.add_trailers(shape, left, right)

        trailers = [(range(slot, slot + 1), self._trailers.pop(slot)) for slot in slots]
        return blocks.sum(trailers, add)

    def _as_slot_sum(self, slots: range, buffer: GradientBuffer) -> SlotSum:
        """Return the form of a buffer that the all-reduce reads.

        Its gradients must not need a download.
        """
        assert buffer.host is not None
        on_device = buffer.gradients if self._keep_on_device else None
        return SlotSum(slots.start, slots.stop, buffer.host, on_device)

    def zeros(self, slot: int, shape: Shape) -> SlotSum:
        """Return a sum that contains only zeros, for a micro-batch that is not computed."""
        buffer = self._pool.take(shape)
        buffer[:] = 0
        if not self._keep_on_device:
            return SlotSum(slot, slot + 1, buffer)
        gradients = torch.zeros(
            shape.gradient_bytes, dtype=torch.uint8, device=self._flat.gradient_layout.device
        )
        return SlotSum(slot, slot + 1, buffer, gradients)

    def discard(self) -> None:
        """Forget all sums."""
        self._downloads.wait()
        while self._sums:
            self._release(self._sums.pop().buffer)
        self._trailers.clear()
