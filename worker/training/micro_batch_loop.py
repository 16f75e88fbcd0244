"""One slot after the other on the main thread: handed to the script, its gradient collected and handed in.

batch = slots.begin(step, number, slot)    … the script computes …    slots.end(step, number, slot)
batch = slots.begin_redundant(step, number, slot)    … the same …    slots.end_audit(step, number, slot)
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

from reknit.runtime.errors import UnsupportedInRingMode
from reknit.runtime.large_buffers import Buffer
from reknit.worker.collective import flat_layout
from reknit.worker.collective.flat_layout import Shape
from reknit.worker.collective.means import Sums
from reknit.worker.collective.redundant_computation import gradient_digest
from reknit.worker.collective.step_agreement import SlotNote
from reknit.worker.data import content_digest
from reknit.worker.data.batches import Batches
from reknit.worker.ring import events as ev
from reknit.worker.ring.driver import RingDriver

from .flip_bit import Chaos
from .gradient.backward_hooks import Arrivals
from .gradient.flat_buffer import Flat, summary
from .gradient.multi_round_steps import SQUARE, Accumulation
from .gradient.sum_over_rounds import squared_norm
from .losses_and_metrics import Said
from .step_api import Step

_LARGE = 8 << 20
"""Bytes of a slot that is reduced while the weights are digested; with fewer, two threads only fight for the GIL."""


class Slots:
    """Has slots computed by the script.

    Attributes:
        step, slot, samples: where the script is, for failure reports; slot -1 between two micro-batches.
    """

    def __init__(
        self,
        shared: RingDriver,
        batches: Batches,
        flat: Flat,
        *,
        arrivals: Arrivals,
        chaos: Chaos,
        accumulation: Accumulation,
        shapes: Callable[[Shape], Shape],  # gives the shape of buffers for another one of the flat buffer
    ) -> None:
        self.step = -1
        self.slot = -1
        self.samples: tuple[int, ...] = ()
        self._batches = batches
        self._micro_batch = batches.course.micro_batch
        self._shared = shared
        self._flat = flat
        self._arrivals = arrivals
        self._chaos = chaos
        self._accumulation = accumulation
        self._shapes = shapes
        self._shape = flat.shape
        self._batch = 0
        self._digested = False

    @property
    def empty(self) -> bool:
        """Nothing is left of the micro-batch that was fetched last: the script need not see it."""
        return self._batches.size == 0

    def begin(self, step: Step, number: int, slot: int, *, again: bool = False) -> Any:
        """A slot of ours is computed now, or `again`; returns its micro-batch."""
        self._flat.begin_slot()
        self._chaos.at(number)
        batch = self._hand_out(step, number, slot, digested=again)
        self._follow(number)
        self._arrivals.begin(number, slot, full=self._batches.size == self._micro_batch)
        return batch

    def left_out(self, step: Step) -> bool:
        """True if the script has gone on without a gradient of the micro-batch that it was given."""
        if self.empty or not step.left_out:
            return False
        if step.failed:
            self._flat.drop_gradients()
        return all(parameter.grad is None for parameter in self._flat.parameters)

    def end(self, step: Step, number: int, slot: int, *, caught: str = "") -> None:
        """The script is done with the slot.

        Args:
            step: that the script is in.
            number: of the step that the slot belongs to.
            caught: the error that the script has caught, so that nothing came of the slot.
        """
        said = step.end_slot()
        self._flat.check_unchanged()
        self._look(number)
        begun, copied = self._arrivals.end(scaled=said.scale != self._micro_batch)
        buffer = self._shared.pool.take(self._shared.state.slot_shape) if begun is None else begun
        self._collect(buffer, slot, said, copied)
        bad = self.samples if said.loss is not None and not math.isfinite(said.loss) else ()
        if caught or (self._digested and self._shared.is_audited(number, slot)):
            self._compare(number, slot, gradient_digest(self._flat.shape, buffer), caught)
        metrics = {**said.metrics, **self._measured(buffer, said)} if self._accumulation.measures else said.metrics
        ends = number + 1 >= self._shared.state.total or self._batches.ends_epoch(number)
        goes_on = not ends and self._accumulation.goes_on(number)
        says = metrics, bad, self._batches.note(number, slot), goes_on
        self._shared.send(
            ev.SlotComputed(
                number, slot, buffer, SlotNote(slot, *says) if any(says) else None, urgent=buffer.nbytes > _LARGE
            )
        )
        self._arrivals.handed_in()
        self.slot, self.samples = -1, ()

    def _measured(self, buffer: Buffer, said: Said) -> Sums:
        """How large the gradient of a slot is that has taken part."""
        if not summary(self._flat.shape, buffer).taken:
            return {}
        return {SQUARE: (squared_norm(self._flat.gradients(buffer)) * (self._micro_batch / said.weight) ** 2, 1.0)}

    def abandon(self) -> None:
        """The script will not come back to the slot that it was given last."""
        if self.slot >= 0:
            self._shared.partial_slot.invalidate("the script has left the loop in the middle of a micro-batch")
            self._flat.restore_buffers()
            self.slot, self.samples = -1, ()

    def leave_empty(self, number: int, slot: int) -> None:
        """The script has left the loop: the step in which this slot would be used will not be committed."""
        buffer = self._shared.pool.take(self._shared.state.slot_shape)
        buffer[:] = 0
        self._shared.send(ev.SlotComputed(number, slot, buffer))

    def _look(self, step: int) -> None:
        """See what the slot has trained; raises as `_follow` does."""
        self._flat.look()
        self._follow(step)

    def _follow(self, step: int) -> None:
        """Whoever works with the layout follows if it has changed."""
        if self._flat.shape is self._shape:
            return
        self._shape = self._flat.shape
        self._arrivals.renew()
        shared, before = self._shared, self._shared.state.slot_shape
        if self._shape.schema == before.schema:
            return
        shape = self._shapes(self._shape)
        with shared.lock:
            handed_in = bool(shared.state.computed) and step == shared.state.step
            shared.send(ev.SlotShapeChanged(shape))
        if handed_in:
            difference = flat_layout.schema_difference(shape.schema, before.schema)
            raise UnsupportedInRingMode(
                f"the micro-batches of step {step} differ: {difference}",
                hint="what is frozen or trained, and the size of buffers that are saved, must be alike in all "
                "micro-batches of a step",
            )

    def begin_redundant(self, step: Step, number: int, slot: int) -> Any:
        """A slot that another worker has, or had, is computed to compare; returns its micro-batch."""
        self._flat.begin_slot()
        return self._hand_out(step, number, slot)

    def give_up(self, slot: int) -> None:
        """The script did not go on with the slot: it gets it again if it comes back to the loop."""
        self._arrivals.give_up()
        self._shared.send(ev.SlotAbandoned(slot))

    def end_audit(self, step: Step, number: int, slot: int) -> None:
        """The script is done with a slot of the step in flight that was computed to compare; nothing of it is used."""
        gradient = self.end_apart(step, number, slot)
        if self._digested:
            self._compare(number, slot, gradient)

    def end_apart(self, step: Step, number: int, slot: int) -> int:
        """The digest of the gradient of a slot whose gradient is not used."""
        buffer, _ = self.collect(step, number, slot, self._shared.pool.take)
        digest = gradient_digest(self._flat.shape, buffer)
        self._shared.pool.give(buffer)
        self.slot, self.samples = -1, ()
        return digest

    def collect(self, step: Step, number: int, slot: int, take: Callable[[Shape], Buffer]) -> tuple[Buffer, Said]:
        """Return a buffer with the gradients computed since `begin_redundant`, and the reported loss and metrics."""
        said = step.end_slot()
        self._flat.check_unchanged()
        self._look(number)
        buffer = take(self._shared.state.slot_shape)
        self._collect(buffer, slot, said)
        return buffer, said

    def _hand_out(self, step: Step, number: int, slot: int, *, digested: bool = False) -> Any:
        self.step, self.slot, self.samples = number, slot, self._batches.samples(number, slot)
        far = self._batches.far(number, slot)
        if far:  # as a newcomer: nobody takes it for stuck meanwhile
            self._shared.enter("learn")
        batch = self._batches.fetch(number, slot)
        if far:
            self._shared.enter("compute")
        self.samples = self._batches.samples(number, slot)  # of a stream they are known now
        # before the script changes it; one that is looked at only since somebody has died is computed again
        self._digested = digested or self._shared.is_audited(number, slot)
        self._batch = content_digest.digest(batch) if self._digested else 0
        step.begin_slot(self._batches.size, self._batches.doubt)
        return batch

    def _collect(self, buffer: Buffer, slot: int, said: Said, copied: Sequence[bool] = ()) -> None:
        self._flat.collect(
            buffer,
            slot=slot,
            weight=len(self.samples) / self._micro_batch,
            scale=said.scale / self._micro_batch,
            loss=said.loss,
            counts=said.weight,
            copied=copied,
        )

    def _compare(self, number: int, slot: int, gradient: int, caught: str = "") -> None:
        """Note what came of a slot that others compute too."""
        self._shared.send(ev.SlotAudited(number, slot, self._batch, gradient, caught))
