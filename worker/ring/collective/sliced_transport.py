"""The all-reduce of a ring whose workers share one host.

Each *active* worker, which is one that computes micro-batches, adds one slice of all gradients.
With two workers and 8 MiB of gradients, the first worker adds the first 4 MiB of both workers'
buffers, and the second worker adds the rest. Each then copies the half that it lacks.

A step has three all-gathers of small messages, and no worker waits for a message to pass around the
ring and return:

1. The workers exchange the offsets of their sums and of their results in shared memory. Each
   active worker then adds its slice of all sums, in the canonical order, into its own result.
2. They exchange their requests (see `step_agreement`). Each worker then copies the other slices,
   and hashes its result.
3. They exchange these hashes, and the last active worker adds the decision for the step.

No worker writes to another's memory, so one that dies or freezes cannot damage a survivor's sums or
results. A worker that resumes after an eviction may read buffers that were reused. It cannot commit
such a result, because its hash differs from the others. See "One host" in
docs/design/ring-worker.md.
"""

from __future__ import annotations

import enum
import functools
import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import msgspec
import numpy as np
import xxhash
from msgspec.structs import replace
from reknit.network.links.frames import PIECE, Kind
from reknit.network.links.link import Link, LinkBroken
from reknit.network.links.shared_memory import MIN_PAYLOAD

from reknit._utils import msgpack_codec
from reknit._utils.errors import WireError
from reknit._utils.large_buffers import Buffer
from reknit.config.settings import usable_cores
from reknit.network.reduction import addition
from reknit.network.reduction.block_sum import Blocks, Target
from reknit.worker.reduction.flat_layout import BufferChunk, Section

from . import step_agreement
from .all_reduce import Reduction, compare_digests, decode_control
from .recovery_collectives import all_gather
from .shared_buffers import Address, SharedBuffers, map_peer
from .step_agreement import StepDecision, StepRequests

_ALIGNMENT = 4096  # The unit of a slice in bytes. A smaller section is not worth dividing.
_HASH_BYTES = 8
_SPIN_SECONDS = 0.002  # Workers usually reach an exchange within this time of each other.

# The three exchanges of a step.
_OFFERS = 1
_REQUESTS = 2
_HASHES = 3


class _Mode(enum.Enum):
    """How the workers of the current ring have agreed to add their gradients."""

    NOT_NEGOTIATED = enum.auto()  # This includes a single worker, which has no peers.
    SHARED_MEMORY = enum.auto()
    RING_LINKS = enum.auto()  # Some worker cannot map all buffers.


class _RingSetup(NamedTuple):
    """The result of `_negotiate`, which is valid for one ring."""

    # The incoming link, or None without peers. A rebuilt ring has new `Link` objects, so a
    # different link shows that the workers must agree again.
    link: Link | None
    mode: _Mode
    memories: Mapping[str, Buffer]  # With `SHARED_MEMORY`, the buffers of all workers by name.
    are_shapes_equal: bool = False  # Whether all workers had the same shape when they negotiated.


_NO_SETUP = _RingSetup(None, _Mode.NOT_NEGOTIATED, {})


class _Offer(msgspec.Struct, frozen=True, array_like=True):
    """The offsets of one worker's buffers for a step."""

    name: str  # See `Address`.
    result: int  # The offset of the result.
    sums: tuple[tuple[int, int, int], ...]  # The first slot, the end and the offset of each sum.
    has_new_shape: bool  # Whether this worker needs an announcement. See `SlicedTransport`.


class SlicedTransport:
    """Adds the gradients in shared memory if all workers can map it, or else over the ring.

    The workers make that choice together in the first all-reduce of each ring. A step still uses
    the ring if a single worker owns all slots.

    The *shape* describes the tensors in the gradient buffer. Only the all-reduce over the ring,
    `work.run`, can *announce* a shape, which means sending it to all workers. All workers therefore
    use the ring for a step in which any offer has `has_new_shape`. That happens in two cases:

    * The worker's sums have a new shape, for example because the script has unfrozen a layer.
    * `work.announce_shape` is set, as in the first step of a ring. The negotiation clears that flag
      if it finds that all shapes are already equal.

    Args:
        buffers: The allocator of this worker's sums and results, or None if they are not in shared
            memory.
    """

    def __init__(self, buffers: SharedBuffers | None) -> None:
        self._buffers = buffers
        self._cpus = usable_cores()
        self._setup = _NO_SETUP
        # The previous ring's mappings. Unmapping is slow, so it waits until the second step.
        self._retired_memories: Mapping[str, Buffer] = {}

    @property
    def needs_complete_slots(self) -> bool:
        """Whether this ring's next all-reduce has to wait for all of this worker's slots."""
        return self._setup.mode is not _Mode.RING_LINKS

    def reduce(self, work: Reduction) -> tuple[StepDecision, int]:
        """All-reduce one step, and return the step's decision and the new rolling hash."""
        self._update_setup(work)
        if self._setup.mode is not _Mode.SHARED_MEMORY or work.route.has_single_owner:
            return work.run()

        assert work.previous is not None
        offer = self._wait_for_own_offer(work)
        # Spinning needs a dedicated CPU. The training thread of a worker without slots may be
        # catching up.
        spins = bool(offer.sums) and work.route.size <= self._cpus
        spin_seconds = _SPIN_SECONDS if spins else 0.0
        with work.previous.spinning(spin_seconds):
            payloads = _exchange(work, _OFFERS, msgpack_codec.encode(offer))
            offers = [_decode(payload) for payload in payloads]
            if not any(offer.has_new_shape for offer in offers):
                return self._reduce(work, offers)
        # The ring announces the new shape, or reports that the workers' shapes differ.
        return work.run()

    def close(self) -> None:
        """Unmap the buffers of the other workers.

        If all workers do so, the next all-reduce maps them again.
        """
        self._setup = _NO_SETUP
        self._retired_memories = {}

    def _update_setup(self, work: Reduction) -> None:
        """Negotiate in the first step of a ring, and release the old mappings in the second.

        If the negotiation shows that all shapes are equal, this clears `work.announce_shape`.
        """
        if work.previous is self._setup.link:
            self._retired_memories = {}
        else:
            # This step ends a recovery, so it must not wait until a dead worker's memory is freed.
            self._retired_memories = self._setup.memories
            self._setup = _negotiate(work, self._buffers, mapped=self._retired_memories)
            if self._setup.are_shapes_equal:
                work.announce_shape = False

    def _wait_for_own_offer(self, work: Reduction) -> _Offer:
        """Wait for this worker's sums, and describe where its peers can read them."""
        buffers = self._buffers
        assert buffers is not None
        own = work.gradients.complete_sums() if work.route.local_slots else ()
        has_changed = bool(own) and not work.local_shape().matches(work.shape)
        return _Offer(
            name=buffers.address.name,
            result=buffers.offset_of(work.result),
            sums=tuple((item.first, item.end, buffers.offset_of(item.buffer)) for item in own),
            has_new_shape=has_changed or work.announce_shape,
        )

    @np.errstate(invalid="ignore", over="ignore")  # Nonfinite values are reduced like others.
    def _reduce(self, work: Reduction, offers: Sequence[_Offer]) -> tuple[StepDecision, int]:
        """Add this worker's slice, copy the other slices, and agree on the step's decision."""
        result = work.result
        own_position = work.route.position
        memories = self._setup.memories
        terms = [
            (range(first, end), memories[offer.name][offset:])
            for offer in offers
            for first, end, offset in offer.sums
        ]
        positions = tuple(position for position, offer in enumerate(offers) if offer.sums)
        slices = _slices(work.shape.sections, positions)
        for position, chunk in slices:
            if position == own_position:
                _add(work.blocks, chunk, terms, result[chunk.start : chunk.end])

        requests = _exchange_requests(work)
        results = [memories[offer.name][offer.result :] for offer in offers]
        digest = xxhash.xxh3_64(work.chain.to_bytes(_HASH_BYTES, "little"))
        for position, chunk in slices:
            values = result[chunk.start : chunk.end]
            if position != own_position:
                values[:] = results[position][chunk.start : chunk.end]
            digest.update(values.data)

        chain_after = digest.intdigest()
        return _exchange_decision(work, requests, chain_after), chain_after


def _negotiate(
    work: Reduction, buffers: SharedBuffers | None, mapped: Mapping[str, Buffer]
) -> _RingSetup:
    """Map the buffers of all workers, and choose shared memory if all have succeeded.

    This is a collective. It reuses the mappings in `mapped`.
    """
    if work.previous is None:
        return _NO_SETUP
    gather = functools.partial(
        all_gather, work.route.position, work.route.size, work.previous, work.following
    )

    address = None
    if buffers is not None and work.previous.uses_shared_memory(MIN_PAYLOAD):
        address = msgspec.to_builtins(buffers.address)
    addresses = gather(address)
    if None in addresses:
        return _RingSetup(work.previous, _Mode.RING_LINKS, {})

    memories = _map_reachable(msgspec.convert(addresses, list[Address]), mapped)
    has_mapped_all = len(memories) == len(addresses)
    shapes = gather(xxhash.xxh3_128_digest(work.shape.encode()) if has_mapped_all else None)
    has_any_worker_failed = None in shapes
    if has_any_worker_failed:
        return _RingSetup(work.previous, _Mode.RING_LINKS, {})
    return _RingSetup(
        work.previous, _Mode.SHARED_MEMORY, memories, are_shapes_equal=len(set(shapes)) == 1
    )


def _map_reachable(addresses: Sequence[Address], mapped: Mapping[str, Buffer]) -> dict[str, Buffer]:
    memories = {}
    for address in addresses:
        memory = mapped.get(address.name)
        if memory is None:
            memory = map_peer(address)
        if memory is not None:
            memories[address.name] = memory
    return memories


def _exchange_requests(work: Reduction) -> list[StepRequests]:
    """Exchange the requests, and compare this worker's digests with those of the first worker.

    The last active worker decides the step, so it gets the requests of all active workers. Any
    other worker gets only the first worker's. All slices are complete when this function returns.
    """
    route = work.route
    own = None
    message = b""
    if route.position <= route.last_position:
        own = work.control.requests()
        message = step_agreement.encode(own)
    payloads = _exchange(work, _REQUESTS, message)

    needed = payloads[: route.last_position + 1] if route.is_last else payloads[:1]
    requests = [decode_control(payload, StepRequests) for payload in needed]
    if own is not None:
        compare_digests(
            requests[0],
            work.step,
            chain=work.chain,
            weights=own.weights_digest,
            optimizer=own.optimizer_digest,
        )
    return requests


def _exchange_decision(
    work: Reduction, requests: Sequence[StepRequests], chain_after: int
) -> StepDecision:
    """Return the step's decision, provided that all active workers have the hash `chain_after`."""
    route = work.route
    own = chain_after.to_bytes(_HASH_BYTES, "little")
    if route.is_last:
        merged = functools.reduce(step_agreement.merge, requests)
        # `chain_after` is part of the stored decision, which must not depend on the transport.
        decision = replace(work.control.decide(merged), chain_after=chain_after)
        payloads = _exchange(work, _HASHES, own + step_agreement.encode(decision))
    else:
        payloads = _exchange(work, _HASHES, own)
        decision = decode_control(payloads[route.last_position][_HASH_BYTES:], StepDecision)

    # `_exchange_requests` has compared the weights of the active workers.
    compare_digests(decision, work.step, chain=work.chain)
    if any(not payload.startswith(own) for payload in payloads[: route.last_position + 1]):
        reason = (
            f"diverged: the result of step {work.step} has rolling hash {chain_after:016x} only "
            "on some workers"
        )
        raise LinkBroken("previous", reason, diverged=True)
    return decision


@functools.lru_cache(maxsize=4)
def _slices(
    sections: tuple[Section, ...], positions: tuple[int, ...]
) -> tuple[tuple[int, BufferChunk], ...]:
    """Divide each section of a flat buffer among the workers at the given ring positions.

    Returns the chunks in order, each with the position that adds it. For example, a section of 20
    KiB has five units of `_ALIGNMENT`. The first of two workers adds 12 KiB, and the second 8 KiB.
    """
    chunks = []
    for section in sections:
        units = math.ceil((section.end - section.start) / _ALIGNMENT)
        share = math.ceil(units / len(positions)) * _ALIGNMENT
        for number, position in enumerate(positions):
            start = section.start + number * share
            end = min(start + share, section.end)
            chunks += [
                (position, BufferChunk(section.dtype, offset, min(offset + PIECE, end)))
                for offset in range(start, end, PIECE)
            ]
    return tuple(chunks)


def _add(
    blocks: Blocks, chunk: BufferChunk, terms: Sequence[tuple[range, Buffer]], out: Buffer
) -> None:
    """Write the canonical sum of one chunk of the terms to `out`."""

    def add(left: Buffer, right: Buffer, target: Target) -> Buffer:
        destination = out if target == "total" else np.empty_like(out)
        return addition.add(chunk.dtype, left, right, destination)

    total = blocks.sum([(slots, memory[chunk.start : chunk.end]) for slots, memory in terms], add)
    if total is not out:
        out[:] = total


def _exchange(work: Reduction, number: int, payload: bytes) -> list[bytes]:
    """All-gather one payload from each worker, ordered by position.

    All workers send simultaneously, which saves one pass around the ring.
    The header carries the exchange's `number` in the field `piece`, and the distance that the
    payload has traveled in the field `coverage`.
    """
    previous = work.previous
    following = work.following
    route = work.route
    assert previous is not None
    assert following is not None
    payloads = [payload] * route.size
    for hop in range(1, route.size):
        following.send(Kind.TOKEN, work.step, number, hop, payload)
        header = previous.receive_header()
        expected = (Kind.TOKEN, work.step, number, hop)
        if (header.kind, header.step, header.piece, header.coverage) != expected:
            raise LinkBroken(
                "previous",
                f"protocol error: received {header} in exchange {number} of step {work.step}",
            )
        payload = previous.receive_payload(header)
        payloads[(route.position - hop) % route.size] = payload
    return payloads


def _decode(payload: bytes) -> _Offer:
    try:
        offer: _Offer = msgpack_codec.decode(payload, _Offer)
    except WireError as error:
        raise LinkBroken("previous", str(error)) from error
    return offer
