"""The ordered sum of a ring whose workers share one host.

The workers exchange the offsets of their buffers in shared memory. Each owner then adds one slice
of all terms into its own total. After a barrier, each worker copies the slices that it lacks.

No worker writes to another's memory, so one that dies or freezes cannot damage a survivor's
buffers. A worker may read buffers that a peer has reused after leaving the ring. It cannot commit
that total, because the peer does not vote for it.
"""

from __future__ import annotations

import contextlib
import math
import mmap
import os
import secrets
import weakref
from pathlib import Path
from typing import NamedTuple

import numpy as np

from reknit._utils import memfd
from reknit._utils.large_buffers import Buffer
from reknit.network.links.ring_links import RingLinks
from reknit.worker.ring.gradients.layout import Sum

from .digests import Digest
from .tcp import CHUNK_BYTES, adder, chunks

_HUGE_PAGE = 2 << 20
_SMALL_CHUNK = 128 << 10  # A slice consists of whole chunks, so this divides a small model evenly.


class Address(NamedTuple):
    """The location of a worker's buffers. The default stands for a worker that shares none."""

    pid: int = 0
    descriptor: int = 0
    name: str = ""  # It is random, so it cannot match a file of another host or PID namespace.


class _Offsets(NamedTuple):
    total: int
    terms: list[tuple[int, int, int]]  # The first slot, the end and the offset of each term.


class SharedBuffers:
    """Allocates buffers from one sparse file in memory, which a peer maps only once.

    The constructor raises `OSError` if shared memory or address space is unavailable.
    """

    def __init__(self) -> None:
        name = f"reknit-gradients-{secrets.token_hex(12)}"
        descriptor = memfd.create(name, sealable=True)
        weakref.finalize(self, os.close, descriptor)
        # Only the pages in use need memory. The excess allows for gaps between buffers.
        os.ftruncate(descriptor, 2 * os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE)
        memfd.add_seals(descriptor, memfd.SEAL_SHRINK | memfd.SEAL_GROW | memfd.SEAL_SEAL)
        self._memory = _map(descriptor, mmap.ACCESS_WRITE)
        self.address = Address(os.getpid(), descriptor, name)
        self._extents: dict[int, tuple[int, int]] = {}  # The offset and size by a buffer's ID.

    def allocate(self, nbytes: int) -> Buffer:
        """Return a buffer that is freed with its last reference."""
        size = math.ceil(nbytes / _HUGE_PAGE) * _HUGE_PAGE
        offset = 0
        # The garbage collector can call `_free` at any time, hence the copy.
        for start, length in sorted(self._extents.copy().values()):
            if start - offset >= size:
                break
            offset = start + length
        if offset + size > len(self._memory):
            raise MemoryError(f"failed to allocate a gradient buffer of {nbytes} bytes")
        buffer = np.frombuffer(self._memory, np.uint8, nbytes, offset)
        self._extents[id(buffer)] = offset, size
        weakref.finalize(buffer, self._free, id(buffer)).atexit = False
        return buffer

    def offset_of(self, buffer: Buffer) -> int:
        """Return the position of a buffer from `allocate` in the memory of `map_peer`."""
        return self._extents[id(buffer)][0]

    def _free(self, key: int) -> None:
        # A forked child shares the pages, and must not free them for its parent.
        if os.getpid() == self.address.pid:
            self._memory.madvise(mmap.MADV_REMOVE, *self._extents[key])
            del self._extents[key]


def map_peer(address: Address) -> Buffer:
    """Return a read-only view of a worker's buffers. Raises `OSError` if they are unreachable."""
    process = Path(f"/proc/{address.pid}")
    path = process / f"fd/{address.descriptor}"
    is_that_file = str(path.readlink()).startswith(f"/memfd:{address.name}")
    # A different network namespace counts as a different host.
    if not is_that_file or not (process / "ns/net").samefile("/proc/self/ns/net"):
        raise FileNotFoundError(path)
    with path.open("rb") as file:
        return np.frombuffer(_map(file.fileno(), mmap.ACCESS_READ), np.uint8)


def _map(descriptor: int, access: int) -> mmap.mmap:
    memory = mmap.mmap(descriptor, 0, access=access)
    for advice in (mmap.MADV_DONTDUMP, mmap.MADV_HUGEPAGE):  # A core dump would allocate all pages.
        with contextlib.suppress(OSError):
            memory.madvise(advice)
    return memory


def map_members(
    links: RingLinks, own: SharedBuffers | None, mapped: dict[Address, Buffer]
) -> dict[Address, Buffer]:
    """Return the memory of each rank if all members can map all of it, and otherwise nothing."""
    addresses = links.all_gather(Address, own.address if own else Address())
    memories = {}
    with contextlib.suppress(OSError):
        memories = {peer: mapped[peer] if peer in mapped else map_peer(peer) for peer in addresses}
    return memories if all(links.all_gather(bool, bool(memories))) else {}


@np.errstate(invalid="ignore", over="ignore")  # Nonfinite values are added like others.
def ordered_sum(
    links: RingLinks, work: Sum, digest: Digest, own: SharedBuffers, memories: list[Buffer]
) -> int:
    """Fill the total from the `memories` of all ranks, and return the new chain."""
    total = work.total.buffer
    own_terms = []
    for term in work.terms:
        term.read(0, work.shape.nbytes)  # The peers cannot wait for this worker's download.
        own_terms.append((term.slots.start, term.slots.stop, own.offset_of(term.buffer)))
    offsets = links.all_gather(_Offsets, _Offsets(own.offset_of(total), own_terms))
    owners = [rank for rank, slots in enumerate(work.ranges) if slots]
    terms = [
        (range(first, end), memories[rank][offset:])
        for rank in owners
        for first, end, offset in offsets[rank].terms
    ]
    chunk_bytes = (
        CHUNK_BYTES if work.shape.nbytes >= 2 * len(owners) * CHUNK_BYTES else _SMALL_CHUNK
    )
    slices = [
        (owners[chunk.start * len(owners) // work.shape.nbytes], chunk)
        for chunk in chunks(work.shape, chunk_bytes)
    ]
    scratch = np.empty(CHUNK_BYTES, np.uint8)
    for rank, (dtype, start, end, _) in slices:
        if rank == links.rank:
            out = total[start:end]
            add = adder(dtype, out, scratch[: end - start])
            values = work.blocks.sum([(slots, term[start:end]) for slots, term in terms], add)
            if values is not out:  # A single term needed no addition.
                out[:] = values

    links.all_gather(int, work.step)  # All slices are complete after this barrier.
    for rank, (_, start, end, _) in slices:
        out = total[start:end]
        if rank != links.rank:
            out[:] = memories[rank][offsets[rank].total :][start:end]
        digest.update(out.data)
    return int.from_bytes(digest.digest())
