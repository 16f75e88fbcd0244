"""A copy of the tracked state at one step, taken while the next forward and backward run.

    future = snapshotter.begin(step, chain=…, generation=…)    # main thread, right after a step was applied
    …forward, backward…
    snapshotter.wait()                                         # main thread, before parameters may change
    snapshot = future.result()                                 # any thread

What only an optimizer step changes is copied on a thread; the rest (buffers, the user's own objects) at once in
`begin`, because forward changes it. The memory is touched once, ahead of time (`prepare`), and used again: a first copy
into new pages was measured to take six to forty times as long as any later one. A copy for a learner is of a part of
the state only, in memory that is touched when the learner announces itself (`ready`) and given back after it.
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
from reknit.worker.process.memory import free_memory

from .serialization import Capture, capture, write
from .tracked import Tracked

_RESERVE = 64 * 1024 * 1024  # left free for everybody else when memory is counted
_PAGE = mmap.PAGESIZE
_log = log.get("checkpoint")


class SnapshotMemory:
    """Memory of one snapshot: anonymous, never in children that the script forks, every page touched.

    It is no file under /dev/shm, whose size limit kills a process without a message (containers: 64 MB). When
    the machine has too little free memory, an unlinked file in `spill` stands in; that is said once, as a warning.
    """

    def __init__(self, spill: Path | None = None, *, free: Callable[[], int] | None = None) -> None:
        self.size = 0  # bytes that are mapped and touched now
        self.spilled = False  # True if the memory is a file
        self._spill = spill or Path(tempfile.gettempdir())
        self._free = free or free_memory
        self._map: mmap.mmap | None = None

    def reserve(self, size: int) -> npt.NDArray[np.uint8]:
        """Return `size` bytes of it, shape (size,); it grows when needed, and what it held is then lost.

        Raises:
            StateError: neither memory nor the spill directory has room.
        """
        if self._map is None or self.size < size:
            self._map = None  # given back before the larger one is taken
            self.size = 0
            wanted = max(_PAGE, -(-size // _PAGE) * _PAGE)
            self._map = self._allocate(wanted)
            # torch fills without the GIL; mmap.madvise(MADV_POPULATE_WRITE) would hold it all the time
            torch.frombuffer(self._map, dtype=torch.uint8).zero_()
            self.size = wanted
        return np.frombuffer(self._map, np.uint8)[:size]

    def drop(self) -> None:
        """Give the memory back; views of it that are still in use keep it alive until they are gone."""
        self._map = None
        self.size = 0

    def _allocate(self, size: int) -> mmap.mmap:
        free = self._free()
        self.spilled = False
        if size + _RESERVE <= free:
            try:
                return anonymous(size)
            except OSError:
                free = 0  # an address space limit: RLIMIT_AS
        try:
            return self._allocate_file(size, free)
        except OSError as error:
            raise StateError(
                f"a snapshot needs {_mb(size)} MB: {_mb(free)} MB of memory are free, "
                f"and {self._spill} has no room either ({error.strerror})",
                hint="give the process more memory, or set TMPDIR to a directory on a larger disk",
            ) from error

    def _allocate_file(self, size: int, free: int) -> mmap.mmap:
        with tempfile.TemporaryFile(dir=self._spill, prefix="reknit-snapshot-") as file:
            os.posix_fallocate(file.fileno(), 0, size)  # a hole would be a SIGBUS when the disk is full
            mapped = mmap.mmap(file.fileno(), size)
        self.spilled = True
        _log.warning(
            "snapshot goes to a file: too little free memory",
            needed_mb=_mb(size),
            free_mb=_mb(free),
            directory=str(self._spill),
        )
        return mapped


@dataclasses.dataclass(eq=False, slots=True)
class Snapshot:
    """The state after `step` committed steps; its memory is used again once nobody refers to any part of it."""

    step: int  # steps committed in this state, so the next step to run
    chain: int  # result chain after the last of them
    generation: int  # of the world in which it was taken
    layout: Layout  # where the tensors lie in the flat state
    memory: memoryview  # the flat state
    script: bytes = b""  # The serialized position in a stream.
    seconds: float = 0.0  # that it took from the training: processor time of the copy, and what else is added


class Snapshotter:
    """Takes snapshots of the tracked objects; `prepare`, `begin` and `wait` belong to the main thread.

    Args:
        spill: directory for the stand-in file when memory is short; the system's temp directory by default.
        warm: how many memories are kept after use; a snapshot that finds none takes a new one, slowly.
        memory: gives a new one; by default anonymous memory.
    """

    def __init__(
        self,
        tracked: Tracked,
        *,
        spill: Path | None = None,
        warm: int = 1,
        memory: Callable[[], SnapshotMemory] | None = None,
    ) -> None:
        self._tracked = tracked
        self._spill = spill
        self._new = memory or (lambda: SnapshotMemory(spill))
        self._warm = warm
        self._idle: list[SnapshotMemory] = []
        self._ready: weakref.WeakSet[SnapshotMemory] = weakref.WeakSet()
        self._size = 0
        self._lock = threading.RLock()  # `_keep` may be called by a garbage collection inside `_take`
        self._preparing: threading.Thread | None = None
        self._running: list[threading.Thread] = []

    def measure(self) -> int:
        """Return how many bytes the state has; call it when it has its final size (after a step)."""
        self._size = capture(self._tracked).layout.total
        return self._size

    def prepare(self) -> None:
        """Get memory for one snapshot ready on a thread; call it when the state has its final size (after a step)."""
        self.measure()
        if self._preparing is not None:
            self._preparing.join()
        self._preparing = threading.Thread(target=self._touch, args=(self._size,), name="snapshot-memory", daemon=True)
        self._preparing.start()

    def ready(self) -> object:
        """Touch memory for a copy for learners, on any thread; it is there as long as the return value is."""
        memory = SnapshotMemory(self._spill)
        try:
            memory.reserve(self._size)
        except StateError as error:
            _log.warning("no memory for a learner's copy", reason=str(error))
            return None
        with self._lock:
            self._ready.add(memory)
        return memory

    def begin(self, step: int, *, chain: int, generation: int, for_learners: bool = False) -> Future[Snapshot]:
        """Start to copy the state as it is now.

        Args:
            for_learners: its memory is the one that was made `ready`, and is not kept for the next copy.

        Returns:
            A future of the snapshot; it fails with a `StateError` when there is no room.
        """
        captured = _settle(capture(self._tracked))
        future: Future[Snapshot] = Future()
        thread = threading.Thread(
            target=self._copy,
            args=(captured, future),
            kwargs={"step": step, "chain": chain, "generation": generation, "for_learners": for_learners},
            name=f"snapshot-{step}",
            daemon=True,
        )
        self._running.append(thread)
        thread.start()
        return future

    def wait(self) -> None:
        """Return when no copy runs any more: parameters may change then. How it went, the futures tell."""
        while self._running:
            self._running.pop().join()

    def _copy(
        self,
        captured: Capture,
        future: Future[Snapshot],
        *,
        step: int,
        chain: int,
        generation: int,
        for_learners: bool,
    ) -> None:
        began = time.thread_time()
        try:
            self._size = total = captured.layout.total
            if not for_learners and self._preparing is not None:
                self._preparing.join()
            memory = self._take_ready(total) if for_learners else self._take()
            array = memory.reserve(total)
            write(captured, array.data)
        except BaseException as error:  # noqa: BLE001 - the future carries it to whoever waits
            future.set_exception(error)
            return
        # every view of the array keeps it alive: a copy that somebody still sends is not written over
        weakref.finalize(array, SnapshotMemory.drop if for_learners else self._keep, memory).atexit = False
        snapshot = Snapshot(step, chain, generation, captured.layout, array.data, seconds=time.thread_time() - began)
        del array
        future.set_result(snapshot)

    def _touch(self, size: int) -> None:
        memory = self._take()
        try:
            memory.reserve(size)
        except StateError as error:
            _log.warning("no memory for snapshots", reason=str(error))
            return
        self._keep(memory)

    def _take(self) -> SnapshotMemory:
        with self._lock:
            return self._idle.pop() if self._idle else self._new()

    def _take_ready(self, size: int) -> SnapshotMemory:
        with self._lock:
            large = [memory for memory in self._ready if memory.size >= size]
            memory = min(large, key=lambda m: m.size, default=SnapshotMemory(self._spill))
            self._ready.discard(memory)
        return memory

    def _keep(self, memory: SnapshotMemory) -> None:
        with self._lock:
            if len(self._idle) < self._warm:
                self._idle.append(memory)
            else:
                memory.drop()


def _settle(captured: Capture) -> Capture:
    with torch.no_grad():
        tensors = tuple(
            tensor if steady else tensor.detach().clone()
            for tensor, steady in zip(captured.tensors, captured.steady, strict=True)
        )
    return Capture(captured.layout, tensors, captured.steady)


def _mb(size: int) -> int:
    return -(-size // 1_000_000)
