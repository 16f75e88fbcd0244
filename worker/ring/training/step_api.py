"""The ``Step`` that a script iterates over, and the losses and metrics that it reports for each micro-batch.

The gradient of a step is ``sum(n_i * grad(loss_i)) / sum(n_i)``, where ``n_i`` is the number of
items that ``loss_i`` is a mean over. By default, these items are the samples of the micro-batch.
"""

from __future__ import annotations

import math
import numbers
import sys
import weakref
from collections.abc import Generator, Iterator, Mapping
from typing import Any, Protocol

import msgspec
import torch

from reknit._compat import torch_internals
from reknit._utils.errors import UsageError
from reknit.worker.process import script_misuse
from reknit.worker.process.accelerator import Downloads
from reknit.worker.process.failure import one_line
from reknit.worker.ring.collective.means import Sums
from reknit.worker.ring.data.batches import Batches
from reknit.worker.ring.gradients.flat_buffer import StepSummary
from reknit.worker.ring.runtime.step_timeline import StepTimeline


class _Loop(Protocol):
    """The part of ``StepLoop`` that a step uses."""

    batches: Batches
    downloads: Downloads
    timeline: StepTimeline

    def after_backward(self, index: int, scaler: torch.amp.GradScaler | None) -> None:
        """Notify the step loop's hooks that a backward pass has ended."""

    def micro_batches(self, step: Step) -> Generator[Any]:
        """Yield this worker's micro-batches until the step's all-reduced gradient has been written to ``.grad``."""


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

    Attributes:
        index: The number of the step, counted from 0 over all epochs. It jumps forward when the
            worker syncs its state from a peer. With ``accumulate`` it counts rounds, and is that of
            the last round once the step is complete.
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

    def __init__(self, loop: _Loop, index: int) -> None:
        self.index = index
        self.complete = False
        self.rounds = 1
        self.batch = 0
        self.noise = 0.0
        self.metrics: dict[str, float] = {}
        self.nonfinite: tuple[tuple[int, tuple[int, ...]], ...] = ()
        self.generation = 0
        self.passes = 0
        self.broken = False
        self._loss: float | None = None
        self._has_gradient = False
        self._size_warning = ""
        self._iterator: weakref.ref[Generator[Any]] | None = None
        self._error: Exception | None = None
        self._loop = loop
        self._slot: SlotRecorder | None = None

    @property
    def epoch(self) -> int:
        """The epoch of the step, counted from 0."""
        return self._loop.batches.epoch_of(self.index)

    @property
    def ends_epoch(self) -> bool:
        """Whether this is the last step of its epoch.

        For an iterable dataset, read it after the micro-batch loop.
        """
        return self._loop.batches.ends_epoch(self.index)

    @property
    def loss(self) -> float | None:
        """The mean loss over the global batch, or None if the step is incomplete or no micro-batch contributed.

        Raises:
            UsageError: If the gradients were computed without :meth:`backward`, so that no loss is
                known.
        """
        if self._loss is None and self._has_gradient:
            raise UsageError(
                f"the loss of step {self.index} is unknown, because the script did not call "
                "step.backward",
                hint="call step.backward(loss) instead of loss.backward()",
            )
        return self._loss

    def __iter__(self) -> Iterator[Any]:
        """Yield micro-batches until the step is complete.

        An abandoned micro-batch is yielded again.
        """
        previous = self._iterator() if self._iterator is not None else None
        if previous is not None:
            previous.close()
        iterator = self._record_error(self._loop.micro_batches(self))
        # An iterator that the script abandons must be closed immediately.
        self._iterator = weakref.ref(iterator)
        return iterator

    def _record_error(self, iterator: Generator[Any]) -> Generator[Any]:
        """Yield from ``iterator`` and record any exception, so that it can be reported if the script catches it."""
        try:
            yield from iterator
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
        """Backpropagate the mean loss of the current micro-batch, and include it in :attr:`loss`.

        You can call this several times per micro-batch. Calls without ``weight`` are terms of one
        loss, and they are summed. Calls with ``weight`` are separate parts: the step's gradient is
        ``sum(weight * gradient) / sum(weight)`` over all parts of all micro-batches.

        Args:
            loss: A tensor with one element: the mean over the micro-batch's samples, or over
                ``weight`` items.
            weight: The number of items, such as tokens or pixels, that the loss is a mean over. It
                defaults to the number of samples. With 0, the loss is ignored even if it is NaN.
            scaler: Scales the loss before the backward pass. :attr:`loss` remains unscaled.
            **options: Passed to :meth:`torch.Tensor.backward`.

        Raises:
            UsageError: If called outside the micro-batch loop, if ``loss`` has several elements, or
                if ``weight`` is not a finite, non-negative number.

        Example::

            for tokens, labels in step:
                loss = F.cross_entropy(model(tokens).flatten(0, 1), labels.flatten())
                step.backward(loss, weight=(labels != -100).sum())
        """
        factor = self._recorder("step.backward").add_loss(loss, weight)
        if self._size_warning and weight is None:
            script_misuse.warn_once("size", self._size_warning)
        if not factor:
            return
        scaled = loss if factor == 1.0 else loss * factor
        if self.index < script_misuse.EARLY and _is_sum_reduction(loss):
            script_misuse.warn_once(
                "sum",
                "the loss of a micro-batch is a sum, so the step's gradient depends on the "
                "micro-batch size; use step.backward(loss / n, weight=n), where n is the number "
                "of summed items",
            )
        timeline = self._loop.timeline
        timeline.mark("step.forward")
        try:
            (scaled if scaler is None else scaler.scale(scaled)).backward(**options)
        except Exception as error:
            recorder = self._recorder("step.backward")
            recorder.broken, recorder.error = True, one_line(error)
            raise
        timeline.mark("step.backward")
        self._loop.after_backward(self.index, scaler)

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
        slot = self._recorder("step.log")
        for name, value in metrics.items():
            slot.log(name, value)

    def skip(self) -> None:
        """Exclude the current micro-batch from the step's gradient and loss, which become means over the other ones.

        Any gradients and losses of the micro-batch are discarded. Its metrics and its changes to
        module buffers still count. The decision must be the same on every worker. To skip a
        micro-batch because of an exception, call this inside the ``except`` block: the other
        workers then check that they cannot compute the micro-batch either.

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
        recorder = self._recorder("step.skip")
        recorder.skip()
        if (error := sys.exception()) is not None:
            recorder.error = one_line(error)

    def _recorder(self, call: str) -> SlotRecorder:
        if self._slot is None:
            after = "; use step.loss and step.metrics after the loop" if self.complete else ""
            raise UsageError(
                f"{call} was called outside the loop over the micro-batches of step "
                f"{self.index}{after}",
                hint=f"call {call} inside `for batch in step:`",
            )
        return self._slot

    # The remaining members are for `StepLoop`. They are not part of the public API.

    def check_finished(self) -> None:
        """Raise a ``UsageError`` unless the script has finished the micro-batch loop."""
        if self.complete and not self.broken:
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
            hint=getattr(self._error, "hint", "")
            or (
                "do not catch the exception, so that the worker restarts; skip unreadable "
                "samples in the dataset or the collate function"
            ),
        ) from self._error

    def has_skipped_slot(self) -> bool:
        """Return whether the script called :meth:`skip` for the current micro-batch, or :meth:`backward` raised."""
        return self._slot is not None and (self._slot.skipped or self._slot.broken)

    @property
    def backward_called(self) -> bool:
        """Whether the script passed a loss of the current micro-batch to :meth:`backward`, even with weight 0."""
        return self._slot is not None and (self._slot.has_loss or self._slot.has_weight)

    def begin_slot(self, size: int, size_warning: str = "") -> None:
        """Start recording the loss and metrics of a micro-batch with ``size`` samples."""
        self._size_warning = size_warning
        self._slot = SlotRecorder(size, self._loop.downloads)

    def end_slot(self) -> SlotRecorder:
        """End the current micro-batch, and return the record of the losses and metrics that the script reported."""
        assert self._slot is not None
        slot = self._slot
        self._slot = None
        return slot

    def set_result(
        self,
        summary: StepSummary | None,
        metrics: Mapping[str, float],
        nonfinite: tuple[tuple[int, tuple[int, ...]], ...],
    ) -> None:
        """Store the step's global loss and metrics.

        If ``summary`` is None, the loss remains unchanged.
        """
        if summary is not None:
            self._loss = summary.loss
            self._has_gradient = summary.weight > 0
        self.metrics = dict(metrics)
        self.nonfinite = nonfinite


_Scalar = float | torch.Tensor
_SUM_REDUCTION = 2
"""The value that autograd saves for a loss with ``reduction="sum"``."""


class SlotReport(msgspec.Struct, frozen=True):
    """The loss and the metrics of one micro-batch."""

    loss: float | None  # The mean loss, or None if the script reported none.
    weight: float  # The number of items that the loss is a mean over. 0 excludes the micro-batch.
    metrics: Sums  # The sum and the weight, by name.


class SlotRecorder:
    """Records the losses and metrics that the script reports for a micro-batch of ``size`` samples.

    Values on an accelerator are downloaded in the background, so that the script does not wait for
    the device.
    """

    def __init__(self, size: int, downloads: Downloads) -> None:
        self._size = size
        self._downloads = downloads
        self._terms: list[_Scalar] = []
        self._parts: list[tuple[_Scalar, float]] = []
        self._metrics: dict[str, tuple[_Scalar, _Scalar | None]] = {}
        self._zero_weight = False
        self.broken = False  # A backward pass raised, so nothing from this micro-batch may be used.
        self.skipped = False
        self.error = ""  # The exception because of which the micro-batch has no gradient.

    def skip(self) -> None:
        """Discard the losses that were recorded, and ignore further ones."""
        self.skipped = True
        self._zero_weight = False
        self._terms.clear()
        self._parts.clear()

    @property
    def has_weight(self) -> bool:
        """Whether the script has passed ``weight`` to any call of ``step.backward`` in this micro-batch."""
        return bool(self._parts) or self._zero_weight

    @property
    def has_loss(self) -> bool:
        """Whether the script has reported a loss with a nonzero weight."""
        return bool(self._parts or self._terms)

    def add_loss(self, loss: torch.Tensor, weight: Any) -> float:
        """Record a loss, and return the factor by which to multiply it before the backward pass.

        A factor of 0 means that the micro-batch is skipped, or that the loss is a mean over no
        items. Such a loss is usually NaN and must not be backpropagated.
        """
        if self.skipped:
            return 0.0
        if loss.numel() != 1:
            raise UsageError(
                f"the loss must be a scalar, got a tensor of shape {tuple(loss.shape)}",
                hint="pass the mean over the micro-batch: step.backward(loss.mean())",
            )
        if weight is None:
            if not self._size:
                return 0.0
            self._terms.append(self._downloads.start(loss.detach()))
            self._check()
            return 1.0
        items = to_float("weight", weight, "argument")
        if not (math.isfinite(items) and items >= 0):
            raise UsageError(
                f"invalid loss weight {items:g}",
                hint=(
                    "pass the number of items over which the loss is averaged, which must be at "
                    "least 0"
                ),
            )
        if not items:
            self._zero_weight = True
            return 0.0
        self._parts.append((self._downloads.start(loss.detach()), items))
        self._check()
        return items / self._parts[0][1]

    def log(self, name: str, value: Any) -> None:
        """Record a metric, which is either a mean or a ``(sum, count)`` pair."""
        if name in self._metrics:
            raise UsageError(
                f"the metric {name!r} was logged twice in one micro-batch",
                hint="log each metric only once per micro-batch, as its mean over that micro-batch",
            )
        if isinstance(value, tuple):
            if len(value) != 2:
                raise UsageError(
                    f"the metric {name!r} is a tuple of {len(value)} values",
                    hint="pass either a single number or a (sum, count) pair",
                )
            self._metrics[name] = self._read(name, value[0]), self._read(name, value[1])
        else:
            self._metrics[name] = self._read(name, value), None

    def _read(self, name: str, value: Any) -> _Scalar:
        if (
            isinstance(value, torch.Tensor)
            and not value.is_cpu
            and value.numel() == 1
            and not value.is_complex()
        ):
            return self._downloads.start(value.detach())
        return to_float(name, value)

    @property
    def weight(self) -> float:
        """The number of items that the loss is a mean over. 0 excludes the micro-batch."""
        if self.broken:
            return 0.0
        if self._parts:
            return _ordered_sum(n for _, n in self._parts)
        return 0.0 if self._zero_weight else float(self._size)

    @property
    def scale(self) -> float:
        """The factor for the gradient: the weight of the first loss, relative to which the others are scaled."""
        return self._parts[0][1] if self._parts and not self.broken else self.weight

    def report(self) -> SlotReport:
        """Return the loss and the metrics, combined over all calls that reported them.

        Wait for the downloads first.
        """
        if self.broken:
            return SlotReport(None, 0.0, {})
        weight = self.weight
        if self._parts:
            loss = (
                _ordered_sum(float(part) * n for part, n in self._parts) / weight
                if len(self._parts) > 1
                else None
            )
            loss = float(self._parts[0][0]) if loss is None else loss
            loss = _ordered_sum((loss, *(float(term) for term in self._terms)))
        else:
            loss = _ordered_sum(float(term) for term in self._terms) if self._terms else None
        metrics = {}
        for name, (value, count) in self._metrics.items():
            if count is not None:
                metrics[name] = float(value), float(count)
            elif weight:  # A mean over no items is NaN, and is excluded.
                metrics[name] = float(value) * weight, weight
        return SlotReport(loss if weight else None, weight, metrics)

    def _check(self) -> None:
        if self._terms and len(self._parts) > 1:
            raise UsageError(
                "step.backward was called both with and without a weight in one micro-batch",
                hint=(
                    "if the calls cover separate parts of the micro-batch, pass weight= in every "
                    "call; if they are terms of one loss, add the terms and call step.backward "
                    "once"
                ),
            )


def _is_sum_reduction(loss: torch.Tensor) -> bool:
    """Return whether the loss, or one of its terms, comes from a torch loss function with ``reduction="sum"``."""
    todo = [loss.grad_fn]
    for _ in range(8):
        node = todo.pop() if todo else None
        if node is None:
            return False
        if torch_internals.loss_reduction(node) == _SUM_REDUCTION:
            return True
        if type(node).__name__ in {"AddBackward0", "SubBackward0"}:
            todo += [before for before, _ in node.next_functions]
    return False


def _ordered_sum(values: Any) -> float:
    """Add the values from left to right.

    The rounding of the built-in ``sum`` depends on the Python version.
    """
    total = 0.0
    for value in values:
        total += value
    return total


def to_float(name: str, value: Any, kind: str = "metric") -> float:
    """Convert a number or a one-element tensor to a float without rounding.

    ``name`` and ``kind`` are for errors.
    """
    if isinstance(value, torch.Tensor):
        if value.numel() == 1 and not value.is_complex():
            return float(value.detach().item())
        description = (
            f"a {'complex ' if value.is_complex() else ''}tensor of shape {tuple(value.shape)}"
        )
    elif isinstance(value, numbers.Real):  # This includes bool and NumPy's scalars.
        return float(value)
    else:
        description = f"a {type(value).__name__}"
    raise UsageError(
        f"the {kind} {name!r} is {description}, not a number",
        hint="pass a float, or a tensor with one element"
        + (": the mean over the micro-batch, or (sum, count)" if kind == "metric" else ""),
    )


def to_sums(measured: Any, samples: int) -> Sums:
    """Convert the metrics that a ``measure`` function returned for ``samples`` samples to sums and weights."""
    if not isinstance(measured, Mapping):
        raise UsageError(
            f"the evaluation function returned a {type(measured).__name__}, expected a dict",
            hint='return the means over the micro-batch: {"accuracy": 0.5}',
        )
    sums = {}
    for name, value in measured.items():
        if not isinstance(name, str):
            raise UsageError(
                f"the evaluation function returned the key {name!r}, which is not a string"
            )
        if isinstance(value, tuple):
            if len(value) != 2:
                raise UsageError(
                    f"the metric {name!r} is a tuple of {len(value)} values",
                    hint="return either a single number or a (sum, count) pair",
                )
            sums[name] = (to_float(name, value[0]), to_float(name, value[1]))
        else:
            sums[name] = (to_float(name, value) * samples, float(samples))
    return sums
