"""Reports the digests with which workers compare a micro-batch.

An *audit* detects silent data corruption: several workers compute the same micro-batch, and compare
the digests (hashes) of its data and its gradient. ``redundant_computation`` has the rules.

A *slot* is the index of a micro-batch within its step, and ``index`` is the ring's step number.
"""

from __future__ import annotations

from typing import Any

from reknit.worker.ring.collective.redundant_computation import NO_GRADIENT
from reknit.worker.ring.data.batches import Batches
from reknit.worker.ring.gradients.flat_buffer import FlatPacker
from reknit.worker.ring.gradients.slot_gradients import gradient_digest
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.runtime.driver import RingDriver
from reknit.worker.state.tensors import content_digest

from .slot_recorder import SlotRecorder

_NO_BATCH_DIGEST = 0


class SlotAudit:
    """Hashes the data and the gradient of each audited slot.

    For each slot, the training thread calls `on_fetched`, runs the script, and then calls either
    `on_computed` or `on_computed_redundantly` while ``.grad`` still holds the slot's gradient.

    The ring can change the audited slots while the script runs. A slot that is selected after
    `on_fetched` has no batch digest and is not reported, so the ring protocol schedules it again.
    """

    def __init__(
        self, *, driver: RingDriver, batches: Batches, flat: FlatPacker, is_standalone: bool
    ) -> None:
        self._driver = driver
        self._batches = batches
        self._flat = flat
        self._is_standalone = is_standalone
        self._micro_batch_size = batches.schedule.micro_batch
        # None unless the current slot is compared with another worker's.
        self._batch_digest: int | None = None

    def on_fetched(self, index: int, slot: int, batch: Any) -> None:
        """Hash the batch of an audited slot before the script can modify it."""
        self._batch_digest = None
        if self._driver.is_audited(index, slot):
            self._batch_digest = content_digest.digest(batch)

    def on_computed(self, index: int, slot: int, recorder: SlotRecorder) -> None:
        """Report one of this worker's slots if it is still audited or has caused an error."""
        if recorder.error and not self._is_standalone:
            # The peers must confirm that they cannot compute this micro-batch either.
            if self._batch_digest is None:
                # The script may have modified its copy of the batch.
                self._batch_digest = content_digest.digest(self._batches.fetch(index, slot))
            self._submit_digests(index, slot, recorder, caught=recorder.error)
        elif self._batch_digest is not None and self._driver.is_audited(index, slot):
            self._submit_digests(index, slot, recorder)

    def on_computed_redundantly(self, index: int, slot: int, recorder: SlotRecorder) -> None:
        """Report a slot that was computed only for an audit, even if that audit has ended."""
        if self._batch_digest is not None:
            self._submit_digests(index, slot, recorder)

    def _submit_digests(
        self, index: int, slot: int, recorder: SlotRecorder, caught: str | None = None
    ) -> None:
        """Report a micro-batch's data and gradient digests, and any error caught in it."""
        gradient = NO_GRADIENT
        if any(self._flat.has_gradients()):
            # `.grad` lacks the slot's weight, which is relative to that of a full micro-batch.
            relative_scale = recorder.scale / self._micro_batch_size
            gradient = gradient_digest(self._flat.gradient_layout, relative_scale)
        self._driver.handle_event(
            ev.SlotAudited(index, slot, self._batch_digest or _NO_BATCH_DIGEST, gradient, caught)
        )
