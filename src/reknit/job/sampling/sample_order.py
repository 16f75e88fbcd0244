"""Computes which samples belong to each micro-batch of each training step.

The result is the same on all workers.

A step consists of `slots` micro-batches of `micro_batch` samples each, taken in order from the
epoch's permutation. The last step of an epoch divides the remaining samples evenly among as few
micro-batches as possible. Batch normalization cannot train on a single sample, so a single
remaining sample is either paired with a sample from the previous step or added to another
micro-batch.

For example, an epoch of 22 samples with `slots=2` and `micro_batch=4` has three steps, whose
micro-batches have the sizes (4, 4), (4, 4) and (3, 3). A *slot* is the index of a micro-batch
within its step. The number of workers does not affect the schedule.

An `IndexedSchedule` selects the samples in this way. If a custom sampler or a stream selects them,
a `CountedSchedule` only counts the micro-batches.
"""

from __future__ import annotations

import abc
import dataclasses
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
_NOT_COUNTED = 0
"""The value of `RunConfiguration.batches` for an `IndexedSchedule`."""


def _ceil_div(dividend: int, divisor: int) -> int:
    return (dividend + divisor - 1) // divisor


def _require_positive_steps(steps: int) -> None:
    if steps < 1:
        raise UsageError(
            f"steps must be at least 1, but got {steps}", hint="set steps to a positive integer"
        )


@dataclasses.dataclass(frozen=True, slots=True)
class SampleSchedule(abc.ABC):
    """Divides a run into epochs, steps and micro-batches."""

    # Length of the dataset, or None for a stream.
    samples: int | None
    # Samples per micro-batch.
    micro_batch: int
    # Micro-batches per step.
    slots: int
    epochs: int
    # Root seed of the sample order and of each micro-batch's random numbers.
    seed: int
    order: Order = Order.SHUFFLED
    # Samples dropped from each epoch by `drop_last`.
    dropped_samples: int = 0
    # Maximum number of steps in the run, or None for no limit.
    max_steps: int | None = None

    def __post_init__(self) -> None:
        for name in ("samples", "micro_batch", "slots", "epochs"):
            value = getattr(self, name)
            if value is not None and value < 1:
                subject = {"samples": "the dataset is empty: the number of samples"}.get(name, name)
                raise UsageError(
                    f"{subject} must be at least 1, but got {value}",
                    hint=f"make sure that {name} is positive",
                )
        if self.samples is not None and self.dropped_samples >= self.samples:
            raise UsageError(
                f"drop_last drops all samples: the dataset has {self.samples}, fewer than one "
                f"micro-batch of {self.micro_batch}",
                hint="use a smaller batch_size, or set drop_last=False",
            )

    @property
    @abc.abstractmethod
    def steps_per_epoch(self) -> int:
        """Number of steps per epoch, including a partial last step."""

    @abc.abstractmethod
    def used_slots(self, step: int) -> int:
        """Return the number of micro-batches in a step. An epoch's last step may have fewer."""

    @abc.abstractmethod
    def sample_count(self, step: int) -> int:
        """Return the number of samples that are scheduled for a step."""

    @abc.abstractmethod
    def _has_compatible_batching(self, earlier: SampleSchedule) -> bool:
        """Return whether the batching permits resuming within an epoch of `earlier`."""

    @property
    def generates_batches(self) -> bool:
        """Whether the script generates its batches without a dataset."""
        return self.order == Order.GENERATED

    @property
    def endless(self) -> bool:
        """Whether the number of steps per epoch is unknown, as with a streaming dataset."""
        return self.steps_per_epoch >= ENDLESS

    @property
    def open_ended(self) -> bool:
        """Whether the dataset or the script ends the run, so that its last step is unknown."""
        return self.endless or (self.max_steps is None and self.epochs >= UNBOUNDED_EPOCHS)

    @property
    def global_batch_size(self) -> int:
        """Number of samples in a full step."""
        return self.slots * self.micro_batch

    @property
    def steps(self) -> int:
        """Total number of steps in the run."""
        total = self.steps_per_epoch * self.epochs
        return min(total, self.max_steps) if self.max_steps else total

    def of_steps(self, steps: int) -> Self:
        """Return a copy that runs for `steps` steps, with as many epochs as that requires."""
        _require_positive_steps(steps)
        return dataclasses.replace(
            self, epochs=_ceil_div(steps, self.steps_per_epoch), max_steps=steps
        )

    def epoch_of(self, step: int) -> int:
        """Return the zero-based epoch that a step belongs to."""
        return step // self.steps_per_epoch

    def micro_batch_span(self, step: int) -> tuple[int, int]:
        """Return the range `[first, end)` of the epoch's micro-batches that a step uses."""
        first = (step % self.steps_per_epoch) * self.slots
        return first, first + self.used_slots(step)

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
        same_samples = (
            self.order == earlier.order and self.dropped_samples == earlier.dropped_samples
        )
        if steps and not (same_samples and self._has_compatible_batching(earlier)):
            raise UsageError(
                "the data loader samples or batches differently than in the earlier run, which "
                f"stopped in the middle of epoch {epoch + 1}",
                hint=(
                    "resume with the same sampler, batch_size, drop_last and slots, or from a "
                    "checkpoint at the end of an epoch"
                ),
            )
        # Only two indexed schedules can differ in their batch size within an epoch.
        if isinstance(self, IndexedSchedule) and isinstance(earlier, IndexedSchedule):
            steps = self._convert_steps(earlier, epoch, steps)
        return epoch * self.steps_per_epoch + steps

    def _check_same_order(self, earlier: SampleSchedule, *, may_change_length: bool) -> None:
        samples = _stored_length(self)
        earlier_samples = _stored_length(earlier)
        if samples != earlier_samples and not may_change_length:
            raise UsageError(
                f"the dataset has {samples} samples, but had {earlier_samples} in the "
                "earlier run, which changes the sample order",
                hint=f"resume with the same dataset, or {NEW_RUN_HINT}",
            )
        if self.seed != earlier.seed:
            raise UsageError(
                f"the seed is {self.seed}, but was {earlier.seed} in the earlier run, which "
                "changes the sample order",
                hint=f"pass seed={earlier.seed} to ring.steps",
            )


@dataclasses.dataclass(frozen=True, slots=True)
class IndexedSchedule(SampleSchedule):
    """Selects the samples of each micro-batch, in shuffled or sequential order.

    If the script generates its batches, each micro-batch counts as one sample.
    """

    samples: int

    @property
    def steps_per_epoch(self) -> int:
        """Number of steps per epoch, including a partial last step."""
        return _ceil_div(self.samples_per_epoch, self.global_batch_size)

    @property
    def samples_per_epoch(self) -> int:
        """Number of samples used per epoch, after `drop_last`."""
        return self.samples - self.dropped_samples

    def _has_compatible_batching(self, earlier: SampleSchedule) -> bool:
        # `_convert_steps` handles a different batch size.
        return isinstance(earlier, IndexedSchedule)

    def _convert_steps(self, earlier: IndexedSchedule, epoch: int, steps: int) -> int:
        """Return how many steps use the same samples as the first `steps` steps of `earlier`.

        For example, 6 steps of 32 samples are 3 steps of 64. For 5 steps, this raises an error.
        """
        size = self.global_batch_size
        earlier_size = earlier.global_batch_size
        consumed = steps * earlier_size
        # Whether a single last sample borrows one from the previous step depends on the batch size.
        is_boundary = consumed % size == 0
        if is_boundary and steps and not self.generates_batches:
            first, _ = self.span(consumed // size)
            earlier_first, _ = earlier.span(steps)
            is_boundary = first == earlier_first
        if not is_boundary:
            raise UsageError(
                f"the global batch size is {size} ({self.slots} × {self.micro_batch}), but "
                f"was {earlier_size} ({earlier.slots} × {earlier.micro_batch}) in the earlier "
                f"run. The run cannot resume after sample {consumed} of epoch {epoch + 1}, which "
                "is no longer a step boundary",
                hint=(
                    f"use slots × micro_batch = {earlier_size}, or another number that divides "
                    f"{consumed}"
                ),
            )
        return consumed // size

    def span(self, step: int) -> tuple[int, int]:
        """Return the range `[first, end)` of the epoch's sample order that a training step uses."""
        steps = self.steps_per_epoch
        batch = self.global_batch_size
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

    def sample_count(self, step: int) -> int:
        """Return the exact number of samples in a step."""
        first, end = self.span(step)
        return end - first

    def used_slots(self, step: int) -> int:
        """Return the number of micro-batches in a step. An epoch's last step may have fewer."""
        first, end = self.span(step)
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

    def slot_samples(self, step: int, slot: int) -> npt.NDArray[np.int64]:
        """Return the dataset indices of the samples in one micro-batch, with shape `(n,)`.

        `n` is at most `micro_batch`, except that it can be 3 at the end of an epoch if
        `micro_batch` is 2.
        """
        from . import permutation  # noqa: PLC0415 - imports NumPy, which services do not need

        first, end = self.slot_span(step, slot)
        if self.order != Order.SHUFFLED:
            return permutation.in_order(first, end)
        return permutation.shuffled(first, end, self.samples, self.seed, self.epoch_of(step))


@dataclasses.dataclass(frozen=True, slots=True)
class CountedSchedule(SampleSchedule):
    """Counts the micro-batches of a custom sampler or a stream, which selects the samples."""

    # None for a stream that is read until it ends.
    micro_batches_per_epoch: int | None = None

    @classmethod
    def of_stream(
        cls, micro_batch: int, slots: int, epochs: int, seed: int, *, steps: int | None = None
    ) -> CountedSchedule:
        """Create the schedule of a stream, which lasts `steps` steps or else `epochs` epochs."""
        schedule = cls(
            samples=None,
            micro_batch=micro_batch,
            slots=slots,
            epochs=epochs if steps is None else 1,
            seed=seed,
            order=Order.STREAM,
        )
        if steps is None:
            return schedule
        _require_positive_steps(steps)
        return dataclasses.replace(schedule, micro_batches_per_epoch=steps * slots)

    @property
    def steps_per_epoch(self) -> int:
        """Number of steps per epoch, or the upper bound `ENDLESS` if it is unknown."""
        if self.micro_batches_per_epoch is None:
            return ENDLESS
        return _ceil_div(self.micro_batches_per_epoch, self.slots)

    def used_slots(self, step: int) -> int:
        """Return the number of micro-batches in a step. An epoch's last step may have fewer."""
        if self.micro_batches_per_epoch is None:
            return self.slots
        consumed = (step % self.steps_per_epoch) * self.slots
        return min(self.slots, self.micro_batches_per_epoch - consumed)

    def sample_count(self, step: int) -> int:
        """Return the number of samples in a step, assuming that its micro-batches are full."""
        return self.used_slots(step) * self.micro_batch

    def _has_compatible_batching(self, earlier: SampleSchedule) -> bool:
        if not isinstance(earlier, CountedSchedule):
            return False
        has_same_length = self.micro_batches_per_epoch == earlier.micro_batches_per_epoch
        if self.order == Order.CUSTOM_SAMPLER and not has_same_length:
            return False
        return self.slots == earlier.slots and self.micro_batch == earlier.micro_batch


def _stored_length(schedule: SampleSchedule) -> int:
    """Return the dataset length for a run configuration, in which a stream has the length 1."""
    return 1 if schedule.samples is None else schedule.samples


def _shared_fields(source: SampleSchedule | RunConfiguration) -> dict[str, Any]:
    return {
        "micro_batch": source.micro_batch,
        "slots": source.slots,
        "epochs": source.epochs,
        "seed": source.seed,
        "order": source.order,
        "dropped_samples": source.dropped_samples,
    }


def configuration_fields(schedule: SampleSchedule) -> dict[str, Any]:
    """Return the fields of the run configuration from which `schedule_of` restores a schedule.

    The stored format has only integers, so this function replaces each None with a placeholder.
    """
    fields = _shared_fields(schedule)
    fields["samples"] = _stored_length(schedule)
    fields["max_steps"] = schedule.max_steps or 0
    if isinstance(schedule, CountedSchedule):
        count = schedule.micro_batches_per_epoch
        fields["batches"] = ENDLESS * schedule.slots if count is None else count
    return fields


def schedule_of(config: RunConfiguration) -> SampleSchedule:
    """Return the sample schedule for a run configuration.

    Raise `UsageError` if the configuration is invalid.
    """
    fields = _shared_fields(config)
    fields["max_steps"] = config.max_steps or None
    if config.batches == _NOT_COUNTED:
        return IndexedSchedule(samples=config.samples, **fields)
    is_endless = config.batches == ENDLESS * config.slots
    return CountedSchedule(
        samples=None if config.order == Order.STREAM else config.samples,
        micro_batches_per_epoch=None if is_endless else config.batches,
        **fields,
    )


def known_schedule(config: RunConfiguration | None) -> SampleSchedule | None:
    """Return the schedule for a run configuration, or None if that is missing or invalid."""
    try:
        return schedule_of(config) if config is not None else None
    except UsageError:
        return None


def slot_seed(seed: int, step: int, slot: int) -> int:
    """Return the 63-bit seed for the torch, NumPy and Python generators of one micro-batch."""
    return xxhash.xxh3_64_intdigest(f"slot/{seed}/{step}/{slot}".encode()) >> 1
