"""All uses of private APIs of Lightning and torchmetrics. ``pyproject.toml`` pins the versions that were tested."""

# ruff: noqa: SLF001

from __future__ import annotations

import inspect
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import lightning
from lightning.pytorch.loggers.csv_logs import ExperimentWriter
from lightning.pytorch.loops.optimization.automatic import _AutomaticOptimization
from lightning.pytorch.loops.training_epoch_loop import _TrainingEpochLoop
from lightning.pytorch.trainer import call

from reknit.runtime.errors import UnsupportedInRingMode

TrainingEpochLoop = _TrainingEpochLoop

OVERRIDDEN_METHODS: dict[Any, dict[str, set[str]]] = {
    _TrainingEpochLoop: {"advance": {"data_fetcher"}, "on_run_start": {"data_fetcher"}},
    ExperimentWriter: {"_check_log_dir_exists": set()},
}
"""The private methods, and methods of private classes, that reknit overrides, with the parameters that it relies on."""
CALLED_METHODS: dict[Any, dict[str, set[str]]] = {
    _TrainingEpochLoop: {
        "update_lr_schedulers": {"interval", "update_plateau_schedulers"},
        "_build_kwargs": {"kwargs", "batch", "batch_idx"},
    },
    _AutomaticOptimization: {
        "_optimizer_step": {"batch_idx", "train_step_and_backward_closure"},
        "_on_before_zero_grad": {"optimizer"},
        "_optimizer_zero_grad": {"batch_idx", "optimizer"},
    },
    lightning.LightningModule: {"_on_before_batch_transfer": {"batch", "dataloader_idx"}},
    call: {
        "_call_callback_hooks": {"trainer", "hook_name"},
        "_call_lightning_module_hook": {"trainer", "hook_name"},
        "_call_strategy_hook": {"trainer", "hook_name"},
    },
}
"""The private methods and functions that reknit calls."""


def check_version() -> None:
    """Check that Lightning has the private methods that reknit calls or overrides.

    Raises:
        UnsupportedInRingMode: If a method or one of its parameters is missing.
    """
    for owner, methods in (*OVERRIDDEN_METHODS.items(), *CALLED_METHODS.items()):
        for name, parameters in methods.items():
            method = getattr(owner, name, None)
            if method is None or not parameters <= set(inspect.signature(method).parameters):
                raise UnsupportedInRingMode(
                    f"ring mode does not support lightning {lightning.__version__}: its training loop has changed",
                    hint="pip install 'lightning>=2.6,<2.7'",
                )


# ---------------------------------------------------------------------------------------------------------------- Hooks


def call_hook(trainer: Any, name: str, *args: Any) -> Any:
    """Call a Lightning hook on all callbacks and then on the LightningModule, and return the module's result."""
    call._call_callback_hooks(trainer, name, *args)
    return call._call_lightning_module_hook(trainer, name, *args)


@contextmanager
def in_hook(module: Any, name: str) -> Iterator[None]:
    """Make ``module.log`` behave as it does inside the named hook."""
    before, module._current_fx_name = module._current_fx_name, name
    try:
        yield
    finally:
        module._current_fx_name = before


# ------------------------------------------------------------------------------------------------------- The epoch loop


def stop_loader(data_fetcher: Any) -> None:
    """Discard the iterator, and with it the loader processes, that Lightning has started for an epoch."""
    data_fetcher.combined_loader._iterator.reset()


def before_batch_transfer(module: Any, batch: Any) -> Any:
    """Apply the ``on_before_batch_transfer`` hook of the module or the data module."""
    return module._on_before_batch_transfer(batch, dataloader_idx=0)


def batch_to_device(trainer: Any, batch: Any) -> Any:
    """Move a batch to the strategy's device."""
    return call._call_strategy_hook(trainer, "batch_to_device", batch, dataloader_idx=0)


def training_step(loop: Any, batch: Any, batch_index: int) -> Any:
    """Call ``training_step`` through the strategy, and return its output."""
    arguments = loop._build_kwargs(OrderedDict(), batch, batch_index)
    return call._call_strategy_hook(loop.trainer, "training_step", *arguments.values())


def zero_grad(loop: Any, optimizer: Any, batch_index: int) -> None:
    """Reset the gradients, and call the related hooks."""
    loop.automatic_optimization._on_before_zero_grad(optimizer)
    loop.automatic_optimization._optimizer_zero_grad(batch_index, optimizer)


def optimizer_step(loop: Any, batch_index: int, closure: Callable[[], Any]) -> None:
    """Step the optimizer with a closure that computes the gradients."""
    loop.automatic_optimization._optimizer_step(batch_index, closure)


def set_logged_step(loop: Any, step: int) -> None:
    """Set the step number that loggers receive."""
    loop._batches_that_stepped = step


def saves_by_time(callback: Any) -> bool:
    """Return whether a callback is a ``ModelCheckpoint`` with ``train_time_interval``."""
    return bool(getattr(callback, "_train_time_interval", None))


# -------------------------------------------------------------------------------------------------------------- Logging


def logger_connector(trainer: Any) -> Any:
    """Return the object that passes logged values to callbacks and loggers."""
    return trainer._logger_connector


def callback_metrics(trainer: Any) -> dict[str, Any]:
    """Return the dictionary behind ``trainer.callback_metrics``, without updating it as that property does."""
    metrics: dict[str, Any] = trainer._logger_connector._callback_metrics
    return metrics


def training_results(trainer: Any) -> Any:
    """Return the values that were logged in the current training epoch, by hook and name."""
    return trainer.fit_loop.epoch_loop._results


def keep_epoch_results(trainer: Any) -> None:
    """Keep Lightning from resetting the logged values when this worker starts in the middle of an epoch."""
    if trainer._logger_connector._first_loop_iter is None:
        trainer._logger_connector._first_loop_iter = True


def set_default_version(logger: Any, version: str) -> None:
    """Set the version of a logger that was created without one."""
    if getattr(logger, "_version", "") is None:
        logger._version = version


def csv_writer(logger: Any) -> Any:
    """Return the writer of a ``CSVLogger``, or None if it has not been created yet."""
    return logger._experiment


def set_csv_writer(logger: Any, writer: Any) -> None:
    """Set the writer of a ``CSVLogger``."""
    logger._experiment = writer


def file_system(writer: Any) -> Any:
    """Return the fsspec file system of an ``ExperimentWriter``."""
    return writer._fs


# --------------------------------------------------------------------------------------------------------- torchmetrics


def metric_reductions(metric: Any) -> dict[str, Any]:
    """Return the function that reduces each state of a metric across processes, by the name of the state."""
    return {name: metric._reductions[name] for name in metric._defaults}


def mark_updated(metric: Any) -> None:
    """Mark a torchmetrics metric as updated, which invalidates its cached result."""
    metric._computed = None
    metric._update_count = max(1, metric.update_count)
