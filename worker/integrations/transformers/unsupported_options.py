"""What a Trainer can be asked for and a ring cannot serve, found out before the first step."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from torch.utils.data import IterableDataset
from transformers import TrainerCallback

from reknit.runtime.errors import UnsupportedInRingMode


def check(trainer: Any) -> None:
    """See the module.

    Raises:
        UsageError: names it, and what to do.
    """
    for what, hint in _found(trainer):
        raise UnsupportedInRingMode(f"{what} is not supported in ring mode", hint=hint)


def _found(trainer: Any) -> Iterator[tuple[str, str]]:
    args = trainer.args
    many = "each worker holds the whole model: train a smaller one, or its adapters (LoRA)"
    if args.deepspeed or args.fsdp or trainer.is_model_parallel or args.parallelism_config is not None:
        yield "a model that is spread over several devices (FSDP, DeepSpeed, device_map)", many
    if args.world_size > 1:
        yield "a Trainer with a process group", "import reknit.transformers before you create the TrainingArguments"
    if args.n_gpu > 1:
        yield f"{args.n_gpu} GPUs in one worker", "import reknit.transformers before the script uses CUDA"
    if args.auto_find_batch_size:
        yield "auto_find_batch_size", "set per_device_train_batch_size: it must be the same on each worker"
    if args.enable_jit_checkpoint:
        yield "enable_jit_checkpoint", "leave it out: a run that is stopped leaves a checkpoint by itself (--job NAME)"
    optimizer = str(getattr(args.optim, "value", args.optim))
    if "lomo" in optimizer or "layerwise" in optimizer:
        yield f"optim={optimizer}, which steps during backward", "take one that steps after it, such as adamw_torch"
    if isinstance(trainer.train_dataset, IterableDataset):
        yield "an IterableDataset", "give a dataset with __len__ and __getitem__"
    for callback in trainer.callback_handler.callbacks:
        if type(callback).on_substep_end is not TrainerCallback.on_substep_end:
            name = type(callback).__name__
            yield f"{name}.on_substep_end", "each worker has other micro-batches: use on_step_end"
