"""An all-reduce on a device that adds gradients in the canonical order (see `block_sum`).

A worker's *position* is its distance along the ring from the owner of slot 0, and ``last`` is the
position of the owner of the last slot. A bucket circles the ring in ``last + size`` *stages*: it
starts in stage 0, is fully reduced in stage ``last``, and is then forwarded to every worker.

The stages are pipelined in iterations called *ticks*. Stage s runs on the worker at position
``s % size``, and bucket n leaves it in tick ``n + s``. In each tick, a worker thus sends and
receives the partial sums of at most one bucket and one fully reduced bucket, so no headers are
needed.

For example, three workers that all own slots (``last`` is 2) send the buckets A and B as follows.
A lowercase letter is a partial sum, and an uppercase letter is a result::

    tick        0   1   2   3   4
    worker 0    a   b       A   B
    worker 1        a   b
    worker 2            A   B

The canonical order first sums each *block* of consecutive slots, and then adds that sum to the
total. A block that is divided between two workers is *open*, and is sent as a second tensor. With
blocks of three slots, the owner of slots 0 to 3 sends the total ``g0 + g1 + g2`` and the open block
``g3``. The next worker adds ``g4`` and ``g5`` to that block, and then the block to the total.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence

import torch

from reknit.network.reduction.block_sum import SlotSum, Target
from reknit.worker.reduction.flat_layout import BufferChunk

from .all_reduce import Reduction, RingRoute

BUCKET_BYTES = 32 << 20
"""The size of one transfer.

It is close to DDP's default, and a multiple of the chunk size of the flat buffer.
"""
_DTYPES = {"bf16": torch.bfloat16, "f4": torch.float32, "f8": torch.float64}
Exchange = Callable[[Sequence[torch.Tensor], Sequence[torch.Tensor]], None]


def outgoing_buckets(tick: int, sender: int, route: RingRoute, count: int) -> list[int]:
    """Return the buckets that the worker at ring position `sender` sends in iteration `tick`."""
    final_stage = route.last_position + route.size - 1  # No bucket leaves this stage.
    buckets = []
    for stage in (sender, sender + route.size):
        bucket = tick - stage
        if 0 <= stage < final_stage and 0 <= bucket < count:
            buckets.append(bucket)
    return buckets


class OrderedReduce:
    """One worker's part in the all-reduce of one step's gradient sections.

    Attributes:
        total: The bytes of the gradient sections of the result.
        sent_checksums: The checksum of each partial sum that this worker has sent, in bucket
            order, with an open block before its total.
        received_checksums: The checksum of each received partial sum, in the same order. This list
            equals the previous worker's `sent_checksums` unless a transfer was corrupted.
    """

    def __init__(self, work: Reduction, device: torch.device) -> None:
        self._work = work
        size = work.shape.gradient_bytes
        self._buckets = [bucket for bucket in work.shape.chunks(BUCKET_BYTES) if bucket.end <= size]
        self.total = torch.empty(size, dtype=torch.uint8, device=device)
        is_divided = work.receives_open_block or work.sends_open_block
        open_block_size = size if is_divided else 0
        self._open_block_buffer = torch.empty(open_block_size, dtype=torch.uint8, device=device)
        self.sent_checksums: list[torch.Tensor] = []
        self.received_checksums: list[torch.Tensor] = []

    def run(self, exchange: Exchange) -> None:
        """Enqueue the all-reduce on the current stream.

        Args:
            exchange: See `NeighborGroup.exchange`. It is not called if this is the only worker.
        """
        work = self._work
        route = self._work.route
        count = len(self._buckets)
        ticks = count + route.last_position + route.size - 1
        for tick in range(ticks):
            number = tick - route.position
            if route.position <= route.last_position and 0 <= number < count:
                self._add(self._buckets[number], work.gradients.complete_sums())
            if route.size == 1:
                continue

            previous = (route.position - 1) % route.size
            out = self._transfers(tick, route.position, with_open_block=work.sends_open_block)
            into = self._transfers(tick, previous, with_open_block=work.receives_open_block)
            if out or into:
                exchange(out, into)

    @contextlib.contextmanager
    def protecting_buffers(self, stream: torch.Stream) -> Iterator[None]:
        """Prevent the reuse of an abandoned all-reduce's buffers until `stream` has finished.

        Kernels may be queued behind a failed transfer. They run once the process group is aborted,
        and still write to the buffers.
        """
        try:
            yield
        except BaseException:
            if self.total.is_cuda:
                self.total.record_stream(stream)
                self._open_block_buffer.record_stream(stream)
            raise

    def _transfers(self, tick: int, sender: int, *, with_open_block: bool) -> list[torch.Tensor]:
        """Return the local memory for the tensors that position `sender` sends in a tick."""
        route = self._work.route
        tensors = []
        for number in outgoing_buckets(tick, sender, route, len(self._buckets)):
            stage = tick - number
            is_partial_sum = stage < route.last_position
            if with_open_block and is_partial_sum:
                tensors.append(_view(self._open_block_buffer, self._buckets[number]))
            tensors.append(_view(self.total, self._buckets[number]))
        return tensors

    def _add(self, bucket: BufferChunk, own: Sequence[SlotSum]) -> None:
        """Add this worker's gradients to the partial sums of one bucket, in place."""
        work = self._work
        total_buffer = _view(self.total, bucket)
        block_buffer = (
            _view(self._open_block_buffer, bucket) if len(self._open_block_buffer) else None
        )
        # The previous worker's sums have arrived in these buffers, and are updated in place.
        incoming_total = None if work.route.is_first else total_buffer
        incoming_block = block_buffer if work.receives_open_block else None
        for incoming in (incoming_block, incoming_total):
            if incoming is not None:
                self.received_checksums.append(_sum_of_words(incoming))

        def add(left: torch.Tensor, right: torch.Tensor, target: Target) -> torch.Tensor:
            destination = total_buffer if target == "total" else block_buffer
            return torch.add(left, right, out=destination)

        terms = [
            (item.slots, _view(item.on_device, bucket))
            for item in own
            if item.on_device is not None  # Always true with this transport.
        ]
        outgoing_total, outgoing_block = work.blocks.add(incoming_total, incoming_block, terms, add)
        if outgoing_block is not None and block_buffer is not None:  # A block remains open.
            self._prepare_to_send(outgoing_block, block_buffer)
        if outgoing_total is not None:
            self._prepare_to_send(outgoing_total, total_buffer)

    def _prepare_to_send(self, outgoing: torch.Tensor, buffer: torch.Tensor) -> None:
        """Ensure that a sum is in its send buffer, and record the checksum of a partial sum."""
        if outgoing is not buffer:  # `Blocks.add` returns a single operand without copying it.
            buffer.copy_(outgoing)
        route = self._work.route
        if route.position < route.last_position:
            self.sent_checksums.append(_sum_of_words(buffer))


def _view(data: torch.Tensor, bucket: BufferChunk) -> torch.Tensor:
    return data[bucket.start : bucket.end].view(_DTYPES[bucket.dtype])


def _sum_of_words(bucket: torch.Tensor) -> torch.Tensor:
    """Return a checksum that changes if any single bit of the bucket changes.

    It only guards one transfer of a partial sum. The stronger `row_sums` would write
    temporary tensors of three times the bucket's size, while the next worker waits for the bucket.
    """
    return bucket.view(torch.int32).sum(dtype=torch.int32)
