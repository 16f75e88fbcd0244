"""The settings of a Trainer with which it cannot resume, or cannot resume exactly."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from reknit._utils.errors import UsageError
from reknit._utils.optional_classes import class_if_imported


def reject_unsupported(trainer: Any) -> None:
    """Raise ``UsageError`` for a setting with which the Trainer cannot resume."""
    if trainer.args.auto_find_batch_size:
        raise UsageError(
            "auto_find_batch_size=True starts training again in the same process, which State "
            "cannot follow",
            hint="set per_device_train_batch_size to the size that it found, and remove the option",
        )
    if trainer.args.ignore_data_skip:
        raise UsageError(
            "ignore_data_skip=True would repeat samples after every restart",
            hint=(
                "remove it; reknit skips the consumed batches of a map-style dataset without "
                "loading them"
            ),
        )
    if getattr(trainer.args, "enable_jit_checkpoint", False):
        raise UsageError(
            "enable_jit_checkpoint=True would stop training in the middle of a step",
            hint="remove it; reknit saves the state of all ranks when they receive SIGTERM",
        )
    if trainer.is_fsdp_enabled and trainer.accelerator.state.fsdp_plugin.fsdp_version == 1:
        raise UsageError(
            "reknit.transformers does not support FSDP1", hint='set fsdp_config={"version": 2}'
        )


def inexact_settings(trainer: Any) -> Iterator[str]:
    """Yield a description of each setting that is known to prevent an exact resume.

    ``State`` itself names the settings of the training loader.
    """
    if getattr(trainer.data_collator, "seed", None) is not None:
        yield "the data collator has its own seed, and its generator is not saved; remove that seed"

    is_streaming = isinstance(
        trainer.train_dataset, class_if_imported("datasets", "IterableDataset")
    )
    if is_streaming and trainer.accelerator.use_stateful_dataloader:
        yield (
            "if the streaming dataset is shuffled, a resume skips the samples that were in its "
            "shuffle buffer"
        )
    if trainer.args.dataloader_persistent_workers and trainer.args.eval_strategy != "no":
        yield (
            "with dataloader_persistent_workers=True, only the first evaluation of a process "
            "draws a seed from the global generator; remove that option"
        )
