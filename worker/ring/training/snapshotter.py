"""Copies the tracked state between two steps, in parallel with the next forward and backward passes.

    future = snapshotter.begin(step, chain=…, generation=…)    # On the training thread, after a step.
    ...                                                        # Forward and backward.
    snapshotter.wait()                                         # Before the optimizer step.
    snapshot = future.result()                                 # On any thread.

Parameters and optimizer state are copied on a background thread. Buffers and user objects are copied immediately in
`begin`, because the forward pass modifies them.

A snapshot for a checkpoint holds only the byte range that this worker writes. If the state is small enough, its memory
is faulted in ahead of time (`prepare`) and reused, because a copy into new pages is much slower than one into mapped
pages. A snapshot for a joining worker uses separate memory, which is allocated when that worker connects
(`ready`) and freed afterwards.
"""

from __future__ import annotations

import dataclasses
import mmap
import os
import tempfile
import threading
import time
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path

import numpy as np
import numpy.typing as npt
import torch

from reknit.checkpoint.tensor_layout import Layout
from reknit.runtime import log
from reknit.runtime.errors import StateError
from reknit.runtime.large_buffers import anonymous
from reknit.worker.process.accelerator import side_streams
from reknit.worker.process.memory import free_memory

from .digest import Tensors
from .serialization import Capture, as_copied, capture, write
from .tracked import Tracked

_RESERVE = 64 * 1024 * 1024  # Bytes of memory that must remain free after an allocation.
_PAGE = mmap.PAGESIZE
_log = log.get("checkpoint")


class SnapshotMemory:
    """The memory for one snapshot: an anonymous, pre-faulted mapping that forked children do not inherit.

    It does not use /dev/shm, because exceeding that file system's limit (64 MB in many containers) kills the process
    without a message. If too little memory is free, it logs a warning and uses an unlinked file in the directory
    ``spill``.
    """

    def __init__(self, spill: Path | None = None, *, free: Callable[[], int] | None = None) -> None:
        self.size = 0  # Number of bytes that are currently mapped.
        self.spilled = False  # Whether the memory is backed by a file.
        self._spill = spill or Path(tempfile.gettempdir())
        self._free = free or free_memory
        self._map: mmap.mmap | None = None

    def reserve(self, size: int) -> npt.NDArray[np.uint8]:
        """Return a byte array of length ``size`` for a snapshot. If the buffer has to grow, its content is lost.

        Raises:
            StateError: If neither the memory nor the spill directory has enough free space.
        """
        if self._map is None or self.size < size:
            self._map = None  # Free the old mapping before allocating the larger one.
            self.size = 0
            wanted = max(_PAGE, -(-size // _PAGE) * _PAGE)
            self._map = self._allocate(wanted)
            # torch releases the GIL while it fills the pages, but mmap.madvise(MADV_POPULATE_WRITE) would hold it.
            torch.frombuffer(self._map, dtype=torch.uint8).zero_()
            self.size = wanted
        return np.frombuffer(self._map, np.uint8)[:size]

    def drop(self) -> None:
        """Release the snapshot buffer. It is unmapped when the last view of it is deleted."""
        self._map = None
        self.size = 0

    def _allocate(self, size: int) -> mmap.mmap:
        free = self._free()
        self.spilled = False
        if size + _RESERVE <= free:
            try:
                return anonymous(size)
            except OSError:
                free = 0  # The address space is limited by RLIMIT_AS.
        try:
            return self._allocate_file(size, free)
        except OSError as error:
            raise StateError(
                f"a snapshot needs {_mb(size)} MB, but only {_mb(free)} MB of memory are free, and {self._spill} "
                f"has no space either ({error.strerror})",
                hint="give the process more memory, or set TMPDIR to a directory on a larger disk",
            ) from error

    def _allocate_file(self, size: int, free: int) -> mmap.mmap:
        with tempfile.TemporaryFile(dir=self._spill, prefix="reknit-snapshot-") as file:
            os.posix_fallocate(file.fileno(), 0, size)  # Writing to a sparse file on a full disk would raise SIGBUS.
            mapped = mmap.mmap(file.fileno(), size)
        self.spilled = True
        _log.warning(
            "too little free memory; the snapshot is stored in a file",
            needed_mb=_mb(size),
            free_mb=_mb(free),
            directory=str(self._spill),
        )
        return mapped


@dataclasses.dataclass(eq=False, slots=True)
class Snapshot:
    """All or part of the serialized state after ``step`` steps. Its memory is reused when no view of it remains."""

    step: int  # Number of committed steps, which is also the index of the next step.
    chain: int  # Rolling hash of the results of those steps.
    generation: int  # The generation in which the snapshot was taken.
    layout: Layout  # The offset of each tensor in the serialized state.
    memory: memoryview  # The serialized state, starting at the offset `first`.
    script: bytes = b""  # The serialized position in a stream.
    seconds: float = 0.0  # Seconds that the snapshot cost the training, including the CPU time of the copy.
    first: int = 0  # The offset of `memory` in the serialized state.
    digests: tuple[int, int] = (0, 0)  # The digests of the weights and of the optimizer state, or 0 if unknown.


class Snapshotter:
    """Takes snapshots of the tracked objects. Call `prepare`, `begin` and `wait` from the training thread.

    Args:
        spill: The directory to use if memory is short. Defaults to the system's temporary directory.
        warm_up_to: The size in bytes of the largest state for which a buffer is kept between snapshots.
        memory: Returns a new buffer for the given number of bytes. Defaults to anonymous memory.
    """

    def __init__(
        self,
        tracked: Tracked,
        *,
        spill: Path | None = None,
        warm_up_to: int = 0,
        memory: Callable[[int], SnapshotMemory] | None = None,
    ) -> None:
        self._tracked = tracked
        self._spill = spill
        self._new = memory or (lambda _size: SnapshotMemory(spill))
        self._warm_up_to = warm_up_to
        self._idle: list[SnapshotMemory] = []
        self._ready: weakref.WeakSet[SnapshotMemory] = weakref.WeakSet()
        self._size = 0
        self._lock = threading.RLock()  # Reentrant, because a garbage collection inside `_take` can call `_keep`.
        self._preparing: threading.Thread | None = None
        self._running: list[threading.Thread] = []

    def measure(self) -> int:
        """Return the size of the state in bytes. Call this after the first step, when optimizer state exists."""
        self._size = capture(self._tracked).layout.total
        return self._size

    def prepare(self, part: Callable[[int], range] = range) -> None:
        """Allocate the buffer that is kept between snapshots, if any, in the background. See `begin` for ``part``."""
        if self.measure() > self._warm_up_to:
            return
        if self._preparing is not None:
            self._preparing.join()
        size = len(part(self._size))
        self._preparing = threading.Thread(target=self._touch, args=(size,), name="snapshot-memory", daemon=True)
        self._preparing.start()

    def ready(self) -> object:
        """Allocate memory for a joining worker's snapshot, which stays reserved while the result is referenced."""
        memory = SnapshotMemory(self._spill)
        try:
            memory.reserve(self._size)
        except StateError as error:
            _log.warning("failed to allocate memory for a joining worker's snapshot", reason=str(error))
            return None
        with self._lock:
            self._ready.add(memory)
        return memory

    def begin(
        self,
        step: int,
        *,
        chain: int,
        generation: int,
        part: Callable[[int], range] = range,
        digest: Callable[[Tensors], tuple[int, int]] | None = None,
        for_joining_workers: bool = False,
    ) -> Future[Snapshot]:
        """Start copying the training state to a snapshot buffer in the background.

        Args:
            part: Returns the byte range to copy, given the size of the state. By default the whole state is copied.
            digest: Computes `Snapshot.digests` from the copy and the rest of the live state, before `wait` returns.
            for_joining_workers: Whether the snapshot is for joining workers. It then uses a separate buffer, which
                is freed when the snapshot is no longer referenced.

        Returns:
            A future for the snapshot. It raises `StateError` if there is not enough memory or the copy is corrupted.
        """
        captured = _clone_volatile(capture(self._tracked))
        self._size = captured.layout.total
        span, streams = part(self._size), side_streams(captured.tensors)
        future: Future[Snapshot] = Future()

        def copy() -> Snapshot:
            started = time.thread_time()
            for stream in streams:
                torch.accelerator.set_stream(stream)
            memory = self._reserve(len(span), for_joining_workers=for_joining_workers)
            write(captured, memory, span)
            digests = digest(as_copied(captured, memory, span)) if digest is not None else (0, 0)
            seconds = time.thread_time() - started
            return Snapshot(
                step, chain, generation, captured.layout, memory, seconds=seconds, first=span.start, digests=digests
            )

        thread = threading.Thread(target=_resolve, args=(future, copy), name=f"snapshot-{step}", daemon=True)
        self._running.append(thread)
        thread.start()
        return future

    def wait(self) -> None:
        """Wait until all background snapshot copies have finished, after which parameters may be modified."""
        while self._running:
            self._running.pop().join()

    def _reserve(self, size: int, *, for_joining_workers: bool) -> memoryview:
        if not for_joining_workers and self._preparing is not None:
            self._preparing.join()
        memory = self._take_ready(size) if for_joining_workers else self._take(size)
        array = memory.reserve(size)
        # Each view keeps the array alive, so a snapshot that is still being sent is never overwritten.
        weakref.finalize(array, SnapshotMemory.drop if for_joining_workers else self._keep, memory).atexit = False
        return array.data

    def _touch(self, size: int) -> None:
        memory = self._take(size)
        try:
            memory.reserve(size)
        except StateError as error:
            _log.warning("failed to allocate memory for snapshots", reason=str(error))
            return
        self._keep(memory)

    def _take(self, size: int) -> SnapshotMemory:
        with self._lock:
            return self._idle.pop() if self._idle else self._new(size)

    def _take_ready(self, size: int) -> SnapshotMemory:
        with self._lock:
            large = [memory for memory in self._ready if memory.size >= size]
            memory = min(large, key=lambda m: m.size, default=SnapshotMemory(self._spill))
            self._ready.discard(memory)
        return memory

    def _keep(self, memory: SnapshotMemory) -> None:
        with self._lock:
            if not self._idle and 0 < self._size <= self._warm_up_to:
                self._idle.append(memory)
            else:
                memory.drop()


def _resolve(future: Future[Snapshot], copy: Callable[[], Snapshot]) -> None:
    try:
        snapshot = copy()
    except BaseException as error:  # noqa: BLE001 - the future raises it in the waiting thread
        future.set_exception(error)
    else:
        future.set_result(snapshot)


def _clone_volatile(captured: Capture) -> Capture:
    with torch.no_grad():
        tensors = tuple(
            tensor if steady else tensor.detach().clone()
            for tensor, steady in zip(captured.tensors, captured.steady, strict=True)
        )
    return Capture(captured.layout, tensors, captured.steady)


def _mb(size: int) -> int:
    return -(-size // 1_000_000)
