"""The ring all-reduce, which sums gradients in the canonical order (see `block_sum`).

Ring positions are numbered from the worker that computes the first
micro-batch. Let L be the position of the worker that computes the last micro-batch. The workers at
positions 0 to L each add their gradients to a chunk's partial sum. The fully reduced chunk is then
forwarded from position L until every worker has received it. Workers after position L have no
micro-batches and only forward reduced chunks. Connections preserve order, so an out-of-order frame
is a protocol error.

A control message is sent after the last chunk, so it can include information about the computed
micro-batches. No worker commits the step before receiving this message. If L is 0, the only active
worker does not depend on the other workers and could get several steps ahead of them. To prevent
this, it waits until the control message has passed through every worker, which confirms that all of
them have the result.

A worker can reduce the first chunks of its last micro-batch while the backward pass is still
running (see `GradientChunkSource`). While waiting for its next local chunk, the worker continues to
receive reduced chunks and partial sums.
"""

from __future__ import annotations

import dataclasses
import select
import sys
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Protocol, TypeVar

import numpy as np
import xxhash
from msgspec.structs import replace

from reknit._utils.errors import WireError
from reknit._utils.large_buffers import Buffer
from reknit.events import Range
from reknit.network.links.frames import Header, Kind
from reknit.network.links.link import Link, LinkBroken
from reknit.network.reduction import addition
from reknit.network.reduction.block_sum import Blocks, SlotSum, Target
from reknit.worker.reduction.flat_layout import BufferChunk, SchemaMismatch, Shape

from . import step_agreement
from .recovery_collectives import all_gather
from .step_agreement import StepDecision, StepRequests

if TYPE_CHECKING:
    import torch

C = TypeVar("C", StepRequests, StepDecision)

_MAX_QUEUED_CHUNKS = 8
"""If this many chunks are queued for sending, the first worker prefers receiving results to
producing more chunks.
"""
_TAIL_BYTES = 16 << 10
"""Small chunks within this many bytes of the end are sent in one system call with the control
message.
"""
_BEYOND_END = sys.maxsize
"""A byte offset or a chunk index beyond the end of any buffer."""


@dataclasses.dataclass(frozen=True, slots=True)
class RingRoute:
    """This worker's position along the ring in the all-reduce of one step."""

    position: int  # The distance from the owner of slot 0 along the ring.
    last_position: int  # The position of the owner of the last slot.
    size: int  # The number of workers in the ring.
    slots_before: int  # The number of slots in a partial sum that reaches this worker.
    local_slots: int  # The number of slots that this worker adds.

    @property
    def is_first(self) -> bool:
        """Whether this worker owns the first slot, and therefore starts each sum."""
        return self.position == 0

    @property
    def is_last(self) -> bool:
        """Whether this worker owns the last slot, and therefore completes each sum."""
        return self.position == self.last_position

    @property
    def forwards_result(self) -> bool:
        """Whether the next worker receives the fully reduced chunks from this worker."""
        return self.size > 1 and (self.position + 1) % self.size != self.last_position


def route(ring: Sequence[str], owners: Sequence[Range], this_worker: str) -> RingRoute:
    """Compute a worker's position in the all-reduce from the assignment of micro-batches.

    The ranges in `owners` must be nonempty and in micro-batch order, which is also the ring order
    of their workers.
    """
    start = ring.index(owners[0].worker)
    rotated = [*ring[start:], *ring[:start]]
    positions = {worker: position for position, worker in enumerate(rotated)}
    earlier = [owner for owner in owners if positions[owner.worker] < positions[this_worker]]
    return RingRoute(
        position=positions[this_worker],
        last_position=positions[owners[-1].worker],
        size=len(ring),
        slots_before=max((owner.end for owner in earlier), default=0),
        local_slots=sum(owner.end - owner.first for owner in owners if owner.worker == this_worker),
    )


class GradientChunkSource(Protocol):
    """Provides this worker's gradients chunk by chunk, as the backward pass finishes them.

    `end` is the number of leading bytes that the all-reduce needs. A value beyond the buffer
    requests all of them.
    """

    @property
    def partial(self) -> bool:
        """Whether some chunks may become ready before the whole micro-batch is done."""

    def ready(self, end: int) -> Sequence[SlotSum] | None:
        """Return the sums of this worker's micro-batches, or None if these bytes are not ready yet.

        Raises:
            ReknitError: The membership has changed, or chunks that were returned earlier were
                wrong.
        """

    def wait(self, end: int) -> None:
        """Block until these bytes are ready or `partial` changes.

        Raises the same errors as `ready`.
        """

    def fileno(self) -> int:
        """Return a file descriptor that becomes readable when more gradient chunks may be ready."""


@dataclasses.dataclass(slots=True)
class Reduction:
    """The inputs and the progress of one step's all-reduce.

    An instance serves one attempt at a step, on one thread. A transport uses it in one of three
    ways:

    * `run` performs the whole all-reduce over the ring's links.
    * A process group or the reduction servers add the gradients between `assemble` and `conclude`.
    * `SlicedTransport` only reads the inputs, and writes `result` itself.

    Each chunk arrives as up to three frames, in this order: `OPEN_BLOCK` has the sum of a block of
    slots that earlier workers have left incomplete, `REDUCE` has the partial sum, and `FINAL` has
    the result. The control message has the index ``len(chunks)``. It is sent as `REDUCE` while it
    collects requests, and as `FINAL` once it holds the decision.
    """

    step: int
    # The number of slots of the step.
    slots: int
    # The shape of the previous step, until position 0 announces another one.
    shape: Shape
    route: RingRoute
    # Both links are None if this is the only worker.
    previous: Link | None
    following: Link | None
    # The rolling hash of all earlier results.
    chain: int
    # Blocks until this worker's nonempty slots are computed, and returns their sums in order.
    wait_for_sums: Callable[[], Sequence[SlotSum]]
    # Blocks until this worker can contribute to the control message.
    requests: Callable[[], StepRequests]
    # Called only on the owner of the last slot.
    decide: Callable[[StepRequests], StepDecision]
    blocks: Blocks = dataclasses.field(default_factory=Blocks)
    # Blocks until a worker without slots has a digest of its weights, and returns it (0 if it has
    # no weights). This is only called if a single worker owns all slots, because no other worker
    # would check its weights.
    weights_digest: Callable[[], int] = lambda: 0
    # If None, only complete slots are used.
    chunk_source: GradientChunkSource | None = None
    # Returns the shape of this worker's slots. By default it is `shape`.
    own_shape: Callable[[], Shape] | None = None
    allocate: Callable[[Shape], Buffer] = Shape.empty
    # Position 0 sends the shape even if it has not changed.
    announce_shape: bool = False
    # The gradients of the result, if the transport leaves them on the device.
    on_device: torch.Tensor | None = None
    # A buffer from `allocate` for a block that is divided among workers.
    open_block: Buffer | None = None
    # The division of the buffer into frames. It is derived from `shape`.
    chunks: tuple[BufferChunk, ...] = ()

    _result: Buffer | None = dataclasses.field(default=None, init=False)
    # Whether `_reserve_buffer` has reserved shared memory that `_forward` must send next.
    _has_reservation: bool = dataclasses.field(default=False, init=False)
    # The digests of the partial sums that have left and reached this worker.
    _sent_digest: xxhash.xxh3_64 = dataclasses.field(default_factory=xxhash.xxh3_64, init=False)
    _received_digest: xxhash.xxh3_64 = dataclasses.field(default_factory=xxhash.xxh3_64, init=False)
    # The index of the next chunk to receive, for each kind of frame that this worker accepts.
    _next_chunk_by_kind: dict[Kind, int] = dataclasses.field(default_factory=dict, init=False)
    # The index of the next chunk to add. The control message counts as the chunk after the last.
    _chunks_reduced: int = dataclasses.field(default=0, init=False)
    # The encoded requests of the earlier workers, until this worker adds its own.
    _incoming_requests: bytes = dataclasses.field(default=b"", init=False)
    # Whether `_check_shape` has passed.
    _has_checked_shape: bool = dataclasses.field(default=False, init=False)
    # This worker's sums, once all of their bytes are ready.
    _complete_sums: Sequence[SlotSum] | None = dataclasses.field(default=None, init=False)
    _step_decision: StepDecision | None = dataclasses.field(default=None, init=False)

    def __post_init__(self) -> None:
        """Split the gradient buffer into the chunks that are sent around the ring."""
        self.chunks = self.shape.ring_chunks(self.route.size)

    @property
    def result(self) -> Buffer:
        """The buffer for the result.

        It is allocated on first use, so that it can reuse the buffer of a block.
        """
        if self._result is None:
            self._result = self.allocate(self.shape)
        return self._result

    @np.errstate(invalid="ignore", over="ignore")  # Nonfinite values are reduced like others.
    def run(self) -> tuple[StepDecision, int]:
        """Run the all-reduce, and return the step's decision and the new rolling hash."""
        if self.route.is_first:
            self.local_sums(1)
            announced = self._shape_announcement()
            if announced:
                self._send(Kind.SHAPE, 0, 0, announced)
        digest = xxhash.xxh3_64(self.chain.to_bytes(8, "little"))
        return self._exchange(digest, first_chunk=0)

    def local_shape(self) -> Shape:
        """Return the shape of this worker's slots."""
        return self.shape if self.own_shape is None else self.own_shape()

    def _shape_announcement(self) -> bytes:
        """Return the encoded shape if the first worker must announce it, or else empty bytes."""
        shape = self.local_shape()
        if self._reshape(shape):
            self.announce_shape = True
        return shape.encode() if self.announce_shape else b""

    def _reshape(self, shape: Shape) -> bool:
        """Switch the all-reduce to a buffer shape, and return whether the shape has changed."""
        if shape.matches(self.shape):
            return False
        self.shape = shape
        self.chunks = shape.ring_chunks(self.route.size)
        self._result = None
        return True

    def _receive_shape(self, header: Header) -> None:
        """Adopt and forward the first worker's shape, which must precede all chunks."""
        assert self.previous is not None
        payload = self.previous.receive_payload(header)
        has_started = any(self._next_chunk_by_kind.values()) or self._chunks_reduced > 0
        if header.step != self.step or self.route.is_first or has_started:
            raise LinkBroken(
                "previous", f"protocol error: unexpected {header} during step {self.step}"
            )
        if self.route.position + 1 < self.route.size:
            self._send(Kind.SHAPE, 0, 0, payload)
        self._adopt_shape(payload)

    def _adopt_shape(self, payload: bytes) -> None:
        try:
            shape = Shape.decode(payload)
        except WireError as error:
            raise LinkBroken("previous", str(error)) from error
        self._reshape(shape)

    def _check_shape(self) -> None:
        """Raise `SchemaMismatch` unless this worker's slots have the shape of the all-reduce."""
        local_shape = self.local_shape()
        if not local_shape.matches(self.shape):
            raise SchemaMismatch(self.step, local_shape.schema, self.shape.schema)
        self._has_checked_shape = True

    def assemble(self) -> None:
        """Wait until all workers have their first chunk, and agree on the buffer shape.

        Transports other than TCP call this before they reduce the gradients.

        Raises:
            SchemaMismatch: If this worker's buffers contain different tensors than those of the
                first worker.
        """
        sums = self.local_sums(1)
        announced = self._shape_announcement() if self.route.is_first else b""
        announced, *_ = all_gather(
            self.route.position, self.route.size, self.previous, self.following, announced
        )
        if announced and not self.route.is_first:
            self._adopt_shape(announced)
        if sums:
            self._check_shape()

    def complete_sums(self) -> Sequence[SlotSum]:
        """Wait until all of this worker's slots are computed, and return their sums."""
        return self.local_sums(_BEYOND_END)

    def local_sums(self, end: int) -> Sequence[SlotSum]:
        """Wait until the first `end` bytes of this worker's sums are ready, and return them."""
        sums = self._ready_sums(end, blocking=True)
        assert sums is not None
        return sums

    @np.errstate(invalid="ignore", over="ignore")
    def conclude(
        self, digest: xxhash.xxh3_64, *, sent: bytes, received: bytes
    ) -> tuple[StepDecision, int]:
        """Reduce the trailer and exchange the control message on behalf of another transport.

        `sent` and `received` are checksums of the partial sums that have left and reached this
        worker.
        """
        self._sent_digest.update(sent)
        self._received_digest.update(received)
        gradient_chunks = [chunk for chunk in self.chunks if chunk.end <= self.shape.gradient_bytes]
        return self._exchange(digest, first_chunk=len(gradient_chunks))

    @property
    def receives_open_block(self) -> bool:
        """Whether this worker continues a block whose first slots belong to another worker."""
        return self.route.position <= self.route.last_position and self.blocks.is_open(
            self.route.slots_before
        )

    @property
    def sends_open_block(self) -> bool:
        """Whether the next worker continues a block that is incomplete after this worker."""
        next_slot = self.route.slots_before + self.route.local_slots
        return self.route.position < self.route.last_position and self.blocks.is_open(next_slot)

    def _exchange(self, digest: xxhash.xxh3_64, first_chunk: int) -> tuple[StepDecision, int]:
        """Reduce the chunks from index `first_chunk` on, and then exchange the control message."""
        self._chunks_reduced = first_chunk
        # Position 0 receives no partial sums, and position L no final chunks. Kinds that are
        # missing here are rejected.
        self._next_chunk_by_kind = {}
        if not self.route.is_first:
            self._next_chunk_by_kind[Kind.REDUCE] = first_chunk
        if self.receives_open_block:
            self._next_chunk_by_kind[Kind.OPEN_BLOCK] = first_chunk
        if not self.route.is_last:
            self._next_chunk_by_kind[Kind.FINAL] = first_chunk

        while not self._is_done():
            sums = self._sums_for_next_chunk()
            if sums is None:
                self._receive_frame(digest)
            elif self._chunks_reduced < len(self.chunks):
                self._add(None, sums, digest)
            else:
                self._send_control_message(digest.intdigest())
        assert self._step_decision is not None
        return self._step_decision, digest.intdigest()

    def _is_done(self) -> bool:
        """Return whether this worker has made or received the step's decision."""
        if self.route.is_last:
            return self._chunks_reduced > len(self.chunks)
        return self._next_chunk_by_kind[Kind.FINAL] > len(self.chunks)

    def _sums_for_next_chunk(self) -> Sequence[SlotSum] | None:
        """Return this worker's sums for the next chunk, or None to receive a frame first.

        The worker blocks on its backward pass only if no frame can arrive. Otherwise it waits for
        both, so that it does not stall its neighbors.
        """
        route = self.route
        next_chunks = self._next_chunk_by_kind
        # The first worker needs no partial sums, so all of them count as received.
        received = next_chunks.get(Kind.REDUCE, len(self.chunks) + 1)
        expects_sums = received <= len(self.chunks)
        while self._chunks_reduced < received:
            expects_results = not route.is_last and next_chunks[Kind.FINAL] < self._chunks_reduced
            if expects_results and route.is_first and self._is_congested():
                return None

            expects_frames = expects_sums or expects_results
            sums = self._ready_sums(self._next_end, blocking=not expects_frames)
            if sums is not None or self._wait_for_frame_or_chunk():
                return sums
        return None

    @property
    def _next_end(self) -> int:
        """The end of the next chunk to reduce. The control message needs the complete gradients."""
        if self._chunks_reduced < len(self.chunks):
            return self.chunks[self._chunks_reduced].end
        return _BEYOND_END

    def _ready_sums(self, end: int, *, blocking: bool) -> Sequence[SlotSum] | None:
        """Return this worker's sums once `end` bytes are ready.

        Without `blocking`, this may return None.
        """
        if self._complete_sums is not None:
            return self._complete_sums
        chunk_source = self.chunk_source
        if chunk_source is None:
            self._complete_sums = self.wait_for_sums()
            return self._complete_sums

        while (complete := chunk_source.ready(_BEYOND_END)) is None:
            if chunk_source.partial:
                sums = chunk_source.ready(end)
                if sums is not None or not blocking:
                    return sums
            chunk_source.wait(end)
        self._complete_sums = complete
        return complete

    def _is_congested(self) -> bool:
        """Return whether the send queue is full while an incoming frame is waiting."""
        assert self.previous is not None
        assert self.following is not None
        queued = self.following.issued - self.following.done
        if queued < _MAX_QUEUED_CHUNKS:
            return False
        return bool(_readable(0, self.previous))

    def _wait_for_frame_or_chunk(self) -> bool:
        """Wait for a frame or a local gradient chunk, and return whether a frame has arrived."""
        assert self.previous is not None
        assert self.chunk_source is not None
        return self.previous.fileno() in _readable(None, self.previous, self.chunk_source)

    def _receive_frame(self, digest: xxhash.xxh3_64) -> None:
        """Receive and process the next all-reduce frame from the previous worker in the ring."""
        assert self.previous is not None
        header = self.previous.receive_header()
        if header.kind is Kind.SHAPE:
            self._receive_shape(header)
            return

        self._check(header)
        self._next_chunk_by_kind[header.kind] += 1
        is_control = header.piece == len(self.chunks)
        if header.kind is Kind.OPEN_BLOCK:
            self.previous.receive_into(self._open_block(self.chunks[header.piece]).data)
        elif header.kind is Kind.FINAL:
            if is_control:
                payload = self.previous.receive_payload(header)
                self._step_decision = self._take_step_decision(payload, digest.intdigest())
            else:
                self._receive_final(header.piece, digest)
        elif is_control:
            self._incoming_requests = self.previous.receive_payload(header)
        else:
            self._receive_partial_sum(header.piece, digest)

    def _receive_partial_sum(self, number: int, digest: xxhash.xxh3_64) -> None:
        """Add this worker's gradients to an incoming chunk, or store it until they are ready."""
        sums = None
        if number == self._chunks_reduced:
            sums = self._ready_sums(self._next_end, blocking=False)
        if sums is None:
            self._receive(self.chunks[number])
        else:
            self._add(self.previous, sums, digest)

    def _add(self, link: Link | None, sums: Sequence[SlotSum], digest: xxhash.xxh3_64) -> None:
        """Add this worker's gradients to the next chunk's partial sum, and send it.

        The partial sum is read from `link` if that is given, and otherwise from the result buffer.
        """
        route = self.route
        # A worker whose slots are all empty has nothing to compare.
        if sums and not self._has_checked_shape:
            self._check_shape()

        chunk = self.chunks[self._chunks_reduced]
        stored = self.result[chunk.start : chunk.end]
        # Adding directly into the link's shared memory saves a copy, except in three cases. The
        # last worker must keep the sum as its result. An open block's frame would be sent between
        # the reservation and the frame that must follow it. A single term needs no addition.
        is_only_term = route.is_first and len(sums) == 1
        reserves = not (route.is_last or self.sends_open_block or is_only_term)
        out = self._reserve_buffer(stored) if reserves else stored

        total = None
        if not route.is_first:
            total = stored if link is None else link.payload(stored)
        open_block = self._open_block(chunk) if self.receives_open_block else None
        _hash_transfers(self._received_digest, self.previous, open_block, total)

        def add(left: Buffer, right: Buffer, target: Target) -> Buffer:
            destination = out if target == "total" else self._open_block(chunk)
            return addition.add(chunk.dtype, left, right, destination)

        terms = [(item.slots, item.buffer[chunk.start : chunk.end]) for item in sums]
        total, open_block = self.blocks.add(total, open_block, terms, add)
        assert total is not None
        can_send_in_place = route.is_first and not route.is_last and not reserves
        if total is not out and not can_send_in_place:
            out[:] = total
            total = out
        if link is not None:
            link.release()
        self._send_sums(total, open_block, digest)

    def _send_sums(self, total: Buffer, open_block: Buffer | None, digest: xxhash.xxh3_64) -> None:
        """Hash the sums of the chunk that was just added, and send them to the next worker."""
        if self.route.is_last:
            kind = Kind.FINAL
            coverage = self.slots
            digest.update(total.data)
        else:
            kind = Kind.REDUCE
            coverage = self.route.slots_before + self.route.local_slots
            _hash_transfers(self._sent_digest, self.following, open_block, total)

        if open_block is not None:
            self._forward(Kind.OPEN_BLOCK, self._chunks_reduced, coverage, open_block)
        self._forward(kind, self._chunks_reduced, coverage, total)
        self._chunks_reduced += 1

    def _open_block(self, chunk: BufferChunk) -> Buffer:
        """Return the memory for a chunk of the sum of the open block."""
        if not (self.receives_open_block or self.sends_open_block):
            # The block is added to the total before the next chunk.
            return np.empty(chunk.nbytes, np.uint8)
        if self.open_block is None:
            self.open_block = self.allocate(self.shape)
        return self.open_block[chunk.start : chunk.end]

    def _send_control_message(self, new_chain: int) -> None:
        """Add this worker's requests to the control message. The last active worker decides.

        `new_chain` is the rolling hash that includes this step's result.
        """
        route = self.route
        number = len(self.chunks)
        requests = self.requests()
        if not route.is_first:
            incoming = decode_control(self._incoming_requests, StepRequests)
            compare_digests(
                incoming,
                self.step,
                chain=self.chain,
                weights=requests.weights,
                state=requests.state,
            )
            if incoming.sent != self._received_digest.intdigest():
                reason = f"diverged: the partial sums of step {self.step} were corrupted in transit"
                raise LinkBroken("previous", reason, diverged=True)
            requests = step_agreement.merge(incoming, requests)
        if not route.is_last:
            requests = replace(requests, sent=self._sent_digest.intdigest())
            self._send(
                Kind.REDUCE,
                number,
                route.slots_before + route.local_slots,
                step_agreement.encode(requests),
            )
        else:
            self._step_decision = replace(self.decide(requests), after=new_chain)
            self._send(Kind.FINAL, number, self.slots, step_agreement.encode(self._step_decision))

        # The only active worker waits for the message to return.
        if route.last_position == 0 and self.previous is not None:
            self._next_chunk_by_kind[Kind.FINAL] = number
            header = self.previous.receive_header()
            self._check(header)
            self.previous.receive_payload(header)
        self._chunks_reduced += 1

    def _take_step_decision(self, payload: bytes, new_chain: int) -> StepDecision:
        """Verify the decision against this worker's digests, and forward it."""
        decision = decode_control(payload, StepDecision)
        weights = self.weights_digest() if self.route.last_position == 0 else 0
        compare_digests(decision, self.step, chain=self.chain, weights=weights)
        if decision.after != new_chain:
            raise LinkBroken(
                "previous",
                f"diverged: the result of step {self.step} has rolling hash {new_chain:016x} on "
                f"this worker, but {decision.after:016x} on the last active worker",
                diverged=True,
            )
        if self.route.forwards_result or self.route.last_position == 0:
            self._send(Kind.FINAL, len(self.chunks), self.slots, payload)
        return decision

    def _receive_final(self, number: int, digest: xxhash.xxh3_64) -> None:
        view = self._receive(self.chunks[number])
        if self.route.forwards_result:
            self._forward(Kind.FINAL, number, self.slots, view)
        digest.update(view.data)

    def _receive(self, chunk: BufferChunk) -> Buffer:
        assert self.previous is not None
        view = self.result[chunk.start : chunk.end]
        self.previous.receive_into(view.data)
        return view

    def _reserve_buffer(self, fallback: Buffer) -> Buffer:
        """Reserve shared memory for the next outgoing chunk, or return `fallback`.

        Call `_forward` next.
        """
        if self.following is None:
            return fallback
        reserved = self.following.reserve(fallback.nbytes)
        if reserved is None:
            return fallback
        self._has_reservation = True
        return reserved

    def _forward(self, kind: Kind, chunk: int, coverage: int, values: Buffer) -> None:
        """Send a chunk to the next worker. `coverage` is the number of slots in its sum."""
        if self.following is None:
            return
        if self._has_reservation:
            self._has_reservation = False
            self.following.send_reserved(kind, self.step, chunk, coverage, values.nbytes)
        elif self._is_in_tail(chunk):
            self.following.send_with_next(kind, self.step, chunk, coverage, values.data)
        else:
            self.following.send(kind, self.step, chunk, coverage, values.data)

    def _is_in_tail(self, chunk: int) -> bool:
        """Return whether a chunk is one of the few small ones before the control message."""
        remaining_chunks = len(self.chunks) - chunk
        remaining_bytes = self.chunks[-1].end - self.chunks[chunk].start
        return remaining_chunks <= len(self.shape.sections) and remaining_bytes < _TAIL_BYTES

    def _send(self, kind: Kind, chunk: int, coverage: int, payload: bytes) -> None:
        if self.following is not None:
            self.following.send(kind, self.step, chunk, coverage, payload)

    def _check(self, header: Header) -> None:
        """Raise `LinkBroken` unless a header belongs to a frame that may arrive next."""
        number = self._next_chunk_by_kind.get(header.kind)
        covered = self.slots if header.kind is Kind.FINAL else self.route.slots_before
        size = None  # The control message has no fixed size.
        if number is not None and header.piece < len(self.chunks):
            size = self.chunks[header.piece].nbytes

        is_next = (header.step, header.piece, header.coverage) == (self.step, number, covered)
        if not (is_next and self._accepts_payload(header, size)):
            raise LinkBroken(
                "previous",
                f"protocol error: received {header}, expected step {self.step}, chunk {number}, "
                f"coverage {covered}, {size} bytes",
            )

    def _accepts_payload(self, header: Header, size: int | None) -> bool:
        """Return whether a frame's payload is valid. `size` is None for the control message."""
        if size is None:
            return header.kind is not Kind.OPEN_BLOCK
        # A chunk of the open block must precede the same chunk of the partial sum.
        lacks_open_block = (
            self._next_chunk_by_kind.get(Kind.OPEN_BLOCK, _BEYOND_END) <= header.piece
        )
        if header.kind is Kind.REDUCE and lacks_open_block:
            return False
        return header.length == size


def _hash_transfers(
    digest: xxhash.xxh3_64, link: Link | None, *partial_sums: Buffer | None
) -> None:
    """Add the partial sums that cross a link's socket to a digest.

    Shared memory involves no transfer to verify.
    """
    if link is None:
        return
    for values in partial_sums:
        if values is not None and not link.uses_shared_memory(values.nbytes):
            digest.update(values.data)


def _readable(milliseconds: int | None, *sources: Link | GradientChunkSource) -> list[int]:
    """Wait up to `milliseconds` for input, and return the descriptors that have some."""
    poll = select.poll()
    for source in sources:
        poll.register(source.fileno(), select.POLLIN)
    buffered = [
        source.fileno()
        for source in sources
        if isinstance(source, Link) and source.has_buffered_input
    ]
    if buffered:
        milliseconds = 0
    return buffered + [descriptor for descriptor, _ in poll.poll(milliseconds)]


def decode_control(payload: bytes, kind: type[C]) -> C:
    """Decode a control message from the previous worker."""
    try:
        value = step_agreement.decode(payload)
    except WireError as error:
        raise LinkBroken("previous", str(error)) from error

    if not isinstance(value, kind):
        raise LinkBroken(
            "previous",
            f"the control message contains {type(value).__name__}, expected {kind.__name__}",
        )
    return value


def compare_digests(
    other: StepRequests | StepDecision, step: int, *, chain: int, weights: int, state: int = 0
) -> None:
    """Raise `LinkBroken` if a peer's state digests differ from this worker's.

    A digest of 0 is not compared.
    """
    if other.chain != chain:
        reason = (
            f"the rolling hash before step {step} is {other.chain:016x} on the peer, but "
            f"{chain:016x} on this worker"
        )
    elif _digests_differ(other.weights, weights):
        reason = (
            f"the weight digest for step {step} is {other.weights:016x} on the peer, but "
            f"{weights:016x} on this worker"
        )
    elif _digests_differ(other.state, state):
        reason = (
            f"the optimizer digest for step {step} is {other.state:016x} on the peer, but "
            f"{state:016x} on this worker"
        )
    else:
        return
    raise LinkBroken("previous", f"diverged: {reason}", diverged=True)


def _digests_differ(first: int, second: int) -> bool:
    return first != second and 0 not in (first, second)
