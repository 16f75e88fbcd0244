"""Keeps the ring informed of the parameters that a worker trains."""

from __future__ import annotations

from reknit._utils.errors import UnsupportedInRingMode
from reknit.worker.reduction import flat_layout
from reknit.worker.ring.collective.transport import TransportChoice
from reknit.worker.ring.gradients.flat_buffer import FlatPacker
from reknit.worker.ring.gradients.overlap import BackwardOverlap
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.runtime.driver import RingDriver

from .pending_sums import PendingSums


class LayoutFollower:
    """Propagates a new gradient layout, and rejects one that differs within a step."""

    def __init__(
        self,
        *,
        driver: RingDriver,
        flat: FlatPacker,
        transport: TransportChoice,
        overlap: BackwardOverlap,
        sums: PendingSums,
    ) -> None:
        self._driver = driver
        self._flat = flat
        self._transport = transport
        self._overlap = overlap
        self._sums = sums
        self._shape = flat.shape

    def follow(self, index: int) -> None:
        """Notify the ring if the gradient layout has changed, as when a layer is unfrozen."""
        # `FlatPacker` creates a new shape object whenever it is rebuilt, even with equal contents.
        if self._flat.shape is self._shape:
            return
        self._shape = self._flat.shape
        self._overlap.layout_changed()

        driver = self._driver
        previous = self._driver.state.slot_shape
        if self._shape.schema == previous.schema:
            return

        shape = self._transport.buffer_shape(self._shape)
        with driver.lock:
            has_submitted = bool(driver.state.computed) and index == driver.state.step
            driver.handle_event(ev.SlotShapeChanged(shape))
        if has_submitted or not self._sums.is_empty:
            difference = flat_layout.schema_difference(shape.schema, previous.schema)
            raise UnsupportedInRingMode(
                f"the micro-batches of step {index} differ: {difference}",
                hint=(
                    "all micro-batches of a step must train the same parameters, and persistent "
                    "buffers must keep their shapes"
                ),
            )
