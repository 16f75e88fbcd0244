"""Holds the results of a worker's micro-batches until they are passed to the ring.

A *slot* is the index of a micro-batch within its step.
"""

from __future__ import annotations

import dataclasses
import math
import time

from reknit.network.reduction.block_sum import Blocks, SlotSum
from reknit.worker.process.accelerator import Downloads
from reknit.worker.ring.collective.step_agreement import SlotNote
from reknit.worker.ring.data.batches import Batches
from reknit.worker.ring.gradients.flat_buffer import FlatPacker, StepSummary
from reknit.worker.ring.gradients.slot_sums import SlotSums
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.runtime.driver import RingDriver
from reknit.worker.ring.runtime.heartbeat import HeartbeatMeter

from .slot_recorder import SlotRecorder

# For a gradient above this size, the ring thread starts the all-reduce while the training thread
# still hashes the weights. For a smaller gradient, the two threads would only contend for the GIL.
_EARLY_WAKEUP_BYTES = 8 << 20


class PendingSums:
    """The gradient sums, notes and durations of the slots that were added but not submitted.

    A *note* holds a slot's outputs other than its gradient, such as its metrics.

    The training thread calls `add` and `record_duration` after each backward pass. Neither waits
    for the device, so the next slot can start immediately. One of three calls then removes the
    pending slots:

    * `submit` passes them to the ring protocol, which owns their buffers from then on.
    * `apply_locally` writes their mean to ``.grad``. This worker must have computed all slots.
    * `discard` returns their buffers to the pool.

    Args:
        driver: The interface to the ring protocol, which runs the all-reduce on the ring thread.
        batches: Provides the numbers of samples by which the gradients are scaled.
        flat: Converts between the model's tensors and the flat buffer that is reduced.
        sums: Adds the gradients in the canonical order, and holds their buffers.
        downloads: The asynchronous copies from the device. ``sums`` must use the same object.
        meter: Receives the slots' durations, which the heartbeats report.
    """

    def __init__(
        self,
        *,
        driver: RingDriver,
        batches: Batches,
        flat: FlatPacker,
        sums: SlotSums,
        downloads: Downloads,
        meter: HeartbeatMeter,
    ) -> None:
        self._driver = driver
        self._batches = batches
        self._flat = flat
        self._sums = sums
        self.downloads = downloads
        self._meter = meter
        self._micro_batch = batches.schedule.micro_batch
        # The step that the sums, the notes and the durations belong to.
        self._sums_step: int | None = None
        self._notes: dict[int, SlotNote] = {}
        self._slot_seconds: list[float] = []

    @property
    def is_empty(self) -> bool:
        """Whether no slot waits to be submitted."""
        return not self._sums

    def add(
        self,
        step: int,
        recorder: SlotRecorder,
        note: SlotNote,
        *,
        samples: tuple[int, ...],
    ) -> None:
        """Move a micro-batch's gradients into the sums.

        Its note and its *trailer*, which follows the gradients and holds values such as the loss
        and the module's buffers, are completed after the downloads from the device.

        Args:
            step: The ring's step number.
            recorder: The slot's losses and metrics.
            note: The slot's note, to which the metrics are added.
            samples: The IDs of the slot's samples.
        """
        flat = self._flat
        slot = note.slot
        has_gradients = flat.has_gradients()
        # Gradients count by the weight of the loss, and module buffers by the number of samples.
        # Both factors are 1 for a full micro-batch without an explicit weight.
        scale = recorder.scale / self._micro_batch
        shape = self._driver.state.slot_shape
        self._sums_step = step
        # `read_is_finite` may be called only after the downloads have finished.
        read_is_finite = self._sums.add(slot, self._blocks(step), shape, scale)
        values = flat.buffers.download(self.downloads)

        def complete() -> None:
            report = recorder.report()
            trailer = flat.make_trailer(
                values,
                has_gradients,
                slot=slot,
                buffer_scale=len(samples) / self._micro_batch,
                loss=report.loss,
                slot_weight=report.weight,
            )
            self._sums.set_trailer(slot, trailer)

            has_finite_loss = report.loss is None or math.isfinite(report.loss)
            all_finite = has_finite_loss and read_is_finite()
            nonfinite = () if all_finite else samples
            metrics = {**report.metrics, **note.metrics}
            self._notes[slot] = dataclasses.replace(note, metrics=metrics, nonfinite=nonfinite)

        self.downloads.then(complete)

    def record_duration(self, seconds: float) -> None:
        """Record the time that the host has spent on the latest slot."""
        self._slot_seconds.append(seconds)

    def discard(self) -> None:
        """Discard the slots that were added but not submitted."""
        # This call runs any outstanding callbacks of `add`, so the notes must be cleared after it.
        self._sums.discard()
        self._notes.clear()
        self._slot_seconds.clear()

    def submit_empty(self, step: int, slot: int) -> None:
        """Pass a zero gradient to the ring in place of a micro-batch."""
        zeros = self._sums.zeros(slot, self._driver.state.slot_shape)
        self._driver.handle_event(ev.SlotsComputed(step, zeros))

    def submit(self, *, digest_follows: bool) -> None:
        """Wait for the device, and pass the computed sums and their notes to the ring thread.

        Args:
            digest_follows: Whether the caller hashes the weights next. Reporting that digest wakes
                the ring thread, so a small gradient does not need to wake it now.
        """
        if not self._sums:
            self.downloads.wait()
            return

        assert self._sums_step is not None
        started = time.monotonic()
        shape = self._driver.state.slot_shape
        sums, durations = self._take(self._sums_step)
        # Until now, the device may have been computing any of these micro-batches, so each gets an
        # equal share of the wait.
        waited = time.monotonic() - started
        for seconds in durations:
            self._meter.record_slot(seconds + waited / len(durations))

        wakes_ring_thread = shape.nbytes > _EARLY_WAKEUP_BYTES or not digest_follows
        for partial_sum, notes in sums:
            nonempty = tuple(note for note in notes if not _is_empty(note))
            self._driver.handle_event(
                ev.SlotsComputed(self._sums_step, partial_sum, nonempty, urgent=wakes_ring_thread)
            )

    def apply_locally(self, step: int, used_slots: int) -> tuple[StepSummary, list[SlotNote]]:
        """Write the mean gradient of this worker's slots to ``.grad``, without an all-reduce.

        ``used_slots`` is the number of slots that contain samples. All of those slots must have
        been added, so that they form a single sum.
        """
        sums, _durations = self._take(step)
        ((total, notes),) = sums
        samples = self._batches.count(step)
        summary = self._flat.apply(
            total.buffer,
            total.on_device,
            samples=samples,
            micro_batch=self._micro_batch,
            used_slots=used_slots,
        )
        self._driver.pool.give(total.buffer)
        return summary, notes

    def _take(self, step: int) -> tuple[list[tuple[SlotSum, list[SlotNote]]], list[float]]:
        """Remove and return each sum with its notes, and the durations of the slots."""
        # `finish` waits for the downloads, which runs the callbacks of `add` that fill `_notes`.
        sums = self._sums.finish(self._blocks(step), self._driver.state.slot_shape)
        with_notes = [(total, [self._notes.pop(slot) for slot in total.slots]) for total in sums]
        durations = self._slot_seconds
        self._slot_seconds = []
        return with_notes, durations

    def _blocks(self, step: int) -> Blocks:
        state = self._driver.state
        return Blocks(state.config.block_size, state.used_slots(step))


def _is_empty(note: SlotNote) -> bool:
    """Return whether all fields but the slot have their defaults."""
    return note == SlotNote(note.slot)
