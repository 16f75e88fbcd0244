"""Gradient buffers in shared memory, which the other workers on the same host can read in place.

A worker allocates all of its buffers from one sparse file in memory, so a peer maps it only once,
and needs no message when a buffer is allocated or freed. Only the owner writes to that file.
"""

from __future__ import annotations

import contextlib
import math
import mmap
import os
import secrets
import threading
import weakref

import msgspec
import numpy as np

from reknit._utils import memfd
from reknit._utils.large_buffers import Buffer

_ALIGNMENT = 2 << 20  # The size of a huge page.


class Address(msgspec.Struct, frozen=True, array_like=True):
    """The location of a worker's shared buffers, for the processes on the same host."""

    pid: int
    descriptor: int
    name: str  # It is random, so it cannot match a file of another host or PID namespace.


class SharedBuffers:
    """Allocates buffers in shared memory.

    A buffer is freed with its last reference. This class is thread-safe.

    Raises:
        OSError: If shared memory or address space is unavailable.
    """

    def __init__(self) -> None:
        name = f"reknit-gradients-{secrets.token_hex(12)}"
        descriptor = memfd.create(name, sealable=True)
        weakref.finalize(self, os.close, descriptor)
        # Only the pages of buffers use memory. The excess allows for the gaps between buffers
        # of different sizes.
        os.ftruncate(descriptor, 2 * os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE)
        memfd.add_seals(descriptor, memfd.SEAL_SHRINK | memfd.SEAL_GROW | memfd.SEAL_SEAL)
        self._memory = _map(descriptor, mmap.PROT_READ | mmap.PROT_WRITE)
        self.address = Address(os.getpid(), descriptor, name)
        self._lock = threading.Lock()
        # The offset and the aligned size, by the ID of the buffer.
        self._extents: dict[int, tuple[int, int]] = {}

    def allocate(self, size: int) -> Buffer:
        """Return a buffer of `size` bytes.

        Raises `MemoryError` if the file, whose size is twice the host's memory, has no gap for it.
        Pages are allocated on first use, so success does not mean that enough memory is free.
        """
        pages = max(1, math.ceil(size / _ALIGNMENT))
        aligned = pages * _ALIGNMENT
        with self._lock:
            # Use the first gap that is large enough. `_free` can remove entries, hence the copy.
            offset = 0
            for start, length in sorted(self._extents.copy().values()):
                if start - offset >= aligned:
                    break
                offset = start + length
            if offset + aligned > len(self._memory):
                raise MemoryError(f"failed to allocate a gradient buffer of {size} bytes")
            buffer = np.frombuffer(self._memory, np.uint8, size, offset)
            self._extents[id(buffer)] = offset, aligned

        finalizer = weakref.finalize(buffer, self._free, id(buffer))
        finalizer.atexit = False
        return buffer

    def offset_of(self, buffer: Buffer) -> int:
        """Return the position of a buffer from `allocate` in the memory that `map_peer` returns."""
        offset, _ = self._extents[id(buffer)]
        return offset

    def _free(self, key: int) -> None:
        """Return a collected buffer's pages to the kernel, and make its range available."""
        # This method takes no lock, because the garbage collector can call it inside `allocate`. A
        # forked child shares the pages, and must not free them for its parent.
        if os.getpid() == self.address.pid:
            offset, length = self._extents[key]
            self._memory.madvise(mmap.MADV_REMOVE, offset, length)
            del self._extents[key]


def map_peer(address: Address) -> Buffer | None:
    """Return a read-only view of another worker's shared buffers, or None if it is unreachable."""
    path = f"/proc/{address.pid}/fd/{address.descriptor}"
    try:
        if not os.readlink(path).startswith(f"/memfd:{address.name}"):  # noqa: PTH115
            return None
        with open(path, "rb", buffering=0) as file:  # noqa: PTH123
            return np.frombuffer(_map(file.fileno(), mmap.PROT_READ), np.uint8)
    except OSError:
        return None


def _map(descriptor: int, protection: int) -> mmap.mmap:
    memory = mmap.mmap(descriptor, 0, mmap.MAP_SHARED, protection)
    for advice in (mmap.MADV_DONTDUMP, mmap.MADV_HUGEPAGE):  # A core dump would allocate all pages.
        with contextlib.suppress(OSError):
            memory.madvise(advice)
    return memory
