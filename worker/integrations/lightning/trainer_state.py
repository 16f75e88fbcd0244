"""The state of a ``Trainer`` apart from the model, the optimizers and the loader."""

from __future__ import annotations

import copy
import functools
import importlib
import json
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any

import numpy as np

from reknit._utils.errors import NEW_RUN_HINT, UsageError
from reknit.worker.integrations.trainers import wrapped
from reknit.worker.process.script_misuse import advise
from reknit.worker.state.items.capture import serialization_problem
from reknit.worker.state.items.held_modules import name_by_class
from reknit.worker.state.items.random_state import preserved

from . import _compat
from .batches import pack
from .files import CheckpointFiles


class TrainerState:
    """The item ``trainer`` of the ``State``.

    Its parts must be restored at different points of a fit, so ``load_state_dict()`` only keeps
    them in ``saved``. ``Fit`` then calls the methods that follow it, in their order.
    """

    def __init__(self, trainer: Any, files: CheckpointFiles, warn: Callable[[str], None]) -> None:
        self._trainer = trainer
        self._files = files
        self._warn = warn
        self._package = _compat.package_of(trainer)
        self._csv_logs: list[bytearray] = []  # Encoded once, so that a snapshot only copies bytes.
        self.saved: dict[str, Any] = {}  # Empty unless a resume is in progress.

        # `Fit` keeps these up to date.
        self.initial_path: str | None = None  # Lightning's checkpoint from which the run started.
        self.fetcher: Any = None  # Lightning's data fetcher, from the first batch to the last.
        self.samples_per_batch = 0  # Of all ranks, or 0 if the loader has not been opened.
        self.sampler_epoch: int | None = None  # With which a loader with workers has shuffled.

    def state_dict(self) -> dict[str, Any]:
        """Return the current state, which refers to live tensors."""
        trainer = self._trainer
        metrics = self._refresh_metrics()
        results, lost_results = _compat.read_results(trainer, metrics)
        prefetched = _compat.prefetched_batches(self.fetcher)
        state = {
            "has_ended": self.fetcher is None,  # Also a fit without batches resumes no loader.
            "initial_path": self.initial_path,
            "sampler_epoch": self.sampler_epoch,
            "prefetched_batches": [pack(batch, self._warn) for batch in prefetched],
            "samples_per_batch": self.samples_per_batch,
            "accumulation": trainer.accumulate_grad_batches,
            "counters": _compat.read_counters(trainer),
            "attributes": _compat.read_attributes(trainer, _compat.TRAINER_ATTRIBUTES),
            "should_stop": bool(trainer.should_stop),
            "results": results,
            "lost_results": [] if self.fetcher is None else lost_results,
            "metrics": {name: _compat.read_metric(metric) for name, metric in metrics.items()},
            "files": self._files.state_dict(),
            "csv_logs": [np.frombuffer(log.copy(), np.uint8) for log in self._csv_logs],
            "callbacks": {
                callback.state_key: callback_state
                for callback in trainer.callbacks
                if (callback_state := callback.state_dict())
            },
            "lr_schedulers": [
                config.scheduler.state_dict() for config in trainer.lr_scheduler_configs
            ],
            "precision": trainer.precision_plugin.state_dict(),
            "datamodule": {} if trainer.datamodule is None else trainer.datamodule.state_dict(),
        }
        hooks = self._call_save_hooks(state)
        unsaved = [key for key in hooks if serialization_problem(hooks[key], key)]
        if unsaved:
            self._warn(
                f"the entries {unsaved} of on_save_checkpoint cannot be saved without pickle, so a "
                "resume takes them from the restarted script; no action is needed unless training "
                f"changes them; if it does, {advise('store them as tensors or plain values')}"
            )
        for key in unsaved:
            del hooks[key]
        return state | {"hooks": hooks, "unsaved_hooks": unsaved}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Keep a state for the following methods."""
        self.saved = state

    def track_csv_logs(self, stack: ExitStack) -> None:
        """Write the saved rows of each ``CSVLogger``, and record new ones until ``stack`` closes.

        The logger buffers rows in memory, and deletes its file when a new process first uses it,
        possibly before ``fit``.
        """

        def record(writer: Any, log: bytearray, original: Any, *args: Any, **kwargs: Any) -> None:
            if not self._repeats_hooks:  # Their rows are among the saved ones.
                original(*args, **kwargs)
                log.extend(json.dumps(writer.metrics[-1], default=str).encode() + b"\n")

        self._repeats_hooks = bool(self.saved)
        saved_logs = iter(self.saved.get("csv_logs", ()))
        for logger in self._trainer.loggers:
            # A subclass may keep its file, and would then have each row twice.
            if self._trainer.is_global_zero and type(logger) is self._package.loggers.CSVLogger:
                log = bytearray(next(saved_logs, b""))
                self._csv_logs.append(log)
                writer = logger.experiment
                writer.metrics.extend(map(json.loads, log.splitlines()))
                writer.save()
                stack.enter_context(
                    wrapped(writer, "log_metrics", functools.partial(record, writer, log))
                )

    def load_callbacks(self) -> None:
        """Restore the callbacks, which Lightning's own resume does before ``on_fit_start``."""
        self._files.load_state_dict(self.saved["files"], self.saved["callbacks"])
        for callback in self._trainer.callbacks:
            if state := self.saved["callbacks"].get(callback.state_key):
                callback.load_state_dict(state)

    def rewind_counters(self) -> None:
        """Set Lightning's counters to the start of the saved epoch, or to the end of training."""
        counters = self.saved["counters"]
        if not self.saved["has_ended"]:
            counters = _compat.before_epoch(counters)
        _compat.load_counters(self._trainer, counters)

    def load_objects(self) -> None:
        """Call each ``on_load_checkpoint()`` and ``load_state_dict()``, after the model's."""
        trainer, saved = self._trainer, self.saved
        device = trainer.strategy.root_device
        # The script's code must not advance the restored generators.
        with preserved(None if device.type == "cpu" else device):
            self._call_load_hooks()
            self.load_callbacks()
            configs = trainer.lr_scheduler_configs
            for config, state in zip(configs, saved["lr_schedulers"], strict=True):
                # The scheduler keeps the lists, to which a repeated hook may append.
                config.scheduler.load_state_dict(copy.deepcopy(state))
            if saved["precision"]:
                trainer.precision_plugin.load_state_dict(saved["precision"])
            if saved["datamodule"]:
                trainer.datamodule.load_state_dict(saved["datamodule"])

    def converted_counters(self, samples_per_batch: int) -> Any:
        """Return the saved counters in batches of this size, which must keep the global batch."""
        saved = self.saved
        previous = saved["samples_per_batch"]
        if previous in (0, samples_per_batch):
            return saved["counters"]
        before = previous * saved["accumulation"]
        now = samples_per_batch * self._trainer.accumulate_grad_batches
        if now != before:
            raise UsageError(
                f"the global batch size would change from {before} to {now} samples",
                hint=f"restore the previous batch size and accumulation, or {NEW_RUN_HINT}; no "
                "state was lost",
            )
        return _compat.scale_batches(saved["counters"], previous, samples_per_batch)

    def load_all(self, counters: Mapping[str, Any]) -> None:
        """Restore the whole state with the given counters, and release the saved copy."""
        trainer, saved = self._trainer, self.saved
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
        self.saved = {}
        self._repeats_hooks = False

    def owners_of_modules(self) -> dict[str, Any]:
        """Return the objects to search for unsaved modules, such as a callback's EMA model."""
        trainer, base = self._trainer, self._package.Callback
        stateless = (  # Any other callback saves its own modules.
            callback
            for callback in trainer.callbacks
            if type(callback).state_dict is base.state_dict and not _has_load_hook(callback, base)
        )
        return {"trainer": trainer, "module": trainer.lightning_module, **name_by_class(stateless)}

    def _refresh_metrics(self) -> dict[str, Any]:
        """Bring the members of each ``MetricCollection`` up to date, and return all metrics."""
        metric_class, collection_class = metric_classes()
        metrics = {}
        for name, module in self._trainer.lightning_module.named_modules():
            if isinstance(module, collection_class):
                module.values(copy_state=False)  # Until it is read, it updates one of each group.
            if isinstance(module, metric_class):
                metrics[name] = module
        return metrics

    def _hooks(self, name: str) -> list[Callable[[dict[str, Any]], None]]:
        """Return a checkpoint hook of each object that overrides ``on_load_checkpoint``.

        Any other object has nothing to restore, and its ``on_save_checkpoint`` may write files.
        """
        trainer = self._trainer
        module = trainer.lightning_module
        hooks: list[Callable[[dict[str, Any]], None]] = [
            functools.partial(getattr(callback, name), trainer, module)
            for callback in trainer.callbacks
            if _has_load_hook(callback, self._package.Callback)
        ]
        if _has_load_hook(module, self._package.LightningModule):
            hooks.append(getattr(module, name))
        return hooks

    def _standard_checkpoint(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Return the entries of ``Trainer.save_checkpoint``, without copying any tensor."""
        trainer = self._trainer
        loops = {
            name: getattr(trainer, name).state_dict()
            for name in ("validate_loop", "test_loop", "predict_loop")
        }
        checkpoint = {
            "epoch": trainer.current_epoch,
            "global_step": trainer.global_step,
            "pytorch-lightning_version": self._package.__version__,
            "state_dict": trainer.lightning_module.state_dict(),
            "optimizer_states": [optimizer.state_dict() for optimizer in trainer.optimizers],
            "loops": {"fit_loop": copy.deepcopy(state["counters"]), **loops},
            "callbacks": dict(state["callbacks"]),
            "lr_schedulers": list(state["lr_schedulers"]),
            **_compat.read_hyperparameters(trainer.lightning_module),
            **_compat.read_hyperparameters(trainer.datamodule),
        }
        owners = {"precision": trainer.precision_plugin, "datamodule": trainer.datamodule}
        for name, owner in owners.items():
            if state[name]:
                checkpoint[type(owner).__qualname__] = copy.copy(state[name])
        return checkpoint

    def _call_save_hooks(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Return what ``on_save_checkpoint`` adds, or assigns inside the standard dictionaries."""
        hooks = self._hooks("on_save_checkpoint")
        if not hooks:
            return {}
        checkpoint = self._standard_checkpoint(state)
        standard = {key: copy.copy(value) for key, value in checkpoint.items()}
        for hook in hooks:
            hook(checkpoint)
        added = {}
        for key, value in checkpoint.items():
            if key not in standard:
                added[key] = value
            elif isinstance(value, dict) and isinstance(before := standard[key], dict):
                added[key] = {
                    name: item
                    for name, item in value.items()
                    if name not in before or item is not before[name]
                }
        return added

    def _call_load_hooks(self) -> None:
        if added := self.saved["hooks"]:
            # A hook may run a collective, and add an object on rank 0 only.
            has_unsaved = bool(self.saved.get("unsaved_hooks"))
            if self._trainer.strategy.reduce_boolean_decision(has_unsaved, all=False):
                added = self._call_save_hooks(self.saved) | added
            checkpoint = self._standard_checkpoint(self.saved)
            for key, value in added.items():
                checkpoint[key] = checkpoint[key] | value if key in checkpoint else value
            for hook in self._hooks("on_load_checkpoint"):
                hook(checkpoint)


def metric_classes() -> tuple[Any, Any]:
    """Return the classes of torchmetrics whose state `TrainerState` includes."""
    torchmetrics = importlib.import_module("torchmetrics")  # Lightning depends on it.
    return torchmetrics.Metric, torchmetrics.MetricCollection


def _has_load_hook(owner: Any, base: Any) -> bool:
    return getattr(owner.on_load_checkpoint, "__func__", None) is not base.on_load_checkpoint
