"""Copies the state between two steps, in parallel with the next forward and backward passes.

Example::

    future = snapshotter.start(step, chain=chain, generation=generation)  # After a step.
    ...  # Forward and backward.
    snapshotter.wait()  # Before the optimizer step.
    snapshot = future.result()  # On any thread.

Parameters and optimizer state are copied on a background thread. Buffers and user objects are
copied immediately in `start`, because the forward pass modifies them.

A snapshot for a checkpoint holds only the byte range that this worker writes. If the state is small
enough, its memory is faulted in ahead of time (`prepare`) and reused, because a copy into new pages
is much slower than one into mapped pages. A snapshot for a joining worker uses separate memory,
which is allocated when that worker connects (`reserve_for_joining_worker`) and freed afterwards.
"""

from __future__ import annotations

import threading
import time
import weakref
from collections.abc import Callable
from concurrent.futures import Future

import torch

from reknit._utils import log
from reknit._utils.background_writer import resolve
from reknit._utils.errors import StateError
from reknit.worker.process.accelerator import side_streams
from reknit.worker.state.snapshots.memory import SnapshotMemory

from .digest import NO_DIGEST, Tensors
from .flat_state import verify_and_view_copy, write
from .serialization import Capture, capture
from .snapshot_contents import Snapshot
from .tracked import Tracked

_log = log.get("checkpoint")


def _whole_state(size: int) -> range:
    return range(size)


class _SnapshotPool:
    """Allocates and recycles the memory of snapshots. `Snapshotter` describes the arguments."""

    def __init__(self, max_cached_bytes: int) -> None:
        self._max_cached_bytes = max_cached_bytes
        # At most one buffer, which is kept for the next checkpoint.
        self._idle_buffers: list[SnapshotMemory] = []
        # The buffers that `reserve_for_joining_worker` has reserved, for as long as its callers
        # refer to them.
        self._reserved_buffers: weakref.WeakSet[SnapshotMemory] = weakref.WeakSet()
        # The size of the state in bytes, or 0 until it has been measured.
        self._state_size = 0
        # Reentrant, because a garbage collection inside `_take` can call `_keep`.
        self._lock = threading.RLock()
        self._preparing: threading.Thread | None = None

    def set_state_size(self, size: int) -> None:
        """Record the size of the whole state in bytes."""
        self._state_size = size

    def prepare(self, part: Callable[[int], range]) -> None:
        """Fault in the idle buffer in the background, unless the state is too large to keep one."""
        if self._state_size > self._max_cached_bytes:
            return
        if self._preparing is not None:
            self._preparing.join()
        size = len(part(self._state_size))
        self._preparing = threading.Thread(
            target=self._fault_in_idle_buffer, args=(size,), name="snapshot-memory", daemon=True
        )
        self._preparing.start()

    def reserve_for_joining_worker(self) -> SnapshotMemory | None:
        """Allocate a buffer for the whole state, which `acquire` can use while it is referenced."""
        memory = SnapshotMemory()
        try:
            memory.reserve(self._state_size)
        except StateError as error:
            _log.warning(
                "failed to allocate memory for a joining worker's snapshot", reason=str(error)
            )
            return None
        with self._lock:
            self._reserved_buffers.add(memory)
        return memory

    def acquire(self, size: int, *, for_joining_workers: bool) -> memoryview:
        """Return the memory for a snapshot, which is released with its last reference."""
        release: Callable[[SnapshotMemory], None]
        if for_joining_workers:
            memory = self._take_reserved(size)
            release = SnapshotMemory.drop
        else:
            if self._preparing is not None:
                self._preparing.join()
            memory = self._take()
            release = self._keep

        array = memory.reserve(size)
        # Each view keeps the array alive, so a snapshot that is still being sent is never
        # overwritten.
        finalizer = weakref.finalize(array, release, memory)
        finalizer.atexit = False
        return array.data

    def _fault_in_idle_buffer(self, size: int) -> None:
        memory = self._take()
        try:
            memory.reserve(size)
        except StateError as error:
            _log.warning("failed to allocate memory for snapshots", reason=str(error))
            return
        self._keep(memory)

    def _take(self) -> SnapshotMemory:
        with self._lock:
            return self._idle_buffers.pop() if self._idle_buffers else SnapshotMemory()

    def _take_reserved(self, size: int) -> SnapshotMemory:
        """Take the smallest reserved buffer that is large enough, or else create a new one."""
        with self._lock:
            fitting = [memory for memory in self._reserved_buffers if memory.size >= size]
            if not fitting:
                return SnapshotMemory()
            smallest = min(fitting, key=lambda memory: memory.size)
            self._reserved_buffers.discard(smallest)
            return smallest

    def _keep(self, memory: SnapshotMemory) -> None:
        """Keep a buffer for the next checkpoint if none is idle and the state is small enough."""
        with self._lock:
            if not self._idle_buffers and 0 < self._state_size <= self._max_cached_bytes:
                self._idle_buffers.append(memory)
            else:
                memory.drop()


class Snapshotter:
    """Takes snapshots of the tracked objects.

    Call `prepare`, `start` and `wait` from the training thread.

    Args:
        max_cached_bytes: The size in bytes of the largest state for which a buffer is kept between
            snapshots.
    """

    def __init__(self, tracked: Tracked, *, max_cached_bytes: int = 0) -> None:
        self._tracked = tracked
        self._pool = _SnapshotPool(max_cached_bytes)
        self._copy_threads: list[threading.Thread] = []

    def measure(self) -> int:
        """Return the size of the state in bytes, and record it for later reservations of memory.

        Call this after the first step, when optimizer state exists.
        """
        size = capture(self._tracked).layout.total
        self._pool.set_state_size(size)
        return size

    def prepare(self, part: Callable[[int], range] = _whole_state) -> None:
        """Allocate the buffer that is kept between snapshots, if any, in the background.

        See `start` for ``part``.
        """
        self.measure()
        self._pool.prepare(part)

    def reserve_for_joining_worker(self) -> SnapshotMemory | None:
        """Reserve a snapshot's memory while the result is referenced. Return None on failure.

        This uses the size that `measure`, `prepare` or `start` has found last. Before any of them,
        it reserves nothing, and the copy allocates its memory when it starts.
        """
        return self._pool.reserve_for_joining_worker()

    def start(
        self,
        step: int,
        *,
        chain: int,
        generation: int,
        part: Callable[[int], range] = _whole_state,
        digest: Callable[[Tensors], tuple[int, int]] | None = None,
        for_joining_workers: bool = False,
        allocate: Callable[[int], memoryview] | None = None,
    ) -> Future[Snapshot]:
        """Start copying the training state to a snapshot buffer in the background.

        Args:
            chain: The rolling hash of all results before ``step``, which identifies the state.
            part: Returns the byte range to copy, given the size of the state. By default the whole
                state is copied.
            digest: Returns the digests of the weights and of the optimizer state. It reads the copy
                and the rest of the live state, before `wait` returns.
            for_joining_workers: Whether the snapshot is for joining workers. It then uses a
                separate buffer, which is freed when the snapshot is no longer referenced.
            allocate: Returns the buffer for a snapshot of the given number of bytes, instead of
                anonymous memory. If it is given, ``for_joining_workers`` has no effect.

        Returns:
            A future for the snapshot. It raises `StateError` if there is not enough memory or the
            copy is corrupted.
        """
        captured = _clone_volatile(capture(self._tracked))
        self._pool.set_state_size(captured.layout.total)
        span = part(captured.layout.total)
        streams = side_streams(captured.tensors)
        future: Future[Snapshot] = Future()

        def copy() -> Snapshot:
            for stream in streams:
                torch.accelerator.set_stream(stream)
                # CUDA spins while it waits, so the step's kernels would count as CPU time.
                stream.synchronize()

            started = time.thread_time()
            if allocate is not None:
                memory = allocate(len(span))
            else:
                memory = self._pool.acquire(len(span), for_joining_workers=for_joining_workers)
            write(captured, memory, span)
            digests = (NO_DIGEST, NO_DIGEST)
            if digest is not None:
                digests = digest(verify_and_view_copy(captured, memory, span))
            seconds = time.thread_time() - started
            return Snapshot(
                step,
                chain,
                generation,
                captured.layout,
                memory,
                seconds=seconds,
                offset=span.start,
                digests=digests,
            )

        thread = threading.Thread(
            target=resolve, args=(future, copy), name=f"snapshot-{step}", daemon=True
        )
        self._copy_threads.append(thread)
        thread.start()
        return future

    def wait(self) -> None:
        """Wait until all background copies have finished, so that parameters may be modified.

        This joins their threads, so the callbacks of their futures have finished too.
        """
        while self._copy_threads:
            self._copy_threads.pop().join()


def _clone_volatile(captured: Capture) -> Capture:
    """Replace the tensors that the forward pass can modify with copies."""
    tensors = list(captured.tensors)
    with torch.no_grad():
        for index, is_steady in enumerate(captured.steady):
            if not is_steady:
                tensors[index] = tensors[index].detach().clone()
    return Capture(captured.layout, tuple(tensors), captured.steady)
