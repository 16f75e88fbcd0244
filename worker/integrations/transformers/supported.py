"""The versions and settings of a ``Trainer`` that both modes reject."""

from __future__ import annotations

from typing import Any

from reknit._utils.errors import UsageError

from . import _compat


def reject_unsupported(trainer: Any) -> None:
    """Raise ``UsageError`` for a version or a setting with which the Trainer cannot resume."""
    _compat.probe(trainer)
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
