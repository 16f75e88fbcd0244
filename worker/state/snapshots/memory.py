"""The host memory for snapshots, and its budget.

Nothing uses /dev/shm, because exceeding its limit (64 MB in many containers) kills the process.
"""

from __future__ import annotations

import math
import mmap
import os
import tempfile
import weakref
from collections.abc import Iterable
from contextlib import suppress

import numpy as np
import torch
import xxhash

from reknit._utils import log, memfd, msgpack_codec
from reknit._utils.errors import StateError
from reknit._utils.large_buffers import Buffer, anonymous
from reknit.worker.device.pinning import pin
from reknit.worker.process.memory import free_memory

from .parts import Part
from .protocol import DATA_OFFSET, SEAL, allocated_bytes

MIB = 2**20
_USABLE_MEMORY = 0.8  # The fraction of the free memory that snapshots may take by default.
_RESERVE = 64 * MIB  # The memory that must remain free after a private allocation.
_POPULATED_BYTES = 2 * MIB  # `mmap.madvise` holds the GIL, so other threads wait for each call.
_MADV_POPULATE_WRITE = 23
_log = log.get("state")

# Identifies the pieces that a buffer holds, so that the next snapshot can skip the unchanged ones.
BufferContents = set[tuple[int, ...]]


def memory_budget(setting_mib: int, descriptors: Iterable[int] = ()) -> int:
    """Return the bytes for a node's snapshots, given ``--snapshot-memory`` and its files so far."""
    return setting_mib * MIB or int(_USABLE_MEMORY * (free_memory() + allocated_bytes(descriptors)))


def describe_shortage(node: str, needed: int, budget: int) -> str:
    """Return the explanation for a node whose snapshots exceed its :func:`memory_budget`."""
    return (
        f"snapshots need {needed >> 20} MiB of memory on node {node}, but only {budget >> 20} MiB "
        "are available (see --snapshot-memory)"
    )


def headroom(size: int) -> int:
    """Return the bytes that a file reserves so that a part can grow: about 1.6% and one page."""
    return size // 64 + 4096


class SnapshotFile:
    """A mapping of a snapshot file, which is reused because new pages are slow to fault in and pin.

    For each snapshot, the only writer calls :meth:`invalidate`, fills the buffer from
    :meth:`allocate`, and calls :meth:`seal`. A reader that does not exclude the writer must verify
    checksums, or check afterward that the header is unchanged. This object owns the descriptor.
    """

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self.present: BufferContents = set()
        weakref.finalize(self, os.close, descriptor).atexit = False
        self._remap(0)

    def allocate(self, size: int, *, pin_for: torch.device | None = None) -> Buffer:
        """Return the first ``size`` bytes of the data unchanged. Earlier results remain valid."""
        if len(self._data) < size:
            self._remap(size + headroom(size))
        if pin_for and size and not self._has_tried_pinning:
            pin(self._data, pin_for)
            self._has_tried_pinning: bool = True
        return self._data[:size]

    def invalidate(self) -> None:
        """Mark the file as holding no valid snapshot. This must precede any change of its data."""
        SEAL.pack_into(self.mapping, 0, 0, 0, 0)

    def seal(self, part: Part) -> bytes:
        """Mark the data as complete, and return the encoded header that now follows it."""
        header = msgpack_codec.encode(part)
        offset = DATA_OFFSET + part.size
        memfd.write_all(self.descriptor, header, offset)
        SEAL.pack_into(self.mapping, 0, offset, len(header), xxhash.xxh3_64_intdigest(header))
        return header

    def _remap(self, capacity: int) -> None:
        # Unlike `ftruncate`, this cannot shrink a shared file.
        os.posix_fallocate(self.descriptor, DATA_OFFSET + capacity - 1, 1)
        self.mapping = mmap.mmap(self.descriptor, DATA_OFFSET + capacity)
        # This unpins the previous array, unless a view of it remains.
        self._data = np.frombuffer(self.mapping, np.uint8, capacity, DATA_OFFSET)
        self._has_tried_pinning = False
        with suppress(OSError):  # It needs Linux 5.14, and only saves the cost of single faults.
            for start in range(0, len(self.mapping), _POPULATED_BYTES):
                self.mapping.madvise(_MADV_POPULATE_WRITE, start, _POPULATED_BYTES)
        # Adding zero faults the remaining pages in. NumPy releases the GIL meanwhile.
        self._data[:: mmap.PAGESIZE] += 0


class SnapshotMemory:
    """Private memory for one snapshot, or an unlinked temporary file if too little is free.

    A fork never duplicates the pages: a child gets zeros in place of anonymous memory, and shares
    the pages of a file.
    """

    def __init__(self) -> None:
        self.drop()

    def drop(self) -> None:
        """Release the memory. It is unmapped when the last view of it is deleted."""
        self._map: mmap.mmap | None = None
        self.size = 0

    def reserve(self, size: int) -> Buffer:
        """Return ``size`` bytes, which earlier results share unless the memory has to grow."""
        if self._map is None or self.size < size:
            self.drop()  # Free the old mapping before allocating the larger one.
            self._map = _map_private(max(1, math.ceil(size / mmap.PAGESIZE)) * mmap.PAGESIZE)
            # torch releases the GIL while it fills the pages, but `mmap.madvise` would not.
            torch.frombuffer(self._map, dtype=torch.uint8).zero_()
            self.size = len(self._map)
        return np.frombuffer(self._map, np.uint8)[:size]


def _map_private(size: int) -> mmap.mmap:
    free = free_memory()
    if size + _RESERVE <= free:
        with suppress(OSError):
            return anonymous(size)
        free = 0  # The address space is limited by RLIMIT_AS.

    needed_mb = math.ceil(size / 1e6)
    free_mb = math.ceil(free / 1e6)
    try:
        with tempfile.TemporaryFile(prefix="reknit-snapshot-") as file:
            # Writing to a sparse file on a full disk would raise SIGBUS.
            os.posix_fallocate(file.fileno(), 0, size)
            mapped = mmap.mmap(file.fileno(), size)
    except OSError as error:
        raise StateError(
            f"a snapshot needs {needed_mb} MB, but only {free_mb} MB of memory are free, "
            f"and {tempfile.gettempdir()} has no space either ({error.strerror})",
            hint="give the process more memory, or set TMPDIR to a directory on a larger disk",
        ) from error
    _log.warning(
        "too little free memory; the snapshot is stored in a file",
        needed_mb=needed_mb,
        free_mb=free_mb,
        directory=tempfile.gettempdir(),
    )
    return mapped
