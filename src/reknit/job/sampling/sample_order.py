"""Computes which samples belong to each micro-batch of each training step.

The result is the same on all workers.

A step consists of `slots` micro-batches of `micro_batch` samples each, taken in order from the
epoch's permutation. The last step of an epoch divides the remaining samples evenly among as few
micro-batches as possible. Batch normalization cannot train on a single sample, so a single
remaining sample is either paired with a sample from the previous step or added to another
micro-batch.

If the script uses a custom sampler or a stream, the schedule contains only the number of
micro-batches, not the sample indices. `SampleSchedule.has_sample_indices` distinguishes the cases.
"""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING

import xxhash

from reknit._utils.errors import UsageError
from reknit.events import Terms
from reknit.events.common import Order

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt

ENDLESS = 1 << 40
"""Placeholder for the number of steps in an epoch of unknown length, such as that of a stream."""
UNBOUNDED_EPOCHS = 1_000_000
"""A run with at least this many epochs is treated as one that trains until its script stops it."""


def _ceil_div(dividend: int, divisor: int) -> int:
    return (dividend + divisor - 1) // divisor


@dataclasses.dataclass(frozen=True, slots=True)
class SampleSchedule:
    """Maps the steps and micro-batches of a run to positions in its dataset.

    Each field has the name of the field of `Terms` from which `schedule_of` copies it.
    """

    # Length of the dataset, at least 1. A stream has no length, and uses 1.
    samples: int
    # Samples per micro-batch.
    micro_batch: int
    # Micro-batches per step.
    slots: int
    epochs: int
    # Root seed of the sample order and of each micro-batch's random numbers.
    seed: int
    order: Order = "shuffled"
    # Samples dropped from each epoch by `drop_last`.
    dropped_samples: int = 0
    # Micro-batches per epoch of a custom sampler or a stream, or else 0.
    batches: int = 0
    # Maximum number of steps in the run, or 0 for no limit.
    max_steps: int = 0

    def __post_init__(self) -> None:
        for name in ("samples", "micro_batch", "slots", "epochs"):
            if getattr(self, name) < 1:
                subject = {"samples": "the dataset is empty: the number of samples"}.get(name, name)
                raise UsageError(
                    f"{subject} must be at least 1, but got {getattr(self, name)}",
                    hint=f"make sure that {name} is positive",
                )
        if self.dropped_samples >= self.samples:
            raise UsageError(
                f"drop_last drops all samples: the dataset has {self.samples}, fewer than one "
                f"micro-batch of {self.micro_batch}",
                hint="use a smaller batch_size, or set drop_last=False",
            )

    @classmethod
    def of_stream(
        cls, micro_batch: int, slots: int, epochs: int, seed: int, *, steps: int | None = None
    ) -> SampleSchedule:
        """Create the schedule of a stream, which lasts `steps` steps or else `epochs` epochs."""
        if steps is not None and steps < 1:
            raise UsageError(
                f"steps must be at least 1, but got {steps}", hint="set steps to a positive integer"
            )
        if steps is None:
            steps = ENDLESS
        else:
            epochs = 1
        return cls(1, micro_batch, slots, epochs, seed, order="stream", batches=steps * slots)

    @property
    def has_sample_indices(self) -> bool:
        """Whether the schedule selects the samples, instead of only counting micro-batches."""
        return self.batches == 0

    @property
    def uses_custom_sampler(self) -> bool:
        """Whether the script's sampler determines the sample order."""
        return self.order == "drawn"

    @property
    def generates_batches(self) -> bool:
        """Whether the script generates its batches without a dataset."""
        return self.order == "draws"

    @property
    def endless(self) -> bool:
        """Whether the number of steps per epoch is unknown, as with a streaming dataset."""
        return self.steps_per_epoch >= ENDLESS

    @property
    def open_ended(self) -> bool:
        """Whether the dataset or the script ends the run, so that its last step is unknown."""
        return self.endless or self.epochs >= UNBOUNDED_EPOCHS

    @property
    def batch(self) -> int:
        """The global batch size, which is the number of samples in a full step."""
        return self.slots * self.micro_batch

    @property
    def steps_per_epoch(self) -> int:
        """Number of steps per epoch, including a partial last step."""
        if self.has_sample_indices:
            return _ceil_div(self.samples_per_epoch, self.batch)
        return _ceil_div(self.batches, self.slots)

    @property
    def samples_per_epoch(self) -> int:
        """Number of samples used per epoch, after `drop_last`.

        Not valid if the script uses a custom sampler.
        """
        return self.samples - self.dropped_samples

    @property
    def steps(self) -> int:
        """Total number of steps in the run."""
        total = self.steps_per_epoch * self.epochs
        return min(total, self.max_steps) if self.max_steps else total

    def of_steps(self, steps: int) -> SampleSchedule:
        """Return a copy that runs for `steps` steps, with as many epochs as that requires."""
        if steps < 1:
            raise UsageError(
                f"steps must be at least 1, but got {steps}", hint="set steps to a positive integer"
            )
        return dataclasses.replace(
            self, epochs=_ceil_div(steps, self.steps_per_epoch), max_steps=steps
        )

    def epoch_of(self, step: int) -> int:
        """Return the zero-based epoch that a step belongs to."""
        return step // self.steps_per_epoch

    def resume_step(self, earlier: SampleSchedule, step: int) -> int:
        """Return the step at which this schedule continues after `step` steps of `earlier`.

        The sample order depends only on the dataset size and the seed, so a run can resume with a
        different batch size.

        Raises:
            UsageError: If the orders differ, or no step of this schedule starts at the same sample.
        """
        # Extending a run that generates its batches does not affect its earlier steps.
        both_generate = self.generates_batches and earlier.generates_batches
        self._check_same_order(earlier, may_change_length=both_generate)

        if both_generate:
            epoch = 0
            steps = step
        else:
            epoch, steps = divmod(step, earlier.steps_per_epoch)
        if steps and not self._has_same_batching(earlier):
            raise UsageError(
                "the data loader samples or batches differently than in the earlier run, which "
                f"stopped in the middle of epoch {epoch + 1}",
                hint=(
                    "resume with the same sampler, batch_size, drop_last and slots, or from a "
                    "checkpoint at the end of an epoch"
                ),
            )
        if self.has_sample_indices and earlier.has_sample_indices:
            steps = self._convert_steps(earlier, epoch, steps)
        return epoch * self.steps_per_epoch + steps

    def _convert_steps(self, earlier: SampleSchedule, epoch: int, steps: int) -> int:
        """Return how many steps use the same samples as the first `steps` steps of `earlier`.

        For example, 6 steps of 32 samples are 3 steps of 64. For 5 steps, this raises an error.
        """
        consumed = steps * earlier.batch
        # Whether a single last sample borrows one from the previous step depends on the batch size.
        is_boundary = consumed % self.batch == 0
        if is_boundary and steps and not self.generates_batches:
            first, _ = self.span(consumed // self.batch)
            earlier_first, _ = earlier.span(steps)
            is_boundary = first == earlier_first
        if not is_boundary:
            raise UsageError(
                f"the global batch size is {self.batch} ({self.slots} × {self.micro_batch}), but "
                f"was {earlier.batch} ({earlier.slots} × {earlier.micro_batch}) in the earlier "
                f"run. The run cannot resume after sample {consumed} of epoch {epoch + 1}, which "
                "is no longer a step boundary",
                hint=(
                    f"use slots × micro_batch = {earlier.batch}, or another number that divides "
                    f"{consumed}"
                ),
            )
        return consumed // self.batch

    def _check_same_order(self, earlier: SampleSchedule, *, may_change_length: bool) -> None:
        if self.samples != earlier.samples and not may_change_length:
            raise UsageError(
                f"the dataset has {self.samples} samples, but had {earlier.samples} in the "
                "earlier run, which changes the sample order",
                hint=(
                    "resume with the same dataset, or load the weights into a new job with "
                    "--init-from"
                ),
            )
        if self.seed != earlier.seed:
            raise UsageError(
                f"the seed is {self.seed}, but was {earlier.seed} in the earlier run, which "
                "changes the sample order",
                hint=f"pass seed={earlier.seed} to ring.steps",
            )

    def _has_same_batching(self, earlier: SampleSchedule) -> bool:
        """Compare the parameters that must not change when a run resumes within an epoch."""
        if self.order != earlier.order or self.dropped_samples != earlier.dropped_samples:
            return False
        if self.has_sample_indices or earlier.has_sample_indices:
            # With indices on both sides, `_convert_steps` handles a new batch size.
            return self.has_sample_indices == earlier.has_sample_indices
        if self.uses_custom_sampler and self.batches != earlier.batches:
            return False
        return self.slots == earlier.slots and self.micro_batch == earlier.micro_batch

    def span(self, step: int) -> tuple[int, int]:
        """Return the range `[first, end)` of the epoch's sample order that a training step uses.

        Without sample indices, the range counts micro-batches instead of samples.
        """
        if not self.has_sample_indices:
            first = (step % self.steps_per_epoch) * self.slots
            return first, min(first + self.slots, self.batches)
        steps = self.steps_per_epoch
        batch = self.batch
        samples_per_epoch = self.samples_per_epoch
        steps_left = steps - 1 - step % steps
        first = (step % steps) * batch
        end = min(first + batch, samples_per_epoch)
        has_single_last_sample = samples_per_epoch % batch == 1 and steps > 1
        if has_single_last_sample and batch > 2 and self.micro_batch > 1:
            # The last step borrows a sample from the previous step: 9 samples in batches of 4
            # become steps of 4, 3 and 2. A batch of 2 has no sample to spare.
            if steps_left == 0:
                first -= 1
            elif steps_left == 1:
                end -= 1
        return first, end

    def used_slots(self, step: int) -> int:
        """Return the number of micro-batches in a step. An epoch's last step may have fewer."""
        first, end = self.span(step)
        if not self.has_sample_indices:
            return end - first
        used = _ceil_div(end - first, self.micro_batch)
        if used > 1 and self.micro_batch > 1 and end - first < 2 * used:
            # Avoid a micro-batch with a single sample: 5 samples in micro-batches of 2 are divided
            # into 3 and 2, instead of 2, 2 and 1.
            return used - 1
        return used

    def slot_span(self, step: int, slot: int) -> tuple[int, int]:
        """Return the range `[first, end)` of the epoch's sample order for one micro-batch.

        The range is empty if the step has no such micro-batch.
        """
        first, end = self.span(step)
        count = end - first
        used = self.used_slots(step)
        if slot >= used:
            return end, end
        size, extra = divmod(count, used)
        start = first + slot * size + min(slot, extra)
        if slot < extra:
            size += 1
        return start, start + size

    def place_of(self, epoch: int, position: int) -> tuple[int, int] | None:
        """Return the step and the slot that use a position in an epoch's sample order.

        Returns None if `drop_last` drops that sample.
        """
        if position >= self.samples_per_epoch:
            return None
        step = epoch * self.steps_per_epoch + position // self.batch
        first, end = self.span(step)
        if position >= end:  # The last step borrowed this sample to avoid a single-sample batch.
            step += 1
            first, end = self.span(step)
        size, extra = divmod(end - first, self.used_slots(step))
        # Number of positions in the slots that have an extra sample.
        large_slot_samples = extra * (size + 1)
        offset = position - first
        if offset < large_slot_samples:
            return step, offset // (size + 1)
        return step, extra + (offset - large_slot_samples) // size

    def slot_samples(self, step: int, slot: int) -> npt.NDArray[np.int64]:
        """Return the dataset indices of the samples in one micro-batch, with shape `(n,)`.

        `n` is at most `micro_batch`, except that it can be 3 at the end of an epoch if
        `micro_batch` is 2. This method cannot be used if the script has a custom sampler.
        """
        if not self.has_sample_indices:
            raise AssertionError(
                "slot_samples is not available when the script uses a custom sampler"
            )
        from . import permutation  # noqa: PLC0415 - imports NumPy, which services do not need

        first, end = self.slot_span(step, slot)
        if self.order != "shuffled":
            return permutation.in_order(first, end)
        return permutation.shuffled(first, end, self.samples, self.seed, self.epoch_of(step))


def schedule_of(terms: Terms) -> SampleSchedule:
    """Return the sample schedule for a run configuration.

    Raise `UsageError` if the configuration is invalid.
    """
    return SampleSchedule(
        **{field.name: getattr(terms, field.name) for field in dataclasses.fields(SampleSchedule)}
    )


def known_schedule(terms: Terms | None) -> SampleSchedule | None:
    """Return the schedule for a run configuration, or None if that is missing or invalid."""
    try:
        return schedule_of(terms) if terms is not None else None
    except UsageError:
        return None


def slot_seed(seed: int, step: int, slot: int) -> int:
    """Return the 63-bit seed for the torch, NumPy and Python generators of one micro-batch."""
    return xxhash.xxh3_64_intdigest(f"slot/{seed}/{step}/{slot}".encode()) >> 1
