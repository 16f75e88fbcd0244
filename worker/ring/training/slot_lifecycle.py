"""Passes one micro-batch to the script, and takes control back afterward.

A *slot* is the index of a micro-batch within its step.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Generator
from typing import Any

from reknit._utils.errors import UsageError
from reknit.worker.ring.data.batches import Batches
from reknit.worker.ring.gradients.flat_buffer import FlatPacker
from reknit.worker.ring.replica.tracked import Tracked
from reknit.worker.ring.runtime.driver import RingDriver

from .layout_follower import LayoutFollower
from .slot_audit import SlotAudit
from .slot_recorder import SlotRecorder
from .step_api import Step


class SlotLifecycle:
    """Prepares each micro-batch, yields it to the script, and tracks it for failure reports.

    A caller uses :meth:`run` for each slot, reads the gradients, and then leaves the slot:

    * ``SlotRunner.compute`` adds the gradients to the step's sum, and calls :meth:`leave_slot`.
    * ``SlotRunner.compute_redundantly`` only reports their digests, and calls
      :meth:`drop_gradients_and_leave`.
    * ``further_pass`` runs all slots when the script iterates over a complete step again, as L-BFGS
      does. It calls :meth:`abandon_slot`, because a generator cannot distinguish a ``break`` from
      an exception, whose report must still name the slot.

    Attributes:
        current: The slot that the script is computing, or None between micro-batches.
        samples: The sample IDs of the current micro-batch, for failure reports.
    """

    def __init__(
        self,
        *,
        driver: RingDriver,
        batches: Batches,
        flat: FlatPacker,
        tracked: Tracked,
        audit: SlotAudit,
        layout: LayoutFollower,
    ) -> None:
        self._driver = driver
        self._batches = batches
        self._flat = flat
        self._tracked = tracked
        self._audit = audit
        self._layout = layout
        self._thread = threading.current_thread()

        self.current: int | None = None
        self.samples: tuple[int, ...] = ()
        # The slot in which the script left a further pass over the current step.
        self._abandoned_slot: int | None = None

    def run(
        self,
        step: Step,
        step_index: int,
        slot: int,
        *,
        present: Callable[[Any], Generator[Any]],
        on_return: Callable[[bool], None],
    ) -> Generator[Any, None, SlotRecorder]:
        """Let the script compute a micro-batch, and return its losses and metrics.

        The gradients are left in ``.grad``. The slot remains :attr:`current` while the caller uses
        them, until :meth:`leave_slot`, :meth:`abandon_slot` or the next slot.

        Args:
            step: The object through which the script reports its losses.
            step_index: The step's number.
            slot: The slot.
            present: :meth:`yield_batch`, or a generator that wraps it.
            on_return: Receives whether the script has processed or skipped the micro-batch.
        """
        batch = self._fetch(step, step_index, slot)
        yield from present(batch)
        self.check_thread()
        self._drop_gradients_if_skipped(step)
        on_return(self._is_processed(step))

        recorder = step.end_slot()
        # Check the parameters with which the slot has started for in-place changes. Only then
        # adapt the layout to any newly trained parameters, and report that layout to the ring.
        self._flat.check_unchanged()
        self._flat.update_layout()
        self._layout.follow(step_index)
        return recorder

    def yield_batch(self, batch: Any) -> Generator[Any]:
        """Yield a micro-batch to the script, unless collation has dropped all samples."""
        if self._batches.size:
            yield batch

    @property
    def failed_slot(self) -> int | None:
        """The slot to name in the report of an exception that the script has raised, if any."""
        if self.current is not None:
            return self.current
        return self._abandoned_slot

    def reset_failure_context(self, samples: tuple[int, ...] = ()) -> None:
        """Attribute later exceptions to ``samples`` instead of an earlier micro-batch."""
        self._abandoned_slot = None
        self.samples = samples

    def clear_samples(self) -> None:
        """Stop attributing exceptions to the samples of an evaluation."""
        self.samples = ()

    def leave_slot(self) -> None:
        """Record that the script is no longer computing a micro-batch."""
        self.current = None
        self.samples = ()

    def drop_gradients_and_leave(self) -> None:
        """Drop the gradients of the current slot, and leave it."""
        self._flat.drop_gradients()
        self.leave_slot()

    def abandon_slot(self) -> None:
        """Leave the current slot, if any, but still attribute an exception to it."""
        self._abandoned_slot = self.current
        self.current = None

    def check_thread(self) -> None:
        """Raise ``UsageError`` unless this is the thread that called ``Ring.steps``."""
        if threading.current_thread() is not self._thread:
            raise UsageError(
                f"a micro-batch was requested on the thread {threading.current_thread().name}, "
                f"but ring.steps was called on {self._thread.name}",
                hint=(
                    "ring mode cannot read ahead, so iterate over the step on the thread that "
                    "called ring.steps; to load data in the background, pass a DataLoader with "
                    "num_workers to ring.steps"
                ),
            )

    def _fetch(self, step: Step, step_index: int, slot: int) -> Any:
        """Reset the gradients and buffers, seed the generators, and return a micro-batch."""
        self._flat.begin_slot()
        self.samples = self._batches.samples(step_index, slot)
        self.current = slot

        long_seek = self._batches.needs_long_seek(step_index, slot)
        if long_seek:  # A worker in this phase is not considered hung.
            self._driver.set_phase("sync")
        batch = self._batches.fetch(step_index, slot)
        if long_seek:
            self._driver.set_phase("compute")

        # The samples of a stream are known only now.
        self.samples = self._batches.samples(step_index, slot)
        self._audit.on_fetched(step_index, slot, batch)
        step.begin_slot(self._batches.size, self._batches.size_warning)
        return batch

    def _drop_gradients_if_skipped(self, step: Step) -> None:
        # `_flat.drop_gradients` would miss a parameter that the script has unfrozen during this
        # micro-batch, because the flat buffer's layout is only updated afterward.
        if step.has_skipped_slot():
            for _, parameter in self._tracked.trainable():
                parameter.grad = None

    def _is_processed(self, step: Step) -> bool:
        """Return whether the script has processed or skipped the current micro-batch."""
        if step.has_skipped_slot() or not self._batches.size or step.backward_called:
            return True
        # This is faster than `trainable`, which visits all modules.
        if any(self._flat.has_gradients()):
            return True
        return any(parameter.grad is not None for _, parameter in self._tracked.trainable())


def unprocessed_slot_error(step_index: int) -> UsageError:
    """Return the error for a micro-batch that the script has neither processed nor skipped.

    A script that reads ahead looks like one that leaves out a micro-batch, but its gradients would
    be attributed to the wrong slots. The message itself names ``step.skip``, because alerts and the
    run's outcome do not include the hint.
    """
    return UsageError(
        f"the script requested the next micro-batch of step {step_index}, but an earlier one has "
        "no gradient; call step.skip() to leave out a micro-batch",
        hint=(
            "if you did not intend to leave one out, check that the model is tracked, and remove "
            "any code that reads ahead, such as list(step) or a prefetcher; to load data in the "
            "background, pass a DataLoader with num_workers to ring.steps"
        ),
    )
