"""Passes the loss and the logged metrics of a ``Trainer`` to ``reknit.log``."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from reknit.worker.process.metrics import log_scalars

from . import _compat


class MetricReporter:
    """Reports each value once, so that an evaluation is not attributed to later steps."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._seen: dict[str, Any] | None = None

    def training_step(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Run a training step and report its loss, unless the module logs ``loss`` itself."""
        output = original(*args, **kwargs)
        if self._seen is None or "loss" not in self._seen:
            loss = output.get("loss") if isinstance(output, Mapping) else output
            log_scalars({"loss": loss})
        return output

    def report_new(self) -> None:
        """Report the metrics that Lightning has computed since the previous call.

        The first call reports nothing, because its values come from the sanity check or from a
        restored state.
        """
        before = self._seen
        self._seen = _compat.computed_metrics(self._trainer)
        if before is None:
            return
        # Lightning stores a new tensor whenever it computes a metric. Comparing identities
        # therefore also finds a repeated value, and does not wait for the device.
        new = {name: value for name, value in self._seen.items() if value is not before.get(name)}
        log_scalars(new)
