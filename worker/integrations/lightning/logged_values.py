"""Combines the `self.log` calls of all micro-batches in `training_step` into one value per step on every worker.

The logging options are encoded in the metric's name during the all-reduce. A worker that computed no micro-batch of the
step can therefore log the value too.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from lightning.pytorch.utilities.data import extract_batch_size
from torchmetrics import Metric

from reknit.runtime.errors import UnsupportedInRingMode
from reknit.worker.ring.training.step_api import Step

_ORDER = ("prog_bar", "logger", "on_step", "on_epoch", "reduce_fx")
_FORWARDED_OPTIONS = (*_ORDER, "add_dataloader_idx", "rank_zero_only")
_SIZE = "reknit: samples"


class LoggedValues:
    """Intercepts a LightningModule's `log` method while the micro-batches of a step are computed.

    Args:
        module: The LightningModule whose `log` calls are intercepted.
    """

    def __init__(self, module: Any) -> None:
        self._module = module
        self._step: Step | None = None
        self._size = 1

    @contextmanager
    def intercept(self, step: Step) -> Iterator[None]:
        """Redirect the module's `self.log` calls to `step.log` inside the block."""
        self._step = step
        self._module.log = self._log
        try:
            yield
        finally:
            del self._module.log

    def begin(self, batch: Any) -> None:
        """Record the size of the micro-batch that is about to be computed."""
        try:
            self._size = extract_batch_size(batch)
        except Exception:  # noqa: BLE001 - The size cannot be inferred, so `log` calls must pass `batch_size`.
            self._size = 1
        assert self._step is not None
        self._step.log(**{_SIZE: (self._size, 1)})

    def _log(self, name: str, value: Any, *options: Any, batch_size: int | None = None, **kwargs: Any) -> None:
        log_options = dict(zip(_ORDER, options, strict=False)) | {
            key: kwargs[key] for key in _FORWARDED_OPTIONS if key in kwargs
        }
        reduction = log_options.get("reduce_fx", "mean")
        reduction = reduction if isinstance(reduction, str) else getattr(reduction, "__name__", "")
        if reduction not in {"mean", "avg", "sum"}:
            raise UnsupportedInRingMode(
                f"self.log({name!r}, reduce_fx={reduction}) in training_step is not supported in ring mode",
                hint="log the mean or sum, or use a torchmetrics.MaxMetric that is an attribute of the module",
            )
        if "reduce_fx" in log_options:
            log_options["reduce_fx"] = "sum" if reduction == "sum" else "mean"
        assert self._step is not None
        if isinstance(value, Metric):
            path = next(path for path, part in self._module.named_modules() if part is value)
            self._step.log(**{json.dumps([name, path, log_options]): (0.0, 1)})
            return
        size = 1 if reduction == "sum" else batch_size or self._size
        number = float(value.detach() if isinstance(value, torch.Tensor) else value)
        self._step.log(**{json.dumps([name, "", log_options]): (number * size, size)})

    def publish(self, step: Step, micro_batches: int) -> None:
        """Log a step's all-reduced metrics with Lightning. Call this inside a hook that allows `self.log`."""
        metrics = dict(step.metrics)
        size = round(metrics.pop(_SIZE, 1.0) * micro_batches)
        for key, value in metrics.items():
            name, path, log_options = json.loads(key)
            if path:
                self._module.log(name, self._module.get_submodule(path), batch_size=size, **log_options)
                continue
            total = value * micro_batches if log_options.get("reduce_fx") == "sum" else value
            self._module.log(name, torch.tensor(total, device=self._module.device), batch_size=size, **log_options)
