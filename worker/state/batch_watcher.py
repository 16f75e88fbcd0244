"""Observes the optimizer steps of ``state.loop()``, and acts if a resize has changed them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from . import restorable_sizes
from .accumulation import declared_batch
from .batch_meter import BatchMeter, ChangedBatch, ShortUpdate, Update
from .group import Group
from .items import Items
from .optimizer_steps import OptimizerSteps
from .saved import SavedState

_SPANS_EPOCHS = (
    "warning: an epoch ended inside a gradient accumulation, so the samples of the next optimizer step can depend on "
    "the world size; step the optimizer after the last batch of each epoch, as docs/how-to/resize.md shows"
)


class BatchWatcher:
    """Reports the findings of a :class:`BatchMeter` for one training. No method communicates with other ranks."""

    def __init__(self, items: Items, optimizer_steps: OptimizerSteps, group: Group) -> None:
        self._items = items
        self._optimizer_steps = optimizer_steps
        self._group = group
        self.meter = BatchMeter(group.size)
        self._saved_world_size = group.size
        self._step: int | None = None

    def state_dict(self) -> list[int | None] | None:
        """Return the measurement with which a later attempt compares its own."""
        update = self.meter.usual_update
        return None if update is None else list(update)

    def resume(self, saved: SavedState, measured: Sequence[Any] | None) -> None:
        """Continue from a saved state, which contains the result of :meth:`state_dict` as ``measured``."""
        self._saved_world_size = saved.world_size
        if measured is not None:
            batch = declared_batch()
            declared_size = None if batch is None else batch.global_batch_size
            self.meter.resume(Update(*measured), is_resized=saved.resized, declared_size=declared_size)

    def expected_iterations(self) -> int:
        """Return the declared or measured length of an accumulation, whichever is longer."""
        batch = declared_batch()
        declared = None if batch is None else batch.accumulation_steps(self._group.size)
        return max(declared or 1, self.meter.expected_iterations)

    def loop_starts(self, step: int) -> None:
        """Record that a loop is about to yield its first item in this process, after ``step`` steps."""
        is_accumulating = self._optimizer_steps.is_accumulating(self._items, step)
        is_resized = self._saved_world_size != self._group.size
        usual = self.meter.usual_update
        if is_accumulating and is_resized and usual is not None and usual.iterations > 1:
            self._group.report_once(_SPANS_EPOCHS)
        self.meter.loop_starts(is_accumulating=is_accumulating)

    def iteration_completed(self, step: int, samples: int | None, *, is_irregular: bool) -> None:
        """See :meth:`BatchMeter.iteration_completed`. After a wrong update, this method ends the attempt."""
        if step == self._step:
            return  # The script continues after a stop, so steps are no longer counted.
        self._step = step
        self._optimizer_steps.observe(self._items, step)
        has_stepped = self._optimizer_steps.update_step == step
        match self.meter.iteration_completed(samples, has_stepped=has_stepped, is_irregular=is_irregular):
            case ChangedBatch(before, after):
                self._group.report(
                    f"the resize changed the global batch size from {before} to {after}; "
                    "reknit.accumulation_steps() can keep it constant"
                )
            case ShortUpdate(iterations, expected):
                reason = (
                    f"the first optimizer step at that size had only {iterations} of {expected} micro-batches, and was "
                    "discarded; if the script counts micro-batches, reset the counter after each optimizer step, or "
                    "convert it in on_resize (see docs/how-to/resize.md)"
                )
                restorable_sizes.require(self._saved_world_size, reason, self._group)
