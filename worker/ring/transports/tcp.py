"""The ordered sum over the ring's links.

The partial sums are sent in chunks from the first owner to the last one, and the total continues
around the ring. With three workers that own one slot each, every chunk takes this path::

    0 -> 1   g0
    1 -> 2   g0 + g1
    2 -> 0   (g0 + g1) + g2
    0 -> 1   (g0 + g1) + g2

A link carries all partial sums and their digest, and then the total and its digest. If a block is
divided between two workers, each chunk of the open block precedes that of the partial sum. All
members know the layout and the ranges, so the chunks need no headers.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence

import numpy as np
import torch
import xxhash

from reknit._utils.large_buffers import Buffer
from reknit.network.links.ring_links import LinkBroken, RingLinks
from reknit.network.reduction.block_sum import Dtype, Target, add
from reknit.worker.ring.gradients.layout import Section, Shape, Sum

from .digests import Digest

# A chunk amortizes the system calls, and stays in the CPU cache while it is added and hashed.
CHUNK_BYTES = 512 << 10
# A larger buffer fills the pipeline for most of the time, and its halves would not stay cached.
_MAX_HALVED_BYTES = 16 << 20


@functools.lru_cache(maxsize=8)
def chunks(shape: Shape, size: int, start: int = 0) -> Sequence[Section]:
    """Divide the sections from the offset `start` on into chunks of at most `size` bytes."""
    return [
        section._replace(start=offset, end=min(offset + size, section.end))
        for section in shape.sections
        for offset in range(max(start, section.start), section.end, size)
    ]


def adder(dtype: Dtype, total: Buffer, block: Buffer) -> Callable[[Buffer, Buffer, Target], Buffer]:
    """Return the addition for `Blocks`, which writes only to `total` and `block`."""
    return lambda left, right, to: _add(dtype, left, right, total if to == "total" else block)


def _add(dtype: Dtype, left: Buffer, right: Buffer, out: Buffer) -> Buffer:
    """Compute the same bits as `add`, which is slow for bf16 because servers lack torch."""
    if dtype == "bf16":
        # torch warns about a read-only array, so such an array is copied.
        terms = (np.require(term, requirements="W") for term in (left, right))
        first, second = (torch.from_numpy(term).view(torch.bfloat16) for term in terms)
        total = first + second
        if not total.sum().isnan():  # In torch, the bits of a NaN depend on the CPU.
            out[:] = total.view(torch.uint8).numpy()
            return out
    return add(dtype, left, right, out)


@np.errstate(invalid="ignore", over="ignore")  # Nonfinite values are added like others.
def ordered_sum(links: RingLinks, work: Sum, digest: Digest, start: int = 0) -> int:
    """Fill the total from the offset `start` on, and return `digest` extended with those bytes."""
    is_small_pair = links.size == 2 and not start and work.shape.nbytes <= _MAX_HALVED_BYTES
    if is_small_pair and all(len(work.blocks.split(slots)) == 1 for slots in work.ranges):
        return _sum_halves(links, work, digest)

    owners = [rank for rank, slots in enumerate(work.ranges) if slots]
    first, last = owners[0], owners[-1]
    received = start
    if first <= links.rank <= last:
        received = _add_terms(links, work, digest, start, is_last=links.rank == last)

    forwards = (links.rank + 1) % links.size != last
    if links.rank != last:
        total = work.total.buffer.data[: work.shape.nbytes]
        if forwards:
            links.write(total[start:received])
        while received < len(total):
            view = total[received : received + CHUNK_BYTES]
            view = view[: links.read_some(view)]
            if forwards:
                links.write(view)
            digest.update(view)
            received += len(view)
        _verify_total(links, work, digest)
    if forwards:
        links.send(digest.digest())
    links.flush()
    return int.from_bytes(digest.digest())


def _add_terms(links: RingLinks, work: Sum, digest: Digest, offset: int, *, is_last: bool) -> int:
    """Add this worker's terms to the partial sums, and pass them on.

    The first owner also receives the start of the total. Returns the offset that it has reached.
    """
    slots_before = sum(map(len, work.ranges[: links.rank]))
    continues_block = work.blocks.is_open(slots_before)
    total = work.total.buffer
    # To keep all links busy, there should be two chunks for each link that a chunk crosses.
    has_enough = work.shape.nbytes >= 4 * (links.size - 1) * CHUNK_BYTES
    chunk_bytes = CHUNK_BYTES if has_enough else CHUNK_BYTES // 2
    scratch = np.empty(CHUNK_BYTES, np.uint8)
    incoming = xxhash.xxh3_64()
    outgoing: Digest = digest if is_last else xxhash.xxh3_64()

    def read(buffer: Buffer) -> Buffer:
        links.read(buffer.data)
        incoming.update(buffer.data)
        return buffer

    for dtype, start, end, _ in chunks(work.shape, chunk_bytes, offset):
        # `scratch` must be sent before it is reused. The last owner does not send it, and never
        # waits for its output here, so the workers cannot all wait for each other.
        if not is_last and slots_before:
            links.flush()
        elif not is_last:
            while count := links.read_some(
                total.data[offset : min(offset + CHUNK_BYTES, end)], until_flushed=True
            ):
                digest.update(total.data[offset : offset + count])
                offset += count

        out = total[start:end]
        block = scratch[: end - start]
        open_block = read(block) if continues_block else None
        partial = read(out) if slots_before else None
        terms = [(term.slots, term.read(start, end)) for term in work.terms]
        sums = work.blocks.add(partial, open_block, terms, adder(dtype, out, block))
        partial, open_block = sums
        assert partial is not None
        if is_last and partial is not out:  # A single term needed no addition.
            out[:] = partial
        for values in (open_block, partial):
            if values is not None:
                if links.size > 1:
                    links.write(values.data)
                outgoing.update(values.data)

    if slots_before:
        verify_partial_sums(links, work, incoming.digest())
    if not is_last:
        links.send(outgoing.digest())
    return offset


def _sum_halves(links: RingLinks, work: Sum, digest: Digest) -> int:
    """Let each of two workers add half of their two terms, so that neither waits for the other."""
    total = work.total.buffer
    halves: tuple[list[Section], ...] = [], []
    own_term = {}
    for chunk in chunks(work.shape, CHUNK_BYTES):
        halves[2 * chunk.start // work.shape.nbytes].append(chunk)
        # After a recovery, the term can consist of several sums.
        terms = [(term.slots, term.read(chunk.start, chunk.end)) for term in work.terms]
        own_term[chunk] = work.blocks.sum_bytes(chunk.dtype, terms)
    incoming, outgoing = xxhash.xxh3_64(), xxhash.xxh3_64()

    for chunk in halves[1 - links.rank]:
        view = own_term[chunk].data
        outgoing.update(view)
        links.write(view)
    links.send(outgoing.digest())

    for chunk in halves[links.rank]:
        out = total[chunk.start : chunk.end]
        links.read(out.data)
        incoming.update(out.data)
        left, right = (out, own_term[chunk]) if links.rank else (own_term[chunk], out)
        links.write(add(chunk.dtype, left, right, out).data)
    verify_partial_sums(links, work, incoming.digest())

    for rank, half in enumerate(halves):
        for chunk in half:
            view = total.data[chunk.start : chunk.end]
            if rank != links.rank:
                links.read(view)
            digest.update(view)
    links.send(digest.digest())
    _verify_total(links, work, digest)
    links.flush()
    return int.from_bytes(digest.digest())


def verify_partial_sums(links: RingLinks, work: Sum, digest: bytes) -> None:
    """Compare the digest of the received partial sums with the one that their sender reports."""
    if links.receive() != digest:
        reason = f"diverged: the partial sums of step {work.step} were corrupted in transit"
        raise LinkBroken("previous", reason, diverged=True)


def _verify_total(links: RingLinks, work: Sum, digest: Digest) -> None:
    theirs = links.receive()
    if theirs != digest.digest():
        reason = (
            f"diverged: the result of step {work.step} has rolling hash {digest.digest().hex()} "
            f"on this worker, but {theirs.hex()} on the previous worker"
        )
        raise LinkBroken("previous", reason, diverged=True)
