"""One worker's access to the two snapshot files that the workers of a node share."""

from __future__ import annotations

import contextlib
import enum
import threading
from collections.abc import Callable, Iterator

from reknit._utils import log
from reknit._utils.errors import StateError
from reknit.config.child_process_env import WorkerContext
from reknit.worker.process.cpu_priority import lower_thread_priority
from reknit.worker.state.snapshots.memory import (
    SnapshotFile,
    describe_shortage,
    memory_budget,
    pinning_device,
)
from reknit.worker.state.snapshots.placement import MAX_COPIES_PER_PART

from .file_pair import FilePair
from .tracked import Tracked

_log = log.get("checkpoint")


class Role(enum.IntEnum):
    """This worker's part in the node's snapshots. It only advances, and may skip values."""

    READER = enum.auto()  # It has not obtained the node's file lock.
    ALLOCATING = enum.auto()  # It has the file lock, and a thread is allocating the files.
    WRITER = enum.auto()
    STOPPED = enum.auto()  # It takes no further snapshots, but the existing ones remain valid.
    DISABLED = enum.auto()  # The agent has provided no files, or an error has freed them.


def host_copies(context: WorkerContext) -> int:
    """Return how many copies of the state must fit into the node's budget for snapshots."""
    if context.snapshot_memory:
        return MAX_COPIES_PER_PART
    # The default budget is most of the free memory. It must therefore also cover one temporary copy
    # per worker, which the worker allocates to send or receive the state during a join.
    return MAX_COPIES_PER_PART + context.local_workers


class NodeSnapshotFiles:
    """Elects the node's writer through a file lock, and allocates and frees the files' memory.

    Attributes:
        pair: The files.
        lock: Excludes the other threads of this process. Hold it to load, seal or invalidate a
            snapshot, so that `disable` cannot free the files meanwhile.
    """

    def __init__(self, context: WorkerContext, tracked: Tracked) -> None:
        self.pair = FilePair(context.memory)
        self.lock = threading.RLock()
        self._context = context
        self._role = Role.READER if self.pair.files else Role.DISABLED
        self._pinning_device = pinning_device(tracked.items.parameters())
        # The largest state that has fit into the budget.
        self._checked_size = 0

    @property
    def role(self) -> Role:
        """This worker's current role."""
        return self._role

    def try_to_become_writer(self, measure_state: Callable[[], int]) -> bool:
        """Take the file lock and start the allocation, or return False if a peer has the lock."""
        if not self.pair.lock_for_writing():
            return False
        size = measure_state()
        self._advance_to(Role.ALLOCATING)
        threading.Thread(
            target=self._preallocate, args=(size,), name="snapshot-memory", daemon=True
        ).start()
        return True

    def next_file(self) -> SnapshotFile | None:
        """Return the file for the next snapshot, or None unless the role is `WRITER`."""
        with self.lock:
            if self._role is not Role.WRITER:
                return None
            return self.pair.files[self.pair.next_number()]

    def recycle(self, file: SnapshotFile, size: int) -> memoryview:
        """Invalidate a file's snapshot, and return ``size`` bytes of its memory.

        This does not need `lock`. `disable` leaves the memory mapped but erases it, so check the
        role under the lock before sealing the file.
        """
        self._check_size(size)  # The state grows when an optimizer takes its first step.
        file.invalidate()
        return file.allocate(size, pin_for=self._pinning_device).data

    @contextlib.contextmanager
    def locked_for_reading(self) -> Iterator[bool]:
        """Protect the snapshots inside the block, or yield False if a peer is their writer."""
        with self.lock:
            if self._role is Role.READER:
                with self.pair.locked_for_reading() as is_locked:
                    yield is_locked
            else:
                # This worker keeps its file lock even after it has stopped, or it has no files.
                yield True

    def stop_writing(self) -> None:
        """Take no further snapshots, but keep those from which a restart can resume."""
        self._advance_to(Role.STOPPED)

    def disable(self, error: Exception) -> None:
        """Take no further snapshots, and free the existing ones."""
        _log.warning("in-memory snapshots are disabled", reason=str(error))
        with self.lock:
            self._advance_to(Role.DISABLED)
            self.pair.release()

    def _advance_to(self, role: Role) -> None:
        with self.lock:
            self._role = max(self._role, role)

    def _preallocate(self, size: int) -> None:
        lower_thread_priority()
        try:
            self._check_size(size)
            for file in self.pair.files.values():
                file.allocate(size, pin_for=self._pinning_device)
        except (StateError, OSError) as error:
            self.disable(error)
        else:
            self._advance_to(Role.WRITER)

    def _check_size(self, size: int) -> None:
        """Raise `StateError` if the copies of a state of ``size`` bytes exceed the budget."""
        if size <= self._checked_size:
            return
        context = self._context
        needed = host_copies(context) * size
        descriptors = [file.descriptor for file in self.pair.files.values()]
        budget = memory_budget(context.snapshot_memory, descriptors)
        if needed > budget:
            raise StateError(describe_shortage(context.node, needed, budget))
        self._checked_size = size
