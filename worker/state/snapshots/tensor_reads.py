"""Reads saved tensors into their targets on several threads, and verifies what has arrived.

Each byte is read once, unless its copy is damaged. It takes one of these paths::

    target                                  copied through         verified on
    the same layout on the CPU              nothing                the host, piece by piece
    the same shard on an accelerator        a staging buffer       the device, after all uploads
    any other, as after a resize, or none   a staging buffer       the host, piece by piece
"""

from __future__ import annotations

import bisect
import functools
from collections.abc import Generator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext
from typing import NamedTuple

import torch

from reknit._utils.errors import CheckpointError
from reknit._utils.large_buffers import Buffer
from reknit.checkpoint.codec import parse_dtype
from reknit.checkpoint.description import StoredTensor, piece_within
from reknit.worker.device.checksums import RunningChecksum, device_checksums, uses_device_checksum
from reknit.worker.device.copies import raw
from reknit.worker.device.uploads import StagingBuffers, Uploads
from reknit.worker.state.tensors.dtensors import Block, copy_overlap

from .parts import slices_by_segment
from .sources import PartSource, describe_damage

_THREADS = 8  # One thread copies from memory several times slower than a GPU's link can.
_PIECE_BYTES = 8 * 2**20  # Each thread reads this much at a time, which bounds the memory.
_RUN_BYTES = 64 * 2**20  # One thread reads about this much in order, so the kernel can read ahead.


class Read(NamedTuple):
    """A saved tensor or shard, and the plain tensor that receives its overlap with a block."""

    stored: StoredTensor
    target: torch.Tensor | None  # Without one, the saved tensor is only verified.
    wanted: Block  # The block that the target holds.

    @property
    def is_whole(self) -> bool:
        """Whether the target receives exactly the saved bytes."""
        has_dtype = self.target is not None and self.target.dtype == parse_dtype(self.stored.dtype)
        return has_dtype and self.wanted == Block.of(self.stored)

    @property
    def is_verified_on_device(self) -> bool:
        """Whether the checksum of the target must equal the saved one, and runs on its device."""
        is_on_device = self.target is not None and uses_device_checksum(self.target)
        return is_on_device and self.stored.device_checksum and self.is_whole

    def memory(self) -> Buffer | None:
        """Return the target's memory for writing, if the saved bytes can go there directly."""
        target = self.target
        if type(target) is not torch.Tensor or not target.is_cpu or not self.is_whole:
            return None
        if not target.is_contiguous() or target.is_conj() or target.is_neg():
            return None
        torch.autograd.graph.increment_version(target)  # As `copy_()` would.
        return raw(target)


class _Task(NamedTuple):
    """Consecutive bytes of a read. A checksum on the host needs all of them in one task."""

    read: Read
    block: Block
    start: int  # In bytes, within the saved tensor.


class TensorReader:
    """Reads the tensors of one source, with a bounded amount of staging memory."""

    def __init__(self, source: PartSource) -> None:
        self._source = source
        self._segments = slices_by_segment(source.parts)
        self._buffers = StagingBuffers(_PIECE_BYTES)

    def read(self, reads: Sequence[Read]) -> dict[StoredTensor, str]:
        """Fill targets that share no memory, and return the problems of the frozen base.

        A checksum is known only at the end. If it is wrong, the next copy overwrites the target.

        Raises:
            CheckpointError: If any other tensor has no intact copy.
        """
        first_problems: dict[StoredTensor, str] = {}
        for copy in range(self._source.max_copies):
            failed = set()
            with closing(self._read_copy(reads, copy)) as problems:
                for stored, problem in problems:
                    failed.add(stored)
                    first_problems.setdefault(stored, problem)
                    if copy + 1 == self._source.max_copies and not stored.in_base:
                        raise CheckpointError(first_problems[stored])
            reads = [read for read in reads if read.stored in failed]
        return {read.stored: first_problems[read.stored] for read in reads}

    def close(self) -> None:
        """Free the staging memory."""
        self._buffers.clear()

    def _read_copy(
        self, reads: Sequence[Read], copy: int
    ) -> Generator[tuple[StoredTensor, str], None, None]:
        """Yield the tensors that fail, with their problems. Closing this cancels the other runs."""
        uploads = Uploads(read.target for read in reads if read.target is not None)
        run = functools.partial(self._run, copy=copy, uploads=uploads)
        shared: list[Read] = []
        for read in reads:
            if read.target is None or uploads.supports(read.target):
                shared.append(read)
            else:
                yield from run([_Task(read, Block.of(read.stored), 0)])
        runs = _divide(shared)
        with ThreadPoolExecutor(_THREADS, "reknit-read") as pool:
            try:
                for problems in pool.map(run, runs) if len(runs) > 1 else map(run, runs):
                    yield from problems
            finally:
                pool.shutdown(cancel_futures=True)

        uploaded = [read for read in reads if read.is_verified_on_device]
        targets = [read.target for read in uploaded if read.target is not None]
        for read, checksum in zip(uploaded, device_checksums(targets), strict=True):
            if checksum != read.stored.checksum:
                yield read.stored, describe_damage(read.stored.path)

    def _run(
        self, tasks: Sequence[_Task], *, copy: int, uploads: Uploads
    ) -> list[tuple[StoredTensor, str]]:
        problems = []
        for task in tasks:
            try:
                self._read_task(task, copy, uploads)
            except CheckpointError as error:
                problems.append((task.read.stored, str(error)))
        return problems

    def _read_task(self, task: _Task, copy: int, uploads: Uploads) -> None:
        read, whole, start = task
        stored, target, wanted = read
        dtype = parse_dtype(stored.dtype)
        memory = read.memory()
        checksum = None
        if not read.is_verified_on_device:
            checksum = RunningChecksum(device_checksum=stored.device_checksum)
        with self._buffers.borrow(target) if memory is None else nullcontext(memory) as buffer:
            for block in whole.split(self._buffers.size // dtype.itemsize):
                size = block.numel * dtype.itemsize
                data = buffer[:size] if memory is None else memory[start : start + size]
                self._read_segment(stored.segment, stored.offset + start, data, copy)
                if checksum:
                    checksum.update(data)
                if target is not None and memory is None:
                    values = torch.from_numpy(data).view(dtype).view(block.shape)
                    is_contiguous = read.is_whole and target.is_contiguous()
                    with uploads.into(target, is_contiguous=is_contiguous):
                        copy_overlap(target, wanted, values, block)
                start += size
        if checksum and checksum.value() != stored.checksum:
            raise CheckpointError(describe_damage(stored.path))

    def _read_segment(self, segment: int, offset: int, target: Buffer, copy: int) -> None:
        """Read a byte range of a segment, which may span the parts of several ranks."""
        slices = self._segments[segment]
        first = bisect.bisect_right(slices, offset, key=lambda entry: entry[1].start) - 1
        for rank, stored in slices[first:]:
            piece = piece_within(stored, offset, len(target))
            if not piece:
                break
            self._source.read_into(rank, piece.offset, target[piece.start :][: piece.size], copy)


def _divide(reads: Sequence[Read]) -> list[list[_Task]]:
    """Divide the reads into runs of consecutive bytes, each of which one thread reads."""
    run_bytes = min(_RUN_BYTES, sum(read.stored.size for read in reads) // _THREADS + 1)
    runs: dict[int, list[_Task]] = {}
    position = 0
    for read in sorted(reads, key=lambda read: (read.stored.segment, read.stored.offset)):
        whole = Block.of(read.stored)
        item_bytes = read.stored.size // whole.numel
        task_bytes = (
            max(run_bytes, _PIECE_BYTES) if read.is_verified_on_device else read.stored.size
        )
        start = 0
        for block in whole.split(task_bytes // item_bytes):
            runs.setdefault((position + start) // run_bytes, []).append(_Task(read, block, start))
            start += block.numel * item_bytes
        position += start
    return list(runs.values())
