"""Tests that frames violating the protocol are rejected and discarded at every position in the
ring.
"""

from __future__ import annotations

import numpy as np
import pytest
from reknit.network.links.frames import Kind
from reknit.network.links.link import LinkBroken

from reknit.network.reduction.block_sum import SlotSum
from reknit.worker.reduction.flat_layout import BufferChunk, Section, Shape
from reknit.worker.ring.collective.all_reduce import (
    ControlCallbacks,
    Reduction,
    ReductionBuffers,
    RingRoute,
)
from reknit.worker.ring.collective.local_gradients import LocalGradients
from reknit.worker.ring.collective.step_agreement import StepDecision, StepRequests
from support.ring.links import linked

CUT = (BufferChunk("f4", 0, 16), BufferChunk("f4", 16, 32))
STEP = 7
FIRST, MIDDLE, LAST = RingRoute(0, 2, 3, 0, 1), RingRoute(1, 2, 3, 1, 1), RingRoute(2, 2, 3, 2, 1)


@pytest.mark.parametrize(
    ("where", "kind", "piece", "coverage", "step", "size"),
    [
        (LAST, Kind.FINAL, 0, 3, STEP, 16),  # The last worker computes the result itself.
        (FIRST, Kind.REDUCE, 0, 0, STEP, 16),  # The first worker starts the sum itself.
        (FIRST, Kind.REDUCE, 3, 0, STEP, 16),
        (MIDDLE, Kind.REDUCE, 1, 1, STEP, 16),  # out of order
        (MIDDLE, Kind.REDUCE, 0, 2, STEP, 16),  # The frame covers this worker's own slots.
        (MIDDLE, Kind.REDUCE, 0, 1, STEP - 1, 16),
        (MIDDLE, Kind.REDUCE, 0, 1, STEP, 12),
        (MIDDLE, Kind.FINAL, 0, 2, STEP, 16),  # The frame covers too few slots to be a result.
        (MIDDLE, Kind.TOKEN, 0, 1, STEP, 16),
    ],
)
def test_unexpected_frame_is_rejected(
    where: RingRoute, kind: Kind, piece: int, coverage: int, step: int, size: int
) -> None:
    before, mine = linked(share_memory=False)
    onward, behind = linked(share_memory=False)
    try:
        before.send(kind, step, piece, coverage, bytes(size))
        result = np.full(32, 7, np.uint8)
        reduction = Reduction(
            step=STEP,
            slots=3,
            route=where,
            previous=mine,
            following=onward,
            chain=1,
            gradients=LocalGradients(
                wait_for_sums=lambda: [
                    SlotSum(where.slots_before, where.slots_before + 1, np.zeros(32, np.uint8))
                ]
            ),
            control=ControlCallbacks(
                requests=StepRequests, decide=lambda _requests: StepDecision(())
            ),
            buffers=ReductionBuffers(
                Shape((Section("f4", 0, 32),)), where.size, allocate=lambda _shape: result
            ),
        )
        reduction.buffers.chunks = CUT
        with pytest.raises(LinkBroken, match="protocol"):
            reduction.run()
        if where is not FIRST:  # The first worker has already written its own contribution.
            assert (result == 7).all()
    finally:
        for link in (before, mine, onward, behind):
            link.close()
