"""Detects transformers Trainer options that ring mode does not support, before the first step."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from torch.utils.data import IterableDataset
from transformers import TrainerCallback

from reknit.runtime.errors import UnsupportedInRingMode


def check(trainer: Any) -> None:
    """Check that ring mode supports the options of a transformers Trainer.

    Raises:
        UnsupportedInRingMode: For the first unsupported option, with a hint on what to use instead.
    """
    for option, hint in _unsupported(trainer):
        raise UnsupportedInRingMode(f"{option} is not supported in ring mode", hint=hint)


def _unsupported(trainer: Any) -> Iterator[tuple[str, str]]:
    args = trainer.args
    sharding_hint = "each worker holds the whole model; train a smaller model, or only adapters (LoRA)"
    if args.deepspeed or args.fsdp or trainer.is_model_parallel or args.parallelism_config is not None:
        yield "a model that is spread over several devices (FSDP, DeepSpeed, device_map)", sharding_hint
    if args.world_size > 1:
        yield "a Trainer with a process group", "import reknit.transformers before you create the TrainingArguments"
    if args.n_gpu > 1:
        yield f"{args.n_gpu} GPUs in one worker", "import reknit.transformers before the script uses CUDA"
    if args.auto_find_batch_size:
        yield "auto_find_batch_size", "set per_device_train_batch_size, which must be the same on all workers"
    if args.enable_jit_checkpoint:
        yield (
            "enable_jit_checkpoint",
            "remove this option; reknit writes a checkpoint when a named job (--job NAME) is stopped",
        )
    optimizer = str(getattr(args.optim, "value", args.optim))
    if "lomo" in optimizer or "layerwise" in optimizer:
        yield (
            f"optim={optimizer}, which steps during backward",
            "use an optimizer that steps after the backward pass, such as adamw_torch",
        )
    if isinstance(trainer.train_dataset, IterableDataset):
        yield "an IterableDataset", "use a dataset with __len__ and __getitem__"
    for callback in trainer.callback_handler.callbacks:
        if type(callback).on_substep_end is not TrainerCallback.on_substep_end:
            name = type(callback).__name__
            yield f"{name}.on_substep_end", "each worker computes different micro-batches; use on_step_end instead"
