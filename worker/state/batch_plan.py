"""Decides how a Trainer keeps its global batch at each world size.

The *global batch* is the number of samples in one optimizer step across all ranks. The functions
compare two plans. The *run plan* is saved with the state, and defines the global batch to keep. The
*script plan* has the settings that the script passes to its Trainer now, at the current world size.

This module is pure; see docs/design/resizing.md.
"""

from __future__ import annotations

import dataclasses

import msgspec

from reknit._utils.errors import NEW_RUN_HINT, UsageError
from reknit.events import UsableSizes

from .global_batch import GlobalBatch


class BatchPlan(msgspec.Struct, frozen=True):
    """The batch settings of a script's Trainer, and the world size to which they apply.

    Snapshots and checkpoints store this structure, so a new field needs a default.
    """

    world_size: int
    micro_batch_size: int
    accumulation_steps: int
    model_parallel_size: int = 1  # The number of ranks that process the same micro-batch.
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

    fixed_size_reason: str | None = None  # Why the world size must not change.
    fixed_accumulation_reason: str | None = None  # Why reknit must not change the accumulation.
    epoch_samples: int | None = None  # The length of an epoch, if it ends before the dataset does.


def usable_sizes(
    run_plan: BatchPlan,
    script_plan: BatchPlan,
    constraints: Constraints,
    declared: GlobalBatch | None = None,
) -> UsableSizes:
    """Return the world sizes at which each step has the samples of ``run_plan``.

    For example, a run started on 2 ranks with micro-batches of 8 and an accumulation of 2. It can
    keep its global batch of 32 on 1, 2 or 4 ranks, with an accumulation of 4, 2 or 1.

    Args:
        run_plan: The settings whose global batch must be kept.
        script_plan: The script's current settings.
        constraints: The Trainer's other restrictions.
        declared: The batch that the script has declared. If its current settings give this batch,
            the script adapts itself to all world sizes that divide it.
    """
    if constraints.fixed_size_reason is not None:
        return UsableSizes((run_plan.world_size,), constraints.fixed_size_reason)

    # These sizes give the run's global batch without a change of the accumulation.
    sizes = {run_plan.world_size}
    if script_plan.global_batch_size == run_plan.global_batch_size:
        sizes.add(script_plan.world_size)
    if constraints.fixed_accumulation_reason is not None:
        return UsableSizes(tuple(sorted(sizes)), constraints.fixed_accumulation_reason)

    derived = _derived_sizes(run_plan, script_plan, declared, constraints.epoch_samples)
    reason = derived.reason
    needs_smaller_batches = run_plan.accumulation_steps == 1 and run_plan.micro_batch_size > 1
    if declared is None and needs_smaller_batches:
        reason += f"; to use more ranks, set the batch size per device to {_declaration(run_plan)}"
    return UsableSizes(tuple(sorted(sizes.union(derived.sizes))), reason)


def _derived_sizes(
    run_plan: BatchPlan,
    script_plan: BatchPlan,
    declared: GlobalBatch | None,
    epoch_samples: int | None,
) -> UsableSizes:
    """Return the world sizes to which reknit or the script can adapt the batch settings."""
    base_plan = _choose_base_plan(run_plan, script_plan)
    batch = GlobalBatch(
        run_plan.global_batch_size, base_plan.micro_batch_size, base_plan.model_parallel_size
    )
    keeps_global_batch = script_plan.global_batch_size == run_plan.global_batch_size
    if keeps_global_batch and declared is not None and script_plan.has_batch(declared):
        batch = declared

    if epoch_samples is None or epoch_samples % run_plan.global_batch_size == 0:
        return UsableSizes(batch.world_sizes(), batch.reason)

    # The last optimizer step of an epoch is smaller, and the ranks must share it equally too.
    remainder = epoch_samples % run_plan.global_batch_size
    return UsableSizes(
        _sizes_that_divide_epoch(batch.world_sizes(), base_plan, epoch_samples),
        f"{batch.reason}, and likewise the last {remainder} samples of an epoch "
        "that drop_last or a limit has shortened",
    )


def _choose_base_plan(run_plan: BatchPlan, script_plan: BatchPlan) -> BatchPlan:
    """Return the settings from whose micro-batch size the world sizes are derived.

    These are the script's, unless it has rounded that size. For example, ``64 // world_size`` is
    21 on 3 ranks, and no world size gives a global batch of 64 with micro-batches of 21.
    """
    is_rounded = run_plan.global_batch_size % script_plan.micro_batch_size != 0
    return run_plan if is_rounded else script_plan


def _sizes_that_divide_epoch(
    sizes: tuple[int, ...], base_plan: BatchPlan, samples: int
) -> tuple[int, ...]:
    """Return the world sizes at which an epoch of ``samples`` has only full micro-batches.

    For example, 80 samples in micro-batches of 8 fit 1 or 2 ranks, but not 4 or 8.
    """
    return tuple(size for size in sizes if samples % base_plan.at(size).samples_per_batch == 0)


def _declaration(run_plan: BatchPlan) -> str:
    """Return the source code of a call that computes a rank's share of the global batch.

    With micro-batches of one sample, the number of accumulation steps equals that share.
    """
    arguments = f"global_batch_size={run_plan.global_batch_size}, micro_batch_size=1"
    if run_plan.model_parallel_size > 1:
        arguments += f", model_parallel_size={run_plan.model_parallel_size}"
    return f"reknit.accumulation_steps({arguments})"


def accumulation_steps(run_plan: BatchPlan, script_plan: BatchPlan) -> int:
    """Return the accumulation that keeps the run's global batch at the script's world size.

    That world size must be one of :func:`usable_sizes`.

    Raises:
        UsageError: If the script's settings give that global batch neither at the current world
            size nor at the world size of ``run_plan``.
    """
    unresized = script_plan.at(run_plan.world_size)
    if run_plan.global_batch_size not in (
        script_plan.global_batch_size,
        unresized.global_batch_size,
    ):
        raise UsageError(
            f"the run began with a batch size of {run_plan.micro_batch_size} and an accumulation "
            f"of {run_plan.accumulation_steps} at world size {run_plan.world_size}, but the "
            f"script now sets {script_plan.micro_batch_size} and "
            f"{script_plan.accumulation_steps}, which would change its global batch of "
            f"{run_plan.global_batch_size} samples; no state was lost",
            hint=(
                "restore the previous values, from which reknit derives the accumulation; to "
                f"train with another global batch, {NEW_RUN_HINT}"
            ),
        )
    return run_plan.global_batch_size // script_plan.samples_per_batch


def ends_interval(interval: int, *, before: int, after: int) -> bool:
    """Return whether a multiple of ``interval`` is above ``before`` and at most ``after``."""
    return after // interval > before // interval
