"""The files in host memory that hold snapshots, and their budget.

Nothing uses /dev/shm, because exceeding its limit (64 MB in many containers) kills the process.
"""

from __future__ import annotations

import mmap
import os
import threading
import weakref
from collections.abc import Iterable
from concurrent.futures import Future

import numpy as np
import torch
import xxhash

from reknit._utils import memfd, msgpack_codec
from reknit._utils.large_buffers import Buffer
from reknit.worker.device.pinning import chunks, pin
from reknit.worker.device.streams import start_thread
from reknit.worker.process.memory import free_memory

from .parts import Part
from .protocol import DATA_OFFSET, SEAL, allocated_bytes

MIB = 2**20
_USABLE_MEMORY = 0.8  # The fraction of the free memory that snapshots may take by default.
SMALL_BYTES = 16 * MIB  # Waiting for this much memory is cheaper than postponing a save.
_REGROWTH_SHARE = 8  # A file that has become too small gets an eighth more than it needs.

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
        self._preparation: Future[None] | None = None
        self._has_tried_pinning = False
        self._map(0)

    @property
    def is_preparing(self) -> bool:
        """Whether the work that :meth:`prepare` has started is still running."""
        return self._preparation is not None and not self._preparation.done()

    @property
    def capacity(self) -> int:
        """The bytes of data that the file has room for, even if they are not mapped yet."""
        return os.fstat(self.descriptor).st_size - DATA_OFFSET

    def prepare(self, size: int, *, pin_for: torch.device | None = None) -> bool:
        """Return whether :meth:`allocate` would return at once. If not, work toward that.

        A thread maps, faults in and pins the memory, and leaves its contents unchanged. Only for a
        small size does this method wait for it.

        Raises:
            OSError: If that work has failed.
        """
        if self.is_preparing:
            return False
        self._finish_preparation()
        if len(self._data) >= size and (self._has_tried_pinning or not (pin_for and size)):
            return True
        self._preparation = start_thread(lambda: self._prepare(size, pin_for), pin_for)
        if size <= SMALL_BYTES:
            self._finish_preparation()
            return True
        return False

    def allocate(self, size: int, *, pin_for: torch.device | None = None) -> Buffer:
        """Wait for the first ``size`` bytes of the data. Earlier results remain valid."""
        while not self.prepare(size, pin_for=pin_for):
            self._finish_preparation()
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

    def _finish_preparation(self) -> None:
        preparation, self._preparation = self._preparation, None
        if preparation and (error := preparation.exception()):
            self._map(0)  # Some pages are missing, so the memory must not count as ready.
            raise error

    def _prepare(self, size: int, pin_for: torch.device | None) -> None:
        if len(self._data) < size:
            if self.capacity >= size:
                self._map(self.capacity)
            elif len(self._data):  # A state that keeps growing must not stay ahead of its files.
                self._map(size + max(headroom(size), size // _REGROWTH_SHARE))
            else:
                self._map(size + headroom(size))

        data = self._data
        self._has_tried_pinning = pin_for is not None
        for chunk in chunks(data.ctypes.data, len(data)):
            if not threading.main_thread().is_alive():  # The exit would wait for this thread.
                return
            # Unlike `madvise`, these two calls hold neither the GIL nor the lock of the address
            # space, which the script's allocations need. The read maps the pages.
            os.posix_fallocate(self.descriptor, DATA_OFFSET + chunk.start, len(data[chunk]))
            data[chunk][:: mmap.PAGESIZE].max()
            if pin_for and not pin(data, chunk, pin_for):
                pin_for = None

    def _map(self, capacity: int) -> None:
        # Unlike `ftruncate`, this cannot shrink a shared file.
        os.posix_fallocate(self.descriptor, DATA_OFFSET + capacity - 1, 1)
        self.mapping = mmap.mmap(self.descriptor, DATA_OFFSET + capacity)
        # This unpins the previous array, unless a view of it remains.
        self._data: Buffer = np.frombuffer(self.mapping, np.uint8, capacity, DATA_OFFSET)
