"""Updates, loads, restores and hashes this worker's replica of the training state.

Only the training thread uses these objects, and never while the script is computing a micro-batch.
"""

from __future__ import annotations

import time
from typing import NoReturn

from reknit._utils import msgpack_codec
from reknit._utils.errors import RefusedByJob, StateError
from reknit.checkpoint.tensor_layout import Layout
from reknit.worker.process.accelerator import Downloads
from reknit.worker.ring.data.batches import Batches
from reknit.worker.ring.gradients.accumulation import GradientSum
from reknit.worker.ring.gradients.flat_buffer import FlatPacker, StepSummary
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.protocol.tasks import Result, StateCopy
from reknit.worker.ring.replica import serialization
from reknit.worker.ring.replica.checkpointing import Checkpointer
from reknit.worker.ring.replica.digest import NO_DIGEST
from reknit.worker.ring.replica.serializability_check import SerializabilityCheck
from reknit.worker.ring.replica.tracked import Tracked
from reknit.worker.ring.replica.untracked_optimizers import UntrackedOptimizerCheck
from reknit.worker.ring.runtime.driver import RingDriver

from .divergence_reporter import DivergenceReporter
from .replica_progress import CatchUpTracker, ReplicaProgress, StateOrigin
from .restore import ReplicaRestorer
from .state_digests import StateDigests


class DatasetPosition:
    """The position in an iterable dataset, which a saved state holds in its ``script`` field."""

    def __init__(self, batches: Batches) -> None:
        self._batches = batches

    def export(self) -> bytes:
        """Serialize the position in an iterable dataset."""
        position = self._batches.export()
        if position is None:
            return b""
        return msgpack_codec.pack(position)

    def load(self, data: bytes, step: int) -> None:
        """Restore the dataset position at ``step``."""
        has_position = self._batches.export() is not None
        if has_position:
            position = msgpack_codec.unpack(data) if data else None
            self._batches.restore(position, step)


class ReplicaManager:
    """Updates, saves, restores and syncs this worker's copy of the training state.

    The step loop calls `begin_step`, `before_micro_batches` and `apply` in each step, and `finish`
    after the last one. `restore_saved_state` and `load_peer_state` replace the state, so
    ``position`` can jump. After `load_peer_state`, the worker replays the steps that it has missed,
    and takes no in-memory snapshots until it has caught up.

    Two rules determine the order of the calls inside these methods:

    * The checkpointer copies the state in the background during a step. Its `wait` must return
      before a result or a peer's state is written to the tracked objects.
    * A forward pass changes module buffers, such as BatchNorm statistics, on this worker only.
      `commit_buffers` records the values that all workers share, so it follows each load.
      `restore_buffers` returns to those values before a copy that may follow a micro-batch.

    Args:
        driver: The interface to the ring protocol.
        tracked: The objects that make up the state.
        batches: Provides the number of samples and micro-batches in each step.
        flat: Unpacks an all-reduce result into the gradients and module buffers.
        digests: Hashes the state for the comparison between workers.
        dataset_position: Is loaded together with the tracked objects.
        serializability: Reports a state that cannot be saved.
        untracked_optimizers: Detects optimizers that are missing from ``tracked``.
        checkpointer: Copies the state for checkpoints, snapshots and joining workers.
        restorer: Loads a checkpoint or snapshot, and commits its module buffers.
    """

    def __init__(
        self,
        *,
        driver: RingDriver,
        tracked: Tracked,
        batches: Batches,
        flat: FlatPacker,
        digests: StateDigests,
        dataset_position: DatasetPosition,
        serializability: SerializabilityCheck,
        untracked_optimizers: UntrackedOptimizerCheck,
        checkpointer: Checkpointer,
        restorer: ReplicaRestorer,
    ) -> None:
        self.tracked = tracked
        self._dataset_position = dataset_position
        self._checkpointer = checkpointer
        self._restorer = restorer
        self._driver = driver
        self._batches = batches
        self._flat = flat
        self.digests = digests
        self._untracked_optimizers = untracked_optimizers
        self._divergence = DivergenceReporter(driver, tracked)
        self._serializability = serializability

        self._progress = ReplicaProgress()
        self._catch_up = CatchUpTracker(driver)
        # The latest step for which `before_micro_batches` has run.
        self._entered_step: int | None = None

    @property
    def position(self) -> int:
        """The number of committed steps in the weights."""
        return self._progress.position

    @property
    def chain(self) -> int:
        """The rolling hash of the results of those steps."""
        return self._progress.chain

    def begin_step(self, step: int) -> None:
        """Start any checkpoint or snapshot that is due before ``step``, and notify the ring."""
        self._untracked_optimizers.count_step()
        self._serializability.check()
        is_replaying = self._catch_up.is_replaying
        self._checkpointer.start_checkpoint(step)
        # A snapshot needs the record of the preceding step, which a newly loaded state lacks.
        previous = self._progress.last_applied
        if previous is not None and step == previous.step + 1 and not is_replaying:
            self._checkpointer.start_snapshot(step, previous)
        # The script runs next, and could modify the state while these copies are in progress.
        self._checkpointer.guard_copies(step)

        self._driver.handle_event(ev.StepStarted(step))
        if is_replaying:
            self._catch_up.finish_if_current(step)

    def before_micro_batches(self, step: int) -> None:
        """Detect the script's changes since the previous step, such as replaced layers."""
        if step == self._entered_step:
            # The script iterates over the step again, and an abandoned slot may have changed the
            # buffers.
            return
        self._entered_step = step
        self._flat.commit_buffers()
        self._checkpointer.before_micro_batches(step)

    def apply(self, step: int, result: Result, accumulator: GradientSum | None) -> StepSummary:
        """Write an all-reduce result to the gradients and the module buffers.

        See :meth:`FlatPacker.apply`.
        """
        self._checkpointer.wait()
        try:
            # The layout differs if this worker computed no slot since the script changed what is
            # trained.
            self._flat.adopt_layout(result.shape)
        except StateError as error:
            self._refuse(f"result of step {step}: {error}", error)

        schedule = self._batches.schedule
        summary = self._flat.apply(
            result.buffer,
            result.on_device,
            samples=self._batches.count(step),
            micro_batch=schedule.micro_batch,
            used_slots=schedule.used_slots(step),
            accumulator=accumulator,
        )

        # The agreed digests verify the copies from `begin_step`. This must precede `schedule`,
        # which may replace the record of this step's checkpoint with that of the next step.
        decision = result.commit.decision
        self._checkpointer.confirm(step, decision.weights_digest, decision.optimizer_digest)
        self._checkpointer.schedule(result.commit)
        self._progress.record_step(result.commit)
        return summary

    def save_evaluated(self, value: float, *, next_step_started: bool) -> None:
        """Take a checkpoint of the state that was just evaluated for ``--keep-best``."""
        self._checkpointer.record_evaluation(self.position, value)
        last = self._progress.last_applied
        # The final state is saved in any case.
        if last is not None and self.position < self._driver.state.total:
            self._checkpointer.save_evaluated(last, next_step_started=next_step_started)

    def finish(self) -> str | None:
        """Save the final checkpoint of the run.

        Return the reason if this worker cannot confirm that it is durable.
        """
        # A slot of a step that was never committed may have changed the module buffers.
        self._flat.restore_buffers()
        last = self._progress.final_step(self._driver.state)
        if last is None:
            return self._checkpointer.check_saved_by_peers()
        return self._checkpointer.save_final(last)

    def close(self) -> None:
        """Remove the optimizer hook and stop writing checkpoints."""
        self._untracked_optimizers.close()
        self._checkpointer.close()

    def delete_snapshots(self) -> None:
        """Delete this node's in-memory snapshots, so that no worker restores them."""
        self._checkpointer.delete_snapshots()

    def restore_saved_state(self) -> None:
        """Restore the latest checkpoint or snapshot, because no running worker has the state."""
        restored = self._restorer.restore(self.position, self._driver.ledger)
        self._progress.record_load(restored.step, restored.chain, StateOrigin.RESTORE)
        self._load_dataset_position(restored.script)

    def load_peer_state(self, copy: StateCopy) -> None:
        """Load the training state and the recent sample ledger records that a peer has sent.

        Raises:
            RefusedByJob: If the state does not match the tracked objects, or if this worker's
                weights have repeatedly differed from those of the other workers.
        """
        self._checkpointer.wait()
        layout = Layout.decode(copy.layout)
        self._divergence.warn_or_evict(self.position, copy.step, layout)
        try:
            serialization.load(self.tracked, layout, copy.memory)
        except StateError as error:
            self._refuse(
                f"the run's state before step {copy.step} does not match this worker's objects: "
                f"{error}",
                error,
            )

        self._flat.commit_buffers()
        self._checkpointer.discard()  # Its unverified copies hold the state that was replaced.
        self._driver.ledger.merge(copy.ledger)
        self.start_catching_up()
        self._progress.record_load(copy.step, copy.chain, StateOrigin.PEER)
        self._driver.handle_event(ev.StateLoaded(copy.step))
        # This uses the new `position`, and may report to the ring that the data ends there.
        self._load_dataset_position(copy.script)

    def reload_peer_state(self, copy: StateCopy) -> None:
        """Load a peer's state again, to undo the script's changes since :meth:`load_peer_state`.

        Suppose that the script calls ``scheduler.step()`` before ``for batch in step``. The peer
        copies its state after that call. A joining worker loads the copy and then runs the same
        line, so its scheduler would be one step ahead without this second load.
        """
        self._checkpointer.wait()
        serialization.load(self.tracked, Layout.decode(copy.layout), copy.memory)
        self._flat.commit_buffers()

    def start_catching_up(self) -> None:
        """Record that this worker starts replaying missed steps.

        It publishes ``worker.caught_up`` when done.
        """
        self._catch_up.start()

    def _load_dataset_position(self, data: bytes) -> None:
        self._dataset_position.load(data, self.position)
        if self._batches.is_exhausted():
            self._driver.handle_event(ev.DataExhausted(self.position))

    def _refuse(self, reason: str, error: StateError) -> NoReturn:
        """Publish why this worker cannot take part in the run, and raise `RefusedByJob`."""
        message = f"{reason} ({error.hint})" if error.hint else reason
        self._driver.publish_refusal(message)
        raise RefusedByJob(reason, hint=error.hint) from error

    def copy_for_joining_workers(self, step: int) -> None:
        """Copy the state before ``step`` for the joining workers that have requested it."""
        self._flat.restore_buffers()
        self._checkpointer.copy_for_joining_workers(step, self.chain)

    def start_digests(self, downloads: Downloads) -> None:
        """Start hashing the weights. Wait for ``downloads`` before :meth:`report_digests`."""
        self.digests.start(downloads)

    def report_digests(self, step: int) -> None:
        """Pass the digest of the weights to the ring, and at a checkpoint also the optimizers'."""
        digest, sketch = self.digests.finish()
        optimizer_digest = NO_DIGEST
        if step in (self._driver.state.total, self._checkpointer.checkpoint_step):
            cpu_start = time.thread_time()
            optimizer_digest = self.digests.optimizer_digest()
            self._checkpointer.add_stall(time.thread_time() - cpu_start)
        self._driver.handle_event(ev.DigestComputed(step, digest, optimizer_digest, sketch))
