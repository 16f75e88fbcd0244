"""Tracks which of a worker's slots of the step in progress are started or computed."""

from __future__ import annotations

from collections.abc import Iterable

from reknit.network.reduction.block_sum import SlotSum
from reknit.worker.ring.collective.step_agreement import SlotNote

from . import events as ev
from . import instructions as op
from .output import ProtocolOutput


class SlotProgress:
    """Owns the gradient sums of one step. A slot is free until `start`, and computed from `add`."""

    def __init__(self, output: ProtocolOutput) -> None:
        # Maps each finished slot to the gradient sum that includes it.
        self.computed: dict[int, SlotSum] = {}
        # The metrics and other data of those slots that the control message carries.
        self.notes: dict[int, SlotNote] = {}
        self._output = output
        # The slots that the training thread has started but not submitted.
        self._computing: set[int] = set()

    def first_free(self, slots: Iterable[int]) -> int | None:
        """Return the first of `slots` that is neither started nor computed, if any."""
        for slot in slots:
            if slot not in self.computed and slot not in self._computing:
                return slot
        return None

    def start(self, slot: int) -> None:
        """Record that the training thread is computing a slot."""
        self._computing.add(slot)

    def stop(self, slots: Iterable[int]) -> None:
        """Record that the training thread has submitted or abandoned some slots."""
        self._computing.difference_update(slots)

    def stop_all(self) -> None:
        """Record that the training thread has abandoned all of its unfinished slots."""
        self._computing.clear()

    def add(self, event: ev.SlotsComputed) -> None:
        """Store a sum of slots with their notes."""
        self.computed |= dict.fromkeys(event.sum.slots, event.sum)
        self.notes |= {note.slot: note for note in event.notes}

    def release_all(self) -> None:
        """Release all computed slots."""
        self._release_sums(self.computed.values())

    def keep_only(self, own: set[int]) -> None:
        """Release each sum that includes a slot outside `own`."""
        self._release_sums(
            [slot_sum for slot_sum in self.computed.values() if not own.issuperset(slot_sum.slots)]
        )

    def forget_all(self) -> None:
        """Make all slots free, without returning their buffers to the pool."""
        self.computed.clear()
        self.notes.clear()
        self._computing.clear()

    def _release_sums(self, sums: Iterable[SlotSum]) -> None:
        distinct = dict.fromkeys(sums)
        if distinct:
            self._output.emit(op.ReleaseBuffers(tuple(slot_sum.buffer for slot_sum in distinct)))
        for slot_sum in distinct:
            for slot in slot_sum.slots:
                del self.computed[slot]
                self.notes.pop(slot, None)
