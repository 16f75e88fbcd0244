"""Detects Lightning Trainer options that ring mode does not support, before or during the first steps."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from lightning.pytorch import LightningModule, callbacks
from lightning.pytorch.strategies import SingleDeviceStrategy
from torch.utils.data import DataLoader, IterableDataset

from reknit.runtime.errors import UnsupportedInRingMode
from reknit.worker.process import script_misuse

_OWN_LOOPS = (
    callbacks.StochasticWeightAveraging,
    callbacks.WeightAveraging,  # Its average is not synced, and it swaps buffers with the model by position.
    callbacks.GradientAccumulationScheduler,
    callbacks.BatchSizeFinder,
    callbacks.LearningRateFinder,
)


def check(trainer: Any, module: LightningModule) -> None:
    """Check that ring mode supports the options of a Lightning Trainer and its module.

    Raises:
        UnsupportedInRingMode: For the first unsupported option, with a hint on what to use instead.
    """
    for option, hint in _unsupported(trainer, module):
        raise UnsupportedInRingMode(f"{option} is not supported in ring mode", hint=hint)


def _unsupported(trainer: Any, module: LightningModule) -> Iterator[tuple[str, str]]:
    if not isinstance(trainer.strategy, SingleDeviceStrategy):
        devices = f"remove strategy= and devices=, and use `reknit run --nproc-per-node {trainer.num_devices}`"
        yield f"{type(trainer.strategy).__name__}", devices
    if not module.automatic_optimization:
        by_hand = (
            "let Lightning step the optimizer, or write the training loop with ring.steps, which supports "
            "several optimizers"
        )
        yield "automatic_optimization=False", by_hand
    if type(module).backward is not LightningModule.backward:
        yield (
            f"{type(module).__name__}.backward",
            "override training_step to modify the loss, or on_after_backward to modify the gradients",
        )
    if trainer.reload_dataloaders_every_n_epochs:
        yield (
            "reload_dataloaders_every_n_epochs",
            "modify the dataset between epochs, or use the sampler's set_epoch",
        )
    if trainer.max_epochs == -1 and trainer.max_steps == -1:
        yield "training without an epoch or step limit", "set max_epochs or max_steps"
    for callback in trainer.callbacks:
        if isinstance(callback, _OWN_LOOPS):
            average = "keep a torch.optim.swa_utils.AveragedModel of the layers in a callback with state_dict()"
            yield type(callback).__name__, f"{average}; tune the batch size or learning rate in a separate run"


def check_loader(trainer: Any, loader: Any) -> None:
    """Check that ring mode supports the training data loader and the validation interval.

    Raises:
        UnsupportedInRingMode: If the loader is not a map-style `DataLoader`, or validation would split a step.
    """
    if not isinstance(loader, DataLoader):
        raise UnsupportedInRingMode(
            f"the training data is a {type(loader).__name__}, but ring mode requires a DataLoader",
            hint="pass a single DataLoader; its dataset may combine several datasets",
        )
    if isinstance(loader.dataset, IterableDataset):
        raise UnsupportedInRingMode(
            "the ring mode Lightning Trainer does not support an IterableDataset",
            hint="use a dataset with __len__ and __getitem__",
        )
    every, slots = trainer.val_check_batch, trainer.accumulate_grad_batches
    if every is not None and every != trainer.num_training_batches and every % slots:
        raise UnsupportedInRingMode(
            f"validation every {every} batches would run in the middle of a step of {slots} batches",
            hint=f"set val_check_interval to a multiple of accumulate_grad_batches={slots}",
        )


def lengths(module: LightningModule) -> dict[str, int]:
    """Return the length of each list attribute of a module."""
    return {name: len(value) for name, value in vars(module).items() if isinstance(value, list)}


def check_lists_unchanged(module: LightningModule, before: dict[str, int], step: int) -> None:
    """Check that `training_step` did not append to a list attribute of the module during a micro-batch.

    Raises:
        UsageError: If a list grew early in a run. Each worker would collect only its own batches.
    """
    for name, length in lengths(module).items():
        if length > before.get(name, length):
            script_misuse.refuse(
                step,
                f"collected {name}",
                f"training_step appends to self.{name}, but each worker only sees its own batches",
                hint="log an epoch mean instead: self.log(name, value, on_epoch=True)",
            )
