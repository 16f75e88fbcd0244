"""The ``Step`` that a script iterates over, and to which it reports losses and metrics.

The gradient of a step is ``sum(n_i * grad(loss_i)) / sum(n_i)``, where ``n_i`` is the number of
items that ``loss_i`` is a mean over. By default, these items are the samples of the micro-batch.
"""

from __future__ import annotations

import functools
import math
import numbers
import operator
import sys
import weakref
from collections.abc import Callable, Generator, Iterable, Iterator
from typing import TYPE_CHECKING, Any

import torch

from reknit._compat import torch_internals
from reknit._utils.errors import UsageError
from reknit.worker.device.copies import Downloads
from reknit.worker.process import script_misuse
from reknit.worker.process.failure import one_line
from reknit.worker.ring.agreement import SlotNote, Sums

if TYPE_CHECKING:
    from reknit.worker.ring.data.batches import Batches, Fetched
    from reknit.worker.ring.gradients.step_gradients import StepSummary

    from .checks import ScriptChecks
    from .timeline import StepTimeline

_Scalar = float | torch.Tensor

_SUM_REDUCTION = 2  # What autograd saves for a loss with `reduction="sum"`.
_MAX_INSPECTED_NODES = 8  # Limits the search for such a loss to a sum of a few terms.
_CAUGHT_ERROR_HINT = (
    "do not catch the exception, so that the worker restarts; skip unreadable samples in the "
    "dataset or the collate function"
)


class Step:
    """One optimizer step of a run. :meth:`Ring.steps` yields these objects.

    Iterating over a step yields this worker's micro-batches. Their number varies: it can be zero,
    and it grows if another worker fails during the step. When the iteration ends, the ``.grad`` of
    every tracked parameter is the mean over the global batch, and it is bitwise identical on all
    workers.

    Process each micro-batch before you request the next one, on the thread that called
    :meth:`Ring.steps`: compute its gradients or call :meth:`skip`. Otherwise the request raises a
    ``UsageError``.

    Iterating again starts a *further pass* with the current weights, as L-BFGS and SAM need. In a
    further pass, every worker computes all micro-batches of the step.

    A *round* is one all-reduce of ``slots`` micro-batches. With ``accumulate``, a step has several.

    Attributes:
        index: The number of the step, counted from 0 over all epochs. With ``accumulate`` it counts
            rounds, and is that of the last round once the step is complete.
        complete: Whether the gradient is in place. The following attributes are set when it is.
        rounds: The number of rounds that were accumulated.
        batch: The number of samples in the global batch.
        noise: With ``GradientNoise``, the estimated gradient noise scale in samples. Otherwise 0.
        metrics: The global mean of each metric from :meth:`log`, over the micro-batches that logged
            it.
        nonfinite: A ``(slot, sample IDs)`` pair for each micro-batch whose gradient or loss
            contained NaN or Inf.
        generation: The generation of the membership in which the step was committed.
        passes: The number of completed further passes.
        broken: Whether the script abandoned a further pass after it had computed gradients in it.

    Example::

        for step in ring.steps(dataset, micro_batch=32):
            for x, y in step:
                step.backward(F.cross_entropy(model(x), y))
            optimizer.step()
            print(step.index, step.loss)
    """

    def __init__(
        self,
        index: int,
        batches: Batches,
        timeline: StepTimeline,
        checks: ScriptChecks,
        iterate: Callable[[Step], Generator[Any]],
    ) -> None:
        self.index: int = index
        self.complete: bool = False
        self.rounds: int = 1
        self.batch: int = 0
        self.noise: float = 0.0
        self.metrics: dict[str, float] = {}
        self.nonfinite: tuple[tuple[int, tuple[int, ...]], ...] = ()
        self.generation: int = 0
        self.passes: int = 0
        self.broken: bool = False
        self.summary: StepSummary | None = None
        self.recorder: SlotRecorder | None = None  # Of the micro-batch in progress.
        self._batches = batches
        self._timeline = timeline
        self._checks = checks
        self._iterate = iterate
        self._iterator: weakref.ref[Generator[Any]] | None = None
        self._error: Exception | None = None

    @property
    def epoch(self) -> int:
        """The epoch of the step, counted from 0."""
        return self._batches.epoch_of(self.index)

    @property
    def ends_epoch(self) -> bool:
        """Whether this is the last step of its epoch.

        For an iterable dataset, read it after the micro-batch loop.
        """
        return self._batches.ends_epoch(self.index)

    @property
    def loss(self) -> float | None:
        """The mean loss over the global batch.

        It is None if the step is incomplete or if no micro-batch contributed.

        Raises:
            UsageError: If the gradients were computed without :meth:`backward`, so that no loss is
                known.
        """
        if self.summary is None:
            return None
        if self.summary.loss is None and self.summary.weight > 0:
            raise UsageError(
                f"the loss of step {self.index} is unknown, because the script did not call "
                "step.backward",
                hint="call step.backward(loss) instead of loss.backward()",
            )
        return self.summary.loss

    def __iter__(self) -> Iterator[Any]:
        """Yield micro-batches until the step is complete.

        An abandoned micro-batch is yielded again.
        """
        previous = self._iterator() if self._iterator is not None else None
        if previous is not None:
            previous.close()
        iterator = self._record_error()
        # An iterator that the script abandons must be closed immediately.
        self._iterator = weakref.ref(iterator)
        return iterator

    def _record_error(self) -> Generator[Any]:
        """Yield the micro-batches, and record any exception in case the script catches it."""
        try:
            yield from self._iterate(self)
        except Exception as error:
            self._error = error
            raise

    def backward(
        self,
        loss: torch.Tensor,
        *,
        weight: float | torch.Tensor | None = None,
        scaler: torch.amp.GradScaler | None = None,
        **options: Any,
    ) -> None:
        """Backpropagate the mean loss of this micro-batch, and include it in :attr:`Step.loss`.

        You can call this several times per micro-batch. Calls without ``weight`` are terms of one
        loss, and they are summed. Calls with ``weight`` are separate parts: the step's gradient is
        ``sum(weight * gradient) / sum(weight)`` over all parts of all micro-batches.

        Args:
            loss: A tensor with one element: the mean over the micro-batch's samples, or over
                ``weight`` items.
            weight: The number of items, such as tokens or pixels, that the loss is a mean over. It
                defaults to the number of samples. With 0, the loss is ignored even if it is NaN.
            scaler: Scales the loss before the backward pass. :attr:`Step.loss` remains unscaled.
            **options: Passed to :meth:`torch.Tensor.backward`.

        Raises:
            UsageError: If called outside the micro-batch loop, if ``loss`` has several elements, or
                if ``weight`` is not a finite, non-negative number.

        Example::

            for tokens, labels in step:
                loss = F.cross_entropy(model(tokens).flatten(0, 1), labels.flatten())
                step.backward(loss, weight=(labels != -100).sum())
        """
        recorder = self._require_recorder("step.backward")
        factor = recorder.add_loss(loss, weight)
        if weight is None and recorder.size_warning:
            script_misuse.warn_once("size", recorder.size_warning)
        if not factor:
            return
        if self.index < script_misuse.EARLY and _is_sum_reduction(loss):
            script_misuse.warn_once(
                "sum",
                "the loss of a micro-batch is a sum, so the step's gradient depends on the "
                "micro-batch size; use step.backward(loss / n, weight=n), where n is the number of "
                "summed items",
            )

        scaled = loss if factor == 1.0 else loss * factor
        self._timeline.mark("step.forward")
        try:
            if scaler is not None:
                scaled = scaler.scale(scaled)
            scaled.backward(**options)
        except Exception as error:
            recorder.skip(error)
            recorder.has_failed = True
            raise
        self._timeline.mark("step.backward")
        self._checks.after_backward(self.index, scaler)

    def log(self, **metrics: Any) -> None:
        """Record metrics of the current micro-batch.

        When the step is complete, ``metrics`` has their global means.

        Args:
            **metrics: Each value is either a mean over the same items as the micro-batch's loss, or
                a ``(sum, count)`` pair. Use numbers or tensors with one element.

        Raises:
            UsageError: If called outside the micro-batch loop, if a metric is logged twice for one
                micro-batch, or if a value is not a number.

        Example::

            step.log(accuracy=(logits.argmax(1) == y).float().mean())
        """
        recorder = self._require_recorder("step.log")
        for name, value in metrics.items():
            recorder.log(name, value)

    def skip(self) -> None:
        """Exclude the current micro-batch from the step's mean gradient and mean loss.

        Any gradients and losses of the micro-batch are discarded. Its metrics and its changes to
        module buffers still count. The decision must not depend on which worker computes the
        micro-batch. To skip a micro-batch because of an exception, call this inside the ``except``
        block: the other workers then check that they cannot compute the micro-batch either.

        Raises:
            UsageError: If called outside the micro-batch loop.

        Example::

            for x, y in step:
                loss = F.cross_entropy(model(x), y)
                if loss.isfinite():
                    step.backward(loss)
                else:
                    step.skip()
        """
        self._require_recorder("step.skip").skip(sys.exception())

    def _require_recorder(self, call: str) -> SlotRecorder:
        if self.recorder is None:
            after = "; use step.loss and step.metrics after the loop" if self.complete else ""
            raise UsageError(
                f"{call} was called outside the loop over the micro-batches of step "
                f"{self.index}{after}",
                hint=f"call {call} inside `for batch in step:`",
            )
        return self.recorder

    def check_finished(self) -> None:
        """Raise a ``UsageError`` unless the script has finished the micro-batch loop."""
        if self.complete and not self.broken:
            self.recorder = None  # The script may still hold the iterator of a further pass.
            return
        if self._error is None:
            raise UsageError(
                f"the loop over the micro-batches of step {self.index} was left early",
                hint=(
                    "run `for batch in step:` to its end, even after errors; step.skip() "
                    "excludes a micro-batch"
                ),
            )
        raise UsageError(
            f"step {self.index} has no result, because the script caught an exception: "
            f"{one_line(self._error)}",
            hint=getattr(self._error, "hint", None) or _CAUGHT_ERROR_HINT,
        ) from self._error


class SlotRecorder:
    """The losses and metrics of a micro-batch of `size` samples.

    Values on an accelerator are downloaded in the background, so `mean_loss` and `metrics` must
    follow the wait for the device.

    The gradients are kept relative to the first weight, so that a single loss needs no scaling. For
    losses with the weights 10 and 30, ``.grad`` is ``g1 + 3 * g2``, and `scale` supplies the 10.
    """

    def __init__(self, slot: int, fetched: Fetched, micro_batch: int, downloads: Downloads) -> None:
        self.slot = slot
        self.size = fetched.size
        self.size_warning = fetched.size_warning
        self.note = SlotNote(fetched.samples, {}, fetched.note)
        self.is_processed = self.size == 0
        self.is_skipped = False
        self.has_failed = False  # A backward pass has raised, so not even the metrics count.
        self.error: str | None = None  # The exception that has prevented a gradient.
        self._micro_batch = micro_batch
        self._downloads = downloads
        self._terms: list[_Scalar] = []  # Losses without a weight, which are summed.
        self._parts: list[tuple[_Scalar, float]] = []  # Weighted losses, which are averaged.
        self._has_empty_part = False
        self._metrics: dict[str, list[_Scalar]] = {}

    def skip(self, error: BaseException | None) -> None:
        """Discard the losses, and ignore further ones."""
        if error is not None:
            self.error = one_line(error)
        self.is_processed = True
        self.is_skipped = True
        self._has_empty_part = False
        self._terms.clear()
        self._parts.clear()

    def add_loss(self, loss: torch.Tensor, weight: Any) -> float:
        """Record a loss, and return its factor. With 0, it may be NaN, and must be ignored."""
        if self.is_skipped:
            return 0.0
        if loss.numel() != 1:
            raise UsageError(
                f"the loss must be a scalar, got a tensor of shape {tuple(loss.shape)}",
                hint="pass the mean over the micro-batch: step.backward(loss.mean())",
            )
        items = None if weight is None else to_float("weight", weight, kind="argument")
        if items is None:
            self._terms.append(self._downloads.start(loss.detach()))
            factor = 1.0
        elif items == 0:
            self._has_empty_part = True
            factor = 0.0
        elif 0 < items < math.inf:
            self._parts.append((self._downloads.start(loss.detach()), items))
            factor = items / self._parts[0][1]
        else:
            raise UsageError(
                f"invalid loss weight {items:g}",
                hint="pass the number of items over which the loss is averaged, which must be at "
                "least 0",
            )
        self.is_processed = True
        if self._terms and len(self._parts) > 1:
            raise UsageError(
                "step.backward was called both with and without a weight in one micro-batch",
                hint="if the calls cover separate parts of the micro-batch, pass weight= in every "
                "call; if they are terms of one loss, add the terms and call step.backward once",
            )
        return factor

    def log(self, name: str, metric: Any) -> None:
        """Record a metric."""
        if name in self._metrics:
            raise UsageError(
                f"the metric {name!r} was logged twice in one micro-batch",
                hint="log each metric only once per micro-batch, as its mean over that micro-batch",
            )
        self._metrics[name] = [self._read(name, value) for value in split_metric(name, metric)]

    def _read(self, name: str, value: Any) -> _Scalar:
        if _is_real_scalar_tensor(value) and not value.is_cpu:
            return self._downloads.start(value.detach())
        return to_float(name, value)

    @property
    def has_loss(self) -> bool:
        """Whether a loss counts."""
        return bool(self._parts or self._terms)

    @property
    def weight(self) -> float:
        """The number of items that the loss is a mean over. 0 excludes the micro-batch."""
        if self._parts:
            return _ordered_sum(weight for _, weight in self._parts)
        if self.has_failed or self._has_empty_part:
            return 0.0
        return float(self.size)

    @property
    def scale(self) -> float:
        """The factor for the gradient, which is 1 for a full micro-batch without a weight."""
        first_weight = self._parts[0][1] if self._parts else self.weight
        return first_weight / self._micro_batch

    def mean_loss(self) -> float | None:
        """Return the weighted mean of the parts plus the terms, or None if no loss counts."""
        if not self.weight or not self.has_loss:
            return None
        mean = 0.0
        if len(self._parts) == 1:  # Multiplying and dividing by the weight could round the loss.
            mean = float(self._parts[0][0])
        elif self._parts:
            mean = _ordered_sum(float(loss) * weight for loss, weight in self._parts) / self.weight
        return _ordered_sum([mean, *map(float, self._terms)])

    def metrics(self) -> Sums:
        """Return the sum and the weight of each metric."""
        sums = {}
        for name, (value, *count) in self._metrics.items():
            if count and not self.has_failed:
                sums[name] = float(value), float(count[0])
            elif self.weight:  # A mean over no items is NaN.
                sums[name] = float(value) * self.weight, self.weight
        return sums


def split_metric(name: str, metric: Any) -> tuple[Any, ...]:
    """Return a metric as either ``(mean,)`` or ``(sum, count)``."""
    if not isinstance(metric, tuple):
        return (metric,)
    if len(metric) != 2:
        raise UsageError(
            f"the metric {name!r} is a tuple of {len(metric)} values",
            hint="use either a single number or a (sum, count) pair",
        )
    return metric


def to_float(name: str, value: Any, kind: str = "metric") -> float:
    """Convert a number or a tensor with one element, without rounding."""
    if _is_real_scalar_tensor(value):
        return float(value.item())
    if isinstance(value, numbers.Real):  # This includes bool and NumPy's scalars.
        return float(value)
    description = type(value).__name__
    if isinstance(value, torch.Tensor):
        prefix = "complex " if value.is_complex() else ""
        description = f"{prefix}tensor of shape {tuple(value.shape)}"
    hint = "pass a float, or a tensor with one element"
    if kind == "metric":
        hint += ": the mean over the micro-batch, or (sum, count)"
    raise UsageError(f"the {kind} {name!r} is a {description}, not a number", hint=hint)


def _is_real_scalar_tensor(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and value.numel() == 1 and not value.is_complex()


def _ordered_sum(values: Iterable[float]) -> float:
    """Add the values from left to right.

    The rounding of the built-in ``sum`` depends on the Python version.
    """
    return functools.reduce(operator.add, values, 0.0)


def _is_sum_reduction(loss: torch.Tensor) -> bool:
    """Return whether the loss or one of its terms was computed with ``reduction="sum"``."""
    pending = [loss.grad_fn]
    for _ in range(_MAX_INSPECTED_NODES):
        node = pending.pop() if pending else None
        if node is None:
            return False
        if torch_internals.loss_reduction(node) == _SUM_REDUCTION:
            return True
        if type(node).__name__ in {"AddBackward0", "SubBackward0"}:
            # A constant operand has no node.
            pending += [operand for operand, _ in node.next_functions if operand is not None]
    return False
