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
from .slot_tracker import SlotTracker
from .step_api import Step


class SlotLifecycle:
    """Prepares each micro-batch, yields it to the script, and checks the model afterward.

    A caller uses :meth:`run` for each slot, reads the gradients, and then leaves the slot through
    :attr:`tracker`.

    Args:
        driver: Receives the phase that the heartbeats report.
        batches: Provides the micro-batches.
        flat: Resets the model's gradients and buffers, and maps them to the all-reduce's buffer.
        tracked: Provides the parameters that are currently trainable.
        audit: Hashes the batches that are checked for silent data corruption.
        layout: Notifies the ring when the set of trained parameters changes.

    Attributes:
        tracker: Records which slot the script is computing.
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
        self.tracker = SlotTracker()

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

        The gradients are left in ``.grad``. The slot remains current in :attr:`tracker` until the
        caller leaves it or runs the next slot.

        Args:
            step: The object through which the script reports its losses.
            step_index: The step's number.
            slot: The slot.
            present: :meth:`yield_batch`, or a generator that wraps it.
            on_return: Called when the script requests the next micro-batch. The argument is False
                if the script has ignored this one, without a backward pass or ``step.skip()``.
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

    def drop_gradients_and_leave(self) -> None:
        """Drop the gradients of the current slot, and leave it."""
        self._flat.drop_gradients()
        self.tracker.leave_slot()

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
        self.tracker.enter_slot(slot, self._batches.samples(step_index, slot))

        long_seek = self._batches.needs_long_seek(step_index, slot)
        if long_seek:  # A worker in this phase is not considered hung.
            self._driver.set_phase("sync")
        batch = self._batches.fetch(step_index, slot)
        if long_seek:
            self._driver.set_phase("compute")

        # The samples of a stream are known only now.
        self.tracker.samples = self._batches.samples(step_index, slot)
        self._audit.on_fetched(step_index, slot, batch)
        step.begin_slot(self._batches.size, self._batches.size_warning)
        return batch

    def _drop_gradients_if_skipped(self, step: Step) -> None:
        # `_flat.drop_gradients` would miss a parameter that the script has unfrozen during this
        # micro-batch, because the flat buffer's layout is only updated afterward.
        if step.has_skipped_slot():
            for _, parameter in self._tracked.trained_or_frozen():
                parameter.grad = None

    def _is_processed(self, step: Step) -> bool:
        """Return True if the micro-batch had a backward pass, was skipped or is empty."""
        if step.has_skipped_slot() or not self._batches.size or step.backward_called:
            return True
        # This is faster than `trained_or_frozen`, which visits all modules.
        if any(self._flat.has_gradients()):
            return True
        return any(parameter.grad is not None for _, parameter in self._tracked.trained_or_frozen())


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
