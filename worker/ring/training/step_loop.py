"""The step loop of a ring worker: everything that the training thread does in a step, in order.

The script drives the loop through two nested iterators::

    for step in ring.steps(dataset):  # StepLoop.steps
        for batch in step:  # StepLoop.micro_batches
            step.backward(evaluate_loss(batch))
        optimizer.step()

The ring thread decides what this worker does next, and passes that decision as a *task*. A step
goes as follows:

1. Get the next task. If the task is to restore a saved state or to load a peer's, do that first
   (``_next_task``).
2. For each of this worker's slots, yield a micro-batch, on which the script runs forward and
   backward (``_run_slot``).
3. Add the slot's gradients to those of the previous slots, on the model's device (``_add_slot``).
   After the last slot, wait for the device, and hand the sums over to the ring thread
   (``_submit_sums``).
4. Wait for the all-reduce (``_next_task`` again). If a peer fails meanwhile, its slots arrive as
   further tasks.
5. Write the mean gradient to ``.grad`` (``_apply_result``), which ends the inner loop.
6. The script steps its optimizer, and can evaluate or save. Then it requests the next step.

Optional features attach at these points:

* Script checks, fault injection and event reports are ``StepHook`` objects.
* Checkpoints and snapshots attach to ``Replica.begin_step``, ``before_micro_batches``, ``apply``
  and ``finish``.
* Redundant computation is a kind of task (``_compute_redundant_slot``).
* Evaluation runs between steps, and uses ``position`` and ``report_busy``.

``index`` always means the ring's step number. With gradient accumulation, one ``Step`` spans
several of them.
"""

from __future__ import annotations

import dataclasses
import inspect
import math
import os
import signal
import threading
import time
from collections.abc import Generator, Iterator, Sequence
from typing import Any, Literal, assert_never

import torch

from reknit._utils.errors import UnsupportedInRingMode, UsageError
from reknit.events import WorkerFinished
from reknit.network.reduction.block_sum import Blocks
from reknit.worker.process import sigterm
from reknit.worker.process.accelerator import Downloads
from reknit.worker.process.failure import Interrupted, Left
from reknit.worker.process.script_misuse import print_notice
from reknit.worker.reduction import flat_layout
from reknit.worker.ring.collective.means import ordered_means
from reknit.worker.ring.collective.redundant_computation import NO_GRADIENT
from reknit.worker.ring.collective.step_agreement import SlotNote
from reknit.worker.ring.collective.transport import TransportChoice
from reknit.worker.ring.data.batches import Batches
from reknit.worker.ring.gradients.accumulation import SQUARED_NORM, Accumulation, squared_norm
from reknit.worker.ring.gradients.flat_buffer import FlatLayout
from reknit.worker.ring.gradients.overlap import BackwardOverlap
from reknit.worker.ring.gradients.slot_sums import GradientBuffer, SlotSums
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.protocol.tasks import (
    Apply,
    Audit,
    Begin,
    Compute,
    Copy,
    Done,
    Leave,
    Load,
    Rejoin,
    Restore,
    Result,
    StateCopy,
    Task,
    Verify,
)
from reknit.worker.ring.runtime.driver import RingDriver
from reknit.worker.ring.runtime.heartbeat import HeartbeatMeter
from reknit.worker.ring.runtime.step_timeline import StepTimeline
from reknit.worker.state.tensors import content_digest

from .hooks import StepHook
from .job_client import JobClient
from .replica import Replica
from .step_api import SlotRecorder, Step

_WAKE_BYTES = 8 << 20
"""The gradient size in bytes above which the all-reduce starts while the weight digest is still
being computed.
"""
_LEAVE_TIMEOUT = 5.0
"""Seconds that a worker which leaves early waits to be released, and again for its pending data to
be sent.
"""

Stage = Literal["", "before", "after", "end"]
"""Whether the script is before or after a step's micro-batch loop, or at the end of the run.

It is empty at first.
"""


@dataclasses.dataclass(frozen=True, slots=True)
class RunPosition:
    """A position in the training script, between two micro-batch loops, that has the same value on all workers."""

    stage: Stage
    step: int  # The number of committed steps.
    chain: int  # The rolling hash of their results.


class StepLoop:
    """Runs the steps of one training run on the training thread.

    Attributes:
        current: The step that the script received last, or None before the first and after the last
            step.
        index: The step that this worker is computing.
        slot: The slot that the script is computing, or -1 between micro-batches.
        samples: The sample IDs of the current micro-batch, for failure reports.
        left_early: Whether the script has left the loop through ``break`` or an exception.
        ended: Whether this worker's part in the run is over, so that nothing remains to agree on.
    """

    def __init__(
        self,
        *,
        driver: RingDriver,
        job: JobClient,
        replica: Replica,
        batches: Batches,
        flat: FlatLayout,
        sums: SlotSums,
        downloads: Downloads,
        transport: TransportChoice,
        overlap: BackwardOverlap,
        accumulation: Accumulation,
        meter: HeartbeatMeter,
        timeline: StepTimeline,
        hooks: Sequence[StepHook],
    ) -> None:
        self.driver = driver
        self.job = job
        self.replica = replica
        self.batches = batches
        self.overlap = overlap
        self.timeline = timeline
        self.hooks = hooks
        self.downloads = downloads
        self._flat = flat
        self._sums = sums
        self._transport = transport
        self._accumulation = accumulation
        self._meter = meter
        self._thread = threading.current_thread()

        self.current: Step | None = None
        self.stage: Stage = ""
        self.index = self.slot = -1
        self.samples: tuple[int, ...] = ()
        self.left_early = self.ended = False
        # The slot in which the script left a further pass over the current step.
        self._abandoned_slot = -1
        self._has_applied = False
        self._sums_step = -1  # The step that the sums, the notes and the durations belong to.
        self._notes: dict[int, SlotNote] = {}
        self._slot_seconds: list[float] = []
        self._micro_batch = batches.schedule.micro_batch
        self._shape = flat.shape
        # None unless the current slot is compared with another worker's.
        self._batch_digest: int | None = None
        # A peer's state that arrived before the script started the step.
        self._received: StateCopy | None = None

    @property
    def failed_slot(self) -> int:
        """The slot to name in the report of an exception that the script has raised, or -1 if there is none."""
        return self.slot if self.slot >= 0 else self._abandoned_slot

    # The outer loop.

    def steps(self) -> Iterator[Step]:
        """Yield the steps of the run. See :meth:`Ring.steps`."""
        first = self._next_task(None)
        assert isinstance(first, Begin), f"a run must start with {first}"
        self.index = first.step
        self.driver.send(ev.LoopEntered(first.step))

        while self.index < self.driver.state.total:
            sigterm.reinstall_handler()
            self.replica.begin_step(self.index)
            # A joining worker can start after some rounds of an accumulated step.
            first_round = self.index - self._accumulation.rounds_done
            self.batches.begin(first_round)
            for hook in self.hooks:
                hook.before_step(self.index)

            step = self.current = Step(self, first_round)
            self.stage = "before"
            try:
                yield step  # The script runs `micro_batches`, and then steps its optimizer.
            except GeneratorExit:  # Whether this was a `break` or an exception is only known later.
                self.left_early = True
                raise

            step.check_finished()
            self._accumulation.check_learning_rates()
            self._abandoned_slot = -1
            self.samples = ()
            for hook in self.hooks:
                hook.after_step(step.index)
            self.index = step.index + 1

        self.current = None
        self._finish_after_last_step()

    # The inner loop.

    def micro_batches(self, step: Step) -> Generator[Any]:
        """Yield this worker's micro-batches until the step's all-reduced gradient has been written to ``.grad``."""
        self._check_thread()
        if step is not self.current:
            raise UsageError(
                f"cannot iterate over the micro-batches of step {step.index}, because that step "
                "has ended",
                hint="iterate over them before requesting the next step",
            )
        if step.complete:
            yield from self._further_pass(step)
            return

        self._before_micro_batches(step)
        while not step.complete:
            match self._next_task(step):
                case Compute(index, slot, orphan):
                    yield from self._compute_slot(step, index, slot, orphan=orphan)
                case Audit(index, slot):
                    yield from self._compute_redundant_slot(step, index, slot)
                case Apply(index, result):
                    self._apply_result(step, index, result)
                case Begin(index):  # A peer's state was loaded.
                    if index != step.index:
                        # The script has skipped the steps in between.
                        self.driver.send(ev.LoopEntered(index))
                    step.index = index
                case Done():
                    raise self._finish_with_peers()
                case never:
                    assert_never(never)

    def _before_micro_batches(self, step: Step) -> None:
        if self._accumulation.rounds_done:
            step.index = self.replica.position
        for hook in self.hooks:
            hook.before_micro_batches(step.index)
        if self._received is not None and self._received.step == step.index:
            # The peer copied its state at this point of its script, so this script has just applied
            # its changes twice.
            self.replica.reload(self._received)
        self._received = None
        self.replica.before_micro_batches(step.index)
        self.timeline.mark("step.script")

    def _next_task(self, step: Step | None) -> Compute | Audit | Apply | Begin | Done:
        """Return the next task that involves the script, after handling tasks that restore, copy or verify state."""
        while True:
            match self._wait_for_task():
                case Restore():
                    self.replica.restore()
                case Load(copy):
                    self.replica.load(copy)
                    if step is None:
                        self._received = copy
                    else:
                        self.replica.begin_step(copy.step)
                    return Begin(copy.step)
                case Copy(index):
                    self.replica.copy_for_joining_workers(index)
                case Verify(index):
                    self.replica.report_digests(index)
                case Rejoin(last_step, has_state):  # This worker was evicted.
                    if has_state:
                        self.replica.start_catching_up()
                    self.job.register(last_step)
                case Leave(reason):
                    self.ended = True
                    raise Left(reason)
                case Compute() | Audit() | Apply() | Begin() | Done() as task:
                    return task
                case never:
                    assert_never(never)

    def _wait_for_task(self) -> Task:
        """Return the next task.

        Unless more slots follow, first pass the sums of the computed slots to the ring.
        """
        task = self.driver.poll_task()
        if task is None:
            self._submit_sums()
            task = self.driver.next_task()
        if isinstance(task, Verify):
            # The digest and the sums share one wait for the device.
            self.replica.start_digest(self.downloads)
        if isinstance(task, Copy | Verify) and self.driver.has_free_slot():
            # The sums stay open, because each remaining slot would need a buffer otherwise.
            self.downloads.wait()
        elif not isinstance(task, Compute):
            self._submit_sums(digest_follows=isinstance(task, Verify))
        return task

    def _compute_slot(self, step: Step, index: int, slot: int, *, orphan: bool) -> Generator[Any]:
        """Compute one micro-batch and submit its gradient.

        ``orphan`` means that its original owner has failed.
        """
        started = time.monotonic()
        yield from self._run_slot(step, index, slot)
        self._finish_slot(step, index, slot)
        seconds = time.monotonic() - started
        self._slot_seconds.append(seconds)
        if orphan:
            trace = self.driver.state.trace
            self.driver.sink.span(
                "step.recompute", started, started + seconds, trace, step=index, slot=slot
            )

    def _run_slot(self, step: Step, index: int, slot: int) -> Generator[Any]:
        """Yield one micro-batch to the script, which runs the forward and backward passes."""
        batch = self._begin_slot(step, index, slot)
        self._follow_layout(index)
        is_last = self.overlap.enabled and not self.driver.has_free_slot()
        if is_last:
            self._submit_sums()
        self.overlap.begin(index, slot, full=self.batches.size == self._micro_batch, last=is_last)
        self.timeline.fetched(slot)
        for hook in self.hooks:
            hook.before_slot(index)
        try:
            if self.batches.size:  # The collate function can drop all samples.
                yield batch
        except GeneratorExit:  # The script gets this slot again if it iterates over the step again.
            self.overlap.cancel()
            self.driver.send(ev.SlotAbandoned(slot))
            raise
        for hook in self.hooks:
            hook.after_slot()
        if not self._take_back_slot(step):
            raise _unprocessed_slot_error(index)
        self.timeline.computed()

    def after_backward(self, index: int, scaler: torch.amp.GradScaler | None) -> None:
        """Notify the hooks that a backward pass of the script has ended."""
        for hook in self.hooks:
            hook.after_backward(index, scaler)

    def _finish_slot(self, step: Step, index: int, slot: int) -> None:
        """Add a micro-batch's gradients to this worker's sums, and note what the ring needs to know about it."""
        recorder = self._end_slot(step, index)
        # The other workers must confirm that they cannot compute a micro-batch that an exception
        # made the script skip.
        caught = recorder.error if self.job.bus is not None else ""
        # The script may have modified its copy of the batch.
        if caught and self._batch_digest is None:
            self._batch_digest = content_digest.digest(self.batches.fetch(index, slot))
        if caught or (self._batch_digest is not None and self.driver.is_audited(index, slot)):
            self._submit_digests(index, slot, recorder, caught)
        ends_epoch = index + 1 >= self.driver.state.total or self.batches.ends_epoch(index)
        more_rounds = not ends_epoch and self._accumulation.continues_after(index)
        note = SlotNote(slot, lane=self.batches.note(index, slot), accumulates=more_rounds)
        has_gradient = recorder.has_loss or any(self._flat.has_gradients())
        if self._accumulation.measures_noise and has_gradient and recorder.weight:
            gradients = self._flat.scaled_gradients(recorder.scale / self._micro_batch)
            norm = squared_norm(gradients) * (self._micro_batch / recorder.weight) ** 2
            note = dataclasses.replace(note, metrics={SQUARED_NORM: (norm, 1.0)})
        buffer, copied = self.overlap.end(scaled=recorder.scale != self._micro_batch)
        self._add_slot(index, recorder, note, buffer, copied)
        self.slot = -1
        self.samples = ()

    def _submit_sums(self, *, digest_follows: bool = False) -> None:
        """Wait for the device, and pass the sums and the notes of the computed micro-batches to the ring thread."""
        if not self._sums:
            self.downloads.wait()
            return
        started = time.monotonic()
        shape = self.driver.state.slot_shape
        sums = self._sums.finish(self._blocks(self._sums_step), shape)
        durations = self._slot_seconds
        self._slot_seconds = []
        # Until now, the device may have been computing any of these micro-batches.
        for seconds in durations:
            self._meter.record_slot(seconds + (time.monotonic() - started) / len(durations))
        for item in sums:
            notes = tuple(
                note for slot in item.slots if (note := self._notes.pop(slot)) != SlotNote(slot)
            )
            urgent = shape.nbytes > _WAKE_BYTES or not digest_follows
            self.driver.send(ev.SlotsComputed(self._sums_step, item, notes, urgent=urgent))
        if self.slot < 0:
            self.overlap.submitted()

    def _apply_result(self, step: Step, index: int, result: Result) -> None:
        """Write an all-reduce result to ``.grad``, and complete the step unless gradient accumulation continues."""
        committed = result.commit
        decision = result.commit.decision
        accumulation = self._accumulation
        self.timeline.result(
            index, committed.generation, opens=committed.owners[-1].worker == self.driver.worker
        )
        self.batches.applied(index, decision.lanes)
        samples = self.batches.count(index)
        for hook in self.hooks:
            hook.before_apply(index, result)

        accumulation.gradients.is_last_round = not decision.accumulates
        summary = self.replica.apply(
            index, result, accumulation.gradients if accumulation.schedule else None
        )
        accumulation.add(decision, samples)
        self.batches.seed_after_micro_batches(index)
        self._meter.record_step(samples, summary.loss)
        self._has_applied = True
        for hook in self.hooks:
            hook.after_apply(committed, summary)

        if decision.accumulates:
            step.index = self.index = index + 1
            self.replica.begin_step(self.index)
            self.replica.before_micro_batches(self.index)
            return

        total = accumulation.end()
        step.set_result(summary, total.metrics, total.nonfinite)
        step.rounds = total.rounds
        step.batch = total.samples
        step.noise = total.noise
        step.generation = committed.generation
        step.complete = True
        self.stage = "after"
        for hook in self.hooks:
            hook.after_micro_batches(step, summary)
        self.driver.enter("user")

    # The parts that all kinds of slots share.

    def _begin_slot(self, step: Step, index: int, slot: int) -> Any:
        """Reset the gradients and module buffers, seed the random generators, and return the next micro-batch."""
        self._flat.begin_slot()
        self.index, self.slot, self.samples = index, slot, self.batches.samples(index, slot)
        long_seek = self.batches.needs_long_seek(index, slot)
        if long_seek:  # A worker in this phase is not considered hung.
            self.driver.enter("sync")
        batch = self.batches.fetch(index, slot)
        if long_seek:
            self.driver.enter("compute")
        # The samples of a stream are known only now.
        self.samples = self.batches.samples(index, slot)
        # The script can modify the batch, so a slot that is selected for comparison later must be
        # computed again.
        self._batch_digest = (
            content_digest.digest(batch) if self.driver.is_audited(index, slot) else None
        )
        step.begin_slot(self.batches.size, self.batches.size_warning)
        return batch

    def _take_back_slot(self, step: Step) -> bool:
        """Discard the gradients of a skipped micro-batch, and return whether the script has processed or skipped it."""
        self._check_thread()
        # The layout does not yet contain the parameters that the script has just unfrozen, and may
        # have frozen again.
        trainable = self.replica.tracked.trainable
        if step.has_skipped_slot():
            for _, parameter in trainable():
                parameter.grad = None
            return True
        return (
            not self.batches.size
            or step.backward_called
            # This is faster than `trainable`, which visits all modules.
            or any(self._flat.has_gradients())
            or any(parameter.grad is not None for _, parameter in trainable())
        )

    def _check_thread(self) -> None:
        if threading.current_thread() is not self._thread:
            raise UsageError(
                f"a micro-batch was requested on the thread {threading.current_thread().name}, "
                f"but ring.steps was called on {self._thread.name}",
                hint=(
                    "ring mode cannot read ahead, so iterate over the step on the thread that "
                    "called ring.steps; to load data in the background, pass a DataLoader with "
                    "num_workers to ring.steps"
                ),
            )

    def _end_slot(self, step: Step, index: int) -> SlotRecorder:
        recorder = step.end_slot()
        self._flat.check_unchanged()
        self._flat.update_layout()
        self._follow_layout(index)
        return recorder

    def _follow_layout(self, index: int) -> None:
        """Notify the ring if the gradient buffer layout has changed, for example because a layer was unfrozen."""
        if self._flat.shape is self._shape:
            return
        self._shape = self._flat.shape
        self.overlap.layout_changed()
        driver = self.driver
        previous = self.driver.state.slot_shape
        if self._shape.schema == previous.schema:
            return
        shape = self._transport.buffer_shape(self._shape)
        with driver.lock:
            has_submitted = bool(self._sums) or (
                bool(driver.state.computed) and index == driver.state.step
            )
            driver.send(ev.SlotShapeChanged(shape))
        if has_submitted:
            difference = flat_layout.schema_difference(shape.schema, previous.schema)
            raise UnsupportedInRingMode(
                f"the micro-batches of step {index} differ: {difference}",
                hint=(
                    "all micro-batches of a step must train the same parameters, and persistent "
                    "buffers must keep their shapes"
                ),
            )

    def _add_slot(
        self,
        index: int,
        recorder: SlotRecorder,
        note: SlotNote,
        buffer: GradientBuffer | None = None,
        copied: Sequence[bool] = (),
    ) -> None:
        """Move a micro-batch's gradients into the sums.

        Its trailer and its note are completed after the downloads.
        """
        flat = self._flat
        slot = note.slot
        samples = self.samples
        has_gradients = flat.has_gradients()
        scale = recorder.scale / self._micro_batch
        shape = self.driver.state.slot_shape
        self._sums_step = index
        is_finite = self._sums.add(
            slot, self._blocks(index), shape, scale, into=buffer, copied=copied
        )
        values = flat.buffers.download(self.downloads)

        def complete() -> None:
            report = recorder.report()
            weight = len(samples) / self._micro_batch
            self._sums.set_trailer(
                slot,
                flat.make_trailer(
                    values,
                    has_gradients,
                    slot=slot,
                    weight=weight,
                    loss=report.loss,
                    counts=report.weight,
                ),
            )
            finite = (report.loss is None or math.isfinite(report.loss)) and is_finite()
            metrics = {**report.metrics, **note.metrics}
            self._notes[slot] = dataclasses.replace(
                note, metrics=metrics, nonfinite=() if finite else samples
            )

        self.downloads.then(complete)

    def _blocks(self, index: int) -> Blocks:
        state = self.driver.state
        return Blocks(state.config.block_size, state.used_slots(index))

    # Redundant computation.

    def _compute_redundant_slot(self, step: Step, index: int, slot: int) -> Generator[Any]:
        """Compute a micro-batch redundantly, only to compare its digests and detect silent data corruption."""
        batch = self._begin_slot(step, index, slot)
        self.timeline.fetched(slot)
        if self.batches.size:
            yield batch
        if not self._take_back_slot(step):
            raise _unprocessed_slot_error(index)
        self.timeline.computed()
        recorder = self._end_slot(step, index)
        if self._batch_digest is not None:
            self._submit_digests(index, slot, recorder)
        self._flat.drop_gradients()
        self.slot = -1
        self.samples = ()

    def _submit_digests(
        self, index: int, slot: int, recorder: SlotRecorder, caught: str = ""
    ) -> None:
        """Report the data and gradient digests of a micro-batch, and any error that the script caught in it."""
        scale = recorder.scale / self._micro_batch
        gradient = (
            self._flat.gradient_digest(scale) if any(self._flat.has_gradients()) else NO_GRADIENT
        )
        self.driver.send(ev.SlotAudited(index, slot, self._batch_digest or 0, gradient, caught))

    # Further passes over a complete step.

    def _further_pass(self, step: Step) -> Generator[Any]:
        """Yield all micro-batches of a complete step again, and replace its gradients, loss and metrics.

        Only the script knows how many passes follow, and no worker can join in the middle of a
        step. Each worker therefore computes all slots itself and sums them in the canonical order,
        which is bitwise identical on all workers. A pass without any loss or gradient leaves the
        step's gradient in place.
        """
        if step.rounds > 1:
            raise UsageError(
                f"cannot iterate over step {step.index} again, because it accumulated "
                f"{step.rounds} rounds",
                hint=(
                    "do not use accumulate with optimizers that evaluate a step several times, "
                    "such as L-BFGS or SAM"
                ),
            )
        index = step.index
        flat = self._flat
        used = self.batches.schedule.used(step.index)
        step.broken = False
        previous = [(parameter, parameter.grad) for parameter in flat.parameters]
        flat.commit_buffers()
        contributed = False
        all_processed = True
        try:
            for slot in range(used):
                self.driver.enter("evaluate")
                batch = self._begin_slot(step, index, slot)
                if self.batches.size:
                    yield batch
                all_processed &= self._take_back_slot(step)
                recorder = self._end_slot(step, index)
                contributed |= recorder.weight > 0 and (
                    recorder.has_loss or any(flat.has_gradients())
                )
                # A pass that only inspects the micro-batches is harmless.
                if contributed and not all_processed:
                    raise _unprocessed_slot_error(index)
                self._add_slot(index, recorder, SlotNote(slot))
        except BaseException:
            self._sums.discard()
            self._notes.clear()
            step.broken = contributed or any(
                parameter.grad is not None for parameter in flat.parameters
            )
            flat.set_gradients(previous)
            raise
        finally:
            # An exception ends this generator before it is reported, and looks the same as a
            # harmless `break`.
            self._abandoned_slot, self.slot = self.slot, -1

        (total,) = self._sums.finish(self._blocks(index), self.driver.state.slot_shape)
        notes = [self._notes.pop(slot) for slot in total.slots]
        metrics = [note.metrics for note in notes]
        nonfinite = [(note.slot, note.nonfinite) for note in notes if note.nonfinite]
        samples = self.batches.count(index)
        summary = flat.apply(
            total.buffer, total.on_device, samples=samples, micro_batch=self._micro_batch, used=used
        )
        self.driver.pool.give(total.buffer)
        if contributed:
            step.set_result(summary, ordered_means(metrics), tuple(nonfinite))
        else:
            flat.set_gradients(previous)
            step.set_result(None, ordered_means(metrics), step.nonfinite)
        self._abandoned_slot = -1
        self.samples = ()
        self.driver.enter("user")
        step.passes += 1
        self.batches.seed_after_micro_batches(index, step.passes)

    # The end of the run. All workers that finish it have the state after the last committed step.

    def _finish_after_last_step(self) -> None:
        """Wait until all workers have finished the run.

        Raise ``Interrupted`` if the run was stopped early.
        """
        driver = self.driver
        self._begin_finishing()
        while not isinstance(task := self._next_task(None), Done):
            # This worker was evicted and has rejoined in the meantime, so it has loaded the final
            # state.
            assert isinstance(task, Begin), f"{task} after the last step"
            self.replica.begin_step(task.step)
        self._finish()
        ended_by_itself = driver.state.ended_by or driver.state.data_exhausted
        if driver.state.total < self.batches.schedule.steps and (
            self.driver.state.stopping or not ended_by_itself
        ):
            _interrupt_script()

    def leave_loop(self, leave_reason: str) -> None:
        """After a ``break``, agree with the peers whether the run ends here or continues without this worker.

        Args:
            leave_reason: Why this worker was asked to leave before the ``break``, or empty if it
                was not.
        """
        driver = self.driver
        if self.ended:
            return
        if self.job.bus is None or self.current is None:
            if self.current is None:
                self.job.request_leave("its script did not start a step")
            self.job.flush(_LEAVE_TIMEOUT)
            self.ended = True
            return

        if leave_reason:
            self.job.request_leave(leave_reason)
        if self.slot >= 0:
            driver.partial_slot.invalidate(
                "the script has left the loop in the middle of a micro-batch"
            )
            self._flat.restore_buffers()
            self.slot = -1
            self.samples = ()
        self.index = self.current.index + self.current.complete
        driver.send(ev.LoopLeft())
        self._begin_finishing()
        try:
            # A step with these empty slots is never committed. It only tells the peers that this
            # script has left.
            while isinstance(task := self._next_task(None), Compute):
                driver.send(
                    ev.SlotsComputed(
                        task.step, self._sums.zeros(task.slot, driver.state.slot_shape)
                    )
                )
        except Left:
            return
        if isinstance(task, Done):
            self._finish()
            return

        # The peers have already committed further steps.
        if not driver.state.leave_reason:
            reason = (
                f"the script left its training loop after step {self.index - 1} on this worker, "
                "but continues on other workers"
            )
            print_notice(reason)
            self.job.request_leave(reason)
        self.job.wait_until_released(_LEAVE_TIMEOUT)
        self.job.flush(_LEAVE_TIMEOUT)
        self.ended = True

    def _finish_with_peers(self) -> Left | Interrupted:
        """Finish a run that the peers' scripts ended before the current step, and return the exception to raise."""
        workers = self.driver.state.ended_by
        total = self.driver.state.total
        self._finish()
        if self.driver.state.stopping:
            return Interrupted("the run was stopped")
        if self.driver.state.run_interrupted and not workers:
            return Interrupted("all workers were asked to leave")
        reason = (
            f"the run ended after step {total - 1}, because the script left its training loop on "
            f"{', '.join(sorted(workers))}. This worker exits without running the code after the "
            "loop"
        )
        print_notice(reason)
        return Left(reason)

    def _begin_finishing(self) -> None:
        self.replica.begin_step(self.index)
        self.replica.before_micro_batches(self.index)
        self.driver.enter("finish")

    def _finish(self) -> None:
        """Save the final checkpoint, and publish ``worker.finished``.

        Exit instead if this worker must resume.
        """
        driver = self.driver
        save_error = self.replica.finish()
        self.ended = True
        self.stage = "end"
        if driver.state.must_resume:
            print_notice(
                f"the other workers left after step {driver.state.total - 1}, before this worker "
                "could take over; it restarts to resume the run"
            )
            raise SystemExit(os.EX_TEMPFAIL)
        driver.sink.post(
            WorkerFinished(
                worker=driver.worker,
                incarnation=driver.state.incarnation,
                generation=driver.state.generation,
                step=driver.state.total,
                state_hash=f"{self.replica.final_digest():016x}",
                nan_parameter=self.replica.find_nan_parameter(),
                interrupted=driver.state.run_interrupted,
                save_error=save_error,
            )
        )

    def close(self) -> None:
        """Stop all threads, close all sockets and remove all hooks."""
        self.job.close()
        self.batches.close()
        for hook in self.hooks:
            hook.close()
        self._accumulation.close()
        self.timeline.close()
        self.overlap.close()
        self.replica.close()

    # Work between micro-batch loops: clipping and evaluation.

    def parameters_with_gradients(
        self, parameters: Sequence[torch.nn.Parameter] | None
    ) -> list[torch.nn.Parameter]:
        """Return those of the given parameters, or of all trained ones, that have a gradient from this step."""
        if not self._has_applied or (self.current is not None and not self.current.complete):
            raise UsageError(
                "the gradient of the step is not available yet",
                hint="clip after the loop over the micro-batches, before optimizer.step()",
            )
        return [
            p
            for p in (self._flat.parameters if parameters is None else parameters)
            if p.grad is not None
        ]

    def position(self) -> RunPosition:
        """Return the script's position in the run.

        Raise ``UsageError`` before the first step or in a micro-batch.
        """
        if self.slot >= 0:
            raise UsageError(
                "ring.evaluate was called inside the loop over the micro-batches of step "
                f"{self.index}",
                hint=(
                    "call it between two steps or after the last one, because workers have "
                    "different numbers of micro-batches"
                ),
            )
        if not self.stage:
            raise UsageError(
                "ring.evaluate was called before the first step",
                hint=(
                    "call it in or after the loop over the steps; before the loop, a joining "
                    "worker does not have the current weights"
                ),
            )
        committed = self.driver.state.total if self.stage == "end" else self.replica.position
        return RunPosition(self.stage, committed, self.replica.chain)

    def report_busy(self, samples: tuple[int, ...] = ()) -> None:
        """Make heartbeats and failure reports show that this worker is evaluating the given samples."""
        self.raise_if_ended()
        self._abandoned_slot = -1
        self.samples = samples
        self.driver.enter("evaluate")

    def report_back_in_script(self) -> None:
        """Make heartbeats show that this worker has returned to the script's own code after :meth:`report_busy`."""
        self.samples = ()
        self.driver.enter("finish" if self.stage == "end" else "user")

    def raise_if_ended(self) -> None:
        """Raise the error that stopped the ring thread, or ``Left`` if this worker has left the run."""
        with self.driver.lock:
            error, left = self.driver.state.error, self.driver.state.exit_reason
        if error is not None:
            raise error
        if left:
            self.ended = True
            raise Left(left)


def _unprocessed_slot_error(index: int) -> UsageError:
    """Return the error for a micro-batch that the script has neither processed nor skipped.

    A script that reads ahead looks like one that leaves out a micro-batch, but its gradients would
    be attributed to the wrong slots. The message itself names ``step.skip``, because alerts and the
    run's outcome do not include the hint.
    """
    return UsageError(
        f"the script requested the next micro-batch of step {index}, but an earlier one has no "
        "gradient; call step.skip() to leave out a micro-batch",
        hint=(
            "if you did not intend to leave one out, check that the model is tracked, and remove "
            "any code that reads ahead, such as list(step) or a prefetcher; to load data in the "
            "background, pass a DataLoader with num_workers to ring.steps"
        ),
    )


def _interrupt_script() -> None:
    """Emulate Ctrl-C: call the script's SIGINT handler, or raise ``Interrupted`` if it has none."""
    handler = signal.getsignal(signal.SIGINT)
    if not callable(handler):
        raise Interrupted("the run was stopped")
    try:
        handler(signal.SIGINT, inspect.currentframe())
    except KeyboardInterrupt as error:
        raise Interrupted("the run was stopped") from error
