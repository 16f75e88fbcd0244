"""The state of a ``Trainer`` apart from the model, the optimizers and the loader."""

from __future__ import annotations

import copy
import importlib
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, TypedDict

from reknit.worker.state.items.held_modules import name_by_class

from . import _compat
from .checkpoint_files import CheckpointFiles
from .csv_logs import CsvLogs


class FitPosition(TypedDict):
    """The part of a saved position that Lightning's own counters do not describe."""

    # Whether the state was saved outside the epochs, so that no loader must be resumed.
    has_ended: bool
    # The epoch with which the `DistributedSampler` of a loader with workers has shuffled.
    sampler_epoch: int | None
    # Lightning's own checkpoint from which the run started, if any.
    initial_path: str | None
    # The batches that Lightning has fetched ahead, converted by `batches.pack`.
    prefetched_batches: list[tuple[Any, ...]]
    # The samples in one batch of all ranks, or 0 if the loader has not been opened.
    samples_per_batch: int
    # The value of `accumulate_grad_batches`.
    accumulation: int
    # Whether a validation has run, and has thereby started any persistent workers.
    has_validated: bool


class _CheckpointHooks(NamedTuple):
    """A callback or module that overrides ``on_load_checkpoint``."""

    owner: Any
    arguments: tuple[Any, ...]  # The arguments of its hooks that precede the checkpoint.


class TrainerState:
    """The item ``trainer`` of the ``State``.

    Its parts must be restored at different points of ``fit``, so ``load_state_dict()`` only keeps
    them in ``saved``. ``Fit`` then calls :meth:`load_callbacks` before ``on_fit_start``,
    :meth:`load_objects` before the hooks of the saved epoch, and :meth:`load_all` before its next
    batch. Each stage repeats the earlier ones, which undoes the effects of the hooks between them.
    These methods do not restore the entries "position" and "csv_logs", which the caller reads from
    ``saved``.

    Args:
        trainer: The ``Trainer``.
        files: Its checkpoint files.
        logs: Its CSV logs.
        position: Returns the position in the loader.
        warn: Called with the reason why the resume may not be exact.
    """

    def __init__(
        self,
        trainer: Any,
        files: CheckpointFiles,
        logs: CsvLogs,
        position: Callable[[], FitPosition],
        warn: Callable[[str], None],
    ) -> None:
        self._trainer = trainer
        self._files = files
        self._position = position
        self._warn = warn
        self._logs = logs
        self._package = _compat.package_of(trainer)
        self._saved: dict[str, Any] | None = None

    @property
    def saved(self) -> dict[str, Any]:
        """The loaded result of :meth:`state_dict`. It exists only while a resume is in progress."""
        assert self._saved is not None
        return self._saved

    def state_dict(self) -> dict[str, Any]:
        """Return the current state, which refers to live tensors."""
        trainer = self._trainer
        metrics = self._refresh_metrics()
        metric_names = {id(metric): name for name, metric in metrics.items()}
        results, omitted = _compat.read_results(trainer, metric_names)
        for name in omitted:
            self._warn(
                f"{name} is logged with sync_dist_group, or is not a submodule, so its epoch "
                "value is not saved"
            )

        state = {
            "position": self._position(),
            "counters": _compat.read_counters(trainer),
            "attributes": _compat.read_attributes(trainer),
            "should_stop": bool(trainer.should_stop),
            "results": results,
            "metrics": {name: _compat.read_metric(metric) for name, metric in metrics.items()},
            "files": self._files.read(),
            "csv_logs": self._logs.read(),
            "callbacks": self._callback_states(),
            "lr_schedulers": [
                config.scheduler.state_dict() for config in trainer.lr_scheduler_configs
            ],
            "precision": trainer.precision_plugin.state_dict(),
            "datamodule": {},
        }
        if trainer.datamodule is not None:
            state["datamodule"] = trainer.datamodule.state_dict()
        return state | {"hooks": self._call_save_hooks(state)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Keep a state for the other ``load`` methods."""
        self._saved = state

    def load_callbacks(self) -> None:
        """Restore the callbacks, which Lightning's own resume does before ``on_fit_start``."""
        self._files.load(self.saved["files"])
        for callback in self._trainer.callbacks:
            if state := self.saved["callbacks"].get(callback.state_key):
                callback.load_state_dict(state)

    def load_objects(self) -> None:
        """Call each ``load_state_dict()`` and ``on_load_checkpoint()``, after the model's."""
        trainer = self._trainer
        saved = self.saved
        self._call_load_hooks()
        self.load_callbacks()
        for config, state in zip(trainer.lr_scheduler_configs, saved["lr_schedulers"], strict=True):
            config.scheduler.load_state_dict(state)
        if saved["precision"]:
            trainer.precision_plugin.load_state_dict(saved["precision"])
        if saved["datamodule"]:
            trainer.datamodule.load_state_dict(saved["datamodule"])

    def load_all(self, counters: Mapping[str, Any]) -> None:
        """Restore the whole state with the given counters, and release the saved copy."""
        trainer = self._trainer
        saved = self.saved
        _compat.load_counters(trainer, counters)
        self.load_objects()
        _compat.load_attributes(trainer, saved["attributes"])
        trainer.should_stop = saved["should_stop"]
        for name, metric in self._refresh_metrics().items():
            # A `MetricCollection` lets similar metrics share tensors. A new collection has not
            # grouped its metrics yet, and would update a shared tensor once per metric.
            for attribute, value in copy.deepcopy(saved["metrics"].get(name, {})).items():
                setattr(metric, attribute, value)
        _compat.load_results(trainer, saved["results"])
        self._saved = None

    def owners_of_modules(self) -> dict[str, Any]:
        """Return the objects to search for unsaved modules, such as a callback's EMA model.

        A callback that overrides ``state_dict`` or ``on_load_checkpoint`` saves its own modules.
        """
        trainer = self._trainer
        with_hooks = {id(owner) for owner, _ in self._objects_with_hooks()}
        stateless = (
            callback
            for callback in trainer.callbacks
            if id(callback) not in with_hooks
            and type(callback).state_dict is self._package.Callback.state_dict
        )
        return {"trainer": trainer, "module": trainer.lightning_module, **name_by_class(stateless)}

    def _callback_states(self) -> dict[str, Any]:
        states = {}
        for callback in self._trainer.callbacks:
            if state := callback.state_dict():
                states[callback.state_key] = state
        return states

    def _refresh_metrics(self) -> dict[str, Any]:
        """Bring the members of each ``MetricCollection`` up to date, and return all metrics."""
        torchmetrics = importlib.import_module("torchmetrics")  # Lightning depends on it.
        modules = dict(self._trainer.lightning_module.named_modules())
        for module in modules.values():
            if isinstance(module, torchmetrics.MetricCollection):
                # A collection updates only one metric of a group until it is read.
                module.values(copy_state=False)
        return {
            name: module
            for name, module in modules.items()
            if isinstance(module, torchmetrics.Metric)
        }

    def _objects_with_hooks(self) -> list[_CheckpointHooks]:
        """Return the callbacks and the module, if they load from a checkpoint.

        An object that only overrides ``on_save_checkpoint`` has nothing to restore, and its hook
        may write files.
        """
        trainer = self._trainer
        module = trainer.lightning_module
        objects = [
            _CheckpointHooks(callback, arguments=(trainer, module))
            for callback in trainer.callbacks
            if _overrides_load_hook(callback, self._package.Callback)
        ]
        if _overrides_load_hook(module, self._package.LightningModule):
            objects.append(_CheckpointHooks(module, arguments=()))
        return objects

    def _checkpoint(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Return the standard entries of a checkpoint.

        Unlike in ``Trainer.save_checkpoint``, no tensor is copied.
        """
        trainer = self._trainer
        return {
            "epoch": trainer.current_epoch,
            "global_step": trainer.global_step,
            "pytorch-lightning_version": self._package.__version__,
            "state_dict": trainer.lightning_module.state_dict(),
            "optimizer_states": [optimizer.state_dict() for optimizer in trainer.optimizers],
            "loops": {"fit_loop": copy.deepcopy(state["counters"])},
            "callbacks": dict(state["callbacks"]),
            "lr_schedulers": list(state["lr_schedulers"]),
        }

    def _call_save_hooks(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Return the entries that ``on_save_checkpoint`` adds, and the weights that it replaces."""
        objects = self._objects_with_hooks()
        if not objects:
            return {}

        standard = self._checkpoint(state)
        weights = dict(standard["state_dict"])
        checkpoint = dict(standard)
        for owner, arguments in objects:
            owner.on_save_checkpoint(*arguments, checkpoint)

        added = {key: value for key, value in checkpoint.items() if key not in standard}
        added["state_dict"] = {
            key: tensor
            for key, tensor in checkpoint.get("state_dict", {}).items()
            if tensor is not weights.get(key)
        }
        return added

    def _call_load_hooks(self) -> None:
        added = self.saved["hooks"]
        if not added:
            return

        standard = self._checkpoint(self.saved)
        checkpoint = standard | added
        checkpoint["state_dict"] = standard["state_dict"] | added["state_dict"]
        for owner, arguments in self._objects_with_hooks():
            owner.on_load_checkpoint(*arguments, checkpoint)


def _overrides_load_hook(owner: Any, base: Any) -> bool:
    return getattr(owner.on_load_checkpoint, "__func__", None) is not base.on_load_checkpoint
