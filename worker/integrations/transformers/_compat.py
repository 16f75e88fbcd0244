"""All uses of private APIs of transformers and Accelerate. ``pyproject.toml`` pins the versions that were tested."""

# ruff: noqa: SLF001

from __future__ import annotations

import inspect
from typing import Any

import torch
import transformers

from reknit.runtime.errors import UnsupportedInRingMode

_EPOCH_PARAMETERS = {"model", "epoch", "trial", "ignore_keys_for_eval", "start_time"}
OVERRIDDEN_METHODS = {
    "_run_epoch": {*_EPOCH_PARAMETERS, "train_dataloader", "steps_in_epoch"},
    "_save_checkpoint": {"model", "trial"},
    "_finalize_training": {"trial", "num_train_samples", "start_time"},
}
"""The private methods of ``Trainer`` that ``RingTraining`` overrides, with the parameters that it relies on."""
CALLED_METHODS = {
    "_maybe_log_save_evaluate": {*_EPOCH_PARAMETERS, "tr_loss", "grad_norm", "learning_rate"},
    "_get_num_items_in_batch": {"batch_samples", "device"},
    "_clip_grad_norm": {"model"},
    "_get_grad_norm": {"model", "grad_norm"},
    "_get_learning_rate": set(),
    "_get_output_dir": {"trial"},
    "_track_num_input_tokens": {"inputs"},
}
"""The private methods of ``Trainer`` that this module calls."""
COUNTERS = (
    "_total_loss_scalar",
    "_globalstep_last_logged",
    "_initial_global_step",
    "_initial_num_input_tokens_seen",
)
"""The private attributes of a running ``Trainer`` that are part of the training state, besides the running loss."""


def check_version() -> None:
    """Check that ``Trainer`` has the private methods that reknit calls or overrides.

    Raises:
        UnsupportedInRingMode: If a method or one of its parameters is missing.
    """
    for name, parameters in (OVERRIDDEN_METHODS | CALLED_METHODS).items():
        method = getattr(transformers.Trainer, name, None)
        if method is None or not parameters <= set(inspect.signature(method).parameters):
            raise UnsupportedInRingMode(
                f"ring mode does not support transformers {transformers.__version__}: its Trainer has changed",
                hint="pip install 'transformers>=5.27,<5.28'",
            )


def running_loss(trainer: Any) -> torch.Tensor:
    """Return the sum of the losses since the last log entry. The Trainer updates this tensor in place."""
    loss: torch.Tensor = trainer._tr_loss
    return loss


def steps_since_log(trainer: Any) -> int:
    """Return the number of steps since the last log entry."""
    return int(trainer.state.global_step - trainer._globalstep_last_logged)


def log_save_evaluate(trainer: Any, **arguments: Any) -> None:
    """Run the Trainer's logging, evaluation and checkpointing, if its callbacks have requested them."""
    trainer._maybe_log_save_evaluate(running_loss(trainer), **arguments)


def count_items(trainer: Any, inputs: Any) -> Any:
    """Return ``num_items_in_batch`` for one micro-batch, or None if the model does not use it."""
    return trainer._get_num_items_in_batch([inputs], trainer.args.device)


def count_input_tokens(trainer: Any, inputs: Any) -> int:
    """Return the number by which a micro-batch would increase ``state.num_input_tokens_seen``."""
    before = trainer.state.num_input_tokens_seen
    trainer._track_num_input_tokens(inputs)
    tokens, trainer.state.num_input_tokens_seen = trainer.state.num_input_tokens_seen - before, before
    return int(tokens)


def clip_gradients(trainer: Any, model: torch.nn.Module) -> Any:
    """Clip the gradients if ``max_grad_norm`` is set, and return the norm to log."""
    norm = trainer._clip_grad_norm(model) if trainer.args.max_grad_norm > 0 else None
    return trainer._get_grad_norm(model, grad_norm=norm)


def learning_rate(trainer: Any) -> Any:
    """Return the learning rate to log."""
    return trainer._get_learning_rate()


def output_dir(trainer: Any, trial: Any) -> str:
    """Return the directory that contains the Trainer's checkpoints."""
    return str(trainer._get_output_dir(trial))


def enable_optimizer_step(accelerator: Any) -> None:
    """Set Accelerate's ``sync_gradients`` flag, so that the next ``optimizer.step()`` is not skipped."""
    accelerator.gradient_state._set_sync_gradients(True)
