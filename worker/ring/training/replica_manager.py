"""Updates, saves and hashes this worker's replica of the training state.

Only the training thread uses this module, and never while the script is computing a micro-batch.
"""

from __future__ import annotations

import time

from reknit._utils.errors import StateError
from reknit.worker.process.accelerator import Downloads
from reknit.worker.ring.data.batches import Batches
from reknit.worker.ring.gradients.accumulation import GradientSum
from reknit.worker.ring.gradients.flat_buffer import FlatPacker, StepSummary
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.protocol.tasks import Result
from reknit.worker.ring.replica.checkpointing import Checkpointer
from reknit.worker.ring.replica.digest import NO_DIGEST
from reknit.worker.ring.replica.serializability_check import SerializabilityCheck
from reknit.worker.ring.replica.tracked import Tracked
from reknit.worker.ring.replica.untracked_optimizers import UntrackedOptimizerCheck
from reknit.worker.ring.runtime.driver import RingDriver

from .replica_loader import ReplicaLoader, refuse_run
from .state_digests import StateDigests


class ReplicaManager:
    """Applies each step to this worker's copy of the training state, and saves that state.

    The step loop calls these methods in each step, and `finish` after the last one:

    1. `begin_step` starts background copies of the state for any checkpoint or snapshot.
    2. `before_micro_batches` records the module buffers that all workers share.
    3. `start_digests` and `report_digests` hash the state, if the ring requests a comparison.
    4. `apply` waits for the copies, and writes the all-reduce result. It then confirms the copies
       with the digests on which the workers have agreed, and schedules the next checkpoint.

    Between micro-batches, the ring can also request `copy_for_joining_workers`, or a load, which
    makes ``position`` jump. A forward pass changes module buffers, such as BatchNorm statistics, on
    this worker only, so `restore_buffers` precedes any copy that may follow a micro-batch.

    Args:
        driver: The interface to the ring protocol.
        tracked: The objects that make up the state.
        batches: Provides the number of samples and micro-batches in each step.
        flat: Unpacks an all-reduce result into the gradients and module buffers.
        digests: Hashes the state for the comparison between workers.
        serializability: Reports a state that cannot be saved.
        untracked_optimizers: Detects optimizers that are missing from ``tracked``.
        checkpointer: Copies the state for checkpoints, snapshots and joining workers.
        loader: Replaces the state with a saved state or with that of a peer.
    """

    def __init__(
        self,
        *,
        driver: RingDriver,
        tracked: Tracked,
        batches: Batches,
        flat: FlatPacker,
        digests: StateDigests,
        serializability: SerializabilityCheck,
        untracked_optimizers: UntrackedOptimizerCheck,
        checkpointer: Checkpointer,
        loader: ReplicaLoader,
    ) -> None:
        self.tracked = tracked
        self._checkpointer = checkpointer
        self.loader = loader
        self._driver = driver
        self._batches = batches
        self._flat = flat
        self.digests = digests
        self._untracked_optimizers = untracked_optimizers
        self._serializability = serializability

        self._progress = loader.progress
        self._catch_up = loader.catch_up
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
            refuse_run(self._driver, f"result of step {step}: {error}", error)

        sample_schedule = self._batches.schedule
        summary = self._flat.apply(
            result.buffer,
            result.on_device,
            samples=self._batches.count(step),
            micro_batch=sample_schedule.micro_batch,
            used_slots=sample_schedule.used_slots(step),
            accumulator=accumulator,
        )

        # The agreed digests verify the copies from `begin_step`. This must precede `schedule`,
        # which may replace the record of this step's checkpoint with that of the next step.
        decision = result.commit.decision
        self._checkpointer.confirm(step, decision.weights_digest, decision.optimizer_digest)
        self._checkpointer.schedule(result.commit)
        self._progress.record_step(result.commit)
        return summary

    def finish(self) -> str | None:
        """Save the final checkpoint of the run.

        Return the reason if this worker cannot confirm that it is durable.
        """
        # A slot of a step that was never committed may have changed the module buffers.
        self._flat.restore_buffers()
        last = self._progress.final_step(self._driver.state)
        if last is None:
            return self._checkpointer.unsaved_final_reason()
        return self._checkpointer.save_final(last)

    def close(self) -> None:
        """Remove the optimizer hook and stop writing checkpoints."""
        self._untracked_optimizers.close()
        self._checkpointer.close()

    def delete_snapshots(self) -> None:
        """Delete this node's in-memory snapshots, so that no worker restores them."""
        self._checkpointer.delete_snapshots()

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
