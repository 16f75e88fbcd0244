"""A further pass over the micro-batches of a step that is complete: for L-BFGS, SAM, two networks that take turns.

The first pass is shared by all workers. How many follow is known only to the script, in the middle of its step, where
nobody could join or be replaced; so each worker computes all slots of a further pass by itself, under the same random
numbers, and adds them up in the same order. The result has the same bits on every worker, whoever dies meanwhile, and
on one that replays the step. It takes as long as on one worker.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from reknit.runtime.errors import UnsupportedInRingMode
from reknit.runtime.large_buffers import Buffer
from reknit.worker.collective import flat_layout
from reknit.worker.collective.flat_layout import Chunk, Shape
from reknit.worker.collective.means import Sums, ordered_means
from reknit.worker.data.batches import Batches
from reknit.worker.ring.driver import RingDriver

from .gradient.flat_buffer import Flat, summary

if TYPE_CHECKING:
    from .micro_batch_loop import Slots
    from .step_api import Step


def further_pass(step: Step, shared: RingDriver, batches: Batches, flat: Flat, slots: Slots) -> Iterator[Any]:
    """Yield all micro-batches of a step whose result was applied; then gradients, loss and metrics are this pass's.

    A pass without any loss or gradient (one that looks at the data, say) leaves the step's own in place.
    """
    number = step.index
    step.broken = False
    before = [(p, p.grad) for p in flat.parameters]
    flat.commit_buffers()
    total: Buffer | None = None
    notes: list[Sums] = []
    nonfinite: list[tuple[int, tuple[int, ...]]] = []
    taken = False
    try:
        for slot in range(batches.course.used(number)):
            shared.enter("evaluate")
            batch = slots.begin_redundant(step, number, slot)
            if not slots.empty:
                yield batch
            samples = slots.samples
            buffer, said = slots.collect(step, number, slot, Shape.empty)
            cut = flat.shape.chunks()
            taken = taken or summary(flat.shape, buffer).taken > 0
            notes.append(said.metrics)
            if not (_finite(said.loss) and flat_layout.is_finite(buffer, cut)):
                nonfinite.append((slot, samples))
            total = buffer if total is None else _add(total, buffer, cut)
    except GeneratorExit:
        if taken or any(p.grad is not None for p in flat.parameters):
            step.broken = True  # the loop over the steps says so
        flat.put_back(before)
        raise
    assert total is not None
    kept = None if taken else [(p, None if g is None else g.clone()) for p, g in before]
    course = batches.course
    found = flat.apply(total, samples=batches.count(number), micro_batch=course.micro_batch, used=course.used(number))
    if kept is not None:
        flat.put_back(kept)
    step.take(found if taken else None, ordered_means(notes), tuple(nonfinite) if taken else step.nonfinite)
    shared.enter("user")


def _add(total: Buffer, buffer: Buffer, cut: Sequence[Chunk]) -> Buffer:
    if len(total) != len(buffer):
        raise UnsupportedInRingMode(
            "the micro-batches of a further pass train different parameters",
            hint="freeze and unfreeze between two passes, not inside one",
        )
    for piece in cut:
        part = total[piece.start : piece.end]
        flat_layout.add_in_order(part, [buffer], piece, part)
    return total


def _finite(loss: float | None) -> bool:
    return loss is None or abs(loss) < float("inf")
