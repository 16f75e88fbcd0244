"""Checkpoints and copies for learners, as the session's main thread sees them."""

from __future__ import annotations

import contextlib
import dataclasses
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future

from reknit.checkpoint.manifest import INDEX_NUMBER, assign, is_offline_checkpoint, offline_checkpoint_id
from reknit.checkpoint.storage import is_address
from reknit.checkpoint.tensor_layout import Layout, chunk_count
from reknit.events import CheckpointCommitted, CheckpointFailed, CheckpointHeld, CheckpointRequested, Event
from reknit.runtime.errors import StateError
from reknit.worker.collective.step_agreement import Committed
from reknit.worker.ring import events as ev
from reknit.worker.ring.checkpoint_timing import FINAL_UPLOAD_TIMEOUT
from reknit.worker.ring.driver import RingDriver
from reknit.worker.ring.tasks import StateCopy
from reknit.worker.state.chunk_writer import Writer
from reknit.worker.state.digest import OptimizerDigest, WeightsDigest
from reknit.worker.state.finite_check import weights_are_finite
from reknit.worker.state.snapshot import Snapshot, Snapshotter
from reknit.worker.state.tracked import Tracked

from .memory_snapshots import MemorySnapshots
from .offline_commit import OfflineCommitter

HEIRS = 2
"""Workers, next to the first one, that tell of a copy of which they have nothing to write."""


@dataclasses.dataclass(frozen=True, slots=True)
class _Copy:
    """A copy of the state that a checkpoint is written from."""

    snapshot: Snapshot  # the bytes
    writers: tuple[str, ...]  # who holds it too
    check: Callable[[], str]  # says what is wrong with it, empty if nothing is; asked before any of it counts


class Saving:
    """Takes snapshots between two steps and has them written or sent.

    Args:
        digests: of weights and optimizers, if the ring compares them: then a checkpoint is written only once the step
            that begins with its state was compared, and only if the copy is what was compared.

    Attributes:
        taken_at: step before which its state is copied, -1 if there is none.
        stall: processor seconds of the main thread that this has taken so far.
        recent: copies in the node's memory.
    """

    def __init__(
        self,
        shared: RingDriver,
        tracked: Tracked,
        digests: tuple[WeightsDigest, OptimizerDigest] | None,
        script: Callable[[], bytes] = bytes,  # Returns the serialized position in a stream.
        ledger: Callable[[], bytes] = bytes,  # gives the records that may not be in the log yet
    ) -> None:
        context = shared.context
        self.recent = MemorySnapshots(context, tracked, ledger, script)
        self.taken_at = self._changed_at = self._torn_at = -1
        self.stall = 0.0
        self._digests = digests
        self._script = script
        self._readers: dict[int, Callable[[Layout, memoryview], int]] = {}
        self._lock = threading.Lock()
        self._copied: dict[int, tuple[str, Snapshot, tuple[str, ...]]] = {}
        self._agreed: tuple[int, int, int] = (-1, 0, 0)
        self._worker = context.worker
        self._shared = shared
        self._offline = OfflineCommitter(shared)
        self._post = self._offline.report
        self._snapshotter = Snapshotter(tracked, warm=2)
        self._writer = (
            Writer(
                context.worker,
                job=context.job,
                checkpoint_dir=context.checkpoint_dir,
                keep=context.checkpoint_keep,
                upload_limit=context.upload_limit * 2**20 / max(1, context.nproc_per_node),
                post=self._post,
                finite=lambda snapshot: weights_are_finite(
                    snapshot.layout, snapshot.memory, {name for name, _ in tracked.parameters()}
                ),
            )
            if context.checkpoint_dir
            else None
        )
        self._held: dict[str, _Copy] = {}
        self._warm = False
        self._due: tuple[str, Committed] | None = None
        self.taken = ""  # the newest checkpoint that was agreed on, "" if there is none

    def hear(self, event: Event) -> None:
        """An event of the checkpoint service (bus thread)."""
        if isinstance(event, CheckpointRequested):
            if event.reassigned:
                self._write_more(event)
        elif isinstance(event, CheckpointCommitted | CheckpointFailed):
            if self._writer is not None:
                self._writer.cancel(event.checkpoint)
            self._held.pop(event.checkpoint, None)

    def agreed(self, committed: Committed) -> None:
        """The step's control piece asks for a checkpoint after this step; it is taken at the next `begin`.

        Once an id: a worker that heard of the request late may have made the ring agree on it a second time.
        """
        checkpoint = committed.settled.checkpoint
        if checkpoint and checkpoint != self.taken:
            self.taken = checkpoint
            self._due = (checkpoint, committed)
            self.taken_at = committed.step + 1

    def take_measured(self, committed: Committed, checkpoint: str, *, now: bool) -> None:
        """The state after this step was measured, and may be the best: all that computed the step save it.

        Args:
            now: the next step has begun; else it is copied then.
        """
        if self._writer is not None and self.taken_at != committed.step + 1:
            self._due = (checkpoint, committed)
            self.taken_at = committed.step + 1
            if now:
                self.begin(self.taken_at)

    def take_last(self, committed: Committed, checkpoint: str) -> None:
        """The run is over with this step: its state is a checkpoint too."""
        if self._writer is not None:
            self.taken, self._due = checkpoint, (checkpoint, committed)
            self.taken_at = committed.step + 1
            self.begin(self.taken_at)

    def save_last_offline(self, committed: Committed, weights: int, state: int, timeout: float) -> None:
        """Save the run's last state without the checkpoint service, and wait for the commit.

        ``weights`` and ``state`` are the digests that all workers agreed on after ``committed``.
        """
        context, step = self._shared.context, committed.step + 1
        if not (is_offline_checkpoint(self.taken) and self.taken_at == step):
            self.take_last(committed, offline_checkpoint_id(context.run, step, committed.generation))
        self.wait()
        self.compared(step, weights, state)
        self._offline.wait(FINAL_UPLOAD_TIMEOUT if is_address(context.checkpoint_dir) else timeout)

    def begin(self, step: int) -> None:
        """The state before `step` is in place: take the checkpoint that is due."""
        if not self._warm and step > 0 and (self._writer is not None or self._shared.state.generation > 0):
            # from the first optimizer step on the state has its final size: touch the memory before it is needed
            self._warm = True
            with contextlib.suppress(StateError):  # one that cannot travel is told by `Inspection`; it can be trained
                if self._writer is not None:
                    self._snapshotter.prepare()
                else:
                    self._snapshotter.measure()
        if self._due is None or self._writer is None:
            return
        checkpoint, committed = self._due
        self._due = None
        if committed.step + 1 != step:
            return
        writers = [r.worker for r in committed.owners]
        offline = is_offline_checkpoint(checkpoint)
        if offline:
            writers = writers[:1]
        if self._worker not in writers:
            return
        if offline:
            self._offline.started(checkpoint)
        began = time.thread_time()
        if self._digests is not None:
            self._digests[0].renew()
            self._readers = {**dict(list(self._readers.items())[-1:]), step: self._digests[0].reader()}
        future = self._start(step, committed.chain, committed.generation, checkpoint)
        if future is not None:
            script = self._script()
            self.stall = time.thread_time() - began
            future.add_done_callback(lambda done: self._write(done, checkpoint, writers, script))

    def ready(self) -> object:
        """A learner is about to ask for a copy: touch its memory (any thread); kept as the value is."""
        return self._snapshotter.ready()

    def copy_for_learners(
        self, step: int, chain: int, generation: int, ledger: bytes, script: Callable[[], bytes]
    ) -> None:
        """Copy the state before `step` for all learners that wait for it."""
        self._shared.send(ev.CopyStarted(step))
        try:
            own = script()
            future = self._snapshotter.begin(step, chain=chain, generation=generation, for_learners=True)
        except StateError as error:  # the same at every teacher
            self._shared.send(ev.CopyFailed(str(error), permanent=True))
            return
        future.add_done_callback(lambda done: self._hand_out(done, ledger, own))

    def wait(self) -> None:
        """No copy is running any more: weights may change."""
        self._snapshotter.wait()
        self.recent.wait()

    def close(self, seconds: float) -> None:
        """Finish writing what was begun, within so many seconds."""
        if self._writer is not None:
            self._writer.close(seconds)

    def _start(self, step: int, chain: int, generation: int, checkpoint: str) -> Future[Snapshot] | None:
        try:
            return self._snapshotter.begin(step, chain=chain, generation=generation)
        except StateError as error:
            self._post(CheckpointFailed(checkpoint=checkpoint, reason=str(error), step=step, worker=self._worker))
            return None

    def _write(self, done: Future[Snapshot], checkpoint: str, writers: Sequence[str], script: bytes) -> None:
        assert self._writer is not None
        error = done.exception()
        if error is not None:
            self._post(CheckpointFailed(checkpoint=checkpoint, reason=str(error), worker=self._worker))
            return
        snapshot = done.result()
        snapshot.script = script
        for older in set(self._held) - {checkpoint}:  # a copy at once: the bus thread takes some away too
            self._held.pop(older, None)
        # its files are on the way to the disk while the step is computed that tells whether they may count
        self._writer.write(snapshot, checkpoint, self._share(snapshot, writers), writers=writers, held=True)
        with self._lock:
            self._copied[snapshot.step] = (checkpoint, snapshot, tuple(writers))
        self._release_compared()

    def copies(self, step: int) -> bool:
        """True if the state before this step is copied, or was."""
        return self.taken_at == step or self.recent.copies(step)

    def changed(self, step: int, *, torn: bool) -> None:
        """The script has changed the state since it was copied, before the step's micro-batches: nothing to compare.

        Args:
            torn: it may have done so while weights were copied; then the copy is of no use.
        """
        self._changed_at = step
        if torn:
            self._torn_at = step

    def compared(self, step: int, weights: int, state: int) -> None:
        """All that computed `step` had these digests of weights and optimizers (0: not compared) before it."""
        if step == self._changed_at:
            weights = state = 0
        with self._lock:
            self._agreed = (step, weights, state)
        self._release_compared()
        self.recent.committed(step, lambda snapshot: self._differs(snapshot, weights, 0))

    def forget(self) -> None:
        """Another state was loaded: what was copied of the one before is worth nothing."""
        self.recent.forget()
        with self._lock:
            given_up, self._copied = list(self._copied.values()), {}
        for checkpoint, snapshot, _ in given_up:
            assert self._writer is not None
            self._writer.cancel(checkpoint)
            self._fail(checkpoint, snapshot.step, "its state was not the run's")

    def _release_compared(self) -> None:
        """Let the checkpoint count whose state was copied and compared (whichever thread comes second)."""
        with self._lock:
            step, weights, state = self._agreed
            due = self._copied.pop(step, None)
            # The checkpoint service times out checkpoints that missed their comparison, but not offline ones.
            missed = [at for at, (name, _, _) in self._copied.items() if at < step and is_offline_checkpoint(name)]
            abandoned = [(self._copied.pop(at)[0], at) for at in missed]
        for name, at in abandoned:
            assert self._writer is not None
            self._writer.cancel(name)
            self._fail(name, at, "the copy of the state was finished too late to be verified")
        if due is None:
            return
        checkpoint, snapshot, writers = due
        self._release(checkpoint, snapshot, writers, lambda: self._differs(snapshot, weights, state))

    def _differs(self, snapshot: Snapshot, weights: int, state: int) -> str:
        """What is wrong with a copy of the state, empty if nothing is (writer's thread)."""
        if snapshot.step == self._torn_at:
            return "the script has changed weights while they were copied; from now on it waits for that"
        if self._digests is None:
            return ""
        of_weights, of_state = self._readers.get(snapshot.step, self._digests[0].of), self._digests[1]
        try:
            same = (not weights or of_weights(snapshot.layout, snapshot.memory) == weights) and (
                not state or of_state.of(snapshot.layout, snapshot.memory) == state
            )
        except (KeyError, ValueError):
            return ""  # the script has replaced layers since: what would be compared has other names
        return "" if same else "its copy of the state is not what the workers agreed on: bad memory?"

    def _fail(self, checkpoint: str, step: int, why: str) -> None:
        reason = f"{self._worker}: {why}"
        self._post(CheckpointFailed(checkpoint=checkpoint, reason=reason, step=step, worker=self._worker))

    def _share(self, snapshot: Snapshot, writers: Sequence[str]) -> Sequence[int]:
        """Numbers of the files that this worker writes."""
        assert self._writer is not None
        chunks = chunk_count(snapshot.layout.total, self._writer.chunk_bytes)
        return assign([INDEX_NUMBER, *range(chunks)], writers).get(self._worker, ())

    def _release(
        self, checkpoint: str, snapshot: Snapshot, writers: tuple[str, ...], check: Callable[[], str] = str
    ) -> None:
        assert self._writer is not None
        snapshot.seconds += self.stall
        self._held[checkpoint] = _Copy(snapshot, writers, check)
        self._writer.release(checkpoint, check)
        if not self._share(snapshot, writers) and self._worker in writers[: 1 + HEIRS]:
            # a small state is written by the first worker alone: should it die, somebody must have told of the others
            self._shared.sink.post(
                CheckpointHeld(
                    checkpoint=checkpoint,
                    step=snapshot.step,
                    worker=self._worker,
                    chunks=chunk_count(snapshot.layout.total, self._writer.chunk_bytes),
                    generation=snapshot.generation,
                    chain=snapshot.chain,
                    writers=writers,
                )
            )

    def _write_more(self, event: CheckpointRequested) -> None:
        copy = self._held.get(event.checkpoint)
        mine = event.reassigned.get(self._worker, ())
        if copy is not None and mine and self._writer is not None:
            self._writer.release(event.checkpoint, copy.check)
            self._writer.write(copy.snapshot, event.checkpoint, mine, writers=copy.writers, held=True)

    def _hand_out(self, done: Future[Snapshot], ledger: bytes, script: bytes) -> None:
        error = done.exception()
        if error is not None:  # the learners ask another teacher; this one goes on
            self._shared.send(ev.CopyFailed(f"the copy failed: {error}"))
            return
        snapshot = done.result()
        self._shared.send(
            ev.CopyFinished(
                StateCopy(snapshot.step, snapshot.chain, snapshot.layout.encode(), snapshot.memory, ledger, script)
            )
        )
