"""Distributes the Trainer's evaluation over all workers when only the loss is needed."""

from __future__ import annotations

from typing import Any

import torch
from torch.utils.data import BatchSampler, SequentialSampler
from transformers.trainer_utils import EvalLoopOutput, has_length


def is_shared(trainer: Any, loader: Any, *, loss_only: bool | None) -> bool:
    """Return whether an evaluation can be distributed. Custom metrics need all predictions in one process."""
    args, batches = trainer.args, loader.batch_sampler
    only = args.prediction_loss_only if loss_only is None else loss_only
    in_order = type(batches) is BatchSampler and isinstance(batches.sampler, SequentialSampler)
    return bool(only and in_order and has_length(loader.dataset) and not args.batch_eval_metrics)


def evaluate_loss(trainer: Any, loader: Any, *, ignore_keys: list[str] | None, prefix: str) -> EvalLoopOutput:
    """Compute the mean evaluation loss across all workers, in the format of `Trainer.evaluation_loop`."""
    model, handler = trainer.model_wrapped, trainer.callback_handler
    model.eval()
    if callable(getattr(trainer.optimizer, "eval", None)):
        trainer.optimizer.eval()
    handler.eval_dataloader = loader

    def measure(inputs: Any) -> dict[str, torch.Tensor]:
        loss, _, _ = trainer.prediction_step(model, inputs, prediction_loss_only=True, ignore_keys=ignore_keys)
        trainer.control = handler.on_prediction_step(trainer.args, trainer.state, trainer.control)
        counts = loss is not None and (torch.isfinite(loss) or not trainer.args.logging_nan_inf_filter)
        return {"loss": loss} if counts else {}

    dataset = loader.dataset
    means = trainer.ring.evaluate(
        dataset, measure, micro_batch=loader.batch_sampler.batch_size, name=prefix, collate=loader.collate_fn
    )
    metrics = {f"{prefix}_loss": means["loss"]} if "loss" in means else {}
    return EvalLoopOutput(predictions=None, label_ids=None, metrics=metrics, num_samples=len(dataset))
