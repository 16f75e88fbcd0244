"""In-memory snapshots of the training state, from which a run can resume if all of its workers are killed.

All workers have the same state after each step, so snapshots are never sent over the network. On each node, one worker
copies its state into memory owned by the node's agent (see ``worker/agent/snapshot_store.py``). The copy runs during
the next step, and becomes valid when that step is committed, which confirms that all workers had equal weights.
"""

from __future__ import annotations

import contextlib
import fcntl
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future

from reknit.checkpoint.policy import snapshot_interval
from reknit.checkpoint.tensor_layout import Layout
from reknit.config.child_process_env import WorkerContext
from reknit.runtime import log, msgpack_codec
from reknit.runtime.errors import StateError
from reknit.worker.process.cpu_priority import lower_thread_priority
from reknit.worker.process.memory import largest_resident_state, total_memory
from reknit.worker.ring.collective.step_agreement import Committed
from reknit.worker.state.snapshots.buffers import Snapshot
from reknit.worker.state.snapshots.file import pinning_device
from reknit.worker.state.snapshots.header import RingHeader

from . import memory_file, serialization
from .flat_state import weights_are_finite
from .memory_file import MemoryFile
from .snapshotter import Snapshotter
from .tracked import Tracked

_LOCK_RETRY_SECONDS = 0.1
"""The interval at which a worker checks whether the worker that takes the node's snapshots has exited."""
_log = log.get("checkpoint")


class MemorySnapshots:
    """Saves snapshots of the training state in the node's memory, and loads the latest one after a restart.

    Args:
        context: This worker's configuration.
        tracked: The tracked objects.
        export_ledger: Returns the records of committed steps that may not be in the event log yet. It is called on a
            background thread.
        export_script: Returns the serialized ``ScriptState``.
    """

    def __init__(
        self,
        context: WorkerContext,
        tracked: Tracked,
        export_ledger: Callable[[], bytes],
        export_script: Callable[[], bytes],
    ) -> None:
        self._run, self._tracked = context.run, tracked
        self._export_ledger, self._export_script = export_ledger, export_script
        self._files = memory_file.open_files(context.memory, pinning_device(tracked.items.parameters()))
        self._max_size = largest_resident_state(total_memory(), context.snapshot_memory)
        self._snapshotter = Snapshotter(tracked, memory=self._select_file)
        self._preparing: threading.Thread | None = None
        self._pending: tuple[int, Future[Snapshot], bytes] | None = None
        self._lock = threading.Lock()  # Held while a snapshot is sealed or discarded.
        self._target: MemoryFile | None = None
        self._started_at = self._stall = self._next_at = 0.0

    def begin(self, step: int, last: Committed) -> None:
        """Start a snapshot of the state before ``step`` if one is due. ``last`` is the preceding step."""
        if not self._files or self._pending is not None or time.monotonic() < self._next_at or not self._is_prepared():
            return
        self._started_at, cpu_start = time.monotonic(), time.thread_time()
        try:
            future = self._snapshotter.begin(step, chain=last.chain, generation=last.generation)
        except StateError:  # The state is not serializable, which `SerializabilityCheck` reports.
            self._files = ()
            return
        self._pending = step, future, self._export_script()
        self._stall = time.thread_time() - cpu_start

    def wait(self) -> None:
        """Wait until the training state is copied to the in-memory snapshot, so that the weights can be modified."""
        self._snapshotter.wait()

    def is_pending(self, step: int) -> bool:
        """Return whether a snapshot of the state before ``step`` was started but is not yet marked as valid."""
        copy = self._pending
        return copy is not None and copy[0] == step

    def committed(self, step: int, check: Callable[[Snapshot], str] = lambda _: "") -> None:
        """Verify the snapshot taken before the committed ``step`` in the background, and mark it as valid.

        Args:
            step: The committed step.
            check: Returns why the snapshot is invalid, or an empty string. It is called on a background thread.
        """
        if self._pending is not None and self._pending[0] == step:
            arguments = *self._pending[1:], check
            threading.Thread(target=self._seal, args=arguments, name="snapshot-seal", daemon=True).start()

    def discard(self) -> None:
        """Discard the snapshots that this worker took, because its state may have been wrong."""
        if self._preparing is not None:
            self.clear()
        self._pending = None

    def clear(self) -> None:
        """Invalidate all snapshots on this node."""
        with self._lock:  # This also cancels a snapshot that is being sealed.
            self._pending = None
            for file in self._files:
                file.clear()

    def latest(self) -> RingHeader | None:
        """Return the metadata of this run's latest in-memory snapshot on this node, or None if there is none."""
        file = memory_file.latest(self._files)
        sealed = file.sealed() if file is not None else None
        return sealed if sealed is not None and sealed.run == self._run else None

    def load(self) -> tuple[RingHeader, bytes, bytes]:
        """Load the latest in-memory snapshot, and return its metadata, ``ScriptState`` and sample ledger records.

        Raises:
            LookupError: If there is no usable snapshot. The tracked objects are then unchanged.
            StateError: If the snapshot does not match the tracked objects.
        """
        file = memory_file.latest(self._files)
        # The worker that takes snapshots holds the lock permanently. Acquiring it again would release it afterwards.
        lock = contextlib.nullcontext(True) if self._preparing is not None else memory_file.read_lock(self._files)
        with lock as is_locked:
            if file is None or not is_locked:
                raise LookupError("the snapshot in the node's memory is being replaced")
            try:
                sealed, memory, rest = file.read()
            except (StateError, OSError) as error:
                raise LookupError(str(error)) from error
            encoded, script, ledger = msgpack_codec.unpack(rest)
            layout = Layout.decode(encoded)
            if not weights_are_finite(layout, memory, {name for name, _ in self._tracked.parameters()}):
                raise LookupError(
                    f"the snapshot of step {sealed.step} in the node's memory contains NaN or Inf weights"
                )
            try:
                serialization.load(self._tracked, layout, memory)
            except StateError:  # The next worker then resumes from a checkpoint.
                self.clear()
                raise
            return sealed, script, ledger

    def _is_prepared(self) -> bool:
        """Return whether this worker takes the node's snapshots and has finished allocating their memory."""
        if self._preparing is None:
            if not self._files[0].lock(fcntl.LOCK_EX):
                self._next_at = time.monotonic() + _LOCK_RETRY_SECONDS
                return False
            size = self._snapshotter.measure()
            self._preparing = threading.Thread(target=self._prepare, args=(size,), name="snapshot-memory", daemon=True)
            self._preparing.start()
        return not self._preparing.is_alive() and bool(self._files)

    def _prepare(self, size: int) -> None:
        lower_thread_priority()
        try:
            self._check_size(size)
            for file in self._files:
                file.prepare(size)
        except (StateError, OSError) as error:
            self._disable(error)

    def _check_size(self, size: int) -> None:
        if size > self._max_size:
            raise StateError(
                f"the training state has {size >> 20} MiB, but the memory budget for snapshots allows at most "
                f"{self._max_size >> 20} MiB; set --snapshot-memory to more than three times the size of the state"
            )

    def _select_file(self, size: int) -> MemoryFile:
        """Return the in-memory file to use for the next snapshot, so that the latest snapshot is not overwritten."""
        self._check_size(size)  # The state grows when an optimizer takes its first step.
        self._target = next(file for file in self._files if file is not memory_file.latest(self._files))
        return self._target

    def _seal(self, copying: Future[Snapshot], script: bytes, check: Callable[[Snapshot], str]) -> None:
        lower_thread_priority()
        try:
            snapshot = copying.result()
            if problem := check(snapshot):
                _log.debug("skipped an in-memory snapshot", step=snapshot.step, reason=problem)
            rest = msgpack_codec.pack([snapshot.layout.encode(), script, self._export_ledger()])
            with self._lock:
                if self._pending is not None and self._pending[1] is copying and self._target is not None:
                    if not problem:
                        self._target.seal(
                            run=self._run,
                            step=snapshot.step,
                            chain=snapshot.chain,
                            generation=snapshot.generation,
                            size=snapshot.layout.total,
                            rest=rest,
                        )
                    # This thread handles only this snapshot. Its CPU time delays training if no CPU is idle.
                    cost = self._stall + snapshot.seconds + time.thread_time()
                    self._next_at = self._started_at + snapshot_interval(cost)
                    self._pending = None
        except Exception as error:  # noqa: BLE001 - Training continues without snapshots.
            self._disable(error)

    def _disable(self, error: Exception) -> None:
        _log.warning("in-memory snapshots are disabled", reason=str(error))
        files, self._files = self._files, ()
        for file in files:
            with contextlib.suppress(OSError):
                file.release()
