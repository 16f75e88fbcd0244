"""Copies of the state in the node's memory: a run whose workers were all killed goes on from its last few steps.

All workers have the same state after each step, so none is sent: on each node one worker copies its own, while the next
step is computed, into memory that the agent keeps (`worker/process/memory.py`). A copy counts once that step was
committed, which the others do only with equal weights.
"""

from __future__ import annotations

import contextlib
import fcntl
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future

from reknit.checkpoint.tensor_layout import Layout
from reknit.config.child_process_env import WorkerContext
from reknit.runtime import log, msgpack_codec
from reknit.runtime.errors import StateError
from reknit.worker.collective.step_agreement import Committed
from reknit.worker.process.cpu_priority import stand_back
from reknit.worker.process.memory import Sealed
from reknit.worker.state import memory_file, serialization
from reknit.worker.state.finite_check import weights_are_finite
from reknit.worker.state.memory_file import MemoryFile
from reknit.worker.state.snapshot import Snapshot, Snapshotter
from reknit.worker.state.tracked import Tracked

SHARE = 0.01
"""Part of the training's time that copying may take: the next copy waits for as long as that needs."""
_ASK_AGAIN = 0.1
"""Seconds after which it is seen again whether another worker of the node still takes the copies."""
_log = log.get("checkpoint")


class MemorySnapshots:
    """Takes the copies, and gives the newest one back; all but `ledger` is called on the main thread.

    Args:
        ledger: gives the records of committed steps that may not be in the log yet (`Pending.export`).
        script: Returns the serialized position in a stream.
    """

    def __init__(
        self, context: WorkerContext, tracked: Tracked, ledger: Callable[[], bytes], script: Callable[[], bytes]
    ) -> None:
        self._run, self._tracked = context.run, tracked
        self._ledger, self._script = ledger, script
        self._files = memory_file.opened(context.memory)
        self._snapshotter = Snapshotter(tracked, warm=0, memory=self._older)
        self._preparing: threading.Thread | None = None
        self._copy: tuple[int, Future[Snapshot], bytes] | None = None
        self._lock = threading.Lock()  # held while a copy is sealed, or forgotten
        self._into: MemoryFile | None = None
        self._began = self._stall = self._due = 0.0

    def begin(self, step: int, last: Committed) -> None:
        """The state before `step` is in place, after `last`: copy it if that is due."""
        if not self._files or self._copy is not None or time.monotonic() < self._due or not self._prepared():
            return
        self._began, used = time.monotonic(), time.thread_time()
        try:
            future = self._snapshotter.begin(step, chain=last.chain, generation=last.generation)
        except StateError:  # it cannot travel: `Inspection` tells that
            self._files = ()
            return
        self._copy = step, future, self._script()
        self._stall = time.thread_time() - used

    def wait(self) -> None:
        """No copy is running any more: weights may change."""
        self._snapshotter.wait()

    def copies(self, step: int) -> bool:
        """True if the state before this step is copied, or was, and the step is not committed yet."""
        copy = self._copy
        return copy is not None and copy[0] == step

    def committed(self, step: int, wrong_with: Callable[[Snapshot], str] = lambda _: "") -> None:
        """This step was computed with the same weights by all: a copy of the state before it is the run's.

        Args:
            wrong_with: says what is wrong with the copy, "" if nothing is (called on another thread).
        """
        if self._copy is not None and self._copy[0] == step:
            told = *self._copy[1:], wrong_with
            threading.Thread(target=self._seal, args=told, name="snapshot-seal", daemon=True).start()

    def forget(self) -> None:
        """The state that this worker had was not the run's, or may not have been: nor are the copies of it."""
        if self._preparing is not None:
            self.clear()
        self._copy = None

    def clear(self) -> None:
        """Nobody goes on from what is in the node's memory now."""
        with self._lock:  # what is being sealed comes too late
            self._copy = None
            for file in self._files:
                file.clear()

    def newest(self) -> Sealed | None:
        """What the workers of this node have left of the run."""
        file = memory_file.newest(self._files)
        sealed = file.sealed() if file is not None else None
        return sealed if sealed is not None and sealed.run == self._run else None

    def load(self) -> tuple[Sealed, bytes, bytes]:
        """Put the newest copy into the tracked objects; returns what it is, the script's variables, and the ledger.

        Raises:
            LookupError: there is none that can be used, and why; nothing was changed.
            StateError: it does not fit the script's objects.
        """
        file = memory_file.newest(self._files)
        # who copies has the lock for good: taken once more, it would be given up after this
        own = contextlib.nullcontext(True) if self._preparing is not None else memory_file.unchanged(self._files)
        with own as held:
            if file is None or not held:
                raise LookupError("the copy in the node's memory is being replaced")
            try:
                sealed, memory, rest = file.read()
            except (StateError, OSError) as error:
                raise LookupError(str(error)) from error
            encoded, script, ledger = msgpack_codec.unpack(rest)
            layout = Layout.decode(encoded)
            if not weights_are_finite(layout, memory, {name for name, _ in self._tracked.parameters()}):
                raise LookupError(f"weights in the copy of step {sealed.step} in the node's memory are NaN or Inf")
            try:
                serialization.load(self._tracked, layout, memory)
            except StateError:  # the next worker begins from a checkpoint
                self.clear()
                raise
            return sealed, script, ledger

    def _prepared(self) -> bool:
        """True if this worker is the one that copies, and the memory was touched; that takes a while the first time."""
        if self._preparing is None:
            if not self._files[0].lock(fcntl.LOCK_EX):
                self._due = time.monotonic() + _ASK_AGAIN
                return False
            size = self._snapshotter.measure()
            self._preparing = threading.Thread(target=self._prepare, args=(size,), name="snapshot-memory", daemon=True)
            self._preparing.start()
        return not self._preparing.is_alive() and bool(self._files)

    def _prepare(self, size: int) -> None:
        stand_back()
        try:
            for file in self._files:
                file.prepare(size)
        except (StateError, OSError) as error:
            self._give_up(error)

    def _older(self) -> MemoryFile:
        """The file that does not hold the newest copy."""
        self._into = next(file for file in self._files if file is not memory_file.newest(self._files))
        return self._into

    def _seal(self, copying: Future[Snapshot], script: bytes, wrong_with: Callable[[Snapshot], str]) -> None:
        stand_back()
        try:
            snapshot = copying.result()
            if why := wrong_with(snapshot):
                _log.debug("a copy in the node's memory is left out", step=snapshot.step, reason=why)
            used = time.thread_time()
            ledger = self._ledger()  # of fast steps there are hundreds, and the script waits for the GIL meanwhile
            self._stall += time.thread_time() - used
            rest = msgpack_codec.pack([snapshot.layout.encode(), script, ledger])
            with self._lock:
                if self._copy is not None and self._copy[1] is copying and self._into is not None:
                    if not why:
                        self._into.seal(
                            run=self._run,
                            step=snapshot.step,
                            chain=snapshot.chain,
                            generation=snapshot.generation,
                            size=snapshot.layout.total,
                            rest=rest,
                        )
                    self._due = self._began + (self._stall + snapshot.seconds) / SHARE
                    self._copy = None
        except Exception as error:  # noqa: BLE001 - whatever it is, the training goes on without copies
            self._give_up(error)

    def _give_up(self, error: Exception) -> None:
        _log.warning("no copies of the state in the node's memory", reason=str(error))
        self._files = ()
