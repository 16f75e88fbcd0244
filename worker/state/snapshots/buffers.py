"""Defines the input of a checkpoint writer, and the memory for snapshots that no agent keeps."""

from __future__ import annotations

import dataclasses
import math
import mmap
import os
import tempfile

import numpy as np
import numpy.typing as npt
import torch

from reknit._utils import log
from reknit._utils.errors import StateError
from reknit._utils.large_buffers import anonymous
from reknit.checkpoint.tensor_layout import Layout
from reknit.worker.process.memory import free_memory

_RESERVE = 64 * 1024 * 1024  # Bytes of memory that must remain free after an allocation.
_PAGE = mmap.PAGESIZE
_log = log.get("checkpoint")


class SnapshotMemory:
    """An anonymous, pre-faulted mapping for one snapshot.

    It does not use /dev/shm, because exceeding that file system's limit (64 MB in many containers)
    kills the process without a message. If too little memory is free, it logs a warning and uses an
    unlinked file in the temporary directory.

    A fork never duplicates the pages: a child gets zeros in place of anonymous memory, and shares
    the pages of a file.

    This class is not thread-safe, and does not track the arrays that it has returned.
    """

    def __init__(self) -> None:
        self.size = 0  # Number of bytes that are currently mapped.
        self._map: mmap.mmap | None = None

    def reserve(self, size: int) -> npt.NDArray[np.uint8]:
        """Return a byte array of length ``size`` for a snapshot.

        The array shares its memory with earlier results, so the caller must have finished using
        those. If the buffer has to grow, the array is instead a new one that is filled with zeros.

        Raises:
            StateError: If neither the memory nor the temporary directory has enough free space.
        """
        if self._map is None or self.size < size:
            self._map = None  # Free the old mapping before allocating the larger one.
            self.size = 0
            pages = max(1, math.ceil(size / _PAGE))
            wanted = pages * _PAGE
            self._map = self._allocate(wanted)
            # torch releases the GIL while it fills the pages, but mmap.madvise(MADV_POPULATE_WRITE)
            # would hold it.
            torch.frombuffer(self._map, dtype=torch.uint8).zero_()
            self.size = wanted
        return np.frombuffer(self._map, np.uint8)[:size]

    def drop(self) -> None:
        """Release the snapshot buffer. It is unmapped when the last view of it is deleted."""
        self._map = None
        self.size = 0

    def _allocate(self, size: int) -> mmap.mmap:
        """Map anonymous memory if enough is free, or else a file in the temporary directory."""
        free = free_memory()
        if size + _RESERVE <= free:
            try:
                return anonymous(size)
            except OSError:
                free = 0  # The address space is limited by RLIMIT_AS.
        try:
            return self._allocate_file(size, free)
        except OSError as error:
            raise StateError(
                f"a snapshot needs {_mb(size)} MB, but only {_mb(free)} MB of memory are free, "
                f"and {tempfile.gettempdir()} has no space either ({error.strerror})",
                hint="give the process more memory, or set TMPDIR to a directory on a larger disk",
            ) from error

    def _allocate_file(self, size: int, free: int) -> mmap.mmap:
        with tempfile.TemporaryFile(prefix="reknit-snapshot-") as file:
            # Writing to a sparse file on a full disk would raise SIGBUS.
            os.posix_fallocate(file.fileno(), 0, size)
            mapped = mmap.mmap(file.fileno(), size)
        _log.warning(
            "too little free memory; the snapshot is stored in a file",
            needed_mb=_mb(size),
            free_mb=_mb(free),
            directory=tempfile.gettempdir(),
        )
        return mapped


@dataclasses.dataclass(eq=False, slots=True)
class Snapshot:
    """All or part of the serialized state after ``step`` steps, in ring mode.

    A pool may reuse ``memory`` when no view of it remains. A reader must therefore keep a view,
    and not only an address.

    Attributes:
        step: Number of committed steps, which is also the index of the next step.
        chain: Rolling hash of the results of those steps.
        generation: The number of the worker membership in which the snapshot was taken.
        layout: The offset of each tensor in the serialized state.
        memory: The serialized state, starting at the offset `offset`.
        script_state: The serialized position in an iterable dataset, or empty if there is none.
        seconds: Seconds that the snapshot cost the training, including the CPU time of the copy.
        offset: The offset of `memory` in the serialized state.
        digests: The digests of the weights and of the optimizer state, or 0 if unknown.
    """

    step: int
    chain: int
    generation: int
    layout: Layout
    memory: memoryview
    script_state: bytes = b""
    seconds: float = 0.0
    offset: int = 0
    digests: tuple[int, int] = (0, 0)


def _mb(size: int) -> int:
    return math.ceil(size / 1_000_000)
