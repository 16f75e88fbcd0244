"""Keeps the ring informed of the parameters that a worker trains.

A `Shape` is the layout of the flat gradient buffer, and its `schema` lists the tensors in that
buffer. For example, unfreezing a layer adds its parameters to the schema. That is allowed between
steps, but the micro-batches of one step need the same layout, because their buffers are added.
"""

from __future__ import annotations

from reknit._utils.errors import UnsupportedInRingMode
from reknit.worker.reduction import flat_layout
from reknit.worker.ring.collective.transport import TransportChoice
from reknit.worker.ring.gradients.flat_buffer import FlatPacker
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.runtime.driver import RingDriver

from .pending_sums import PendingSums


class LayoutFollower:
    """Propagates a new gradient layout, and rejects one that differs within a step.

    Args:
        driver: Holds the layout that the ring expects, as `state.slot_shape`.
        flat: Provides the model's current layout.
        transport: Decides whether the ring's buffers use pinned memory.
        sums: The gradients that were computed, but not yet submitted to the ring.
    """

    def __init__(
        self,
        *,
        driver: RingDriver,
        flat: FlatPacker,
        transport: TransportChoice,
        sums: PendingSums,
    ) -> None:
        self._driver = driver
        self._flat = flat
        self._transport = transport
        self._sums = sums
        self._model_shape = flat.shape

    def follow(self, step: int) -> None:
        """Notify the ring if the gradient layout has changed.

        The training thread calls this before and after each micro-batch of `step`.

        Raises:
            UnsupportedInRingMode: If this worker has computed a micro-batch of `step` with the old
                layout. The ring still records the new layout, for the micro-batches that follow.
        """
        # `FlatPacker` creates a new shape object whenever it is rebuilt, even with equal contents.
        if self._flat.shape is self._model_shape:
            return
        self._model_shape = self._flat.shape

        driver = self._driver
        old_ring_shape = driver.state.slot_shape
        if self._model_shape.schema == old_ring_shape.schema:
            return

        new_ring_shape = self._transport.buffer_shape(self._model_shape)
        with driver.lock:
            has_submitted = bool(driver.state.computed) and step == driver.state.step
            driver.handle_event(ev.SlotShapeChanged(new_ring_shape))
        has_used_old_layout = has_submitted or not self._sums.is_empty
        if has_used_old_layout:
            difference = flat_layout.schema_difference(new_ring_shape.schema, old_ring_shape.schema)
            raise UnsupportedInRingMode(
                f"the micro-batches of step {step} differ: {difference}",
                hint=(
                    "all micro-batches of a step must train the same parameters, and persistent "
                    "buffers must keep their shapes"
                ),
            )
