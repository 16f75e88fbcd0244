"""Describes a computed micro-batch for the peers.

A *slot* is the index of a micro-batch within its step, and ``index`` is the ring's step number.
"""

from __future__ import annotations

import dataclasses

from reknit.worker.ring.collective.step_agreement import SlotNote
from reknit.worker.ring.data.batches import Batches
from reknit.worker.ring.gradients.accumulation import SQUARED_NORM, Accumulation, squared_norm
from reknit.worker.ring.gradients.flat_buffer import FlatPacker
from reknit.worker.ring.gradients.slot_gradients import scaled_gradients
from reknit.worker.ring.runtime.driver import RingDriver

from .slot_recorder import SlotRecorder


class SlotNotes:
    """Creates the note of each slot, including its measurement of the gradient noise."""

    def __init__(
        self, *, driver: RingDriver, batches: Batches, flat: FlatPacker, accumulation: Accumulation
    ) -> None:
        self._driver = driver
        self._batches = batches
        self._flat = flat
        self._accumulation = accumulation
        self._micro_batch = batches.schedule.micro_batch

    def create(self, index: int, slot: int, recorder: SlotRecorder) -> SlotNote:
        """Return what the peers need to know about a micro-batch, apart from its gradient.

        The note's ``lane`` is the slot's position in an iterable dataset.
        """
        ends_epoch = index + 1 >= self._driver.state.total or self._batches.ends_epoch(index)
        accumulates = not ends_epoch and self._accumulation.continues_after(index)
        note = SlotNote(slot, lane=self._batches.lane_note(index, slot), accumulates=accumulates)
        if self._accumulation.measures_noise and has_contributed(recorder, self._flat):
            gradients = scaled_gradients(
                self._flat.gradient_layout, recorder.scale / self._micro_batch
            )
            # These are the gradients of the mean loss, multiplied by `weight / micro_batch`.
            # Dividing by the square of that factor gives the squared norm of the mean's gradient.
            norm = squared_norm(gradients) * (self._micro_batch / recorder.weight) ** 2
            note = dataclasses.replace(note, metrics={SQUARED_NORM: (norm, 1.0)})
        return note


def has_contributed(recorder: SlotRecorder, flat: FlatPacker) -> bool:
    """Return whether the current micro-batch counts toward the step's gradient."""
    if not recorder.weight:
        return False
    return recorder.has_loss or any(flat.has_gradients())
