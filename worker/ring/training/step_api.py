"""The ``Step`` that a script iterates over, and to which it reports losses and metrics.

The gradient of a step is ``sum(n_i * grad(loss_i)) / sum(n_i)``, where ``n_i`` is the number of
items that ``loss_i`` is a mean over. By default, these items are the samples of the micro-batch.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Generator, Iterator, Mapping
from typing import Any, Protocol

import torch

from reknit._utils.errors import UsageError
from reknit.worker.process import script_misuse
from reknit.worker.process.accelerator import Downloads
from reknit.worker.process.failure import one_line
from reknit.worker.ring.data.batches import Batches
from reknit.worker.ring.gradients.flat_buffer import StepSummary
from reknit.worker.ring.runtime.step_timeline import StepTimeline

from .slot_recorder import SlotRecorder, is_sum_reduction

_CAUGHT_ERROR_HINT = (
    "do not catch the exception, so that the worker restarts; skip unreadable samples in the "
    "dataset or the collate function"
)


class _Loop(Protocol):
    """The part of ``StepLoop`` that a step uses."""

    batches: Batches
    downloads: Downloads
    timeline: StepTimeline

    def after_backward(self, index: int, scaler: torch.amp.GradScaler | None) -> None:
        """Notify the step loop's hooks that a backward pass has ended."""

    def micro_batches(self, step: Step) -> Generator[Any]:
        """Yield this worker's micro-batches until the step's gradient is in ``.grad``."""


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
        # `further_pass` updates `passes` and `broken`.
        self.passes = 0
        self.broken = False
        self._loss: float | None = None
        self._has_gradient = False
        self._size_warning: str | None = None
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
        """The mean loss over the global batch.

        It is None if the step is incomplete or if no micro-batch contributed.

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
        """Yield from ``iterator``, and record any exception in case the script catches it."""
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
        # The factor applies `weight`. It is 0 for a zero weight or a skipped micro-batch.
        factor = self._recorder("step.backward").add_loss(loss, weight)
        if self._size_warning and weight is None:
            script_misuse.warn_once("size", self._size_warning)
        if not factor:
            return

        scaled = loss if factor == 1.0 else loss * factor
        if self.index < script_misuse.EARLY and is_sum_reduction(loss):
            script_misuse.warn_once(
                "sum",
                "the loss of a micro-batch is a sum, so the step's gradient depends on the "
                "micro-batch size; use step.backward(loss / n, weight=n), where n is the number "
                "of summed items",
            )

        timeline = self._loop.timeline
        timeline.mark("step.forward")
        try:
            if scaler is not None:
                scaled = scaler.scale(scaled)
            scaled.backward(**options)
        except Exception as error:
            self._recorder("step.backward").fail(one_line(error))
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
        recorder = self._recorder("step.skip")
        error = sys.exception()
        recorder.skip(None if error is None else one_line(error))

    def _recorder(self, call: str) -> SlotRecorder:
        if self._slot is None:
            after = "; use step.loss and step.metrics after the loop" if self.complete else ""
            raise UsageError(
                f"{call} was called outside the loop over the micro-batches of step "
                f"{self.index}{after}",
                hint=f"call {call} inside `for batch in step:`",
            )
        return self._slot

    # The remaining members are for the step loop. They are not part of the public API.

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
            hint=getattr(self._error, "hint", None) or _CAUGHT_ERROR_HINT,
        ) from self._error

    def has_skipped_slot(self) -> bool:
        """Return whether the current micro-batch was skipped, or its backward pass raised."""
        if self._slot is None:
            return False
        return self._slot.skipped or self._slot.backward_failed

    @property
    def backward_called(self) -> bool:
        """Whether :meth:`backward` was called for the current micro-batch, even with weight 0."""
        if self._slot is None:
            return False
        return self._slot.has_loss or self._slot.has_weight

    def begin_slot(self, size: int, size_warning: str | None = None) -> None:
        """Start recording the loss and metrics of a micro-batch with ``size`` samples."""
        self._size_warning = size_warning
        self._slot = SlotRecorder(size, self._loop.downloads)

    def end_slot(self) -> SlotRecorder:
        """End the current micro-batch, and return the record of its losses and metrics."""
        assert self._slot is not None
        slot = self._slot
        self._slot = None
        return slot

    def mark_complete(self, *, rounds: int, batch: int, noise: float, generation: int) -> None:
        """Record that the gradient of the last round is in place."""
        self.rounds = rounds
        self.batch = batch
        self.noise = noise
        self.generation = generation
        self.complete = True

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
