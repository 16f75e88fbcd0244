"""Adapts a Trainer to the current world size, before it computes its numbers of steps.

``run_plan`` has the world size and the batch settings that define the steps of the run.
``script_plan`` has the script's settings at the current size. See docs/design/resizing.md.
"""

from __future__ import annotations

from typing import Any

from reknit.worker.state.api import TrainerHandle
from reknit.worker.state.batch_plan import BatchPlan, Constraints
from reknit.worker.state.loops import accelerate_loaders, skipping

from . import _compat


def keep_global_batch(trainer: Any, loader: Any, handle: TrainerHandle) -> Any:
    """Set ``gradient_accumulation_steps`` so that the global batch size stays the same.

    Returns:
        The loader from whose length the Trainer must count its steps.
    """
    args = trainer.args
    planner = handle.batch_planner
    model_parallel_size = trainer.get_tp_size() * trainer.get_cp_size() * trainer.get_sp_size()
    # The Trainer also accepts a NumPy integer.
    accumulation = int(args.gradient_accumulation_steps)
    script_plan = BatchPlan(
        args.world_size, int(args.train_batch_size), accumulation, model_parallel_size
    )
    run_plan = planner.choose(script_plan)

    reason = fixed_size_reason(trainer, loader, script_plan, is_resizable=bool(handle.resizable))
    samples = None
    if _can_redistribute(loader, script_plan):
        samples = _epoch_samples(loader, run_plan)
    constraints = Constraints(fixed_size_reason=reason, epoch_samples=samples)
    args.gradient_accumulation_steps = planner.apply(run_plan, script_plan, constraints)

    if samples is None or run_plan.samples_per_batch == script_plan.samples_per_batch:
        return loader
    # With `drop_last`, 4 ranks with batches of 8 use 96 of 120 samples. On 2 ranks, the loader has
    # 7 batches, but only 96 / 16 = 6 of them belong to the epoch.
    return _Shortened(loader, samples // script_plan.samples_per_batch)


def fixed_size_reason(
    trainer: Any, loader: Any, script_plan: BatchPlan, *, is_resizable: bool = False
) -> str | None:
    """Return why the Trainer cannot keep its steps' samples at another world size, if it cannot."""
    if trainer.is_deepspeed_enabled:
        return "DeepSpeed's partitions and accumulation cannot be converted to another world size"
    if _compat.generation_buffers(trainer):
        return (
            f"each rank of the {type(trainer).__name__} keeps generated completions for later steps"
        )
    if trainer.accelerator.split_batches:
        return "with split_batches=True, the Trainer's batch size does not apply to a single rank"
    # The script's `resizable` argument covers only the data, and not the obstacles above.
    if is_resizable:
        return None
    if skipping.is_indexed(_base(loader)) and not _can_redistribute(loader, script_plan):
        return (
            "the Trainer's batches may depend on the world size or the accumulation, as they do "
            "with group_by_length or a custom sampler or loader"
        )
    return None


def _can_redistribute(loader: Any, script_plan: BatchPlan) -> bool:
    """Return whether the loader has the plan's batch size, and one order at every world size."""
    return accelerate_loaders.samples_per_step(loader) == script_plan.samples_per_batch


def _epoch_samples(loader: Any, run_plan: BatchPlan) -> int | None:
    """Return the number of samples that ``drop_last`` leaves at the world size of the plan."""
    base = _base(loader)
    if not skipping.is_indexed(base) or not base.batch_sampler.drop_last:
        return None
    return len(base.dataset) // run_plan.samples_per_batch * run_plan.samples_per_batch


def _base(loader: Any) -> Any:
    return loader.base_dataloader if accelerate_loaders.is_prepared(loader) else loader


class _Shortened(accelerate_loaders.WithIterator):
    """Stands for a loader, but reports a lower length."""

    def __init__(self, loader: Any, length: int) -> None:
        super().__init__(loader, loader.__iter__)
        self._length = min(length, len(loader))

    def __len__(self) -> int:
        return self._length
