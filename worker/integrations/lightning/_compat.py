"""Private APIs of Lightning that reknit uses, and a probe for them.

Lightning has two packages, so its classes are looked up by name in the package of a given Trainer.
Importing this module imports neither of them.
"""

from __future__ import annotations

import builtins
import dataclasses
import functools
import importlib
import numbers
from collections.abc import Iterable, Mapping
from contextlib import suppress
from operator import attrgetter
from typing import Any

import torch

from reknit._utils.errors import UsageError
from reknit._utils.imports import class_if_imported
from reknit.worker.integrations.trainers import existing_attributes

# Each wrapper in `Fit`, and the path from the Trainer to the method that it wraps.
WRAPPED_METHODS = {
    "_setup_environment": "strategy.setup_environment",
    "_load_checkpoint": "_checkpoint_connector.resume_start",
    "_setup": "strategy.setup",
    "_setup_optimizers": "strategy.setup_optimizers",
    "_register_signal_handlers": "_signal_connector.register_signal_handlers",
    "_setup_data": "fit_loop.setup_data",
    "_start_training": "fit_loop.on_run_start",
    "_start_epoch": "fit_loop.on_advance_start",
    "_start_batches": "fit_loop.epoch_loop.on_run_start",
    "_run_batch": "fit_loop.epoch_loop.advance",
    "_training_step": "strategy.training_step",
    "_save_checkpoint": "save_checkpoint",
    "_end_training": "fit_loop.on_run_end",
}
FIT_METHOD = "_fit_impl"  # `Trainer.fit` looks it up in each call.
# Lightning's copy of the arguments of the module's constructor, which training never uses.
INITIAL_ARGUMENTS = "_hparams_initial"
LINK_METHOD = "_link_checkpoint"  # It implements `ModelCheckpoint(save_last="link")`.

# The state that Lightning's own checkpoints omit.
HAS_VALIDATED = "fit_loop.epoch_loop.val_loop._has_run"
TRAINER_ATTRIBUTES = (
    "_logger_connector._callback_metrics",
    "_logger_connector._logged_metrics",
    "_logger_connector._progress_bar_metrics",
    "_logger_connector._current_fx",
    "_logger_connector._first_loop_iter",
    "fit_loop._last_train_dl_reload_epoch",
    "fit_loop.epoch_loop.val_loop._last_val_dl_reload_epoch",
    HAS_VALIDATED,
)
_CHECKPOINT_ATTRIBUTES = (
    "dirpath",
    "current_score",
    "_last_global_step_saved",
    "_last_checkpoint_saved",
)
_RESULT_ATTRIBUTES = ("has_reset", "_forward_cache", "_computed", "_update_count")
_RESULT_MODULE = "trainer.connectors.logger_connector.result"

# These functions take a Trainer.
started_batches = attrgetter("fit_loop.epoch_loop.batch_progress.current.ready")  # In this epoch.
total_started_batches = attrgetter("fit_loop.epoch_loop.batch_progress.total.ready")
training_loaders = attrgetter("fit_loop._combined_loader.flattened")  # With the injected samplers.
# The public `trainer.callback_metrics` may synchronize to compute more.
computed_metrics = attrgetter("_logger_connector._callback_metrics")
_results = attrgetter("fit_loop.epoch_loop._results")
_loops = attrgetter(
    "fit_loop",
    "fit_loop.epoch_loop",
    "fit_loop.epoch_loop.val_loop",
    "fit_loop.epoch_loop.automatic_optimization",
    "fit_loop.epoch_loop.manual_optimization",
)


def probe(trainer: Any) -> None:
    """Raise ``UsageError`` if a private name is missing or has another meaning. Change nothing."""
    package = package_of(trainer)
    try:
        # The results are not needed. Each call raises an error if a private name has changed.
        attrgetter(
            *WRAPPED_METHODS.values(),
            *TRAINER_ATTRIBUTES,
            FIT_METHOD,
            "fit_loop._restarting",
            "fit_loop._combined_loader",
            "fit_loop.epoch_loop.val_loop._combined_loader",
            "fit_loop.epoch_loop.val_loop.setup_data",
        )(trainer)
        attrgetter(*_CHECKPOINT_ATTRIBUTES, LINK_METHOD)(package.callbacks.ModelCheckpoint())
        for read in (started_batches, total_started_batches, _results, _loops):
            read(trainer)
        spawns_processes(trainer)
        scale_batches(before_epoch(read_counters(trainer)), 1, 1)

        strategy = package.strategies.ModelParallelStrategy(
            data_parallel_size=2, tensor_parallel_size=3
        )
        if mesh_shape(strategy) != (2, 3):
            raise ValueError(
                "_data_parallel_size and _tensor_parallel_size do not describe the mesh"
            )
        # Lightning 2.5 has no private attribute, so its absence is an error only for a duration.
        counts_batches = isinstance(getattr(trainer, "val_check_interval", None), numbers.Real)
        if not counts_batches and not validates_by_time(trainer):
            raise ValueError(
                "val_check_interval is not a number, and _val_check_time_interval is unset"
            )
        _probe_results(trainer)
    except (AttributeError, ImportError, LookupError, TypeError, ValueError) as error:
        raise UsageError(
            f"reknit.lightning does not support Lightning {package.__version__} "
            f"({type(error).__name__}: {error})",
            hint="upgrade reknit, or install another version of Lightning, at least 2.4",
        ) from error


def _probe_results(trainer: Any) -> None:
    """Check that a logged mean survives being saved and loaded."""
    results = submodule(trainer, _RESULT_MODULE)._ResultCollection(training=True)
    options = {"sync_dist_fn": trainer.strategy.reduce, "batch_size": 1}
    key = "training_step.loss"
    for value in (1.0, 3.0):
        results.log("training_step", "loss", torch.tensor(value), **options)
        results[key] = _load_result(trainer, _read_result(results[key], None))
    mean = results[key].compute().item()
    if mean != 2.0:
        raise ValueError(f"the restored mean of self.log is {mean} instead of 2")


# Lookup of classes and attributes


def package_of(trainer: object) -> Any:
    """Return the package that defines a Trainer, and raise ``UsageError`` for any other object."""
    modules = {kind.__module__ for kind in type(trainer).__mro__}
    for name in ("lightning.pytorch", "pytorch_lightning"):
        if f"{name}.trainer.trainer" in modules:
            return importlib.import_module(name)
    raise UsageError(
        f"reknit.lightning.attach expects a Trainer of Lightning, not a {type(trainer).__name__}",
        hint="write reknit.lightning.attach(trainer) before trainer.fit(...)",
    )


def submodule(trainer: Any, name: str) -> Any:
    return importlib.import_module(f"{package_of(trainer).__name__}.{name}")


def has_strategy(trainer: Any, *class_names: str) -> bool:
    return isinstance(trainer.strategy, attrgetter(*class_names)(package_of(trainer).strategies))


def callbacks(trainer: Any, *class_names: str) -> list[Any]:
    kinds = attrgetter(*class_names)(package_of(trainer).callbacks)
    return [callback for callback in trainer.callbacks if isinstance(callback, kinds)]


def locate(root: Any, path: str) -> tuple[Any, str]:
    """Return the owner and the name of the last attribute of a dotted path."""
    *owners, name = path.split(".")
    return functools.reduce(getattr, owners, root), name


def read_attributes(root: Any, paths: Iterable[str]) -> dict[str, Any]:
    return {path: attrgetter(path)(root) for path in paths}


def load_attributes(trainer: Any, saved: Mapping[str, Any]) -> None:
    for path, value in saved.items():
        # With any other dotted path, a checkpoint could reach a callback and change its URLs.
        if path in TRAINER_ATTRIBUTES:
            setattr(*locate(trainer, path), value)


# Settings


def spawns_processes(trainer: Any) -> bool:
    """Return whether the strategy trains in child processes, as ``ddp_spawn`` does."""
    launchers = submodule(trainer, "strategies.launchers")
    return isinstance(trainer.strategy.launcher, launchers._MultiProcessingLauncher)


def set_num_nodes(strategy: Any, num_nodes: int, devices: int) -> None:
    """Change a strategy's number of nodes, and the layout that its launcher verifies."""
    strategy.num_nodes = num_nodes
    if strategy.launcher is not None:
        strategy.launcher.num_nodes = num_nodes
        strategy.launcher.num_processes = devices


def mesh_shape(strategy: Any) -> tuple[int | None, ...]:
    """Return the sizes of the mesh that a ``ModelParallelStrategy`` is going to create."""
    sizes = (strategy._data_parallel_size, strategy._tensor_parallel_size)
    return tuple(None if size == "auto" else size for size in sizes)


def set_data_parallel_size(strategy: Any, size: int) -> None:
    strategy._data_parallel_size = size


def validates_by_time(trainer: Any) -> bool:
    return getattr(trainer, "_val_check_time_interval", None) is not None


# Loaders


def create_training_loader(trainer: Any) -> None:
    """Create the training loader unless it exists, as ``estimated_stepping_batches`` does."""
    trainer.fit_loop.setup_data()


def set_training_loader(trainer: Any, loader: object) -> None:
    """Replace the only training loader. A running iterator is not affected."""
    trainer.fit_loop._combined_loader.flattened = [loader]


def setup_validation_loaders(trainer: Any) -> list[Any]:
    """Create the validation loaders if necessary, and return them. Call this only in training."""
    loop = trainer.fit_loop.epoch_loop.val_loop
    trainer.validating = True
    try:
        loop.setup_data()
    finally:
        trainer.training = True
    return [] if loop._combined_loader is None else list(loop._combined_loader.flattened)


def leaves_fetching_to_step(fetcher: Any) -> bool:
    return not hasattr(fetcher, "batches")


def prefetched_batches(fetcher: Any | None) -> list[Any]:
    return [batch for batch, _, _ in getattr(fetcher, "batches", ())]


def count_started_as_fetched(trainer: Any, fetcher: Any) -> None:
    """Let a fetcher that has started within an epoch recognize the last batch."""
    fetcher.fetched += started_batches(trainer)


# Counters


def read_counters(trainer: Any) -> dict[str, Any]:
    """Return the progress of the loops, without the state of the loader, which ``State`` saves."""
    return {**trainer.fit_loop.state_dict(), "state_dict": {}}


def load_counters(trainer: Any, counters: Mapping[str, Any]) -> None:
    """Set the progress of the loops, without entering Lightning's own logic for restarts."""
    trainer.fit_loop.load_state_dict(counters)
    for loop in _loops(trainer):
        if hasattr(loop, "on_iteration_done"):
            loop.on_iteration_done()
        else:  # Lightning 2.4. With `max_steps`, its public setter would ignore the value.
            loop._restarting = False


def zeroed(counters: Any) -> Any:
    """Return the counters of a ``Trainer`` that has not trained yet."""
    if isinstance(counters, dict):
        return {name: zeroed(value) for name, value in counters.items()}
    return type(counters)()  # 0 or False.


def before_epoch(counters: Mapping[str, Any]) -> dict[str, Any]:
    """Return counters from which Lightning starts the current epoch again, including its hooks."""
    epochs = {
        scope: {**counts, "ready": counts["ready"] - 1, "started": counts["started"] - 1}
        for scope, counts in counters["epoch_progress"].items()
    }
    return {**counters, "epoch_progress": epochs}


def scale_batches(counters: Mapping[str, Any], numerator: int, denominator: int) -> dict[str, Any]:
    """Return counters in which the numbers of batches are multiplied by a fraction."""
    batches = dict(counters["epoch_loop.batch_progress"])
    for scope in ("current", "total"):
        counts = batches[scope]
        batches[scope] = {name: count * numerator // denominator for name, count in counts.items()}
    return {**counters, "epoch_loop.batch_progress": batches}


# Callbacks and metrics


def read_checkpoint_callback(callback: Any) -> dict[str, Any]:
    """Return the attributes of a ``ModelCheckpoint`` that ``load_state_dict()`` omits."""
    # Lightning 2.5.0 lacks the last one.
    return existing_attributes(callback, *_CHECKPOINT_ATTRIBUTES, "_defer_save_until_validation")


def read_hyperparameters(owner: Any) -> dict[str, Any]:
    """Return the entries of a checkpoint for the ``hparams`` of a module or a data module."""
    entries = {}
    if owner and (values := owner.hparams):
        if hasattr(owner, "_hparams_name"):
            entries[owner.CHECKPOINT_HYPER_PARAMS_NAME] = owner._hparams_name
        if isinstance(values, class_if_imported("omegaconf", "Container")):
            entries[owner.CHECKPOINT_HYPER_PARAMS_TYPE] = type(values)
        else:
            values = dict(values)
        entries[owner.CHECKPOINT_HYPER_PARAMS_KEY] = values
    return entries


def initial_hparams(owner: Any) -> dict[str, Any]:
    """Return the ``hparams`` of a module or a data module, without the changes of a training."""
    values: dict[str, Any] = {}
    # `hparams_initial` would copy the arguments, which may be whole models.
    for name in ("hparams", INITIAL_ARGUMENTS):
        with suppress(Exception):  # It may be absent, and OmegaConf raises for a missing value.
            values.update(getattr(owner, name))
    return values


def read_metric(metric: Any) -> dict[str, Any]:
    """Return the attributes that hold the state of a metric of torchmetrics."""
    return {**metric.metric_state, "_update_count": metric._update_count, "_computed": None}


def read_results(trainer: Any, metrics: Mapping[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """Return the values of ``self.log`` in training, and the names of those that a resume loses.

    The values refer to ``metrics`` by name.
    """
    metric_names = {id(metric): name for name, metric in metrics.items()}
    saved = {}
    lost = []
    for key, result in _results(trainer).items():
        metric_name = metric_names.get(id(result.value))
        if (result.is_tensor or metric_name) and result.meta.sync.group is None:
            saved[key] = _read_result(result, metric_name)
        elif result.meta.on_epoch and not result.has_reset:  # Other values do not accumulate.
            lost.append(result.meta.name)
    return saved, lost


def load_results(trainer: Any, saved: Mapping[str, Any]) -> None:
    _results(trainer).clear()
    for key, result in saved.items():
        _results(trainer)[key] = _load_result(trainer, result)


def _read_result(result: Any, metric_name: str | None) -> dict[str, Any]:
    meta = read_attributes(result.meta, (field.name for field in dataclasses.fields(result.meta)))
    sync = meta.pop("_sync")
    reduction = meta.pop("reduce_fx")
    return {
        "meta": meta,
        "reduction": (reduction.__name__, reduction in (min, max, sum)),
        "sync": {"_should": sync.should, "rank_zero_only": sync.rank_zero_only},
        "metric": metric_name,
        "attributes": result.metric_state | read_attributes(result, _RESULT_ATTRIBUTES),
    }


def _load_result(trainer: Any, saved: Mapping[str, Any]) -> Any:
    module = submodule(trainer, _RESULT_MODULE)
    name, is_builtin = saved["reduction"]
    reduction = getattr(builtins if is_builtin else torch, name)
    meta = module._Metadata(**saved["meta"], reduce_fx=reduction)
    meta.sync = module._Sync(fn=trainer.strategy.reduce, **saved["sync"])
    result = module._ResultMetric(meta, is_tensor=not saved["metric"])
    if saved["metric"]:
        result.value = trainer.lightning_module.get_submodule(saved["metric"])
    for attribute, value in saved["attributes"].items():
        setattr(result, attribute, value)
    return result
