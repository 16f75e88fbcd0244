"""One step as the script sees it: iterate for micro-batches, `backward` each, then step the optimizer."""

from __future__ import annotations

import weakref
from collections.abc import Generator, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Protocol

import torch

from reknit.runtime.errors import UsageError
from reknit.worker.process import script_misuse
from reknit.worker.process.failure import one_line
from reknit.worker.ring.step_timeline import Timeline

from .losses_and_metrics import MicroBatch, Said, is_a_sum

if TYPE_CHECKING:
    from reknit.worker.data.batches import Batches

    from .gradient.flat_buffer import Summary
    from .loop_check import LoopCheck


class Loop(Protocol):
    """What a step asks of the loop that it belongs to."""

    batches: Batches
    check: LoopCheck
    timeline: Timeline

    def work_on(self, step: Step) -> Generator[Any]:
        """Compute slots as they are handed out until the step's result is there; yields micro-batches."""


class Step:
    """A step of the run.

    Iterating yields this worker's micro-batches, and more of them if a peer dies meanwhile. When the loop ends, every
    tracked parameter's `.grad` is the mean over the global batch, the same bits on every worker. Iterating again is a
    further pass over the same micro-batches, all of them on each worker, with the weights as they are then.

    Attributes:
        index: number of the step, from 0 over all epochs. A worker that was left out for a while comes back later. Of a
            step that takes several rounds it is that of the round: of the last one, once complete.
        complete: the gradient is in place.
        rounds, batch: how many rounds of slots the step has taken, and samples, once complete.
        noise: with `GradientNoise`, samples of the batch at which chance weighs as much as the gradient, once complete.
        metrics: global means of what was logged, once complete; a metric counts in the micro-batches that gave it.
        nonfinite: (slot, sample ids) of the micro-batches whose gradient or loss held NaN or Inf, once complete.
        generation: number of the world in which the step was completed, once complete.
        passes: further passes since then.
        broken: a further pass was left in its middle.
        given: micro-batches that the script was handed.
    """

    def __init__(self, run: Loop, index: int) -> None:
        self.index = index
        self.complete = False
        self.rounds, self.batch, self.noise = 1, 0, 0.0
        self.metrics: dict[str, float] = {}
        self.nonfinite: tuple[tuple[int, tuple[int, ...]], ...] = ()
        self.generation = 0
        self.passes = 0
        self.broken = False
        self._loss: float | None = None
        self._taken = False
        self._bare = 0
        self._doubt = ""
        self._loop: weakref.ref[Generator[Any]] | None = None
        self._error: Exception | None = None
        self._run = run
        self._slot: MicroBatch | None = None

    @property
    def epoch(self) -> int:
        """Epoch that the step belongs to."""
        return self._run.batches.epoch_of(self.index)

    @property
    def ends_epoch(self) -> bool:
        """True for the last step of an epoch: where schedulers by epoch step. Of a stream, after its loop."""
        return self._run.batches.ends_epoch(self.index)

    @property
    def loss(self) -> float | None:
        """Global mean loss once complete; None if no micro-batch took part.

        Raises:
            UsageError: gradients came without `step.backward`, so that nobody has told a loss.
        """
        if self._loss is None and self._taken:
            raise UsageError(
                f"the loss of step {self.index} is not known: its gradients came without step.backward",
                hint="call step.backward(loss) in place of loss.backward()",
            )
        return self._loss

    def __iter__(self) -> Iterator[Any]:
        """Yield micro-batches until the step is complete; one that was begun and not gone on with comes again."""
        before = self._loop() if self._loop is not None else None
        if before is not None:
            before.close()
        loop = self._listened(self._run.work_on(self))
        self._loop = weakref.ref(loop)  # one that the script has left ends at once
        return loop

    def _listened(self, loop: Generator[Any]) -> Generator[Any]:
        """Note the error that ends the loop: the script may catch it, and be told of what follows from it only."""
        try:
            yield from loop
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
        """Backpropagate a micro-batch's mean loss, and count it in the step's loss.

        May be called several times for one micro-batch. Without weights gradients and losses add up: terms of one loss.
        With weights each call is a part of its own: the step's gradient is Σ weight · gradient / Σ weight over all.

        Args:
            loss: scalar: the mean over the micro-batch's samples, or over `weight` things.
            weight: how many things the loss is a mean over, if these are not the samples: tokens, pixels, boxes. With 0
                the loss is left out, whatever it is.
            scaler: what is backpropagated is the loss scaled by it; `step.loss` stays unscaled.
            options: as `torch.Tensor.backward` takes them.

        Raises:
            UsageError: called outside the loop over the micro-batches; the loss or its weight is no number.
        """
        share = self._in_slot("step.backward").share(loss, weight)
        if self._doubt and weight is None:
            script_misuse.tell("size", self._doubt)
        if not share:
            return
        own = loss if share == 1.0 else loss * share
        if self.index < script_misuse.EARLY and is_a_sum(loss):
            script_misuse.tell(
                "sum",
                "the loss of a micro-batch is a sum, so the step's gradient depends on how the batch is cut; write "
                "step.backward(loss / n, weight=n), with n the number of things that it is a sum over",
            )
        timeline = self._run.timeline
        timeline.mark("step.forward")
        try:
            (own if scaler is None else scaler.scale(own)).backward(**options)
        except Exception:
            self._in_slot("step.backward").broken = True
            raise
        timeline.mark("step.backward")
        self._run.check.backpropagated(self.index)

    def log(self, **metrics: Any) -> None:
        """Note metrics of a micro-batch; after the step `step.metrics` holds their global means.

        Args:
            metrics: name -> mean over what the micro-batch's loss is a mean over (its samples, or the `weight` of
                `backward`), or (sum, count). Numbers, or tensors with one element.

        Raises:
            UsageError: called outside the loop over the micro-batches, twice for one micro-batch, or not a number.
        """
        slot = self._in_slot("step.log")
        for name, value in metrics.items():
            slot.log(name, value)

    def _in_slot(self, call: str) -> MicroBatch:
        if self._slot is None and self.complete and self._bare and call == "step.backward":
            raise UsageError(
                f"{call} was called when all micro-batches of step {self.index} had been read",
                hint="compute each before the next is asked for: no list(step), nothing around it that reads ahead; "
                "what prepares data belongs into the dataset or into collate",
            )
        if self._slot is None:
            after = "; the step's values are in step.loss and step.metrics now" if self.complete else ""
            raise UsageError(
                f"{call} was called outside the loop over the micro-batches of step {self.index}{after}",
                hint=f"call {call} inside `for batch in step:`",
            )
        return self._slot

    # ------------------------------------------------------------------------------------------- for the run

    def check_finished(self) -> None:
        """The script wants the next step.

        Raises:
            UsageError: it has not come to the end of this one; names the error that it has caught, if that is known.
        """
        if self.complete and not self.broken:
            return
        if self._error is None:
            raise UsageError(
                f"the loop over the micro-batches of step {self.index} was left early",
                hint="go through `for batch in step:` to its end, also after errors; to leave a micro-batch out write "
                "`continue`",
            )
        raise UsageError(
            f"step {self.index} has no result, since the script has caught an error: {one_line(self._error)}",
            hint=getattr(self._error, "hint", "")
            or "let it end the script, which is started again; samples that cannot be read are left out in the dataset "
            "or collate function",
        ) from self._error

    @property
    def failed(self) -> bool:
        """A backward of the micro-batch has failed, and may have left a part of its gradient."""
        return self._slot is not None and self._slot.broken

    @property
    def left_out(self) -> bool:
        """The script has said nothing of the micro-batch, or its backward has failed."""
        slot = self._slot
        return slot is not None and (slot.broken or not (slot.counted or slot.weighted))

    def begin_slot(self, size: int, doubt: str = "") -> None:
        """A micro-batch of so many samples is handed to the script; `doubt`: to be said if it counts on that."""
        self._doubt = doubt
        self._slot = MicroBatch(size)

    def end_slot(self) -> Said:
        """The script is done with the micro-batch: return what it has said of it."""
        assert self._slot is not None
        slot, self._slot = self._slot, None
        self._bare += not slot.counted
        return slot.said()

    def take(
        self,
        summary: Summary | None,
        metrics: Mapping[str, float],
        nonfinite: tuple[tuple[int, tuple[int, ...]], ...],
    ) -> None:
        """What the micro-batches have come to; without a summary the loss is what it was."""
        if summary is not None:
            self._loss, self._taken = summary.loss, summary.taken > 0
        self.metrics = dict(metrics)
        self.nonfinite = nonfinite
