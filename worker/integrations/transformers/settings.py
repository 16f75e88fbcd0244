"""The settings of a ``Trainer`` that a resume compares with the saved ones."""

from __future__ import annotations

import dataclasses
from typing import Any

from reknit.worker.state.checks.settings import LIMIT

_COMPARED_ARGUMENTS = ("lr_scheduler_type", "lr_scheduler_kwargs", "warmup_steps", "optim", "seed")
_IGNORED_ARGUMENTS = ("num_train_epochs", "logging_steps", "eval_steps", "eval_delay", "save_steps")


def trainer_settings(trainer: Any) -> dict[str, Any]:
    """Return the settings that determine the result, unlike paths and the intervals of logs."""
    args = trainer.args
    # The floats also include those of a subclass, such as the `beta` of DPO.
    floats = {field.name for field in dataclasses.fields(args) if "float" in str(field.type)}
    names = sorted(floats.union(_COMPARED_ARGUMENTS).difference(_IGNORED_ARGUMENTS))
    config = getattr(getattr(trainer.model, "config", None), "__dict__", {})
    return {
        "trial": trainer.state.trial_params,
        "args": {name: getattr(args, name, None) for name in names},
        "global_batch_size": trainer.get_total_train_batch_size(args),
        LIMIT: {"max_steps": args.max_steps, "num_train_epochs": args.num_train_epochs},
        "config": {name: value for name, value in config.items() if isinstance(value, float)},
        "lora_alpha": {
            name: getattr(adapter, "lora_alpha", None)
            for name, adapter in getattr(trainer.model, "peft_config", {}).items()
        },
    }
