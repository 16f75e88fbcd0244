"""In-memory snapshots of the training state, from which a run resumes if all workers are killed.

All workers have the same state after each step, so snapshots are never sent over the network. On
each node, one worker copies its state into memory owned by the node's agent (see
``worker/agent/snapshot_store.py``). The copy runs during the next step, and becomes valid when that
step is committed, which confirms that all workers had equal weights.
"""

from __future__ import annotations

import contextlib
import enum
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import NamedTuple

from reknit._utils import log
from reknit._utils.errors import CheckpointError, StateError
from reknit.checkpoint.policy import snapshot_interval
from reknit.config.child_process_env import WorkerContext
from reknit.worker.process.cpu_priority import lower_thread_priority
from reknit.worker.ring.collective.step_agreement import Committed
from reknit.worker.state.snapshots.buffers import Snapshot
from reknit.worker.state.snapshots.file import SnapshotFile, pinning_device
from reknit.worker.state.snapshots.parts import Part
from reknit.worker.state.snapshots.placement import MAX_COPIES_PER_PART
from reknit.worker.state.snapshots.store import FilePair, describe_shortage, memory_budget

from . import serialization, snapshot_contents
from .flat_state import weights_are_finite
from .snapshotter import Snapshotter
from .tracked import Tracked

_LOCK_RETRY_SECONDS = 0.1
"""The interval at which a worker checks whether the node's snapshot writer has exited."""
_log = log.get("checkpoint")

SnapshotCheck = Callable[[Snapshot], str | None]
"""Returns why a snapshot is invalid, or None if it is valid."""


class UnusableSnapshot(LookupError):
    """Raised when a snapshot cannot be loaded. The tracked objects are then unchanged."""


class _Role(enum.Enum):
    """This worker's part in the node's snapshots. It only advances, in this order."""

    READER = enum.auto()  # It has not obtained the node's lock.
    ALLOCATING = enum.auto()  # It has the lock, and a thread is allocating the files.
    WRITER = enum.auto()


class _UnsealedSnapshot(NamedTuple):
    step: int
    copy: Future[Snapshot]
    script: bytes


def host_copies(context: WorkerContext) -> int:
    """Return how many copies of the state must fit into the node's budget for snapshots."""
    if context.snapshot_memory:
        return MAX_COPIES_PER_PART
    # The default budget is most of the free memory, from which each worker takes a copy to join or
    # to serve a join.
    return MAX_COPIES_PER_PART + context.local_workers


class BackgroundSnapshots:
    """Copies the state into the node's snapshot files during a step, and loads it after a restart.

    The worker that obtains the node's lock becomes the writer, and allocates the files on a
    background thread. It has at most one pending snapshot, which passes through three calls on the
    training thread:

    1. `begin` starts the copy into the older of the two files.
    2. `wait` blocks until the copy is complete.
    3. `seal_async` starts a thread that verifies the copy and *seals* it, which makes it valid.

    Both `invalidate` methods cancel the pending snapshot. An error disables snapshots permanently.

    Args:
        context: This worker's configuration.
        tracked: The tracked objects.
        export_ledger: Returns the records of committed steps that may not be in the event log yet.
            It is called on a background thread.
        export_script: Returns the serialized ``ScriptState``.
    """

    def __init__(
        self,
        context: WorkerContext,
        tracked: Tracked,
        export_ledger: Callable[[], bytes],
        export_script: Callable[[], bytes],
    ) -> None:
        self._context = context
        self._tracked = tracked
        self._export_ledger = export_ledger
        self._export_script = export_script
        self._file_pair = FilePair(context.memory)
        self._pinning_device = pinning_device(tracked.items.parameters())
        # The largest state that has fit into the budget.
        self._checked_size = 0
        self._snapshotter = Snapshotter(tracked, allocate=self._allocate)
        self._role = _Role.READER
        self._pending: _UnsealedSnapshot | None = None
        # Makes the check of `_pending` and the seal atomic with respect to `invalidate`. Only the
        # training thread sets a new `_pending`, and only while there is none, so it needs no lock.
        self._lock = threading.Lock()
        # The file that the pending snapshot is copied into. The copying thread sets it.
        self._target_file: SnapshotFile | None = None
        # The monotonic times at which the latest snapshot started and the next one is due.
        self._started_at = 0.0
        self._next_due_at = 0.0
        # The CPU time that the training thread spent on the latest snapshot.
        self._stall_seconds = 0.0

    @property
    def _is_enabled(self) -> bool:
        """Whether the agent has provided files, and no error has made this worker drop them."""
        return bool(self._file_pair.files)

    def begin(self, step: int, last: Committed) -> None:
        """Start a snapshot of the state before ``step`` if one is due.

        ``last`` is the preceding step.
        """
        is_due = self._pending is None and time.monotonic() >= self._next_due_at
        if not self._is_enabled or not is_due or not self._try_to_become_writer():
            return

        self._started_at = time.monotonic()
        cpu_start = time.thread_time()
        try:
            future = self._snapshotter.begin(step, chain=last.chain, generation=last.generation)
        except StateError:  # The state is not serializable, which `SerializabilityCheck` reports.
            # Unlike `_disable`, this keeps the earlier snapshots, from which a restart can resume.
            self._file_pair = FilePair()
            return
        self._pending = _UnsealedSnapshot(step, future, self._export_script())
        self._stall_seconds = time.thread_time() - cpu_start

    def wait(self) -> None:
        """Wait until the state has been copied, so that the weights can be modified."""
        self._snapshotter.wait()

    def is_pending(self, step: int) -> bool:
        """Return whether a snapshot of the state before ``step`` is started but not yet valid."""
        pending = self._pending
        return pending is not None and pending.step == step

    def seal_async(self, step: int, check: SnapshotCheck = lambda _: None) -> None:
        """Verify the snapshot from before ``step`` in the background, and mark it as valid.

        Args:
            step: The committed step.
            check: Verifies the snapshot. It is called on a background thread.
        """
        pending = self._pending
        if pending is not None and pending.step == step:
            threading.Thread(
                target=self._seal, args=(pending, check), name="snapshot-seal", daemon=True
            ).start()

    def invalidate_if_writer(self) -> None:
        """Discard the snapshots that this worker took, because its state may have been wrong."""
        if self._role is not _Role.READER:
            self.invalidate()

    def invalidate(self) -> None:
        """Invalidate all snapshots on this node."""
        with self._lock:  # This also cancels a snapshot that is being sealed.
            self._pending = None
            self._file_pair.invalidate()

    def headers(self) -> list[Part]:
        """Return the headers of the snapshots on this node."""
        return list(self._file_pair.headers().values())

    def load(self, part: Part) -> tuple[Snapshot, bytes]:
        """Load a snapshot into the tracked objects, and return it with its sample ledger records.

        Raises:
            UnusableSnapshot: If the snapshot is unusable. The tracked objects are then unchanged.
            StateError: If the snapshot does not match the tracked objects.
        """
        is_writer = self._role is not _Role.READER
        lock = contextlib.nullcontext(True) if is_writer else self._file_pair.locked_for_reading()
        with lock as is_locked:
            if not is_locked:
                raise UnusableSnapshot(
                    f"the snapshot of step {part.step} in the node's memory is being replaced"
                )
            try:
                snapshot, ledger = self._read(part)
            except (CheckpointError, OSError) as error:
                if (file := self._file_pair.find(part)) is not None:
                    file.invalidate()  # The next snapshot would otherwise overwrite the intact one.
                raise UnusableSnapshot(str(error)) from error

            try:
                serialization.load(self._tracked, snapshot.layout, snapshot.memory)
            except StateError:  # The next worker then resumes from a checkpoint.
                self.invalidate()
                raise
            return snapshot, ledger

    def _read(self, part: Part) -> tuple[Snapshot, bytes]:
        snapshot, ledger = snapshot_contents.read(self._file_pair, part)
        parameters = {name for name, _ in self._tracked.parameters()}
        if not weights_are_finite(snapshot.layout, snapshot.memory, parameters):
            raise CheckpointError(
                f"the snapshot of step {part.step} in the node's memory contains NaN or Inf weights"
            )
        return snapshot, ledger

    def _try_to_become_writer(self) -> bool:
        """Return whether this worker takes the node's snapshots and has allocated their memory.

        The first call that obtains the node's lock starts the allocation.
        """
        if self._role is _Role.READER:
            if not self._file_pair.lock_for_writing():
                self._next_due_at = time.monotonic() + _LOCK_RETRY_SECONDS
                return False
            size = self._snapshotter.measure()
            self._role = _Role.ALLOCATING
            threading.Thread(
                target=self._prepare, args=(size,), name="snapshot-memory", daemon=True
            ).start()
        return self._role is _Role.WRITER and self._is_enabled

    def _prepare(self, size: int) -> None:
        lower_thread_priority()
        try:
            self._check_size(size)
            for file in self._file_pair.files.values():
                file.allocate(size, pin_for=self._pinning_device)
        except (StateError, OSError) as error:
            self._disable(error)
        finally:
            self._role = _Role.WRITER

    def _check_size(self, size: int) -> None:
        """Raise `StateError` if the copies of a state of ``size`` bytes exceed the budget."""
        if size <= self._checked_size:
            return
        context = self._context
        needed = host_copies(context) * size
        descriptors = [file.descriptor for file in self._file_pair.files.values()]
        budget = memory_budget(context.snapshot_memory, descriptors)
        if needed > budget:
            raise StateError(describe_shortage(context.node, needed, budget))
        self._checked_size = size

    def _allocate(self, size: int) -> memoryview:
        """Invalidate the older snapshot, and return its memory."""
        self._check_size(size)  # The state grows when an optimizer takes its first step.
        self._target_file = self._file_pair.files[self._file_pair.next_number()]
        self._target_file.invalidate()
        return self._target_file.allocate(size, pin_for=self._pinning_device).data

    def _seal(self, pending: _UnsealedSnapshot, check: SnapshotCheck) -> None:
        """Make a snapshot valid if it passes ``check``, and schedule the next one by its cost."""
        lower_thread_priority()
        try:
            snapshot = pending.copy.result()
            if problem := check(snapshot):
                _log.debug("skipped an in-memory snapshot", step=snapshot.step, reason=problem)
            snapshot.stream_position = pending.script
            ledger = self._export_ledger()

            with self._lock:
                if self._pending is not pending or self._target_file is None:
                    return  # The snapshot was discarded in the meantime.
                if not problem:
                    snapshot_contents.seal(self._target_file, snapshot, ledger)
                # This thread handles only this snapshot. Its CPU time delays training if no CPU is
                # idle.
                cost = self._stall_seconds + snapshot.seconds + time.thread_time()
                self._next_due_at = self._started_at + snapshot_interval(cost)
                self._pending = None
        except Exception as error:  # noqa: BLE001 - Training continues without snapshots.
            self._disable(error)

    def _disable(self, error: Exception) -> None:
        """Free the files. No further snapshot starts, so `_pending` no longer matters."""
        _log.warning("in-memory snapshots are disabled", reason=str(error))
        self._file_pair.release()
