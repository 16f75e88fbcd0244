"""Supports torchmetrics in ring mode by turning metric states into buffers that are merged across micro-batches."""

from __future__ import annotations

from typing import Any

import torch
import torchmetrics
from torchmetrics.utilities import data

from reknit.worker.process import script_misuse
from reknit.worker.ring.training.ring_api import Ring

from . import _compat

_REDUCTIONS: dict[Any, str] = {data.dim_zero_sum: "sum", data.dim_zero_max: "max", data.dim_zero_min: "min"}


class MetricBuffers:
    """Synchronizes the torchmetrics metrics that are submodules of a LightningModule.

    Args:
        ring: The ring that merges the metric states.
        module: The module that is tracked as `model`.
    """

    def __init__(self, ring: Ring, module: torch.nn.Module) -> None:
        self._metrics = {name: m for name, m in module.named_modules() if isinstance(m, torchmetrics.Metric)}
        self._unmerged: dict[str, int] = {}
        for path, metric in self._metrics.items():
            reductions = {
                name: _REDUCTIONS.get(reduction) for name, reduction in _compat.metric_reductions(metric).items()
            }
            states = {name: getattr(metric, name) for name in reductions}
            if not all(isinstance(value, torch.Tensor) and reductions[name] for name, value in states.items()):
                self._unmerged[path] = metric.update_count
                continue
            for name, value in states.items():
                delattr(metric, name)
                metric.register_buffer(name, value, persistent=False)
                ring.merge(f"model.{path}.{name}", str(reductions[name]))

    def begin(self) -> None:
        """Before a step, record the update counts of the torchmetrics metrics that cannot be merged across workers."""
        self._unmerged = {path: self._metrics[path].update_count for path in self._unmerged}

    def end(self, step: int) -> None:
        """After a step, mark the merged torchmetrics metrics as updated, and check that no other metric was updated.

        Raises:
            UsageError: If, early in a run, `training_step` updated a metric whose state cannot be merged across
                workers.
        """
        for path, metric in self._metrics.items():
            if path not in self._unmerged:
                _compat.mark_updated(metric)
            elif metric.update_count != self._unmerged[path]:
                script_misuse.refuse(
                    step,
                    f"metric {path}",
                    f"training_step updates {path}, a {type(metric).__name__} that stores all of its inputs, but "
                    "each worker only sees its own micro-batches",
                    hint="update the metric in validation_step, or pass thresholds=… so that it stores counts",
                )
