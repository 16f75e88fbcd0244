"""Private APIs of Lightning that reknit uses, and a probe for them.

Importing this module does not import Lightning.

Lightning's loops have no public interface, so this module also names the methods of theirs that
reknit wraps.
"""

from __future__ import annotations

import builtins
import dataclasses
import importlib
import numbers
import operator
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch

from reknit._utils.errors import UsageError

_PACKAGES = ("lightning.pytorch", "pytorch_lightning")
_RESULTS = "trainer.connectors.logger_connector.result"

# The path from the `Trainer` to each private method that reknit wraps.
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

# The paths of all loops that run during `fit`.
_LOOPS = (
    "fit_loop",
    "fit_loop.epoch_loop",
    "fit_loop.epoch_loop.val_loop",
    "fit_loop.epoch_loop.automatic_optimization",
    "fit_loop.epoch_loop.manual_optimization",
)
# The state that Lightning's own checkpoints omit. See `read_attributes`.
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
# The remaining paths that this module uses, which are listed only for `probe`.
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
)
# The method of `ModelCheckpoint` that implements `save_last="link"`.
LINK_METHOD = "_link_checkpoint"
# Lightning 2.5.0 lacks these attributes.
_NEWER_CHECKPOINT_ATTRIBUTES = ("_defer_save_until_validation",)
_RESULT_ATTRIBUTES = ("has_reset", "_forward_cache", "_computed", "_update_count")
# Two keys of `fit_loop.state_dict()`.
_EPOCHS = "epoch_progress"
_BATCHES = "epoch_loop.batch_progress"


class MeshShape(NamedTuple):
    """The sizes of a ``ModelParallelStrategy``. ``None`` stands for ``"auto"``."""

    data_parallel: int | None = None
    tensor_parallel: int | None = None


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
        UsageError: If a name is missing, or does not have the expected meaning.
    """
    package = package_of(trainer)
    try:
        # The results are not needed. Each call raises an error if a private name has changed.
        operator.attrgetter(*METHODS.values(), *_ATTRIBUTES, *_OTHER_NAMES)(trainer)
        for loop in _LOOPS:
            operator.attrgetter(f"{loop}.on_iteration_done")(trainer)
        operator.attrgetter(*_CHECKPOINT_ATTRIBUTES, LINK_METHOD)(
            package.callbacks.ModelCheckpoint()
        )
        spawns_processes(trainer)
        scale_batches(before_epoch(read_counters(trainer)), numerator=1, denominator=1)
        _probe_mesh(package)
        _probe_validation_interval(trainer)
        _probe_results(trainer)
    except (AttributeError, ImportError, LookupError, TypeError, ValueError) as error:
        raise UsageError(
            f"reknit.lightning does not support Lightning {package.__version__} "
            f"({type(error).__name__}: {error})",
            hint="upgrade reknit, or install another version of Lightning, at least 2.5",
        ) from error


def _probe_mesh(package: Any) -> None:
    strategy = package.strategies.ModelParallelStrategy(
        data_parallel_size=2, tensor_parallel_size=3
    )
    if mesh_shape(strategy) != MeshShape(2, 3):
        raise ValueError("_data_parallel_size and _tensor_parallel_size do not describe the mesh")


def _probe_validation_interval(trainer: Any) -> None:
    # Lightning 2.5 has no private attribute, so its absence is an error only for a duration.
    counts_batches = isinstance(getattr(trainer, "val_check_interval", None), numbers.Real)
    if not counts_batches and not validates_by_time(trainer):
        raise ValueError(
            "val_check_interval is not a number, and _val_check_time_interval is unset"
        )


def _probe_results(trainer: Any) -> None:
    """Check that a logged mean survives being saved and loaded."""
    collection_class = _module(trainer, _RESULTS)._ResultCollection
    original = collection_class(training=True)
    options = {"sync_dist_fn": trainer.strategy.reduce, "batch_size": 1}
    original.log("training_step", "loss", torch.tensor(1.0), **options)

    restored = collection_class(training=True)
    for key, result in original.items():
        restored[key] = _load_result(trainer, _read_result(result, {}))
    restored.log("training_step", "loss", torch.tensor(3.0), **options)
    mean = restored["training_step.loss"].compute().item()
    if mean != 2.0:
        raise ValueError(f"the restored mean of self.log is {mean} instead of 2")


def _module(trainer: Any, name: str) -> Any:
    return importlib.import_module(f"{package_of(trainer).__name__}.{name}")


def owner_and_name(trainer: Any, path: str) -> tuple[Any, str]:
    """Return the owner and the name of the last attribute of a dotted path."""
    owner, _, name = path.rpartition(".")
    return operator.attrgetter(owner)(trainer), name


def spawns_processes(trainer: Any) -> bool:
    """Return whether the strategy trains in child processes, as ``ddp_spawn`` does."""
    launchers = _module(trainer, "strategies.launchers")
    return isinstance(trainer.strategy.launcher, launchers._MultiProcessingLauncher)


def set_num_nodes(strategy: Any, num_nodes: int, devices: int) -> None:
    """Change a strategy's number of nodes, and the layout that its launcher verifies."""
    strategy.num_nodes = num_nodes
    if strategy.launcher is not None:
        strategy.launcher.num_nodes = num_nodes
        strategy.launcher.num_processes = devices


def mesh_shape(strategy: Any) -> MeshShape:
    """Return the shape of the mesh that a ``ModelParallelStrategy`` is going to create."""
    return MeshShape(
        data_parallel=_explicit_size(strategy._data_parallel_size),
        tensor_parallel=_explicit_size(strategy._tensor_parallel_size),
    )


def _explicit_size(size: Any) -> int | None:
    return None if size == "auto" else size


def set_data_parallel_size(strategy: Any, size: int) -> None:
    """Change the mesh that a ``ModelParallelStrategy`` is going to create."""
    strategy._data_parallel_size = size


def validates_by_time(trainer: Any) -> bool:
    """Return whether ``val_check_interval`` is a duration."""
    return getattr(trainer, "_val_check_time_interval", None) is not None


def create_training_loader(trainer: Any) -> None:
    """Create the training loader unless it exists, as ``estimated_stepping_batches`` does."""
    trainer.fit_loop.setup_data()


def training_loaders(trainer: Any) -> list[Any]:
    """Return the training loaders, with the samplers that Lightning has injected."""
    return _loaders_of(trainer.fit_loop)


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
    return _loaders_of(loop)


def _loaders_of(loop: Any) -> list[Any]:
    if loop._combined_loader is None:
        return []
    return list(loop._combined_loader.flattened)


def has_validated(trainer: Any) -> bool:
    """Return whether a validation has run."""
    return bool(trainer.fit_loop.epoch_loop.val_loop._has_run)


def prefetched_batches(fetcher: Any) -> list[Any] | None:
    """Return the batches that were fetched ahead, or ``None`` if ``training_step`` fetches them."""
    batches = getattr(fetcher, "batches", None)
    if batches is None:
        return None
    return [batch for batch, _, _ in batches]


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
    initial = {}
    for name, value in counters.items():
        if isinstance(value, dict):
            initial[name] = zeroed(value)
        else:
            initial[name] = type(value)()  # 0 or False.
    return initial


def before_epoch(counters: Mapping[str, Any]) -> dict[str, Any]:
    """Return counters from which Lightning starts the current epoch again, including its hooks."""
    epochs = {
        scope: {**counts, "ready": counts["ready"] - 1, "started": counts["started"] - 1}
        for scope, counts in counters[_EPOCHS].items()
    }
    return {**counters, _EPOCHS: epochs}


def scale_batches(counters: Mapping[str, Any], numerator: int, denominator: int) -> dict[str, Any]:
    """Return counters in which the numbers of batches are multiplied by a fraction."""
    batches = dict(counters[_BATCHES])
    for scope in ("current", "total"):
        counts = batches[scope]
        batches[scope] = {name: count * numerator // denominator for name, count in counts.items()}
    return {**counters, _BATCHES: batches}


def read_attributes(trainer: Any) -> dict[str, Any]:
    """Return the state of the loops and the logger connector that Lightning does not save."""
    return {path: operator.attrgetter(path)(trainer) for path in _ATTRIBUTES}


def load_attributes(trainer: Any, saved: Mapping[str, Any]) -> None:
    """Restore the result of :func:`read_attributes`."""
    for path in _ATTRIBUTES:
        owner, name = owner_and_name(trainer, path)
        setattr(owner, name, saved[path])


def read_checkpoint_callback(callback: Any) -> dict[str, Any]:
    """Return the attributes of a ``ModelCheckpoint`` that ``load_state_dict()`` omits."""
    names = _CHECKPOINT_ATTRIBUTES + _NEWER_CHECKPOINT_ATTRIBUTES
    return {name: getattr(callback, name) for name in names if hasattr(callback, name)}


def read_metric(metric: Any) -> dict[str, Any]:
    """Return the attributes that hold the state of a metric of torchmetrics."""
    return {**metric.metric_state, "_update_count": metric._update_count, "_computed": None}


def read_results(trainer: Any, metric_names: Mapping[int, str]) -> tuple[dict[str, Any], list[str]]:
    """Return the values of ``self.log`` in training, and the names of the unsavable ones.

    Args:
        trainer: The ``Trainer``.
        metric_names: The name of each metric in the module, by its ID.
    """
    saved = {}
    omitted = []
    for key, result in trainer.fit_loop.epoch_loop._results.items():
        is_restorable = result.is_tensor or id(result.value) in metric_names
        if is_restorable and result.meta.sync.group is None:
            saved[key] = _read_result(result, metric_names)
        elif result.meta.on_epoch:  # Other values do not accumulate across steps.
            omitted.append(result.meta.name)
    return saved, omitted


def load_results(trainer: Any, saved: Mapping[str, Any]) -> None:
    """Restore the values that :func:`read_results` returned."""
    results = trainer.fit_loop.epoch_loop._results
    results.clear()
    results.update({key: _load_result(trainer, result) for key, result in saved.items()})


def _read_result(result: Any, metric_names: Mapping[int, str]) -> dict[str, Any]:
    meta = {
        field.name: getattr(result.meta, field.name) for field in dataclasses.fields(result.meta)
    }
    sync = meta.pop("_sync")
    reduction = meta.pop("reduce_fx")
    is_builtin = reduction in (min, max, sum)
    metric_name = None if result.is_tensor else metric_names[id(result.value)]
    attributes = {name: getattr(result, name) for name in _RESULT_ATTRIBUTES}
    return {
        "meta": meta,
        "reduction": (reduction.__name__, is_builtin),
        "sync": {"_should": sync.should, "rank_zero_only": sync.rank_zero_only},
        "metric": metric_name,
        "attributes": result.metric_state | attributes,
    }


def _load_result(trainer: Any, saved: Mapping[str, Any]) -> Any:
    module = _module(trainer, _RESULTS)
    name, is_builtin = saved["reduction"]
    namespace = builtins if is_builtin else torch
    meta = module._Metadata(**saved["meta"], reduce_fx=getattr(namespace, name))
    meta.sync = module._Sync(fn=trainer.strategy.reduce, **saved["sync"])

    result = module._ResultMetric(meta, is_tensor=saved["metric"] is None)
    if saved["metric"] is not None:
        result.value = trainer.lightning_module.get_submodule(saved["metric"])
    for attribute, value in saved["attributes"].items():
        setattr(result, attribute, value)
    return result
