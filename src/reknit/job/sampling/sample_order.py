"""Computes which samples belong to each micro-batch of each step, for any number of workers.

A step consists of `slots` micro-batches of `micro_batch` samples each, taken in order from the
epoch's permutation. The last step of an epoch divides the remaining samples evenly among as few
micro-batches as possible. For example, 22 samples with `slots=2` and `micro_batch=4` give steps
with the sizes (4, 4), (4, 4) and (3, 3). The schedule avoids micro-batches with a single sample, on
which batch normalization cannot train.
"""

from __future__ import annotations

import dataclasses
from functools import cached_property, lru_cache
from typing import TYPE_CHECKING, Any, Self

import xxhash

from reknit._utils.errors import NEW_RUN_HINT, UsageError
from reknit.events import RunConfiguration
from reknit.events.common import Order

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt

ENDLESS = 1 << 40
"""A number of steps that no run reaches, which bounds an epoch of unknown length."""
UNBOUNDED_EPOCHS = 1_000_000
"""A run with at least this many epochs is treated as one that trains until its script stops it."""
_BLOCK = 4096  # The number of indices that are computed together.
_FEISTEL_ROUNDS = 4


@dataclasses.dataclass(frozen=True)
class SampleSchedule:
    """Divides a run into epochs and steps, whose samples a custom sampler or a stream selects.

    `RunConfiguration` documents the fields.
    """

    samples: int
    micro_batch: int
    slots: int
    epochs: int
    seed: int
    order: Order = Order.SHUFFLED
    dropped_samples: int = 0
    max_steps: int = 0
    batches: int = 0

    def __post_init__(self) -> None:
        for name in ("samples", "micro_batch", "slots", "epochs"):
            require_positive(name, getattr(self, name))
        if self.dropped_samples >= self.samples:
            raise UsageError(
                f"drop_last drops all samples: the dataset has {self.samples}, fewer than one "
                f"micro-batch of {self.micro_batch}",
                hint="use a smaller batch_size, or set drop_last=False",
            )

    @cached_property
    def steps_per_epoch(self) -> int:
        """Number of steps per epoch, including a partial last step."""
        return _ceil_div(self.batches, self.slots)

    @cached_property
    def global_batch_size(self) -> int:
        """Number of samples in a full step."""
        return self.slots * self.micro_batch

    @cached_property
    def steps(self) -> int:
        """Total number of steps in the run."""
        total = self.steps_per_epoch * self.epochs
        return min(total, self.max_steps or total)

    @property
    def endless(self) -> bool:
        """Whether the number of steps per epoch is unknown, as with a stream."""
        return self.steps_per_epoch >= ENDLESS

    @property
    def open_ended(self) -> bool:
        """Whether the dataset or the script ends the run, so that its last step is unknown."""
        return self.endless or (not self.max_steps and self.epochs >= UNBOUNDED_EPOCHS)

    def of_steps(self, steps: int | None) -> Self:
        """Return a schedule that runs for `steps` steps, if given, in any number of epochs."""
        if steps is None:
            return self
        epochs = _ceil_div(steps, self.steps_per_epoch)
        return dataclasses.replace(self, epochs=epochs, max_steps=steps)

    def epoch_of(self, step: int) -> int:
        """Return the zero-based epoch that a step belongs to."""
        return step // self.steps_per_epoch

    def first_batch(self, step: int) -> int:
        """Return the index of a step's first micro-batch in its epoch."""
        return step % self.steps_per_epoch * self.slots

    def used_slots(self, step: int) -> int:
        """Return the number of micro-batches in a step. An epoch's last step may have fewer."""
        return min(self.slots, self.batches - self.first_batch(step))

    def sample_count(self, step: int) -> int:
        """Return the number of samples in a step, assuming that its micro-batches are full."""
        return self.used_slots(step) * self.micro_batch

    def resume_step(self, earlier: SampleSchedule, step: int) -> int:
        """Return the step at which this schedule continues after `step` steps of `earlier`.

        Raises:
            UsageError: If the orders differ, or no step of this schedule starts at the same sample.
        """
        epoch, steps = divmod(step, earlier.steps_per_epoch)
        if self.order == earlier.order == Order.GENERATED:
            epoch, steps = 0, step  # Extending such a run does not affect its earlier steps.
        elif self.samples != earlier.samples:
            raise UsageError(
                f"the dataset has {self.samples} samples, but had {earlier.samples} in the "
                "earlier run, which changes the sample order",
                hint=f"restore the dataset's length, add --resume never, or {NEW_RUN_HINT}",
            )
        if self.seed != earlier.seed:
            raise UsageError(
                f"the seed is {self.seed}, but was {earlier.seed} in the earlier run, which "
                "changes the sample order",
                hint=f"pass seed={earlier.seed} to ring.steps",
            )
        if steps and self._fixed_within_epoch() != earlier._fixed_within_epoch():
            raise UsageError(
                "the data loader samples or batches differently than in the earlier run, which "
                f"stopped in the middle of epoch {epoch + 1}",
                hint="resume with the same sampler, batch_size, drop_last and slots, or from a "
                "checkpoint at the end of an epoch",
            )

        size = self.global_batch_size
        earlier_size = earlier.global_batch_size
        consumed = steps * earlier_size
        converted, remainder = divmod(consumed, size)
        if remainder or self._borrows_sample(converted) != earlier._borrows_sample(steps):
            raise UsageError(
                f"the global batch size is {size} ({self.slots} × {self.micro_batch}), but "
                f"was {earlier_size} ({earlier.slots} × {earlier.micro_batch}) in the earlier "
                f"run. The run cannot resume after sample {consumed} of epoch {epoch + 1}, which "
                "is no longer a step boundary",
                hint=f"use slots × micro_batch = {earlier_size}, or another number that divides "
                f"{consumed}",
            )
        return epoch * self.steps_per_epoch + converted

    def _fixed_within_epoch(self) -> tuple[object, ...]:
        # The number of a stream's batches only limits the run.
        batches = None if self.order == Order.STREAM else self.batches
        return self.order, self.slots, self.micro_batch, batches

    def _borrows_sample(self, _step_in_epoch: int, /) -> bool:
        return False


class IndexedSchedule(SampleSchedule):
    """Also selects the samples. A micro-batch that the script generates counts as one sample."""

    @cached_property
    def samples_per_epoch(self) -> int:
        """Number of samples used per epoch, after `drop_last`."""
        return self.samples - self.dropped_samples

    @cached_property
    def steps_per_epoch(self) -> int:
        """Number of steps per epoch, including a partial last step."""
        return _ceil_div(self.samples_per_epoch, self.global_batch_size)

    def _fixed_within_epoch(self) -> tuple[object, ...]:
        return self.order, self.dropped_samples  # The order does not depend on the batch size.

    def _borrows_sample(self, step_in_epoch: int, /) -> bool:
        # 9 samples in batches of 4 become steps of 4, 3 and 2. A batch of 2 has none to spare.
        size = self.global_batch_size
        is_single = self.samples_per_epoch - step_in_epoch * size == 1
        return is_single and step_in_epoch > 0 and size > 2 and self.micro_batch > 1

    def span(self, step: int) -> tuple[int, int]:
        """Return the range `[first, end)` of the epoch's sample order that a step uses."""
        step %= self.steps_per_epoch
        first = step * self.global_batch_size
        end = first + self.global_batch_size
        if end + 1 >= self.samples_per_epoch:
            first -= self._borrows_sample(step)
            end = min(end, self.samples_per_epoch) - self._borrows_sample(step + 1)
        return first, end

    def sample_count(self, step: int) -> int:
        """Return the exact number of samples in a step."""
        first, end = self.span(step)
        return end - first

    def used_slots(self, step: int) -> int:
        """Return the number of micro-batches in a step. An epoch's last step may have fewer."""
        count = self.sample_count(step)
        used = _ceil_div(count, self.micro_batch)
        if count < 2 * used and used > 1 and self.micro_batch > 1:
            return used - 1  # 5 samples in micro-batches of 2 become 3 and 2, not 2, 2 and 1.
        return used

    def slot_span(self, step: int, slot: int) -> tuple[int, int]:
        """Return the part of `span` for one micro-batch, which is empty for an unused slot."""
        first, end = self.span(step)
        used = self.used_slots(step)
        if slot >= used:
            return end, end
        size, extra = divmod(end - first, used)
        first += slot * size + min(slot, extra)
        return first, first + size + (slot < extra)

    def slot_samples(self, step: int, slot: int) -> npt.NDArray[np.int64]:
        """Return the dataset indices of one micro-batch, as a read-only vector."""
        first, end = self.slot_span(step, slot)
        start = first - first % _BLOCK
        return _index_block(self, self.epoch_of(step), start)[first - start : end - start]


@lru_cache(maxsize=8)
def _index_block(schedule: IndexedSchedule, epoch: int, start: int) -> npt.NDArray[np.int64]:
    import numpy as np  # noqa: PLC0415 - The services do not need NumPy.

    # The blocks overlap, so that each micro-batch is within one of them.
    end = min(start + _BLOCK + schedule.micro_batch, schedule.samples)
    indices = np.arange(start, end, dtype=np.int64)
    if schedule.order == Order.SHUFFLED:
        indices = permute(indices, schedule.samples, schedule.seed, epoch)
    indices.flags.writeable = False
    return indices


def permute(
    positions: npt.NDArray[np.integer[Any]], samples: int, seed: int, epoch: int
) -> npt.NDArray[np.int64]:
    """Map positions in a shuffled epoch to dataset indices, without a table of all indices.

    The permutation is a Feistel network over the smallest even-bit domain that contains all
    indices. It is reapplied until the value is an index (cycle walking; Black and Rogaway, 2002).
    """
    half_bits = ((samples - 1).bit_length() + 1) // 2
    left, right = divmod(positions.astype("uint64"), 1 << half_bits)
    for number in range(_FEISTEL_ROUNDS):
        mixed = right + xxhash.xxh3_64_intdigest(f"order/{seed}/{epoch}/{number}".encode())
        # This is the finalizer of SplitMix64 (Steele, Lea and Flood, 2014).
        mixed = (mixed ^ (mixed >> 30)) * 0xBF58476D1CE4E5B9
        mixed = (mixed ^ (mixed >> 27)) * 0x94D049BB133111EB
        mixed ^= mixed >> 31
        left, right = right, left ^ (mixed & ((1 << half_bits) - 1))

    indices: npt.NDArray[np.int64] = ((left << half_bits) | right).astype("int64")
    outside = indices >= samples
    if outside.any():
        indices[outside] = permute(indices[outside], samples, seed, epoch)
    return indices


def schedule_of(config: RunConfiguration) -> SampleSchedule:
    """Return the schedule of a run configuration, or raise `UsageError` if that is invalid."""
    kind = SampleSchedule if config.batches else IndexedSchedule
    return kind(*(getattr(config, field.name) for field in dataclasses.fields(kind)))


def known_schedule(config: RunConfiguration | None) -> SampleSchedule | None:
    """Return the schedule for a run configuration, or None if that is missing or invalid."""
    try:
        return schedule_of(config) if config is not None else None
    except UsageError:
        return None


def slot_seed(seed: int, step: int, slot: int) -> int:
    """Return the 63-bit seed for the torch, NumPy and Python generators of one micro-batch."""
    return xxhash.xxh3_64_intdigest(f"slot/{seed}/{step}/{slot}".encode()) >> 1


def require_positive(name: str, value: int) -> None:
    """Raise `UsageError` if an argument of `ring.steps` is less than 1."""
    if value < 1:
        raise UsageError(
            f"{name} must be at least 1, but got {value}", hint=f"make sure that {name} is positive"
        )


def _ceil_div(dividend: int, divisor: int) -> int:
    return (dividend + divisor - 1) // divisor
