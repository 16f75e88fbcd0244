"""The ring all-reduce, which sums gradients in the canonical order (see `block_sum`).

Each micro-batch of a step has an index, its *slot*, and each worker owns a range of slots. Ring
positions are numbered from the owner of the first slot to the owner of the last slot, position L.
Workers after L have no slots, so they only receive and forward the result. The gradient buffer is
sent in chunks. With three workers that own one slot each (L = 2), every chunk takes this path::

    0 -> 1   REDUCE   g0
    1 -> 2   REDUCE   g0 + g1
    2 -> 0   FINAL    (g0 + g1) + g2
    0 -> 1   FINAL    (g0 + g1) + g2

Connections preserve order, so an out-of-order frame is a protocol error.

The buffer has one *section* of gradients per dtype. It ends with the *trailer*, whose sections hold
the module buffers, the counts and the loss.

The canonical order groups the slots into blocks, such as (g0 + g1) + (g2 + g3). A worker whose last
slot is 2 cannot add g2 to the total yet. It sends this *open block* in a separate frame.

The *control message* follows the last chunk on the same path. Up to position L, it collects the
workers' digests and requests, such as to leave (`StepRequests`). Position L replaces them with the
`StepDecision`, without which no worker commits the step. If L is 0, the single owner depends on no
other worker and could get several steps ahead. It therefore waits until its decision has passed
around the ring, which confirms that every worker has the result.
"""

from __future__ import annotations

import dataclasses
import enum
import select
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple, TypeVar

import numpy as np
import xxhash
from msgspec.structs import replace
from reknit.network.links.frames import Header, Kind
from reknit.network.links.link import Link, LinkBroken

from reknit._utils.errors import WireError
from reknit._utils.large_buffers import Buffer
from reknit.events import Range
from reknit.network.reduction import addition
from reknit.network.reduction.block_sum import Blocks, SlotSum, Target
from reknit.worker.reduction.flat_layout import BufferChunk, SchemaMismatch, Shape

from . import step_agreement
from .local_gradients import LocalGradients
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
message. `Link.send_with_next` requires that this does not exceed `shared_memory.MIN_PAYLOAD`.
"""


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
    def has_single_owner(self) -> bool:
        """Whether one worker owns all slots, so that the other workers only receive its result."""
        return self.last_position == 0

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


class ControlCallbacks(NamedTuple):
    """This worker's part in the control message."""

    # Blocks until this worker can contribute to the control message.
    requests: Callable[[], StepRequests]
    # Called only on the owner of the last slot.
    decide: Callable[[StepRequests], StepDecision]
    # Blocks until a worker without slots has a digest of its weights, and returns it (0 if it has
    # no weights). This is only called if a single worker owns all slots, because no other worker
    # would check its weights.
    weights_digest: Callable[[], int] = lambda: 0


class ReductionBuffers:
    """The memory that one all-reduce writes. The caller owns all buffers from `allocate`.

    Attributes:
        shape: The shape of the previous step, until position 0 announces another one.
        chunks: The division of that shape into frames.
        open_block: The sum of a block of slots that is divided among workers, if there is one.
        on_device: The gradients of the result, if the transport leaves them on the device.
    """

    def __init__(
        self, shape: Shape, ring_size: int, allocate: Callable[[Shape], Buffer] = Shape.empty
    ) -> None:
        self._ring_size = ring_size
        self._allocate = allocate
        self._result: Buffer | None = None
        self.shape = shape
        self.chunks = shape.ring_chunks(ring_size)
        self.open_block: Buffer | None = None
        self.on_device: torch.Tensor | None = None

    @property
    def result(self) -> Buffer:
        """The buffer for the result.

        It is allocated on first use, so that it can reuse the buffer of a block.
        """
        if self._result is None:
            self._result = self._allocate(self.shape)
        return self._result

    def open_block_chunk(self, chunk: BufferChunk) -> Buffer:
        """Return a chunk of `open_block`, which is allocated on first use."""
        if self.open_block is None:
            self.open_block = self._allocate(self.shape)
        return self.open_block[chunk.start : chunk.end]

    def reshape(self, shape: Shape) -> bool:
        """Switch to a buffer shape, and return whether it differs. If so, `result` is dropped."""
        if shape.matches(self.shape):
            return False
        self.shape = shape
        self.chunks = shape.ring_chunks(self._ring_size)
        self._result = None
        return True


@dataclasses.dataclass(slots=True)
class Reduction:
    """One step's all-reduce, which reads `gradients` and writes `buffers`.

    An instance serves one attempt at a step, on one thread, and is passed to a transport. `run`
    performs the whole all-reduce over the ring's links. A transport that adds the gradients
    elsewhere can call `assemble` before that, and `conclude` afterward.
    """

    step: int
    # The number of slots of the step.
    slots: int
    route: RingRoute
    # Both links are None if this is the only worker.
    previous: Link | None
    following: Link | None
    # The rolling hash of all earlier results.
    chain: int
    gradients: LocalGradients
    control: ControlCallbacks
    buffers: ReductionBuffers
    blocks: Blocks = dataclasses.field(default_factory=Blocks)
    # Position 0 sends the shape even if it has not changed.
    announce_shape: bool = False
    # Whether `check_shape` has passed.
    _has_checked_shape: bool = dataclasses.field(default=False, init=False)

    @property
    def shape(self) -> Shape:
        """The current shape of the buffers."""
        return self.buffers.shape

    @property
    def result(self) -> Buffer:
        """The buffer for the result."""
        return self.buffers.result

    @np.errstate(invalid="ignore", over="ignore")  # Nonfinite values are reduced like others.
    def run(self) -> tuple[StepDecision, int]:
        """Run the all-reduce, and return the step's decision and the new rolling hash."""
        if self.route.is_first:
            self.gradients.complete_sums()
            announcement = self._adopt_local_shape()
            if announcement:
                self.send(Kind.SHAPE, 0, 0, announcement)
        digest = xxhash.xxh3_64(self.chain.to_bytes(8, "little"))
        return _ChunkExchange(self, _ControlExchange(self), digest, first_chunk=0).run()

    def local_shape(self) -> Shape:
        """Return the shape of this worker's slots."""
        own_shape = self.gradients.own_shape
        return self.shape if own_shape is None else own_shape()

    def _adopt_local_shape(self) -> bytes:
        """Switch to this worker's shape, and return the announcement to send, or empty bytes."""
        shape = self.local_shape()
        if self.buffers.reshape(shape):
            self.announce_shape = True
        return shape.encode() if self.announce_shape else b""

    def adopt_announced_shape(self, payload: bytes) -> None:
        """Switch to the encoded shape that the first worker has announced."""
        try:
            shape = Shape.decode(payload)
        except WireError as error:
            raise LinkBroken("previous", str(error)) from error
        self.buffers.reshape(shape)

    def check_shape(self) -> None:
        """Raise `SchemaMismatch` unless this worker's slots have the shape of the all-reduce."""
        if self._has_checked_shape:
            return
        local_shape = self.local_shape()
        if not local_shape.matches(self.shape):
            raise SchemaMismatch(self.step, local_shape.schema, self.shape.schema)
        self._has_checked_shape = True

    def assemble(self) -> None:
        """Wait until all workers have their gradients, and agree on the buffer shape.

        Transports other than TCP call this before they reduce the gradients.

        Raises:
            SchemaMismatch: If this worker's buffers contain different tensors than those of the
                first worker.
        """
        sums = self.gradients.complete_sums()
        announced = self._adopt_local_shape() if self.route.is_first else b""
        announced, *_ = all_gather(
            self.route.position, self.route.size, self.previous, self.following, announced
        )
        if announced and not self.route.is_first:
            self.adopt_announced_shape(announced)
        if sums:
            self.check_shape()

    @np.errstate(invalid="ignore", over="ignore")
    def conclude(
        self, digest: xxhash.xxh3_64, *, sent: bytes, received: bytes
    ) -> tuple[StepDecision, int]:
        """Reduce the trailer and exchange the control message on behalf of another transport.

        `sent` and `received` are checksums of the partial sums that have left and reached this
        worker.
        """
        control = _ControlExchange(self)
        control.sent_digest.update(sent)
        control.received_digest.update(received)
        gradient_chunks = [
            chunk for chunk in self.buffers.chunks if chunk.end <= self.shape.gradient_bytes
        ]
        return _ChunkExchange(self, control, digest, first_chunk=len(gradient_chunks)).run()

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

    def open_block_memory(self, chunk: BufferChunk) -> Buffer:
        """Return the memory for a chunk of the sum of the open block."""
        if not (self.receives_open_block or self.sends_open_block):
            # The block is added to the total before the next chunk.
            return np.empty(chunk.nbytes, np.uint8)
        return self.buffers.open_block_chunk(chunk)

    def send(self, kind: Kind, chunk: int, coverage: int, payload: bytes) -> None:
        """Send a frame of this step to the next worker, if there is one."""
        if self.following is not None:
            self.following.send(kind, self.step, chunk, coverage, payload)


class _ControlExchange:
    """Verifies, extends and forwards the control message of one all-reduce.

    The message has the chunk index ``len(chunks)``. It is sent as `REDUCE` while it collects
    requests, and as `FINAL` once it holds the decision.

    Attributes:
        sent_digest: The digest of the partial sums that have left this worker.
        received_digest: The digest of those that have reached it.
        decision: The step's decision, once this worker has made or received it.
    """

    def __init__(self, work: Reduction) -> None:
        self._work = work
        self.sent_digest = xxhash.xxh3_64()
        self.received_digest = xxhash.xxh3_64()
        self.decision: StepDecision | None = None
        self._incoming_requests = b""

    def receive_requests(self, payload: bytes) -> None:
        """Keep the encoded requests of the earlier workers for `contribute`."""
        self._incoming_requests = payload

    def contribute(self, new_chain: int) -> None:
        """Add this worker's requests to the control message. The last owner decides.

        `new_chain` is the rolling hash that includes this step's result.
        """
        work = self._work
        route = work.route
        number = len(work.buffers.chunks)
        requests = work.control.requests()
        if not route.is_first:
            incoming = decode_control(self._incoming_requests, StepRequests)
            compare_digests(
                incoming,
                work.step,
                chain=work.chain,
                weights=requests.weights_digest,
                optimizer=requests.optimizer_digest,
            )
            if incoming.sent_digest != self.received_digest.intdigest():
                reason = f"diverged: the partial sums of step {work.step} were corrupted in transit"
                raise LinkBroken("previous", reason, diverged=True)
            requests = step_agreement.merge(incoming, requests)
        if not route.is_last:
            requests = replace(requests, sent_digest=self.sent_digest.intdigest())
            work.send(
                Kind.REDUCE,
                number,
                route.slots_before + route.local_slots,
                step_agreement.encode(requests),
            )
        else:
            self.decision = replace(work.control.decide(requests), chain_after=new_chain)
            work.send(Kind.FINAL, number, work.slots, step_agreement.encode(self.decision))

    def receive_decision(self, payload: bytes, new_chain: int) -> None:
        """Verify the decision against this worker's digests, and forward it."""
        work = self._work
        decision = decode_control(payload, StepDecision)
        weights = work.control.weights_digest() if work.route.has_single_owner else 0
        compare_digests(decision, work.step, chain=work.chain, weights=weights)
        if decision.chain_after != new_chain:
            raise LinkBroken(
                "previous",
                f"diverged: the result of step {work.step} has rolling hash {new_chain:016x} on "
                f"this worker, but {decision.chain_after:016x} on the last active worker",
                diverged=True,
            )
        if work.route.forwards_result or work.route.has_single_owner:
            work.send(Kind.FINAL, len(work.buffers.chunks), work.slots, payload)
        self.decision = decision


class _IncomingFrames:
    """Tracks and validates the order of the frames that a worker receives in one all-reduce.

    Each chunk arrives as up to three frames, in this order: `OPEN_BLOCK` has the sum of a block of
    slots that earlier workers have left incomplete, `REDUCE` has the partial sum, and `FINAL` has
    the result.
    """

    def __init__(self, work: Reduction, first_chunk: int) -> None:
        self._work = work
        # The index of the next chunk to receive, for each kind of frame that this worker accepts.
        # Position 0 receives no partial sums, and position L no final chunks. Kinds that are
        # missing here are rejected. After position L, no `REDUCE` frame arrives, so that index
        # never advances and the worker never contributes.
        self._next_chunk_by_kind: dict[Kind, int] = {}
        if not work.route.is_first:
            self._next_chunk_by_kind[Kind.REDUCE] = first_chunk
        if work.receives_open_block:
            self._next_chunk_by_kind[Kind.OPEN_BLOCK] = first_chunk
        if not work.route.is_last:
            self._next_chunk_by_kind[Kind.FINAL] = first_chunk

    @property
    def has_started(self) -> bool:
        """Whether any kind of frame has advanced beyond chunk 0."""
        return any(self._next_chunk_by_kind.values())

    def next_chunk(self, kind: Kind) -> int:
        """Return the index of the next chunk to arrive, for a kind that this worker accepts."""
        return self._next_chunk_by_kind[kind]

    def expect_own_decision(self) -> None:
        """Allow the control message to return to the single owner of all slots."""
        self._next_chunk_by_kind[Kind.FINAL] = len(self._work.buffers.chunks)

    def accept(self, header: Header) -> None:
        """Count a frame as received. Raises `LinkBroken` unless it may arrive next."""
        number = self._next_chunk_by_kind.get(header.kind)
        covered = self._work.slots if header.kind is Kind.FINAL else self._work.route.slots_before
        size = None  # The control message has no fixed size.
        if number is not None and header.piece < len(self._work.buffers.chunks):
            size = self._work.buffers.chunks[header.piece].nbytes

        is_next = (header.step, header.piece, header.coverage) == (self._work.step, number, covered)
        if not (is_next and self._accepts_payload(header, size)):
            raise LinkBroken(
                "previous",
                f"protocol error: received {header}, expected step {self._work.step}, chunk "
                f"{number}, coverage {covered}, {size} bytes",
            )
        self._next_chunk_by_kind[header.kind] += 1

    def _accepts_payload(self, header: Header, size: int | None) -> bool:
        """Return whether a frame's payload is valid. `size` is None for the control message."""
        if size is None:
            return header.kind is not Kind.OPEN_BLOCK
        # A chunk of the open block must precede the same chunk of the partial sum.
        next_open_block = self._next_chunk_by_kind.get(Kind.OPEN_BLOCK)
        lacks_open_block = next_open_block is not None and next_open_block <= header.piece
        if header.kind is Kind.REDUCE and lacks_open_block:
            return False
        return header.length == size


class _Placement(enum.Enum):
    """Where the sum of a chunk must be stored when it is sent."""

    RESULT_BUFFER = enum.auto()
    # In shared memory that is reserved for the outgoing link's next frame.
    OUTGOING_LINK = enum.auto()
    # All operands are local, so one that needs no addition is sent without a copy.
    ANYWHERE = enum.auto()


class _ChunkExchange:
    """Receives, adds and forwards the chunks of one all-reduce, and then its control message.

    Args:
        digest: The rolling hash, which is extended with each chunk of the result.
        first_chunk: The index of the first chunk that no other transport has reduced.
    """

    def __init__(
        self, work: Reduction, control: _ControlExchange, digest: xxhash.xxh3_64, first_chunk: int
    ) -> None:
        self._work = work
        self._route = work.route
        self._previous = work.previous
        self._following = work.following
        self._control = control
        self._digest = digest
        self._chunks_reduced = first_chunk  # The index of the next chunk to add.
        self._has_sent_control_message = False
        self._frames = _IncomingFrames(work, first_chunk)

    def run(self) -> tuple[StepDecision, int]:
        """Return the step's decision and the new rolling hash."""
        while self._control.decision is None:
            if not self._can_contribute() or self._is_congested():
                self._receive_frame()
            elif self._chunks_reduced < self._control_index:
                self._add_and_send()
            else:
                self._exchange_control_message()
        return self._control.decision, self._digest.intdigest()

    @property
    def _control_index(self) -> int:
        """The chunk index in the header of the control message."""
        return len(self._work.buffers.chunks)

    def _can_contribute(self) -> bool:
        """Return whether the next chunk or the control message lacks only this worker's part."""
        if self._has_sent_control_message:
            return False
        return self._route.is_first or self._chunks_reduced < self._frames.next_chunk(Kind.REDUCE)

    def _is_congested(self) -> bool:
        """Return whether the first worker's send queue is full while a result is waiting."""
        if not self._route.is_first or self._route.is_last:
            return False
        if self._frames.next_chunk(Kind.FINAL) >= self._chunks_reduced:
            return False
        assert self._previous is not None
        assert self._following is not None
        queued = self._following.issued - self._following.done
        if queued < _MAX_QUEUED_CHUNKS:
            return False
        poll = select.poll()
        poll.register(self._previous.fileno(), select.POLLIN)
        return self._previous.has_buffered_input or bool(poll.poll(0))

    def _receive_frame(self) -> None:
        """Receive and process the next all-reduce frame from the previous worker in the ring."""
        assert self._previous is not None
        header = self._previous.receive_header()
        if header.kind is Kind.SHAPE:
            self._receive_shape(header)
            return

        self._frames.accept(header)
        is_control = header.piece == self._control_index
        if header.kind is Kind.OPEN_BLOCK:
            self._previous.receive_into(
                self._work.open_block_memory(self._work.buffers.chunks[header.piece]).data
            )
        elif header.kind is Kind.FINAL:
            if is_control:
                payload = self._previous.receive_payload(header)
                self._control.receive_decision(payload, self._digest.intdigest())
            else:
                self._receive_final(header.piece)
        elif is_control:
            self._control.receive_requests(self._previous.receive_payload(header))
        else:
            self._add_and_send(incoming_link=self._previous)

    def _receive_shape(self, header: Header) -> None:
        """Adopt and forward the first worker's shape, which must precede all chunks."""
        assert self._previous is not None
        payload = self._previous.receive_payload(header)
        has_started = self._frames.has_started or self._chunks_reduced > 0
        if header.step != self._work.step or self._route.is_first or has_started:
            raise LinkBroken(
                "previous", f"protocol error: unexpected {header} during step {self._work.step}"
            )
        if self._route.position + 1 < self._route.size:
            self._work.send(Kind.SHAPE, 0, 0, payload)
        self._work.adopt_announced_shape(payload)

    def _add_and_send(self, *, incoming_link: Link | None = None) -> None:
        """Add this worker's gradients to the next chunk's partial sum, and send it.

        The partial sum is read from `incoming_link`, which is None on the first worker. This
        worker's own sums are never written. To avoid copies, these views can alias::

            stored      the chunk's part of the result buffer
            incoming    `stored`, or memory of the incoming link that is valid until `release()`
            out         `stored`, or memory of the outgoing link (see `_destination`)
            total       `out`, or the only operand if there was nothing to add
        """
        sums = self._work.gradients.complete_sums()
        # A worker whose slots are all empty has nothing to compare.
        if sums:
            self._work.check_shape()

        chunk = self._work.buffers.chunks[self._chunks_reduced]
        stored = self._work.result[chunk.start : chunk.end]
        out, placement = self._destination(stored, sums)

        incoming = None if incoming_link is None else incoming_link.borrow_payload(stored)
        open_block = self._work.open_block_memory(chunk) if self._work.receives_open_block else None
        _hash_transfers(self._control.received_digest, self._previous, open_block, incoming)

        def add(left: Buffer, right: Buffer, target: Target) -> Buffer:
            destination = out if target == "total" else self._work.open_block_memory(chunk)
            return addition.add(chunk.dtype, left, right, destination)

        terms = [(item.slots, item.buffer[chunk.start : chunk.end]) for item in sums]
        total, open_block = self._work.blocks.add(incoming, open_block, terms, add)
        assert total is not None
        if total is not out and placement is not _Placement.ANYWHERE:
            out[:] = total
            total = out
        if incoming_link is not None:
            incoming_link.release()
        self._send_sums(total, open_block, is_reserved=placement is _Placement.OUTGOING_LINK)

    def _destination(self, stored: Buffer, sums: Sequence[SlotSum]) -> tuple[Buffer, _Placement]:
        """Return the memory into which a chunk is added, and where its sum must be stored.

        The outgoing link's shared memory is preferred, because it saves a copy. The alternative is
        `stored`, the chunk's part of the result buffer.
        """
        route = self._route
        if route.is_last:  # It must keep the sum as its result.
            return stored, _Placement.RESULT_BUFFER
        if self._work.sends_open_block:
            # Reserved memory must be sent as the link's next frame, but `OPEN_BLOCK` is sent first.
            return stored, _Placement.ANYWHERE if route.is_first else _Placement.RESULT_BUFFER
        if route.is_first and len(sums) == 1:  # A single term needs no addition.
            return stored, _Placement.ANYWHERE
        if self._following is not None:
            reserved = self._following.reserve(stored.nbytes)
            if reserved is not None:
                return reserved, _Placement.OUTGOING_LINK
        return stored, _Placement.RESULT_BUFFER

    def _send_sums(self, total: Buffer, open_block: Buffer | None, *, is_reserved: bool) -> None:
        """Hash the sums of the chunk that was just added, and send them to the next worker."""
        if self._route.is_last:
            kind = Kind.FINAL
            coverage = self._work.slots
            self._digest.update(total.data)
        else:
            kind = Kind.REDUCE
            coverage = self._route.slots_before + self._route.local_slots
            _hash_transfers(self._control.sent_digest, self._following, open_block, total)

        if open_block is not None:
            self._forward(Kind.OPEN_BLOCK, self._chunks_reduced, coverage, open_block)
        self._forward(kind, self._chunks_reduced, coverage, total, is_reserved=is_reserved)
        self._chunks_reduced += 1

    def _exchange_control_message(self) -> None:
        self._work.gradients.complete_sums()  # The requests include the notes of the slots.
        self._control.contribute(self._digest.intdigest())
        # The single owner waits for the message to return.
        if self._route.has_single_owner and self._previous is not None:
            self._frames.expect_own_decision()
            header = self._previous.receive_header()
            self._frames.accept(header)
            self._previous.receive_payload(header)
        self._has_sent_control_message = True

    def _receive_final(self, number: int) -> None:
        view = self._receive(self._work.buffers.chunks[number])
        if self._route.forwards_result:
            self._forward(Kind.FINAL, number, self._work.slots, view)
        self._digest.update(view.data)

    def _receive(self, chunk: BufferChunk) -> Buffer:
        assert self._previous is not None
        view = self._work.result[chunk.start : chunk.end]
        self._previous.receive_into(view.data)
        return view

    def _forward(
        self, kind: Kind, chunk: int, coverage: int, values: Buffer, *, is_reserved: bool = False
    ) -> None:
        """Send a chunk to the next worker.

        Args:
            coverage: The number of slots in its sum.
            is_reserved: Whether `values` is the memory that `_destination` has reserved.
        """
        if self._following is None:
            return
        if is_reserved:
            self._following.send_reserved(kind, self._work.step, chunk, coverage, values.nbytes)
        elif self._is_in_tail(chunk):
            self._following.send_with_next(kind, self._work.step, chunk, coverage, values.data)
        else:
            self._following.send(kind, self._work.step, chunk, coverage, values.data)

    def _is_in_tail(self, chunk: int) -> bool:
        """Return whether a chunk is one of the few small ones before the control message."""
        # Only the last chunk of a section can be small, so there is at most one for each section.
        remaining_chunks = len(self._work.buffers.chunks) - chunk
        remaining_bytes = self._work.buffers.chunks[-1].end - self._work.buffers.chunks[chunk].start
        return remaining_chunks <= len(self._work.shape.sections) and remaining_bytes < _TAIL_BYTES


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
    other: StepRequests | StepDecision,
    step: int,
    *,
    chain: int,
    weights: int = 0,
    optimizer: int = 0,
) -> None:
    """Raise `LinkBroken` if a peer's state digests differ from this worker's.

    The rolling hash is always compared. A weight or optimizer digest of 0 is skipped.
    """
    if other.chain != chain:
        reason = (
            f"the rolling hash before step {step} is {other.chain:016x} on the peer, but "
            f"{chain:016x} on this worker"
        )
    elif _digests_differ(other.weights_digest, weights):
        reason = (
            f"the weight digest for step {step} is {other.weights_digest:016x} on the peer, but "
            f"{weights:016x} on this worker"
        )
    elif _digests_differ(other.optimizer_digest, optimizer):
        reason = (
            f"the optimizer digest for step {step} is {other.optimizer_digest:016x} on the peer, "
            f"but {optimizer:016x} on this worker"
        )
    else:
        return
    raise LinkBroken("previous", f"diverged: {reason}", diverged=True)


def _digests_differ(first: int, second: int) -> bool:
    return first != second and 0 not in (first, second)
