"""Runs a ring worker's micro-batches on the training thread.

A *slot* is the index of a micro-batch within its step, and ``index`` is the ring's step number.
``StepLoop`` decides which slots to run.
"""

from __future__ import annotations

import dataclasses
import math
import threading
import time
from collections.abc import Generator, Sequence
from typing import Any

from reknit._utils.errors import UnsupportedInRingMode, UsageError
from reknit.network.reduction.block_sum import Blocks
from reknit.worker.process.accelerator import Downloads
from reknit.worker.reduction import flat_layout
from reknit.worker.ring.collective.redundant_computation import NO_GRADIENT
from reknit.worker.ring.collective.step_agreement import SlotNote
from reknit.worker.ring.collective.transport import TransportChoice
from reknit.worker.ring.data.batches import Batches
from reknit.worker.ring.gradients.accumulation import SQUARED_NORM, Accumulation, squared_norm
from reknit.worker.ring.gradients.flat_buffer import FlatPacker, StepSummary
from reknit.worker.ring.gradients.overlap import BackwardOverlap
from reknit.worker.ring.gradients.slot_gradients import gradient_digest, scaled_gradients
from reknit.worker.ring.gradients.slot_sums import GradientBuffer, SlotSums
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.replica.tracked import Tracked
from reknit.worker.ring.runtime.driver import RingDriver
from reknit.worker.ring.runtime.heartbeat import HeartbeatMeter
from reknit.worker.ring.runtime.step_timeline import StepTimeline
from reknit.worker.state.tensors import content_digest

from .hooks import StepHook
from .slot_recorder import SlotRecorder
from .step_api import Step

_WAKE_BYTES = 8 << 20
"""The gradient size above which the all-reduce starts before the weight digest is complete."""


class SlotRunner:
    """Yields micro-batches to the script, and passes the sums of their gradients to the ring.

    Each slot passes through `begin_slot`, the script, `take_back_slot` and `end_slot`.

    * `compute` adds the gradients to this worker's sums, which `submit_sums` later passes on.
    * `compute_redundantly` only reports digests, and discards the gradients.

    The module ``further_pass`` uses the same methods to run all slots without the ring.

    Attributes:
        current: The slot that the script is computing, or None between micro-batches.
        samples: The sample IDs of the current micro-batch, for failure reports.
    """

    def __init__(
        self,
        *,
        driver: RingDriver,
        tracked: Tracked,
        batches: Batches,
        flat: FlatPacker,
        sums: SlotSums,
        downloads: Downloads,
        transport: TransportChoice,
        overlap: BackwardOverlap,
        accumulation: Accumulation,
        meter: HeartbeatMeter,
        timeline: StepTimeline,
        hooks: Sequence[StepHook],
        is_standalone: bool,
    ) -> None:
        self.driver = driver
        self.batches = batches
        self.overlap = overlap
        self.timeline = timeline
        self.hooks = hooks
        self.downloads = downloads
        self._tracked = tracked
        self._flat = flat
        self._sums = sums
        self._transport = transport
        self._accumulation = accumulation
        self._meter = meter
        self._is_standalone = is_standalone
        self._thread = threading.current_thread()
        self._micro_batch = batches.schedule.micro_batch
        self._shape = flat.shape

        self.current: int | None = None
        self.samples: tuple[int, ...] = ()
        # The slot in which the script left a further pass over the current step.
        self._abandoned_slot: int | None = None
        # The step that the sums, the notes and the durations belong to.
        self._sums_step: int | None = None
        self._notes: dict[int, SlotNote] = {}
        self._slot_seconds: list[float] = []
        # None unless the current slot is compared with another worker's.
        self._batch_digest: int | None = None

    @property
    def failed_slot(self) -> int | None:
        """The slot to name in the report of an exception that the script has raised, if any."""
        if self.current is not None:
            return self.current
        return self._abandoned_slot

    def reset_failure_context(self, samples: tuple[int, ...] = ()) -> None:
        """Attribute later exceptions to ``samples`` instead of an earlier micro-batch."""
        self._abandoned_slot = None
        self.samples = samples

    def leave_slot(self) -> None:
        """Record that the script is no longer computing a micro-batch."""
        self.current = None
        self.samples = ()

    def abandon_slot(self) -> None:
        """Leave the current slot, if any, but still attribute an exception to it."""
        self._abandoned_slot = self.current
        self.current = None

    def discard_sums(self) -> None:
        """Discard the slots that were added but not submitted."""
        self._sums.discard()
        self._notes.clear()

    def submit_empty(self, index: int, slot: int) -> None:
        """Pass a zero gradient to the ring in place of a micro-batch."""
        zeros = self._sums.zeros(slot, self.driver.state.slot_shape)
        self.driver.handle_event(ev.SlotsComputed(index, zeros))

    def compute(self, step: Step, index: int, slot: int, *, orphan: bool) -> Generator[Any]:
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
        batch = self.begin_slot(step, index, slot)
        self._follow_layout(index)
        is_last = self.overlap.enabled and not self.driver.has_free_slot()
        if is_last:
            self.submit_sums()
        self.overlap.begin(index, slot, full=self.batches.size == self._micro_batch, last=is_last)
        self.timeline.on_fetched(slot)
        for hook in self.hooks:
            hook.before_slot(index)

        try:
            if self.batches.size:  # The collate function can drop all samples.
                yield batch
        except GeneratorExit:  # The script gets this slot again if it iterates over the step again.
            self.overlap.cancel()
            self.driver.handle_event(ev.SlotAbandoned(slot))
            raise

        for hook in self.hooks:
            hook.after_slot()
        self.take_back_slot(step)
        if not self.is_processed(step):
            raise unprocessed_slot_error(index)
        self.timeline.on_computed()

    def _finish_slot(self, step: Step, index: int, slot: int) -> None:
        """Add a micro-batch's gradients to this worker's sums, and report any digests of it."""
        recorder = self.end_slot(step, index)

        if recorder.error and not self._is_standalone:
            # The peers must confirm that they cannot compute this micro-batch either.
            if self._batch_digest is None:
                # The script may have modified its copy of the batch.
                self._batch_digest = content_digest.digest(self.batches.fetch(index, slot))
            self._submit_digests(index, slot, recorder, caught=recorder.error)
        elif self._batch_digest is not None and self.driver.is_audited(index, slot):
            self._submit_digests(index, slot, recorder)

        note = self._make_note(index, slot, recorder)
        buffer, copied = self.overlap.end(scaled=recorder.scale != self._micro_batch)
        self.add_slot(index, recorder, note, buffer, copied)
        self.leave_slot()

    def _make_note(self, index: int, slot: int, recorder: SlotRecorder) -> SlotNote:
        """Return what the peers need to know about a micro-batch, apart from its gradient.

        The note's ``lane`` is the slot's position in an iterable dataset.
        """
        ends_epoch = index + 1 >= self.driver.state.total or self.batches.ends_epoch(index)
        accumulates = not ends_epoch and self._accumulation.continues_after(index)
        note = SlotNote(
            slot, lane=self.batches.position_after(index, slot), accumulates=accumulates
        )
        if self._accumulation.measures_noise and self.has_contributed(recorder):
            gradients = scaled_gradients(
                self._flat.gradient_layout, recorder.scale / self._micro_batch
            )
            # These are the gradients of the mean loss, multiplied by `weight / micro_batch`.
            # Dividing by the square of that factor gives the squared norm of the mean's gradient.
            norm = squared_norm(gradients) * (self._micro_batch / recorder.weight) ** 2
            note = dataclasses.replace(note, metrics={SQUARED_NORM: (norm, 1.0)})
        return note

    def has_contributed(self, recorder: SlotRecorder) -> bool:
        """Return whether the current micro-batch counts toward the step's gradient."""
        if not recorder.weight:
            return False
        return recorder.has_loss or any(self._flat.has_gradients())

    def submit_sums(self, *, digest_follows: bool = False) -> None:
        """Wait for the device, and pass the computed sums and their notes to the ring thread.

        Args:
            digest_follows: The digest of the weights is reported next, which wakes that thread.
        """
        if not self._sums:
            self.downloads.wait()
            return

        assert self._sums_step is not None
        started = time.monotonic()
        shape = self.driver.state.slot_shape
        sums = self._sums.finish(self._blocks(self._sums_step), shape)
        durations = self._slot_seconds
        self._slot_seconds = []
        # Until now, the device may have been computing any of these micro-batches, so each gets an
        # equal share of the wait.
        for seconds in durations:
            self._meter.record_slot(seconds + (time.monotonic() - started) / len(durations))

        urgent = shape.nbytes > _WAKE_BYTES or not digest_follows
        for partial_sum in sums:
            notes = [self._notes.pop(slot) for slot in partial_sum.slots]
            nonempty = tuple(note for note in notes if not _is_empty(note))
            self.driver.handle_event(
                ev.SlotsComputed(self._sums_step, partial_sum, nonempty, urgent=urgent)
            )
        if self.current is None:
            self.overlap.submitted()

    # The parts that all kinds of slots share.

    def begin_slot(self, step: Step, index: int, slot: int) -> Any:
        """Reset the gradients and buffers, seed the generators, and return a micro-batch."""
        self._flat.begin_slot()
        self.samples = self.batches.samples(index, slot)
        self.current = slot

        long_seek = self.batches.needs_long_seek(index, slot)
        if long_seek:  # A worker in this phase is not considered hung.
            self.driver.set_phase("sync")
        batch = self.batches.fetch(index, slot)
        if long_seek:
            self.driver.set_phase("compute")

        # The samples of a stream are known only now.
        self.samples = self.batches.samples(index, slot)
        # The script can modify the batch, so a slot that is selected for comparison later must be
        # computed again.
        self._batch_digest = None
        if self.driver.is_audited(index, slot):
            self._batch_digest = content_digest.digest(batch)
        step.begin_slot(self.batches.size, self.batches.size_warning)
        return batch

    def take_back_slot(self, step: Step) -> None:
        """Continue after the script's code, and discard the gradients if it skipped the slot."""
        self.check_thread()
        # The layout does not yet contain the parameters that the script has just unfrozen, and may
        # have frozen again.
        if step.has_skipped_slot():
            for _, parameter in self._tracked.trainable():
                parameter.grad = None

    def is_processed(self, step: Step) -> bool:
        """Return whether the script has processed or skipped the current micro-batch."""
        if step.has_skipped_slot() or not self.batches.size or step.backward_called:
            return True
        # This is faster than `trainable`, which visits all modules.
        if any(self._flat.has_gradients()):
            return True
        return any(parameter.grad is not None for _, parameter in self._tracked.trainable())

    def check_thread(self) -> None:
        """Raise ``UsageError`` unless this is the thread that called ``Ring.steps``."""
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

    def end_slot(self, step: Step, index: int) -> SlotRecorder:
        """Adopt any change of the trained parameters, and return the slot's losses and metrics."""
        recorder = step.end_slot()
        self._flat.check_unchanged()
        self._flat.update_layout()
        self._follow_layout(index)
        return recorder

    def _follow_layout(self, index: int) -> None:
        """Notify the ring if the gradient layout has changed, as when a layer is unfrozen."""
        # `FlatPacker` creates a new shape object whenever it is rebuilt, even with equal contents.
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
            has_submitted = bool(driver.state.computed) and index == driver.state.step
            driver.handle_event(ev.SlotShapeChanged(shape))
        if has_submitted or self._sums:
            difference = flat_layout.schema_difference(shape.schema, previous.schema)
            raise UnsupportedInRingMode(
                f"the micro-batches of step {index} differ: {difference}",
                hint=(
                    "all micro-batches of a step must train the same parameters, and persistent "
                    "buffers must keep their shapes"
                ),
            )

    def add_slot(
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
            trailer = flat.make_trailer(
                values,
                has_gradients,
                slot=slot,
                buffer_scale=len(samples) / self._micro_batch,
                loss=report.loss,
                loss_weight=report.weight,
            )
            self._sums.set_trailer(slot, trailer)

            has_finite_loss = report.loss is None or math.isfinite(report.loss)
            all_finite = has_finite_loss and is_finite()
            nonfinite = () if all_finite else samples
            metrics = {**report.metrics, **note.metrics}
            self._notes[slot] = dataclasses.replace(note, metrics=metrics, nonfinite=nonfinite)

        self.downloads.then(complete)

    def _blocks(self, index: int) -> Blocks:
        state = self.driver.state
        return Blocks(state.config.block_size, state.used_slots(index))

    # Redundant computation.

    def compute_redundantly(self, step: Step, index: int, slot: int) -> Generator[Any]:
        """Compute a micro-batch only to compare its digests and detect silent data corruption."""
        batch = self.begin_slot(step, index, slot)
        self.timeline.on_fetched(slot)
        if self.batches.size:
            yield batch
        self.take_back_slot(step)
        if not self.is_processed(step):
            raise unprocessed_slot_error(index)
        self.timeline.on_computed()

        recorder = self.end_slot(step, index)
        if self._batch_digest is not None:
            self._submit_digests(index, slot, recorder)
        self._flat.drop_gradients()
        self.leave_slot()

    def _submit_digests(
        self, index: int, slot: int, recorder: SlotRecorder, caught: str | None = None
    ) -> None:
        """Report a micro-batch's data and gradient digests, and any error caught in it."""
        gradient = NO_GRADIENT
        if any(self._flat.has_gradients()):
            gradient = gradient_digest(
                self._flat.gradient_layout, recorder.scale / self._micro_batch
            )
        self.driver.handle_event(
            ev.SlotAudited(index, slot, self._batch_digest or 0, gradient, caught)
        )

    def apply_local_sum(self, index: int, used: int) -> tuple[StepSummary, list[SlotNote]]:
        """Write the mean gradient of this worker's slots to ``.grad``, without an all-reduce."""
        (total,) = self._sums.finish(self._blocks(index), self.driver.state.slot_shape)
        notes = [self._notes.pop(slot) for slot in total.slots]
        samples = self.batches.count(index)
        summary = self._flat.apply(
            total.buffer,
            total.on_device,
            samples=samples,
            micro_batch=self._micro_batch,
            used_slots=used,
        )
        self.driver.pool.give(total.buffer)
        return summary, notes


def _is_empty(note: SlotNote) -> bool:
    """Return whether all fields but the slot have their defaults."""
    return note == SlotNote(note.slot)


def unprocessed_slot_error(index: int) -> UsageError:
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
