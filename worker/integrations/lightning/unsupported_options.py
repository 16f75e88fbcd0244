"""What Lightning's Trainer can be asked for and a ring cannot serve, found out before the first step or in it."""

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
    callbacks.WeightAveraging,  # its average doesn't travel, and is swapped with the model by the place of buffers
    callbacks.GradientAccumulationScheduler,
    callbacks.BatchSizeFinder,
    callbacks.LearningRateFinder,
)


def check(trainer: Any, module: LightningModule) -> None:
    """See the module.

    Raises:
        UsageError: names it, and what to do.
    """
    for what, hint in _found(trainer, module):
        raise UnsupportedInRingMode(f"{what} is not supported in ring mode", hint=hint)


def _found(trainer: Any, module: LightningModule) -> Iterator[tuple[str, str]]:
    if not isinstance(trainer.strategy, SingleDeviceStrategy):
        devices = f"leave out strategy= and devices=, and say `reknit run --nproc-per-node {trainer.num_devices}`"
        yield f"{type(trainer.strategy).__name__}", devices
    if not module.automatic_optimization:
        by_hand = (
            "let Lightning step the optimizer, or write the loop with ring.steps: docs/script.md has two optimizers"
        )
        yield "automatic_optimization=False", by_hand
    if type(module).backward is not LightningModule.backward:
        yield (
            f"{type(module).__name__}.backward",
            "change the loss in training_step, and gradients in on_after_backward",
        )
    if trainer.reload_dataloaders_every_n_epochs:
        yield (
            "reload_dataloaders_every_n_epochs",
            "change the dataset itself between epochs, or its sampler's set_epoch",
        )
    if trainer.max_epochs == -1 and trainer.max_steps == -1:
        yield "a run without an end", "say max_epochs or max_steps"
    for callback in trainer.callbacks:
        if isinstance(callback, _OWN_LOOPS):
            average = "keep a torch.optim.swa_utils.AveragedModel of the layers in a callback with state_dict()"
            yield type(callback).__name__, f"{average}; find a batch size or rate before, in a run of its own"


def check_loader(trainer: Any, loader: Any) -> None:
    """The training loader is there.

    Raises:
        UsageError: the ring cannot take its batches.
    """
    if not isinstance(loader, DataLoader):
        raise UnsupportedInRingMode(
            f"the training data is a {type(loader).__name__}", hint="give one DataLoader; its dataset may hold several"
        )
    if isinstance(loader.dataset, IterableDataset):
        raise UnsupportedInRingMode(
            "an IterableDataset is not supported in ring mode", hint="give a dataset with __len__ and __getitem__"
        )
    every, slots = trainer.val_check_batch, trainer.accumulate_grad_batches
    if every is not None and every != trainer.num_training_batches and every % slots:
        raise UnsupportedInRingMode(
            f"validation every {every} batches falls into the middle of a step, which has {slots}",
            hint=f"take a val_check_interval that is a multiple of accumulate_grad_batches={slots}",
        )


def lengths(module: LightningModule) -> dict[str, int]:
    """Return how long the lists are that a module keeps."""
    return {name: len(value) for name, value in vars(module).items() if isinstance(value, list)}


def check_kept(module: LightningModule, before: dict[str, int], step: int) -> None:
    """A micro-batch is computed.

    Raises:
        UsageError: early in a run: `training_step` collects what only this worker has.
    """
    for name, length in lengths(module).items():
        if length > before.get(name, length):
            script_misuse.refuse(
                step,
                f"collected {name}",
                f"training_step collects in self.{name}, and each worker has its own batches only",
                hint="log a mean of the epoch: self.log(name, value, on_epoch=True)",
            )
