"""`self.log` in `training_step`: what it is given in each micro-batch becomes one value of the step, on every worker.

How a value is to be logged is a part of its name on the way round the ring. So a worker that has had no micro-batch of
the step, or was not there, logs it too.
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
from reknit.worker.training.step_api import Step

_ORDER = ("prog_bar", "logger", "on_step", "on_epoch", "reduce_fx")
_SAID = (*_ORDER, "add_dataloader_idx", "rank_zero_only")
_SIZE = "reknit: samples"


class LoggedValues:
    """Stands in for a module's `log` while a step's micro-batches are computed.

    Args:
        module: whose.
    """

    def __init__(self, module: Any) -> None:
        self._module = module
        self._step: Step | None = None
        self._size = 1

    @contextmanager
    def taken(self, step: Step) -> Iterator[None]:
        """Within, `self.log` is ours."""
        self._step = step
        self._module.log = self._log
        try:
            yield
        finally:
            del self._module.log

    def begin(self, batch: Any) -> None:
        """A micro-batch is computed."""
        try:
            self._size = extract_batch_size(batch)
        except Exception:  # noqa: BLE001 - of its own kind of error; then each `log` has to say it
            self._size = 1
        assert self._step is not None
        self._step.log(**{_SIZE: (self._size, 1)})

    def _log(self, name: str, value: Any, *options: Any, batch_size: int | None = None, **more: Any) -> None:
        said = dict(zip(_ORDER, options, strict=False)) | {key: more[key] for key in _SAID if key in more}
        how = said.get("reduce_fx", "mean")
        how = how if isinstance(how, str) else getattr(how, "__name__", "")
        if how not in {"mean", "avg", "sum"}:
            raise UnsupportedInRingMode(
                f"self.log({name!r}, reduce_fx={how}) in training_step is not supported in ring mode",
                hint="log its mean or sum, or a torchmetrics.MaxMetric that the module keeps",
            )
        if "reduce_fx" in said:
            said["reduce_fx"] = "sum" if how == "sum" else "mean"
        assert self._step is not None
        if isinstance(value, Metric):
            path = next(path for path, part in self._module.named_modules() if part is value)
            self._step.log(**{json.dumps([name, path, said]): (0.0, 1)})
            return
        size = 1 if how == "sum" else batch_size or self._size
        number = float(value.detach() if isinstance(value, torch.Tensor) else value)
        self._step.log(**{json.dumps([name, "", said]): (number * size, size)})

    def tell(self, step: Step, micro_batches: int) -> None:
        """Log what the step has come to; within a hook in which `self.log` may be called."""
        metrics = dict(step.metrics)
        size = round(metrics.pop(_SIZE, 1.0) * micro_batches)
        for key, value in metrics.items():
            name, path, said = json.loads(key)
            if path:
                self._module.log(name, self._module.get_submodule(path), batch_size=size, **said)
                continue
            total = value * micro_batches if said.get("reduce_fx") == "sum" else value
            self._module.log(name, torch.tensor(total, device=self._module.device), batch_size=size, **said)
