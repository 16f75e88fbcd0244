"""Memory for a copy of the state that no agent holds, from which a checkpoint is written."""

from __future__ import annotations

import math
import mmap
import os
import tempfile
import threading
from concurrent.futures import Future
from contextlib import suppress

import numpy as np

from reknit._utils import log
from reknit._utils.errors import StateError
from reknit._utils.large_buffers import Buffer, anonymous
from reknit.worker.device.pinning import chunks
from reknit.worker.device.streams import start_thread
from reknit.worker.process.memory import free_memory

from . import memory
from .memory import headroom

_RESERVE = 64 * 2**20  # The memory that must remain free after an allocation.
_log = log.get("state")


class SnapshotMemory:
    """Private memory for one snapshot, or an unlinked temporary file if too little is free.

    A fork never duplicates the pages: a child gets zeros in place of anonymous memory, and shares
    the pages of a file.
    """

    def __init__(self) -> None:
        self.drop()

    @property
    def is_preparing(self) -> bool:
        """Whether the allocation that :meth:`prepare` has started is still running."""
        return self._allocation is not None and not self._allocation.done()

    def drop(self) -> None:
        """Release the memory. It is unmapped when the last view of it is deleted."""
        self._allocation: Future[Buffer] | None = None
        self.size = 0

    def prepare(self, size: int) -> bool:
        """Return whether :meth:`reserve` would end at once. If not, allocate in the background."""
        if self._allocation is None or self.size < size:
            self.drop()  # Free the old mapping before allocating the larger one.
            self.size = capacity = (
                math.ceil((size + headroom(size)) / mmap.PAGESIZE) * mmap.PAGESIZE
            )
            self._allocation = start_thread(lambda: _allocate(capacity), None)
        return self._allocation.done() or size <= memory.SMALL_BYTES

    def reserve(self, size: int) -> Buffer:
        """Return ``size`` bytes, which earlier results share unless the memory has to grow."""
        self.prepare(size)
        assert self._allocation
        try:
            return self._allocation.result()[:size]
        except StateError:
            self.drop()  # More memory may be free at the next attempt.
            raise


def _allocate(size: int) -> Buffer:
    data = np.frombuffer(_map_private(size), np.uint8)
    for chunk in chunks(data.ctypes.data, size):
        if threading.main_thread().is_alive():  # The exit would wait for this thread.
            # NumPy releases the GIL while it faults the pages in, but `mmap.madvise` would not.
            data[chunk][:: mmap.PAGESIZE] = 0
    return data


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
