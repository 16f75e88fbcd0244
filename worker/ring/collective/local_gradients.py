"""Gives an all-reduce this worker's gradients, which the training thread may still be computing."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence

from reknit.network.reduction.block_sum import SlotSum
from reknit.worker.reduction.flat_layout import Shape


@dataclasses.dataclass(slots=True)
class LocalGradients:
    """The summed gradients of this worker's slots (micro-batches) in one attempt at a step."""

    # Blocks until this worker's nonempty slots are computed, and returns their sums in order.
    wait_for_sums: Callable[[], Sequence[SlotSum]]
    # Returns the shape of this worker's slots. By default they have that of the all-reduce.
    own_shape: Callable[[], Shape] | None = None
    # This worker's sums, once they are computed.
    _complete_sums: Sequence[SlotSum] | None = dataclasses.field(default=None, init=False)

    def complete_sums(self) -> Sequence[SlotSum]:
        """Wait until all of this worker's slots are computed, and return their sums."""
        if self._complete_sums is None:
            self._complete_sums = self.wait_for_sums()
        return self._complete_sums
