"""Sample order as a pure function: which samples a slot of a step holds, for any worker, with no state, no table.

A step takes `slots x micro_batch` samples of the epoch's permutation; the last step of an epoch takes what is left,
spread as evenly as possible over as few slots as hold it. No slot has one sample alone, as batch norm cannot train on
one: the step before leaves the last one a second sample, or a slot has one more than the others.

Where a sampler of the script's own draws the order (`drawn`), a course knows only how many micro-batches there are.
"""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING

import xxhash

from reknit.events import Terms
from reknit.events.common import Order
from reknit.runtime.errors import UsageError

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt

ENDLESS = 1 << 40
"""Steps of an epoch of which nobody knows how many it has: a stream's."""
UNBOUNDED_EPOCHS = 1_000_000
"""A run with at least this many epochs is treated as one that trains until its script stops it."""


@dataclasses.dataclass(frozen=True, slots=True)
class SampleSchedule:
    """The whole course of a run over its data."""

    samples: int  # dataset length N, at least 1
    micro_batch: int  # samples a slot
    slots: int  # slots a step, V
    epochs: int  # passes over the data
    seed: int  # root of the order and of every slot's random numbers
    order: Order = "shuffled"
    left_out: int = 0  # samples that each epoch leaves out, since they fill no micro-batch
    batches: int = 0  # micro-batches that a sampler draws an epoch; 0: as many as the samples fill
    most: int = 0  # steps after which the run ends, though its epochs have more; 0: it goes to their end

    def __post_init__(self) -> None:
        for name in ("samples", "micro_batch", "slots", "epochs"):
            if getattr(self, name) < 1:
                what = {"samples": "the dataset is empty: samples"}.get(name, name)
                raise UsageError(f"{what} is {getattr(self, name)}, must be at least 1", hint=f"check {name}")
        if self.left_out >= self.samples:
            raise UsageError(
                f"drop_last leaves nothing: {self.samples} samples fill no micro-batch of {self.micro_batch}",
                hint="take a smaller batch_size, or drop_last=False",
            )

    @classmethod
    def of_stream(
        cls, micro_batch: int, slots: int, epochs: int, seed: int, *, steps: int | None = None
    ) -> SampleSchedule:
        """The course over a stream: of so many steps, or until it has ended so many times."""
        if steps is not None and steps < 1:
            raise UsageError(f"steps is {steps}, must be at least 1", hint="check steps")
        batches = (ENDLESS if steps is None else steps) * slots
        return cls(1, micro_batch, slots, epochs if steps is None else 1, seed, order="stream", batches=batches)

    @property
    def endless(self) -> bool:
        """True if nobody knows how many steps there are."""
        return self.steps_an_epoch >= ENDLESS

    @property
    def open_ended(self) -> bool:
        """Whether the run ends when its stream or its script does, rather than at a known step."""
        return self.endless or self.epochs >= UNBOUNDED_EPOCHS

    @property
    def batch(self) -> int:
        """Samples of a full step (global batch)."""
        return self.slots * self.micro_batch

    @property
    def steps_an_epoch(self) -> int:
        """Steps in one epoch, the uneven last one included."""
        if self.batches:
            return -(-self.batches // self.slots)
        return -(-self.taken // self.batch)

    @property
    def taken(self) -> int:
        """Samples that an epoch uses, where no sampler draws them."""
        return self.samples - self.left_out

    @property
    def steps(self) -> int:
        """Steps in the whole run."""
        whole = self.steps_an_epoch * self.epochs
        return min(whole, self.most) if self.most else whole

    def of_steps(self, steps: int) -> SampleSchedule:
        """The same over so many steps, and as many epochs as that takes."""
        if steps < 1:
            raise UsageError(f"steps is {steps}, must be at least 1", hint="check steps")
        return dataclasses.replace(self, epochs=-(-steps // self.steps_an_epoch), most=steps)

    def epoch_of(self, step: int) -> int:
        """Epoch of a step."""
        return step // self.steps_an_epoch

    def after(self, earlier: SampleSchedule, step: int) -> int:
        """Return the step of this course that begins where `step` steps of an earlier one have ended.

        The order of samples depends on their number and the seed alone: a place in it can be counted in other batches.
        A UsageError names what differs, with both numbers.
        """
        draws = self.order == earlier.order == "draws"  # more steps change nothing about those that were
        if self.samples != earlier.samples and not draws:
            raise UsageError(
                f"the dataset has {self.samples} samples here, and had {earlier.samples} there: another order",
                hint="go on with the same dataset, or load the weights into a new job with --init-from",
            )
        if self.seed != earlier.seed:
            raise UsageError(
                f"the seed is {self.seed} here, and was {earlier.seed} there: another order of samples",
                hint=f"give ring.steps seed={earlier.seed}",
            )
        epoch, steps = (0, step) if draws else divmod(step, earlier.steps_an_epoch)
        if steps and self._cut() != earlier._cut():
            raise UsageError(
                "the order of samples comes from a loader that draws or cuts it otherwise here than there, and the run "
                f"is in the middle of epoch {epoch + 1}",
                hint="go on with the same sampler, batch_size, drop_last and slots, or from the end of an epoch",
            )
        if self.batches or earlier.batches:
            return epoch * self.steps_an_epoch + steps
        used = steps * earlier.batch
        # a last sample that would be alone takes one from the step before: that depends on the batches
        lent = steps and not draws and self.span(used // self.batch)[0] != earlier.span(steps)[0]
        if used % self.batch or lent:
            raise UsageError(
                f"a step takes {self.batch} samples here ({self.slots} slots of {self.micro_batch}), and took "
                f"{earlier.batch} there ({earlier.slots} of {earlier.micro_batch}): no step here begins after the "
                f"{used} samples of epoch {epoch + 1} that are used",
                hint=f"take slots × micro_batch = {earlier.batch}, or another number that divides {used}",
            )
        return epoch * self.steps_an_epoch + used // self.batch

    def _cut(self) -> tuple[object, ...]:
        """What a place in the epoch cannot be counted without."""
        drawn = (self.slots, self.micro_batch) if self.batches else ()
        return self.order, self.left_out, drawn, self.batches if self.order == "drawn" else 0

    def span(self, step: int) -> tuple[int, int]:
        """Positions `[first, end)` in the epoch's order that the step takes; of micro-batches if it is drawn."""
        if self.batches:
            first = (step % self.steps_an_epoch) * self.slots
            return first, min(first + self.slots, self.batches)
        left = self.steps_an_epoch - 1 - step % self.steps_an_epoch
        first = (step % self.steps_an_epoch) * self.batch
        end = min(first + self.batch, self.taken)
        if self.taken % self.batch == 1 and self.taken > self.batch > 2 and self.micro_batch > 1:
            return first - (left == 0), end - (left == 1)
        return first, end

    def used(self, step: int) -> int:
        """Slots of the step that hold samples; they come first."""
        first, end = self.span(step)
        if self.batches:
            return end - first
        used = -(-(end - first) // self.micro_batch)
        return used - 1 if used > 1 and (end - first) // used < min(2, self.micro_batch) else used

    def slot_span(self, step: int, slot: int) -> tuple[int, int]:
        """Positions `[first, end)` in the epoch's order that one slot takes; empty for unused slots of a tail."""
        first, end = self.span(step)
        count = end - first
        used = self.used(step)
        if slot >= used:
            return end, end
        size, extra = divmod(count, used)
        begin = first + slot * size + min(slot, extra)
        return begin, begin + size + (1 if slot < extra else 0)

    def place_of(self, epoch: int, position: int) -> tuple[int, int] | None:
        """Return the step and slot that take a position of an epoch's order: `slot_span` the other way round.

        None: `drop_last` leaves it out.
        """
        if position >= self.taken:
            return None
        step = epoch * self.steps_an_epoch + position // self.batch
        first, end = self.span(step)
        if position >= end:  # it was left to the last step, which would have had one alone
            step += 1
            first, end = self.span(step)
        size, extra = divmod(end - first, self.used(step))
        large = extra * (size + 1)  # positions in slots that have one more
        place = position - first
        return step, place // (size + 1) if place < large else extra + (place - large) // size

    def slot_samples(self, step: int, slot: int) -> npt.NDArray[np.int64]:
        """Sample ids of one slot, shape (n,), n <= micro_batch (3 for an uneven tail in micro-batches of 2).

        Not where a sampler draws them: who has the sampler knows.
        """
        if self.batches:
            raise AssertionError("a sampler draws the samples")
        from . import permutation  # noqa: PLC0415 - numpy: a fifth of what a service's start takes, and none needs it

        first, end = self.slot_span(step, slot)
        if self.order != "shuffled":
            return permutation.in_order(first, end)
        return permutation.shuffled(first, end, self.samples, self.seed, self.epoch_of(step))


def course_of(terms: Terms) -> SampleSchedule:
    """Return the course that a worker's terms describe; a UsageError if a number in them is below 1."""
    return SampleSchedule(**{field.name: getattr(terms, field.name) for field in dataclasses.fields(SampleSchedule)})


def known_course(terms: Terms | None) -> SampleSchedule | None:
    """The same; None if there are no terms, or none that can train, which membership says."""
    try:
        return course_of(terms) if terms is not None else None
    except UsageError:
        return None


def slot_seed(seed: int, step: int, slot: int) -> int:
    """63-bit seed of one slot's random numbers (torch, numpy, random)."""
    return xxhash.xxh3_64_intdigest(f"slot/{seed}/{step}/{slot}".encode()) >> 1
