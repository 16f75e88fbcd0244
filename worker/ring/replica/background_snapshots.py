"""In-memory snapshots of the training state, from which a run resumes if all workers are killed.

All workers have the same state after each step, so snapshots are never sent over the network. On
each node, one worker copies its state into memory owned by the node's agent (see
``worker/agent/snapshot_store.py``). The copy runs during the next step, and becomes valid when that
step is committed, which confirms that all workers had equal weights.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import NamedTuple

from reknit._utils import log
from reknit._utils.errors import StateError
from reknit.checkpoint.policy import snapshot_interval
from reknit.config.child_process_env import WorkerContext
from reknit.worker.process.cpu_priority import lower_thread_priority
from reknit.worker.ring.collective.step_agreement import Committed
from reknit.worker.state.snapshots.memory import SnapshotFile

from . import snapshot_contents
from .node_snapshot_files import NodeSnapshotFiles, Role
from .snapshot_contents import Snapshot
from .snapshot_loader import SnapshotLoader
from .snapshotter import Snapshotter
from .tracked import Tracked

_LOCK_RETRY_SECONDS = 0.1
"""The interval at which a worker checks whether the node's snapshot writer has exited."""
_log = log.get("checkpoint")

SnapshotCheck = Callable[[Snapshot], str | None]
"""Returns why a snapshot is invalid, or None if it is valid."""


class _UnsealedSnapshot(NamedTuple):
    """Everything that the training thread passes to the sealing thread."""

    step: int
    file: SnapshotFile
    copy: Future[Snapshot]
    dataset_position: bytes  # The serialized `DatasetPosition`.
    started_at: float  # In monotonic time.
    stall_seconds: float  # The CPU time that the training thread has spent on it.


class BackgroundSnapshots:
    """Copies the state into the node's snapshot files during a step. `loader` reads them.

    Each worker starts as a `Role.READER`. The worker that obtains the node's ``flock`` becomes the
    writer, and allocates the files on a background thread. It has at most one pending snapshot,
    which passes through three calls on the training thread:

    1. `start` launches the copy into the older of the two files.
    2. `wait` blocks until the copy is complete.
    3. `seal_async` starts a thread that verifies the copy and *seals* it, which makes it valid.

    Snapshots are discarded or stopped in these cases::

        cause                             existing snapshots   further snapshots
        `invalidate`                      discarded            yes
        `StateError` in `start`           kept                 no (`Role.STOPPED`)
        an error on a background thread   freed                no (`Role.DISABLED`)

    Args:
        context: This worker's configuration.
        tracked: The tracked objects.
        export_ledger: Returns the records of committed steps that may not be in the event log yet.
            It is called on a background thread.
        export_script: Returns the serialized ``DatasetPosition``.
    """

    def __init__(
        self,
        context: WorkerContext,
        tracked: Tracked,
        export_ledger: Callable[[], bytes],
        export_script: Callable[[], bytes],
    ) -> None:
        self._export_ledger = export_ledger
        self._export_dataset_position = export_script
        self._files = NodeSnapshotFiles(context, tracked)
        self._snapshotter = Snapshotter(tracked)
        self.loader = SnapshotLoader(self._files, tracked, self.invalidate)
        # It is cleared under the thread lock `_files.lock`, so that a canceled snapshot is never
        # sealed. Only the training thread sets it, and only while it is None, which needs no lock.
        self._pending: _UnsealedSnapshot | None = None
        # The monotonic time of the next snapshot. `_seal` sets it before it clears `_pending`.
        self._next_due_at = 0.0

    def start(self, step: int, last: Committed) -> None:
        """Start a snapshot of the state before ``step`` if one is due.

        ``last`` is the preceding step.
        """
        if self._files.role in (Role.STOPPED, Role.DISABLED):
            return
        if self._pending is not None or time.monotonic() < self._next_due_at:
            return
        try:
            file = self._acquire_file()
            if file is None:
                return

            started_at = time.monotonic()
            cpu_start = time.thread_time()
            copy = self._snapshotter.start(
                step,
                chain=last.chain,
                generation=last.generation,
                allocate=partial(self._files.recycle, file),
            )
        except StateError:  # The state is not serializable, which `SerializabilityCheck` reports.
            self._files.stop_writing()
            return
        dataset_position = self._export_dataset_position()
        stall_seconds = time.thread_time() - cpu_start
        self._pending = _UnsealedSnapshot(
            step, file, copy, dataset_position, started_at, stall_seconds
        )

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
        if self._files.role is not Role.READER:
            self.invalidate()

    def invalidate(self) -> None:
        """Invalidate all snapshots on this node."""
        with self._files.lock:  # This also cancels a snapshot that is being sealed.
            self._pending = None
            self._files.pair.invalidate()

    def _acquire_file(self) -> SnapshotFile | None:
        """Return the file for the next snapshot, or None if this worker cannot write one now."""
        files = self._files
        if files.role is Role.READER and not files.try_to_become_writer(self._snapshotter.measure):
            self._next_due_at = time.monotonic() + _LOCK_RETRY_SECONDS
            return None
        return files.next_file()

    def _seal(self, pending: _UnsealedSnapshot, check: SnapshotCheck) -> None:
        """Make a snapshot valid if it passes ``check``, and schedule the next one by its cost."""
        lower_thread_priority()
        try:
            snapshot = pending.copy.result()
            # An invalid snapshot stays unsealed, but its cost still schedules the next snapshot.
            if problem := check(snapshot):
                _log.debug("skipped an in-memory snapshot", step=snapshot.step, reason=problem)
            snapshot.script_state = pending.dataset_position
            ledger = self._export_ledger()

            with self._files.lock:
                if self._pending is not pending:
                    return  # The snapshot was discarded in the meantime.
                # The thread of an earlier, canceled snapshot may have failed and freed the files.
                if not problem and self._files.role is not Role.DISABLED:
                    snapshot_contents.seal(pending.file, snapshot, ledger)
                # This thread handles only this snapshot. Its CPU time delays training if no CPU is
                # idle.
                cost = pending.stall_seconds + snapshot.seconds + time.thread_time()
                self._next_due_at = pending.started_at + snapshot_interval(cost)
                self._pending = None
        except Exception as error:  # noqa: BLE001 - Training continues without snapshots.
            self._files.disable(error)
