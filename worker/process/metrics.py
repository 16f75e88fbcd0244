"""The public function ``reknit.log``, and the latest value of each metric.

This module does not import torch.
"""

from __future__ import annotations

import numbers
import os
import time
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple, SupportsFloat

from reknit._utils.errors import UsageError
from reknit._utils.imports import class_if_imported
from reknit.config.child_process_env import WORKER
from reknit.events import MAX_METRICS, LoggedValue

from .script_misuse import warn_once

if TYPE_CHECKING:
    import torch

_COPY_INTERVAL = 1.0  # Minimum seconds between two copies of a metric from an accelerator.
_MAX_NAME_LENGTH = 200


def log(**metrics: SupportsFloat) -> None:
    """Report metrics to ``reknit status``, the dashboard and Prometheus.

    The name ``loss`` selects the loss curve.

    The call is cheap enough for every step. It does not communicate, and does not wait for the
    device: a tensor on an accelerator is copied in the background, about once per second, and is
    reported by a later call or step. Under ``python`` or ``torchrun``, the values are not reported.
    Call it outside compiled functions and captured CUDA graphs.

    Values are not averaged over ranks. In restart mode, each metric is shown from the lowest rank
    that logs it. In ring mode, all workers must log it, because it is shown from the current owner
    of the first slot; :meth:`Step.log` computes means over the global batch. A process can report
    the loss and 63 other metrics. With :class:`State` in restart mode, a spike of ``loss`` raises
    the ``loss-spike`` alert and protects an earlier checkpoint.

    Args:
        **metrics: Real numbers, or tensors with one element. A ``DTensor`` must be replicated.

    Raises:
        UsageError: If a value is not a real number or a real tensor with one element.

    Example::

        reknit.log(loss=loss, learning_rate=scheduler.get_last_lr()[0])
    """
    recorder.poll()
    for name, value in metrics.items():
        if (scalar := _as_scalar(value)) is None:
            raise UsageError(
                f"the metric {name!r} must be a real number or a real tensor with one element, "
                f"not a {_describe(value)}",
                hint=(
                    "reduce it first, for example with mean(), or with full_tensor() if it is a "
                    "DTensor"
                ),
            )
        recorder.record(name, scalar)


def log_scalars(values: Mapping[str, Any]) -> None:
    """Report only the numbers and scalar tensors among the values that a framework has logged."""
    log(**{str(name): value for name, value in values.items() if _as_scalar(value) is not None})


def _describe(value: Any) -> str:
    text = type(value).__name__
    if hasattr(value, "shape"):
        text += f" of shape {tuple(value.shape)}"
    if hasattr(value, "dtype") and hasattr(value, "device"):
        text += f" and dtype {value.dtype} on {value.device}"
    return text


def _as_scalar(value: Any) -> float | torch.Tensor | None:
    """Return a value as a float or, if it is on an accelerator, as a local tensor.

    Return None if it is not a scalar.
    """
    if isinstance(value, float | int):
        return float(value)
    if not isinstance(value, class_if_imported("torch", "Tensor")):
        return float(value) if isinstance(value, numbers.Real) else None

    if isinstance(value, class_if_imported("torch.distributed.tensor", "DTensor")):
        if not all(placement.is_replicate() for placement in value.placements):
            return None  # Reading it would need a collective.
        value = value.detach().to_local()
    is_real_scalar = value.numel() == 1 and not value.is_complex()
    if not is_real_scalar or value.is_meta:
        return None
    return float(value.item()) if value.is_cpu else value


class _PendingCopy(NamedTuple):
    tensor: torch.Tensor  # On the host. It is valid once `event` has completed.
    event: torch.Event
    step: int | None


class Recorder:
    """The metrics of this process. Other threads may call only :meth:`latest` and :meth:`take_new`.

    A number is stored immediately. A tensor on an accelerator waits in ``_copies`` until
    :meth:`poll` finds its copy complete, and values that are logged in the meantime are dropped.

    Attributes:
        step: The number of steps that ``State`` has counted on the host, or None without it.
        on_replayed_loss: Receives every logged loss while steps are replayed to find the origin of
            a numerical fault. Logging a loss then synchronizes with its device.
        on_sampled_loss: Receives the step and the value of each loss that reaches the host.
    """

    def __init__(self) -> None:
        self.step: int | None = None
        self.on_replayed_loss: Callable[[float], None] | None = None
        self.on_sampled_loss: Callable[[int, float], None] | None = None
        self._values: dict[str, LoggedValue] = {}
        # The contents of `_values` at the previous `take_new`.
        self._taken: dict[str, LoggedValue] = {}
        self._next_copy_at: dict[str, float] = {}  # It has an entry for each accepted name.
        self._copies: dict[str, _PendingCopy] = {}

    def record(self, name: str, value: float | torch.Tensor) -> None:
        """Record a number, or start to copy a tensor from an accelerator if a copy is due."""
        if name == "loss" and self.on_replayed_loss is not None:
            self.on_replayed_loss(value if isinstance(value, float) else float(value.item()))

        if name not in self._next_copy_at and not self._accept(name):
            return
        if isinstance(value, float):
            self._copies.pop(name, None)
            self._store(name, value, self.step)
        else:
            self._start_copy_if_due(name, value)

    def _start_copy_if_due(self, name: str, value: torch.Tensor) -> None:
        now = time.monotonic()
        if now < self._next_copy_at[name] or name in self._copies:
            return
        self._next_copy_at[name] = now + _COPY_INTERVAL
        if WORKER in os.environ:  # Under `python` or `torchrun`, no agent would report the value.
            # This module is also imported without torch.
            from reknit.worker.device.streams import current_stream  # noqa: PLC0415

            copy = value.detach().to("cpu", non_blocking=True)
            event = current_stream(value.device).record_event()
            self._copies[name] = _PendingCopy(copy, event, self.step)

    def poll(self) -> None:
        """Record the values whose copies from an accelerator are complete, without waiting."""
        if not self._copies:
            return
        for name, copy in list(self._copies.items()):
            if copy.event.query():
                self._copies.pop(name, None)
                self._store(name, float(copy.tensor.item()), copy.step)

    def _store(self, name: str, value: float, step: int | None) -> None:
        self._values[name] = LoggedValue(value, step)
        if name == "loss" and step is not None and self.on_sampled_loss is not None:
            self.on_sampled_loss(step, value)

    def latest(self) -> dict[str, LoggedValue]:
        """Return the latest value of each metric."""
        return self._values.copy()

    def take_new(self) -> dict[str, float]:
        """Return the metrics that have been recorded since the previous call."""
        before = self._taken
        self._taken = self.latest()
        # `_store` creates a new object each time, so a repeated value also counts as new.
        return {
            name: logged.value
            for name, logged in self._taken.items()
            if logged is not before.get(name)
        }

    def _accept(self, name: str) -> bool:
        """Register a new metric, or warn and return False if it is invalid or one too many."""
        is_valid = 0 < len(name) <= _MAX_NAME_LENGTH and name.isprintable()
        if not is_valid:
            reason = f"a name must have 1 to {_MAX_NAME_LENGTH} printable characters"
            warn_once(
                "metric names", f"warning: reknit.log ignores the metric {name!r}, because {reason}"
            )
            return False
        # One place is reserved, so that other metrics cannot displace the loss.
        if name != "loss" and len(self._next_copy_at.keys() - {"loss"}) >= MAX_METRICS - 1:
            reason = f"it reports at most {MAX_METRICS - 1} metrics besides the loss"
            warn_once(
                "metrics",
                f"warning: reknit.log ignores {name!r} and further new metrics, because {reason}",
            )
            return False
        self._next_copy_at[name] = 0.0
        return True


recorder = Recorder()
