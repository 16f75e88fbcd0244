"""Keeps the global batch of a ``Trainer`` at another world size."""

from __future__ import annotations

from typing import Any

from reknit.worker.integrations.trainer_handle import TrainerHandle
from reknit.worker.integrations.transformers import _compat
from reknit.worker.state.batch_plan import BatchPlan, Constraints
from reknit.worker.state.loaders import (
    Resizable,
    WithIterator,
    base_loader,
    is_indexed,
    samples_per_step,
)


def keep_global_batch(trainer: Any, loader: Any, handle: TrainerHandle) -> Any:
    """Set the accumulation, and return the loader from whose length the Trainer counts its steps.

    ``run_plan`` defines the steps of the run, and ``script_plan`` has the script's settings at the
    current world size. See docs/design/restart-mode.md.
    """
    args = trainer.args
    script_plan = BatchPlan(
        args.world_size,
        int(args.train_batch_size),  # The Trainer also accepts NumPy integers.
        int(args.gradient_accumulation_steps),
        trainer.get_tp_size() * trainer.get_cp_size() * trainer.get_sp_size(),
    )
    run_plan = handle.batch_planner.choose(script_plan)
    script_batch = script_plan.samples_per_batch
    run_batch = run_plan.samples_per_batch

    constraints = size_constraints(trainer, loader, script_batch, run_batch, handle.resizable)
    args.gradient_accumulation_steps = handle.batch_planner.apply(
        run_plan, script_plan, constraints
    )

    if constraints.epoch_samples is None or run_batch == script_batch:
        return loader
    # With `drop_last`, 4 ranks with batches of 8 use 96 of 120 samples. On 2 ranks, the loader has
    # 7 batches, but only 96 / 16 = 6 of them belong to the epoch.
    return _Shortened(loader, constraints.epoch_samples // script_batch)


def size_constraints(
    trainer: Any, loader: Any, script_batch: int, run_batch: int, resizable: Resizable
) -> Constraints:
    """Return what limits the world sizes, given the samples that all ranks load per batch."""
    base = base_loader(loader)
    # The loader must have the script's batch size, and the same order at every world size.
    can_redistribute = samples_per_step(loader) == script_batch
    samples = None
    if can_redistribute and is_indexed(base) and base.batch_sampler.drop_last:
        samples = len(base.dataset) // run_batch * run_batch

    reason = None
    if trainer.is_deepspeed_enabled:
        reason = "DeepSpeed's partitions and accumulation cannot be converted to another world size"
    elif _compat.generation_buffers(trainer):
        reason = (
            f"each rank of the {type(trainer).__name__} keeps generated completions for later steps"
        )
    elif trainer.accelerator.split_batches:
        reason = "with split_batches=True, the Trainer's batch size does not apply to a single rank"
    elif is_indexed(base) and not can_redistribute and not resizable:
        reason = (
            "the Trainer's batches may depend on the world size or the accumulation, as they do "
            "with group_by_length or a custom sampler or loader"
        )
    return Constraints(fixed_size_reason=reason, epoch_samples=samples)


class _Shortened(WithIterator):
    """Stands for a loader, but reports a lower length."""

    def __init__(self, loader: Any, length: int) -> None:
        super().__init__(loader, loader.__iter__)
        self._length = min(length, len(loader))

    def __len__(self) -> int:
        return self._length
