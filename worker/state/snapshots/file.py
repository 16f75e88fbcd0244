"""The shared memory file that holds one worker's data for a snapshot.

The file contains a header, a journal of the steps that were completed since the snapshot, and the
data. The header is written last, so an interrupted write leaves the file marked as invalid. Writers
alternate between two files, so the previous snapshot remains available. The files are anonymous, so
the size limit of /dev/shm does not apply.
"""

from __future__ import annotations

import mmap
import os
import struct
import weakref
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import NamedTuple

import numpy as np
import torch

from reknit._utils import log
from reknit._utils.large_buffers import Buffer

from . import header
from .parts import Part, StepDigests
from .placement import headroom

# The offset in bytes at which the journal starts in a snapshot file.
JOURNAL_OFFSET = header.SIZE
# The offset in bytes at which the data starts in a snapshot file.
DATA_OFFSET = JOURNAL_OFFSET + 64 * 1024
# The last completed step, and the number of records.
_COUNTS = struct.Struct("<QQ")
# A step and its digests.
_RECORD = struct.Struct(f"<{1 + len(StepDigests._fields)}Q")
# The offset of the journal's first record in the file.
_RECORDS_OFFSET = JOURNAL_OFFSET + _COUNTS.size
_MAX_RECORDS = (DATA_OFFSET - _RECORDS_OFFSET) // _RECORD.size
# cudaHostRegisterPortable, which pins the memory for all CUDA contexts.
_PORTABLE = 1
_log = log.get("state")


class Journal(NamedTuple):
    """What a rank has recorded since a snapshot."""

    last_step: int
    digests: dict[int, StepDigests]  # By step.


class SnapshotFile:
    """A mapping of a snapshot file.

    It is reused for many snapshots, because new pages are slow to fault in and to pin.

    For each snapshot, a writer calls :meth:`invalidate`, fills the buffer from :meth:`allocate`,
    and calls :meth:`seal`. It may then :meth:`record` the following steps.

    This class has no lock, so its callers must ensure that a file has one writer at a time. A
    reader that does not exclude the writer must verify checksums, or check afterward that the
    header is unchanged.

    Args:
        descriptor: The open file, which this object closes when it is deleted.
    """

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        weakref.finalize(self, os.close, descriptor).atexit = False
        self._map = self._grow(DATA_OFFSET)
        self._data: Buffer = np.empty(0, np.uint8)
        self._has_tried_pinning = False  # A failure is not retried until `_data` is replaced.
        self._record_count = 0  # The journal records that this object has written since `seal`.

    def allocate(self, size: int, *, pin_for: torch.device | None = None) -> Buffer:
        """Return the first ``size`` bytes of the data unchanged, with their pages faulted in.

        The file grows if necessary. Earlier results remain valid, and refer to the same bytes.

        Args:
            size: The number of bytes.
            pin_for: The result of :func:`pinning_device`. Copies into page-locked memory are
                asynchronous and faster.
        """
        if len(self._data) < size:
            self._remap(size + headroom(size))

        needs_pinning = size > 0 and not self._has_tried_pinning
        if pin_for is not None and needs_pinning:
            _pin(self._data, pin_for)
            self._has_tried_pinning = True
        return self._data[:size]

    def invalidate(self) -> None:
        """Mark the file as holding no valid snapshot. This must precede any change of its data."""
        header.write(self.descriptor, None)

    def seal(self, part: Part) -> None:
        """Reset the journal, and then write the header, which marks the data as complete."""
        self._record_count = 0
        _COUNTS.pack_into(self._map, JOURNAL_OFFSET, part.step, 0)
        header.write(self.descriptor, part)

    def release(self) -> None:
        """Invalidate the snapshot and free the pages.

        The file keeps its size, so mappings remain valid.
        """
        self.invalidate()
        self._map.madvise(mmap.MADV_REMOVE)

    def record(self, step: int, digests: StepDigests | None) -> None:
        """Record in the journal that a step is complete, and optionally its digests.

        A full journal drops further digests, so a resume verifies only the earlier steps. The count
        is written last, so a process that is killed here leaves no partial record.
        """
        if digests is not None and self._record_count < _MAX_RECORDS:
            _RECORD.pack_into(
                self._map, _RECORDS_OFFSET + self._record_count * _RECORD.size, step, *digests
            )
            self._record_count += 1
        _COUNTS.pack_into(self._map, JOURNAL_OFFSET, step, self._record_count)

    def discard_digests(self) -> None:
        """Remove the digests from the journal."""
        last_step, _ = _COUNTS.unpack_from(self._map, JOURNAL_OFFSET)
        self._record_count = 0
        self.record(last_step, None)

    def metadata(self) -> bytes:
        """Return a copy of everything that precedes the data."""
        return self._map[:DATA_OFFSET]

    def _remap(self, capacity: int) -> None:
        """Replace the mapping with an unpinned one that has ``capacity`` bytes of data."""
        self._data = np.empty(0, np.uint8)  # This unpins the previous array, unless a view remains.
        self._map = self._grow(DATA_OFFSET + capacity)
        self._data = np.frombuffer(self._map, np.uint8, capacity, DATA_OFFSET)
        # Adding zero to one byte of each page faults the page in without changing it. NumPy
        # releases the GIL for this, but `mmap.madvise` does not.
        first_bytes = self._data[:: mmap.PAGESIZE]
        np.add(first_bytes, 0, out=first_bytes)
        self._has_tried_pinning = False

    def _grow(self, size: int) -> mmap.mmap:
        # Unlike `ftruncate`, this cannot shrink a shared file.
        os.posix_fallocate(self.descriptor, size - 1, 1)
        return mmap.mmap(self.descriptor, size)


def read_journal(descriptor: int) -> Journal:
    """Return the journal of a complete snapshot file."""
    return parse_journal(os.pread(descriptor, DATA_OFFSET - JOURNAL_OFFSET, JOURNAL_OFFSET))


def parse_journal(data: bytes) -> Journal:
    """Parse the bytes of a snapshot file from `JOURNAL_OFFSET` to `DATA_OFFSET`."""
    last_step, count = _COUNTS.unpack_from(data)
    end = _COUNTS.size + min(count, _MAX_RECORDS) * _RECORD.size
    records = _RECORD.iter_unpack(data[_COUNTS.size : end])
    return Journal(last_step, {step: StepDigests(*values) for step, *values in records})


def pinning_device(tensors: Iterable[torch.Tensor]) -> torch.device | None:
    """Return a CUDA device that holds one of the tensors and thus has a context, or None."""
    for tensor in tensors:
        if tensor.is_cuda:
            return tensor.device
    return None


def _pin(data: Buffer, device: torch.device) -> None:
    """Page-lock an array until it is deleted. Without that, copies are merely slower.

    Both CUDA calls would create a context on the current device, which is GPU 0 in a thread that
    has not selected one.
    """
    runtime = torch.cuda.cudart()
    address = data.ctypes.data
    owner = os.getpid()
    # CUDA keeps the last error for each thread. On the training thread, the next kernel launch
    # would raise it.
    with ThreadPoolExecutor(1, initializer=torch.cuda.set_device, initargs=(device,)) as thread:
        error = thread.submit(runtime.cudaHostRegister, address, data.nbytes, _PORTABLE).result()
    if int(error):
        _log.warning(
            "failed to pin the memory for snapshots", reason=runtime.cudaGetErrorString(error)
        )
        return

    def unpin() -> None:
        if os.getpid() == owner:  # A forked loader must not call CUDA.
            # After a device fault, every CUDA call fails, and a finalizer cannot handle that.
            with suppress(torch.AcceleratorError), torch.cuda.device(device):
                runtime.cudaHostUnregister(address)

    weakref.finalize(data, unpin).atexit = False
