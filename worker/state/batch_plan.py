"""Divides a constant global batch among the ranks, for a script or a Trainer.

The *global batch* is the number of samples in one optimizer step across all ranks. The functions
compare two plans. The *run plan* is saved with the state, and defines the global batch to keep. The
*script plan* has the settings that the script passes to its Trainer now, at the current world size.

This module is pure; see docs/design/restart-mode.md.
"""

from __future__ import annotations

import dataclasses

import msgspec

from reknit._utils.errors import NEW_RUN_HINT, UsageError
from reknit.events import UsableSizes


@dataclasses.dataclass(frozen=True, slots=True)
class GlobalBatch:
    """The samples of one optimizer step.

    The constructor raises ``UsageError`` if no world size can divide them.
    """

    global_batch_size: int
    micro_batch_size: int
    model_parallel_size: int = 1  # The number of ranks that process the same micro-batch.

    def __post_init__(self) -> None:
        """Check the numbers."""
        for name, value in dataclasses.asdict(self).items():
            if type(value) is not int or value < 1:
                raise UsageError(f"{name} must be a positive integer, not {value!r}")
        if self.global_batch_size % self.micro_batch_size:
            raise UsageError(
                f"the global batch size {self.global_batch_size} is not a multiple of the "
                f"micro-batch size {self.micro_batch_size}",
                hint="change one of the two sizes",
            )

    @property
    def micro_batches(self) -> int:
        """The number of micro-batches in an optimizer step, across all ranks."""
        return self.global_batch_size // self.micro_batch_size

    def world_sizes(self) -> tuple[int, ...]:
        """Return the world sizes that divide the micro-batches equally, in ascending order."""
        divisors = UsableSizes.divisors_of(self.micro_batches, self.reason).sizes
        return tuple(divisor * self.model_parallel_size for divisor in divisors)

    def accumulation_steps(self, world_size: int) -> int | None:
        """Return the micro-batches per rank and optimizer step, or None at an unusable size."""
        if world_size not in self.world_sizes():
            return None
        return self.micro_batches * self.model_parallel_size // world_size

    @property
    def reason(self) -> str:
        """A clause that explains :meth:`world_sizes` to the user."""
        holders = "ranks"
        if self.model_parallel_size > 1:
            holders = f"groups of {self.model_parallel_size} ranks"
        return (
            f"the {holders} must share a global batch of {self.global_batch_size} samples "
            f"equally, in micro-batches of {self.micro_batch_size}"
        )


class BatchPlan(msgspec.Struct, frozen=True):
    """The batch settings of a script's Trainer, and the world size to which they apply.

    Snapshots and checkpoints store this structure, so a new field needs a default.
    """

    world_size: int
    micro_batch_size: int
    accumulation_steps: int
    model_parallel_size: int = 1  # The number of ranks that process the same micro-batch.
    batch_counts: dict[str, int] = {}  # The other settings that count batches, keyed by name.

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
    global_size = run_plan.global_batch_size
    keeps_global_batch = script_plan.global_batch_size == global_size
    if keeps_global_batch:
        sizes.add(script_plan.world_size)
    if constraints.fixed_accumulation_reason is not None:
        return UsableSizes(tuple(sorted(sizes)), constraints.fixed_accumulation_reason)

    # The script may have rounded its micro-batch size. For example, `64 // world_size` is 21 on 3
    # ranks, and no world size gives a global batch of 64 with micro-batches of 21.
    base = run_plan if global_size % script_plan.micro_batch_size else script_plan
    batch = GlobalBatch(global_size, base.micro_batch_size, base.model_parallel_size)
    if keeps_global_batch and declared is not None and script_plan.has_batch(declared):
        batch = declared
    derived = list(batch.world_sizes())
    reason = batch.reason

    epoch = constraints.epoch_samples
    if epoch is not None and epoch % global_size:
        # The last optimizer step of an epoch is smaller, and the ranks must share it equally too.
        derived = [size for size in derived if epoch % base.at(size).samples_per_batch == 0]
        reason += (
            f", and likewise the last {epoch % global_size} samples of an epoch that drop_last or "
            "a limit has shortened"
        )
    if declared is None and run_plan.accumulation_steps == 1 and run_plan.micro_batch_size > 1:
        reason += f"; to use more ranks, set the batch size per device to {_declaration(run_plan)}"
    return UsableSizes(tuple(sorted(sizes.union(derived))), reason)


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
            f"the run started with a batch size of {run_plan.micro_batch_size} and an accumulation "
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
