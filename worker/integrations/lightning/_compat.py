"""Private APIs of Lightning that reknit uses, and a probe for them.

Importing this module does not import Lightning.

Lightning's loops have no public interface, so this module also names the methods of theirs that
reknit wraps.
"""

from __future__ import annotations

import builtins
import dataclasses
import importlib
import operator
from collections.abc import Mapping
from typing import Any

import torch

from reknit._utils.errors import UsageError

_PACKAGES = ("lightning.pytorch", "pytorch_lightning")
_RESULTS = "trainer.connectors.logger_connector.result"

METHODS = {
    "load_checkpoint": "_checkpoint_connector.resume_start",
    "register_signal_handlers": "_signal_connector.register_signal_handlers",
    "setup_data": "fit_loop.setup_data",
    "start_training": "fit_loop.on_run_start",
    "start_epoch": "fit_loop.on_advance_start",
    "start_batches": "fit_loop.epoch_loop.on_run_start",
    "run_batch": "fit_loop.epoch_loop.advance",
    "end_training": "fit_loop.on_run_end",
}
"""The path from the ``Trainer`` to each private method that reknit wraps."""

_LOOPS = (
    "fit_loop",
    "fit_loop.epoch_loop",
    "fit_loop.epoch_loop.val_loop",
    "fit_loop.epoch_loop.automatic_optimization",
    "fit_loop.epoch_loop.manual_optimization",
)
_ATTRIBUTES = (
    "_logger_connector._callback_metrics",
    "_logger_connector._logged_metrics",
    "_logger_connector._progress_bar_metrics",
    "_logger_connector._current_fx",
    "_logger_connector._first_loop_iter",
    "fit_loop._last_train_dl_reload_epoch",
    "fit_loop.epoch_loop.val_loop._last_val_dl_reload_epoch",
    "fit_loop.epoch_loop.val_loop._has_run",
)
_OTHER_NAMES = (
    "fit_loop._combined_loader",
    "fit_loop.epoch_loop._results",
    "fit_loop.epoch_loop.val_loop._combined_loader",
    "fit_loop.epoch_loop.val_loop.setup_data",
    "fit_loop.epoch_loop.batch_progress.current.ready",
    "fit_loop.epoch_loop.batch_progress.total.ready",
)
_CHECKPOINT_ATTRIBUTES = (
    "current_score",
    "_last_global_step_saved",
    "_last_checkpoint_saved",
    "_defer_save_until_validation",  # Lightning 2.5.0 does not have this one.
)
_RESULT_ATTRIBUTES = ("has_reset", "_forward_cache", "_computed", "_update_count")
_EPOCHS = "epoch_progress"
_BATCHES = "epoch_loop.batch_progress"


def package_of(trainer: object) -> Any:
    """Return the package that defines the class of a ``Trainer``.

    Raises:
        UsageError: If the argument is not a ``Trainer`` of Lightning.
    """
    modules = {kind.__module__ for kind in type(trainer).__mro__}
    for name in _PACKAGES:
        if f"{name}.trainer.trainer" in modules:
            return importlib.import_module(name)
    raise UsageError(
        f"reknit.lightning.attach expects a Trainer of Lightning, not a {type(trainer).__name__}",
        hint="write reknit.lightning.attach(trainer) before trainer.fit(...)",
    )


def computed_metrics(trainer: Any) -> dict[str, Any]:
    """Return the metrics that Lightning has computed.

    ``trainer.callback_metrics`` may synchronize to compute more.
    """
    return dict(trainer._logger_connector._callback_metrics)


def probe(trainer: Any) -> None:
    """Check the private names without changing the ``Trainer``.

    Raises:
        UsageError: If a name is missing, or if a logged sum does not survive being saved and
            loaded.
    """
    try:
        operator.attrgetter(*METHODS.values(), *_ATTRIBUTES, *_OTHER_NAMES)(trainer)
        operator.attrgetter(*(f"{loop}.on_iteration_done" for loop in _LOOPS))(trainer)
        operator.attrgetter(*_CHECKPOINT_ATTRIBUTES[:-1])(
            package_of(trainer).callbacks.ModelCheckpoint()
        )
        spawns_processes(trainer)
        mesh_shape(package_of(trainer).strategies.ModelParallelStrategy())
        scale_batches(before_epoch(read_counters(trainer)), 1, 1)
        _probe_results(trainer)
    except (AttributeError, ImportError, LookupError, TypeError, ValueError) as error:
        raise UsageError(
            f"reknit.lightning does not support Lightning {package_of(trainer).__version__} "
            f"({type(error).__name__}: {error})",
            hint="upgrade reknit, or install another version of Lightning, at least 2.5",
        ) from error


def _probe_results(trainer: Any) -> None:
    original, restored = (
        _module(trainer, _RESULTS)._ResultCollection(training=True) for _ in range(2)
    )
    options = {"sync_dist_fn": trainer.strategy.reduce, "batch_size": 1}
    original.log("training_step", "loss", torch.tensor(1.0), **options)
    restored.update(
        {key: _load_result(trainer, _read_result(one, {})) for key, one in original.items()}
    )
    restored.log("training_step", "loss", torch.tensor(3.0), **options)
    if (mean := restored["training_step.loss"].compute().item()) != 2.0:
        raise ValueError(f"the restored mean of self.log is {mean} instead of 2")


def _module(trainer: Any, name: str) -> Any:
    return importlib.import_module(f"{package_of(trainer).__name__}.{name}")


def owner_and_name(trainer: Any, path: str) -> tuple[Any, str]:
    """Return the object that has the last attribute of a dotted path, and the name of that attribute."""
    owner, _, name = path.rpartition(".")
    return operator.attrgetter(owner)(trainer), name


def spawns_processes(trainer: Any) -> bool:
    """Return whether the strategy trains in child processes, as ``ddp_spawn`` does."""
    return isinstance(
        trainer.strategy.launcher, _module(trainer, "strategies.launchers")._MultiProcessingLauncher
    )


def set_num_nodes(strategy: Any, num_nodes: int, devices: int) -> None:
    """Change the number of nodes of a strategy, and the layout that its launcher compares with the world size."""
    strategy.num_nodes = num_nodes
    if strategy.launcher is not None:
        strategy.launcher.num_nodes = num_nodes
        strategy.launcher.num_processes = devices


def mesh_shape(strategy: Any) -> tuple[int | None, ...]:
    """Return the data-parallel and tensor-parallel sizes of a ``ModelParallelStrategy``.

    ``"auto"`` is ``None``.
    """
    return tuple(
        None if size == "auto" else size
        for size in (strategy._data_parallel_size, strategy._tensor_parallel_size)
    )


def set_data_parallel_size(strategy: Any, size: int) -> None:
    """Change the mesh that a ``ModelParallelStrategy`` is going to create."""
    strategy._data_parallel_size = size


def validates_by_time(trainer: Any) -> bool:
    """Return whether ``val_check_interval`` is a duration, which Lightning 2.5.0 does not support."""
    return getattr(trainer, "_val_check_time_interval", None) is not None


def create_training_loader(trainer: Any) -> None:
    """Create the training loader unless it exists, as ``estimated_stepping_batches`` does."""
    trainer.fit_loop.setup_data()


def training_loaders(trainer: Any) -> list[Any]:
    """Return the training loaders, with the samplers that Lightning has injected."""
    combined = trainer.fit_loop._combined_loader
    return [] if combined is None else list(combined.flattened)


def set_training_loader(trainer: Any, loader: object) -> None:
    """Replace the only training loader. A running iterator is not affected."""
    trainer.fit_loop._combined_loader.flattened = [loader]


def validation_loaders(trainer: Any) -> list[Any]:
    """Return the validation loaders of ``fit``, and create them if necessary."""
    loop = trainer.fit_loop.epoch_loop.val_loop
    trainer.validating = True
    loop.setup_data()
    trainer.training = True
    return [] if loop._combined_loader is None else list(loop._combined_loader.flattened)


def has_validated(trainer: Any) -> bool:
    """Return whether a validation has run."""
    return bool(trainer.fit_loop.epoch_loop.val_loop._has_run)


def prefetched_batches(fetcher: Any) -> list[Any] | None:
    """Return the batches that were fetched ahead, or ``None`` if ``training_step`` fetches its batches itself."""
    batches = getattr(fetcher, "batches", None)
    return None if batches is None else [batch for batch, _, _ in batches]


def skip_fetched(fetcher: Any, count: int) -> None:
    """Count batches as fetched, so that the last batch of the epoch is recognized."""
    fetcher.fetched += count


def started_batches(trainer: Any) -> int:
    """Return the number of batches of the current epoch that have started."""
    return int(trainer.fit_loop.epoch_loop.batch_progress.current.ready)


def total_started_batches(trainer: Any) -> int:
    """Return the number of batches of all epochs that have started."""
    return int(trainer.fit_loop.epoch_loop.batch_progress.total.ready)


def read_counters(trainer: Any) -> dict[str, Any]:
    """Return the progress of the loops, without the state of the loader, which ``State`` saves."""
    return {**trainer.fit_loop.state_dict(), "state_dict": {}}


def load_counters(trainer: Any, counters: Mapping[str, Any]) -> None:
    """Set the progress of the loops, without entering Lightning's own logic for restarts."""
    trainer.fit_loop.load_state_dict(counters)
    for loop in _LOOPS:
        operator.attrgetter(loop)(trainer).on_iteration_done()


def zeroed(counters: Mapping[str, Any]) -> dict[str, Any]:
    """Return the counters of a ``Trainer`` that has not trained yet."""
    return {
        name: zeroed(value) if isinstance(value, dict) else type(value)()
        for name, value in counters.items()
    }


def before_epoch(counters: Mapping[str, Any]) -> dict[str, Any]:
    """Return counters from which Lightning starts the current epoch again, including its hooks."""
    epochs = {
        scope: {**counts, "ready": counts["ready"] - 1, "started": counts["started"] - 1}
        for scope, counts in counters[_EPOCHS].items()
    }
    return {**counters, _EPOCHS: epochs}


def scale_batches(counters: Mapping[str, Any], numerator: int, denominator: int) -> dict[str, Any]:
    """Return counters in which the numbers of batches are multiplied by a fraction."""
    scaled = {
        scope: {
            name: count * numerator // denominator
            for name, count in counters[_BATCHES][scope].items()
        }
        for scope in ("current", "total")
    }
    return {**counters, _BATCHES: {**counters[_BATCHES], **scaled}}


def read_attributes(trainer: Any) -> dict[str, Any]:
    """Return the state of the loops and the logger connector that Lightning's own checkpoints omit."""
    return {path: operator.attrgetter(path)(trainer) for path in _ATTRIBUTES}


def load_attributes(trainer: Any, saved: Mapping[str, Any]) -> None:
    """Restore the result of :func:`read_attributes`."""
    for path in _ATTRIBUTES:
        setattr(*owner_and_name(trainer, path), saved[path])


def read_checkpoint_callback(callback: Any) -> dict[str, Any]:
    """Return the attributes of a ``ModelCheckpoint`` that its ``load_state_dict()`` does not restore."""
    return {
        name: getattr(callback, name) for name in _CHECKPOINT_ATTRIBUTES if hasattr(callback, name)
    }


def read_metric(metric: Any) -> dict[str, Any]:
    """Return the attributes that hold the state of a metric of torchmetrics."""
    return {**metric.metric_state, "_update_count": metric._update_count, "_computed": None}


def read_results(trainer: Any, metric_names: Mapping[int, str]) -> tuple[dict[str, Any], list[str]]:
    """Return the values that ``self.log`` has recorded in training, and the names of those that cannot be saved.

    Args:
        trainer: The ``Trainer``.
        metric_names: The name of each metric in the module, by its ID.
    """
    saved = {}
    omitted = []
    for key, result in trainer.fit_loop.epoch_loop._results.items():
        if result.meta.sync.group is None and (
            result.is_tensor or id(result.value) in metric_names
        ):
            saved[key] = _read_result(result, metric_names)
        elif result.meta.on_epoch:
            omitted.append(result.meta.name)
    return saved, omitted


def load_results(trainer: Any, saved: Mapping[str, Any]) -> None:
    """Restore the values that :func:`read_results` returned."""
    results = trainer.fit_loop.epoch_loop._results
    results.clear()
    results.update({key: _load_result(trainer, one) for key, one in saved.items()})


def _read_result(result: Any, metric_names: Mapping[int, str]) -> dict[str, Any]:
    meta = {
        field.name: getattr(result.meta, field.name) for field in dataclasses.fields(result.meta)
    }
    sync = meta.pop("_sync")
    reduction = meta.pop("reduce_fx")
    return {
        "meta": meta,
        "reduction": (reduction.__name__, reduction in (min, max, sum)),
        "sync": {"_should": sync.should, "rank_zero_only": sync.rank_zero_only},
        "metric": None if result.is_tensor else metric_names[id(result.value)],
        "attributes": result.metric_state
        | {name: getattr(result, name) for name in _RESULT_ATTRIBUTES},
    }


def _load_result(trainer: Any, saved: Mapping[str, Any]) -> Any:
    module = _module(trainer, _RESULTS)
    name, is_builtin = saved["reduction"]
    meta = module._Metadata(
        **saved["meta"], reduce_fx=getattr(builtins if is_builtin else torch, name)
    )
    meta.sync = module._Sync(fn=trainer.strategy.reduce, **saved["sync"])
    result = module._ResultMetric(meta, is_tensor=saved["metric"] is None)
    if saved["metric"] is not None:
        result.value = trainer.lightning_module.get_submodule(saved["metric"])
    for attribute, value in saved["attributes"].items():
        setattr(result, attribute, value)
    return result
