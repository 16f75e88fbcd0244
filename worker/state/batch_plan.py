"""Decides how a Trainer keeps its global batch at each world size.

This module is pure; see docs/design/resizing.md.
"""

from __future__ import annotations

import dataclasses

import msgspec

from reknit._utils.errors import UsageError
from reknit.events import UsableSizes

from .global_batch import GlobalBatch


class BatchPlan(msgspec.Struct, frozen=True):
    """The batch settings of a script's Trainer, and the world size to which they apply."""

    world_size: int
    micro_batch_size: int
    accumulation_steps: int
    model_parallel_size: int = 1
    batch_counts: dict[str, int] = {}  # The other settings that count batches, by name.

    @property
    def samples_per_batch(self) -> int:
        """The number of samples in one micro-batch of all ranks."""
        return self.micro_batch_size * (self.world_size // self.model_parallel_size)

    @property
    def global_batch_size(self) -> int:
        """The number of samples in an optimizer step."""
        return self.samples_per_batch * self.accumulation_steps

    def has_batch(self, batch: GlobalBatch) -> bool:
        """Return whether each rank gets as many samples per step as it does with ``batch``."""
        has_same_replicas = self.model_parallel_size == batch.model_parallel_size
        return has_same_replicas and self.global_batch_size == batch.global_batch_size

    def at(self, world_size: int) -> BatchPlan:
        """Return the same settings for another world size."""
        return msgspec.structs.replace(self, world_size=world_size)


@dataclasses.dataclass(frozen=True, slots=True)
class Constraints:
    """What restricts the world size of a Trainer, apart from its global batch."""

    fixed_size: str | None = None  # The reason why the world size must not change.
    fixed_accumulation: str | None = None  # The reason why reknit must not change the accumulation.
    epoch_samples: int | None = None  # The length of an epoch, if it ends before the dataset does.


def usable_sizes(
    plan: BatchPlan,
    script: BatchPlan,
    constraints: Constraints,
    declared: GlobalBatch | None = None,
) -> UsableSizes:
    """Return the world sizes at which each step has the samples of ``plan``.

    Args:
        plan: The settings whose global batch must be kept.
        script: The script's current settings.
        constraints: The Trainer's other restrictions.
        declared: The batch that the script has declared. If its current settings give this batch,
            the script adapts itself to all world sizes that divide it.
    """
    if constraints.fixed_size is not None:
        return UsableSizes((plan.world_size,), constraints.fixed_size)

    sizes = {plan.world_size}
    is_adapted = script.global_batch_size == plan.global_batch_size
    if is_adapted:
        sizes.add(script.world_size)
    if constraints.fixed_accumulation is not None:
        return UsableSizes(tuple(sorted(sizes)), constraints.fixed_accumulation)

    # A script that divides its batch size by the world size may have rounded the result.
    is_rounded = plan.global_batch_size % script.micro_batch_size != 0
    layout = plan if is_rounded else script
    batch = GlobalBatch(plan.global_batch_size, layout.micro_batch_size, layout.model_parallel_size)
    if is_adapted and declared is not None and script.has_batch(declared):
        batch = declared

    derivable = batch.world_sizes()
    reason = batch.reason
    samples = constraints.epoch_samples
    if samples is not None and samples % plan.global_batch_size:
        derivable = tuple(
            size for size in derivable if samples % layout.at(size).samples_per_batch == 0
        )
        reason += (
            f", and likewise the last {samples % plan.global_batch_size} samples of an epoch that "
            "drop_last or a limit has shortened"
        )

    needs_smaller_batches = plan.accumulation_steps == 1 and plan.micro_batch_size > 1
    if declared is None and needs_smaller_batches:
        reason += f"; to use more ranks, set the batch size per device to {_declaration(plan)}"
    return UsableSizes(tuple(sorted(sizes.union(derivable))), reason)


def _declaration(plan: BatchPlan) -> str:
    """Return the call that computes a rank's share of the global batch."""
    arguments = f"global_batch_size={plan.global_batch_size}, micro_batch_size=1"
    if plan.model_parallel_size > 1:
        arguments += f", model_parallel_size={plan.model_parallel_size}"
    return f"reknit.accumulation_steps({arguments})"


def accumulation_steps(plan: BatchPlan, script: BatchPlan) -> int:
    """Return the accumulation that keeps the global batch of ``plan`` at the script's world size.

    That world size must be one of :func:`usable_sizes`.

    Raises:
        UsageError: If the script's settings give that global batch neither at this size nor at that
            of the plan.
    """
    unresized = script.at(plan.world_size)
    if plan.global_batch_size not in (script.global_batch_size, unresized.global_batch_size):
        raise UsageError(
            f"the run began with a batch size of {plan.micro_batch_size} and an accumulation of "
            f"{plan.accumulation_steps} at world size {plan.world_size}, but the script now sets "
            f"{script.micro_batch_size} and {script.accumulation_steps}, which would change its "
            f"global batch of {plan.global_batch_size} samples; no state was lost",
            hint=(
                "restore the previous values, from which reknit derives the accumulation; to "
                "train with another global batch, start a new run with --init-from"
            ),
        )
    return plan.global_batch_size // script.samples_per_batch


def ends_interval(interval: int, *, before: int, after: int) -> bool:
    """Return whether a multiple of ``interval`` is above ``before`` and at most ``after``."""
    return after // interval > before // interval
