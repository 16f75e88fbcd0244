"""Updates, loads, restores and hashes this worker's replica of the training state.

Only the training thread uses these objects, and never while the script is computing a micro-batch.
"""

from __future__ import annotations

import time
from typing import NoReturn

import torch

from reknit._utils import msgpack_codec
from reknit._utils.errors import RefusedByJob, StateError
from reknit.checkpoint.tensor_layout import Layout
from reknit.events import Range, WorkerCaughtUp
from reknit.worker.process.accelerator import Downloads
from reknit.worker.process.script_misuse import print_notice
from reknit.worker.ring.collective.step_agreement import Committed, StepDecision
from reknit.worker.ring.data.batches import Batches
from reknit.worker.ring.gradients.accumulation import GradientSum
from reknit.worker.ring.gradients.flat_buffer import FlatPacker, StepSummary
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.protocol.tasks import Result, StateCopy
from reknit.worker.ring.protocol.verification import UPDATE_HINT
from reknit.worker.ring.replica import serialization
from reknit.worker.ring.replica.checkpointing import Checkpointer
from reknit.worker.ring.replica.digest import OptimizerDigest, WeightsDigest
from reknit.worker.ring.replica.serializability_check import SerializabilityCheck
from reknit.worker.ring.replica.serialization import differences
from reknit.worker.ring.replica.tracked import Tracked
from reknit.worker.ring.runtime.driver import RingDriver
from reknit.worker.ring.runtime.ledger_queue import LedgerQueue

from .restore import ReplicaRestorer

_MAX_DIVERGENCES = 2
"""A worker is evicted when its weight update has differed from its peers' this many times."""
_MAX_REPORTED_DIFFERENCES = 3
_DIVERGENCE_HINT = (
    "code after the loop over the micro-batches may depend only on values that all workers share "
    "(step.loss, step.metrics and tracked state), not on untracked variables, the time, a file, "
    "ring.id or a local loss; " + UPDATE_HINT
)


class ScriptState:
    """The extra state in a checkpoint: the position in an iterable dataset."""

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
        if self._batches.export() is not None:
            position = msgpack_codec.unpack(data) if data else None
            self._batches.restore(position, step)


class StateDigests:
    """The digests of the weights and the optimizers, which workers compare to detect divergence."""

    def __init__(self, tracked: Tracked, flat: FlatPacker) -> None:
        self._tracked = tracked
        self._flat = flat
        self._version = (0, 0)
        self.weights = WeightsDigest((), (), self._buffers, self._changed_tensors)
        self.weights.renew()
        self.optimizers = OptimizerDigest(tracked)

    def _buffers(self) -> list[torch.Tensor]:
        return [tensor for _, tensor in self._flat.buffers.committed]

    def _changed_tensors(self) -> tuple[list[tuple[str, torch.nn.Parameter]], list[str]] | None:
        """Return the parameters and buffer names to hash, or None if that set is unchanged."""
        version = self._tracked.rescan_modules(), self._flat.buffers.version
        if version == self._version:
            return None
        self._version = version
        return self._tracked.parameters(), [name for name, _ in self._flat.buffers.committed]


class ReplicaManager:
    """Updates, saves, restores and syncs this worker's copy of the training state.

    The step loop calls `begin_step`, `before_micro_batches` and `apply` in each step, and `finish`
    after the last one. `restore` and `load` replace the state, so ``position`` can jump. After
    `load`, the worker replays the steps that it has missed, and takes no in-memory snapshots until
    it has caught up.

    Attributes:
        position: The number of committed steps in the weights.
        chain: The rolling hash of the results of those steps.
    """

    def __init__(
        self,
        *,
        driver: RingDriver,
        tracked: Tracked,
        batches: Batches,
        flat: FlatPacker,
        ledger: LedgerQueue,
        digests: StateDigests,
        script_state: ScriptState,
        serializability: SerializabilityCheck,
        checkpointer: Checkpointer,
        restorer: ReplicaRestorer,
    ) -> None:
        self.tracked = tracked
        self._script_state = script_state
        self.checkpointer = checkpointer
        self.restorer = restorer
        self._driver = driver
        self._batches = batches
        self._flat = flat
        self._ledger = ledger
        self._digests = digests
        self._serializability = serializability

        self.position = 0
        self.chain = 0
        self._last_applied: Committed | None = None
        # The position to which `restore` has set the state, if it was called.
        self._restored_step: int | None = None
        # The latest step for which `before_micro_batches` has run.
        self._entered_step: int | None = None
        # The monotonic time at which the replay started, or None if this worker is up to date.
        self._catching_up_since: float | None = None
        # The number of this worker's differing weight updates that have been reported.
        self._divergences = 0
        # The values that differed from a peer's, which are kept for a later report.
        self._differences: list[str] = []

    def begin_step(self, step: int) -> None:
        """Start any checkpoint or snapshot that is due before ``step``, and notify the ring."""
        self._serializability.check()
        is_live = step == self.position and self._catching_up_since is None
        previous = self._last_committed() if is_live else None
        self.checkpointer.begin_step(step, previous)
        self._driver.send(ev.StepStarted(step))

        if self._catching_up_since is not None and step >= self._driver.state.step:
            seconds = time.monotonic() - self._catching_up_since
            self._catching_up_since = None
            self._publish_caught_up(step, seconds)

    def _publish_caught_up(self, step: int, seconds: float) -> None:
        state = self._driver.state
        generation = state.generation
        if state.world is not None:
            generation = max(generation, state.world.generation)
        event = WorkerCaughtUp(
            worker=self._driver.worker,
            incarnation=state.incarnation,
            generation=generation,
            step=step,
            seconds=seconds,
        )
        self._driver.sink.post(event)

    def before_micro_batches(self, step: int) -> None:
        """Detect the script's changes since the previous step, such as replaced layers."""
        if step == self._entered_step:
            # The script iterates over the step again, and an abandoned slot may have changed the
            # buffers.
            return
        self._entered_step = step
        self._flat.commit_buffers()
        self.checkpointer.before_micro_batches(step)

    def apply(self, step: int, result: Result, rounds: GradientSum | None) -> StepSummary:
        """Write an all-reduce result to the gradients and the module buffers.

        See :meth:`FlatPacker.apply`.
        """
        self.checkpointer.wait()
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
            rounds=rounds,
        )

        decision = result.commit.decision
        self.checkpointer.confirm(step, decision.weights_digest, decision.optimizer_digest)
        self.checkpointer.schedule(result.commit)
        self.position = step + 1
        self.chain = result.commit.chain
        self._last_applied = result.commit
        return summary

    def save_evaluated(self, value: float, *, next_step_started: bool) -> None:
        """Take a checkpoint of the state that was just evaluated for ``--keep-best``."""
        self.checkpointer.record_evaluation(self.position, value)
        last = self._last_committed()
        # The final state is saved in any case.
        if last is not None and self.position < self._driver.state.total:
            self.checkpointer.save_evaluated(last, next_step_started=next_step_started)

    def finish(self) -> str | None:
        """Save the final checkpoint of the run.

        Return the reason if this worker cannot confirm that it is durable.
        """
        # A slot of a step that was never committed may have changed the module buffers.
        self._flat.restore_buffers()
        return self.checkpointer.save_final(self._final_step())

    def _final_step(self) -> Committed | None:
        """Return the step whose owners write the final checkpoint, or None if it is unknown."""
        state = self._driver.state
        if self.position != state.total:
            return None
        if (last := self._last_committed()) is not None:
            return last
        if self._restored_step != state.total and len(state.ring) > 1:
            return None
        # The workers that computed the step were lost before they had saved its result.
        owners = (Range(worker=self._driver.worker, first=0, end=state.config.slots),)
        return Committed(
            state.total - 1, state.generation, owners, StepDecision(owners=owners), self.chain, 0
        )

    def close(self) -> None:
        """Remove the optimizer hook and stop writing checkpoints."""
        self._serializability.close()
        self.checkpointer.close()

    def _last_committed(self) -> Committed | None:
        """Return the step that produced the current state, or None if the state was loaded."""
        last = self._last_applied
        if last is None:
            return None
        if last.step + 1 != self.position or last.chain != self.chain:
            return None
        return last

    def restore(self) -> None:
        """Restore the latest checkpoint or snapshot, because no running worker has the state."""
        self.position, self.chain = self.restorer.restore(self.position, self._ledger)
        self._restored_step = self.position
        self._load_script_state(self.restorer.script)

    def load(self, copy: StateCopy) -> None:
        """Load the training state and the recent sample ledger records that a peer has sent.

        Raises:
            RefusedByJob: If the state does not match the tracked objects, or if this worker's
                weights have repeatedly differed from those of the other workers.
        """
        self.checkpointer.wait()
        layout = Layout.decode(copy.layout)
        if self._driver.state.script_mismatches > self._divergences:
            self._report_divergence(copy.step, layout)
        try:
            serialization.load(self.tracked, layout, copy.memory)
        except StateError as error:
            self._refuse(
                f"the run's state before step {copy.step} does not match this worker's objects: "
                f"{error}",
                error,
            )

        self._flat.commit_buffers()
        self.checkpointer.discard()
        self._ledger.merge(copy.ledger)
        self.start_catching_up()
        self.position = copy.step
        self.chain = copy.chain
        self._driver.send(ev.StateLoaded(copy.step))
        self._load_script_state(copy.script)

    def reload(self, copy: StateCopy) -> None:
        """Load a peer's state again, to undo the script's changes since :meth:`load`."""
        self.checkpointer.wait()
        serialization.load(self.tracked, Layout.decode(copy.layout), copy.memory)
        self._flat.commit_buffers()

    def start_catching_up(self) -> None:
        """Record that this worker starts replaying missed steps.

        It publishes ``worker.caught_up`` when done.
        """
        self._catching_up_since = time.monotonic()

    def _load_script_state(self, data: bytes) -> None:
        self._script_state.load(data, self.position)
        if self._batches.is_exhausted():
            self._driver.send(ev.DataExhausted(self.position))

    def _report_divergence(self, step: int, layout: Layout) -> None:
        """Explain how this worker's state differs from the peer's.

        Warn the first time, and then raise an error.
        """
        self._divergences = self._driver.state.script_mismatches
        if details := self._describe_differences(step, layout):
            self._differences = details[:_MAX_REPORTED_DIFFERENCES]
        summary = (
            f"the script on {self._driver.worker} updated the weights differently than the other "
            f"workers in step {self.position - 1}"
        )
        reason = "; ".join([summary, *self._differences])

        if self._divergences < _MAX_DIVERGENCES:
            print_notice(
                f"{reason}. If this happens again, the worker is evicted; {_DIVERGENCE_HINT}"
            )
            return
        reason = f"{reason}, and this has happened before"
        self._driver.publish_refusal(f"{reason} ({_DIVERGENCE_HINT})")
        raise RefusedByJob(reason, hint=_DIVERGENCE_HINT)

    def _describe_differences(self, step: int, layout: Layout) -> list[str]:
        """List the differences from the state that a peer had before ``step``."""
        details = differences(self.tracked, layout)
        lag = step - self.position
        if lag == 0:
            return details
        # Counters and schedulers have advanced in the meantime, so they always differ.
        unit = "steps" if lag > 1 else "step"
        return [f"{detail}, {lag} {unit} later" for detail in details if ".param_groups." in detail]

    def _refuse(self, reason: str, error: StateError) -> NoReturn:
        """Publish why this worker cannot take part in the run, and raise `RefusedByJob`."""
        message = f"{reason} ({error.hint})" if error.hint else reason
        self._driver.publish_refusal(message)
        raise RefusedByJob(reason, hint=error.hint) from error

    def copy_for_joining_workers(self, step: int) -> None:
        """Copy the state before ``step`` for the joining workers that have requested it."""
        self._flat.restore_buffers()
        self.checkpointer.copy_for_joining_workers(step, self.chain)

    def start_digest(self, downloads: Downloads) -> None:
        """Start to hash the weights on their device.

        Call :meth:`report_digests` after the downloads.
        """
        self._digests.weights.renew()
        self._digests.weights.start(downloads)

    def report_digests(self, step: int) -> None:
        """Pass the digest of the weights to the ring, and at a checkpoint also the optimizers'."""
        weights = self._digests.weights
        digest = weights.take()
        is_saved = step in (self._driver.state.total, self.checkpointer.checkpoint_step)
        state = self._optimizer_digest() if is_saved else 0
        self._driver.send(
            ev.DigestComputed(step, digest, optimizer_digest=state, sketch=weights.sketch())
        )

    def _optimizer_digest(self) -> int:
        cpu_start = time.thread_time()
        try:
            return self._digests.optimizers.take()
        except StateError:
            # The state is not serializable on any worker, which `SerializabilityCheck` has
            # reported.
            return 0
        finally:
            self.checkpointer.stall_seconds += time.thread_time() - cpu_start

    def find_nan_parameter(self) -> str:
        """Return the name of the first trained parameter that contains NaN, or an empty string.

        Inf, buffers and frozen parameters are not checked, because masks legitimately contain
        non-finite values.
        """
        for name, parameter in self.tracked.trained():
            if parameter.detach().isnan().any():
                return name
        return ""

    def final_digest(self) -> int:
        """Return the digest of all tracked objects, without optimizers that cannot be saved."""
        try:
            return serialization.digest(self.tracked)
        except StateError:
            return serialization.digest(self.tracked, optimizers=False)
