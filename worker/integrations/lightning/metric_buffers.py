"""torchmetrics of a module in a ring: their states are buffers, to which each micro-batch of a step adds its part."""

from __future__ import annotations

from typing import Any

import torch
import torchmetrics
from torchmetrics.utilities import data

from reknit.worker.process import script_misuse
from reknit.worker.training.ring_api import Ring

from . import _compat

_HOW: dict[Any, str] = {data.dim_zero_sum: "sum", data.dim_zero_max: "max", data.dim_zero_min: "min"}


class MetricBuffers:
    """The metrics among a module's parts.

    Args:
        ring: merges their states.
        module: tracked as `model`.
    """

    def __init__(self, ring: Ring, module: torch.nn.Module) -> None:
        self._metrics = {name: m for name, m in module.named_modules() if isinstance(m, torchmetrics.Metric)}
        self._others: dict[str, int] = {}
        for path, metric in self._metrics.items():
            ways = {name: _HOW.get(reduction) for name, reduction in _compat.metric_reductions(metric).items()}
            states = {name: getattr(metric, name) for name in ways}
            if not all(isinstance(value, torch.Tensor) and ways[name] for name, value in states.items()):
                self._others[path] = metric.update_count
                continue
            for name, value in states.items():
                delattr(metric, name)
                metric.register_buffer(name, value, persistent=False)
                ring.merge(f"model.{path}.{name}", str(ways[name]))

    def begin(self) -> None:
        """The micro-batches of a step come next."""
        self._others = {path: self._metrics[path].update_count for path in self._others}

    def end(self, step: int) -> None:
        """The step's buffers are in place.

        Raises:
            UsageError: early in a run: one was updated that keeps what it has seen, and has seen a part only.
        """
        for path, metric in self._metrics.items():
            if path not in self._others:
                _compat.mark_updated(metric)
            elif metric.update_count != self._others[path]:
                script_misuse.refuse(
                    step,
                    f"metric {path}",
                    f"training_step updates {path}, a {type(metric).__name__} that keeps all it has seen: each worker "
                    "sees its own micro-batches",
                    hint="update it in validation_step, or give it thresholds=…, so that it counts",
                )
