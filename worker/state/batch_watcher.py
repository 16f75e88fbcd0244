"""Observes the optimizer steps of ``state.loop()``, and acts if a resize has changed them."""

from __future__ import annotations

import dataclasses
from typing import Any, TypedDict

from . import restorable_sizes
from .accumulation import declared_batch
from .batch_meter import BatchMeter, ChangedBatch, ShortUpdate, Update
from .group import Group
from .items.items import Items
from .items.optimizer_steps import OptimizerSteps
from .snapshots.saved import SavedState

_RESTARTED_INDEX = (
    "the index of enumerate(state.loop(loader)) starts at zero after a restart, so use "
    "state.loop(enumerate(loader)) to compare an index with len(loader)"
)
_SPANS_EPOCHS = (
    "warning: an epoch ended inside a gradient accumulation, so the samples of the next "
    "optimizer step can depend on the world size; step the optimizer after the last batch of "
    f"each epoch; {_RESTARTED_INDEX}"
)
_MISSED_LAST_UPDATE = (
    "warning: the script steps its optimizer in the last batch of other epochs, but did not in a "
    f"resumed epoch, so the weights differ from those of an uninterrupted run; {_RESTARTED_INDEX}"
)
_COUNTER_HINT = (
    "if the script counts micro-batches, reset the counter after each optimizer step, or convert "
    "it in on_resize (see docs/how-to/resize.md)"
)


class SavedBatches(TypedDict, total=False):
    """The part of a snapshot that belongs to :class:`BatchWatcher`.

    The keys and the order of the fields of ``Update`` are a stored format. A missing key means that
    nothing was measured.
    """

    update: list[Any] | None  # The fields of the usual `Update`, if it is known.
    steps_at_epoch_end: bool  # Whether any epoch has ended with a shortened accumulation.


@dataclasses.dataclass(slots=True)
class _EpochEnds:
    """The evidence that a resumed epoch has missed its last optimizer step.

    For example, with 10 batches and an accumulation of 4, a script steps after batches 4, 8 and 10.
    If its index restarts at zero in a resumed epoch, it misses the step after batch 10. The warning
    needs both observations, which can occur in either order.
    """

    # Whether the current loop has started in the middle of its epoch.
    is_resumed_epoch: bool = False
    # Whether any epoch has ended with a shortened accumulation.
    steps_at_epoch_end: bool = False
    # Whether the latest resumed epoch that ended without an update left unapplied gradients.
    has_missed_step: bool = False


class BatchWatcher:
    """Acts on the findings of a :class:`BatchMeter` for one training.

    For example, a script steps its optimizer if ``(i + 1) % accumulation == 0``, and a resize
    raises ``accumulation`` from 2 to 6. If the script resumes at ``i == 4``, its first optimizer
    step is a *short update* of 2 micro-batches. Unless that update may have been saved, the ranks
    exit, and the job resumes at the saved world size. All other findings are only printed.

    Call :meth:`resume` if a state was restored, :meth:`loop_starts` before the first item of each
    loop, and :meth:`iteration_completed` after each step.

    A ``step`` argument counts iterations of the loop, whereas an *update* is an optimizer step. No
    method communicates with other ranks, which run the same iterations and reach the same findings.

    Attributes:
        meter: Callers must not save the state while ``meter.is_unconfirmed`` is true, because a
            short update could then no longer be discarded. Only this class updates the meter.
    """

    def __init__(self, items: Items, optimizer_steps: OptimizerSteps, group: Group) -> None:
        self._items = items
        self._optimizer_steps = optimizer_steps
        self._group = group
        self.meter = BatchMeter(group.size)
        self._saved_world_size = group.size
        # The latest step that was counted.
        self._step: int | None = None
        self._epoch_ends = _EpochEnds()

    def state_dict(self) -> SavedBatches:
        """Return the measurements with which a later attempt compares its own."""
        update = self.meter.usual_update
        fields = None if update is None else list(update)
        return {"update": fields, "steps_at_epoch_end": self._epoch_ends.steps_at_epoch_end}

    def resume(self, saved: SavedState, measured: SavedBatches) -> None:
        """Continue from a saved state. ``measured`` is the saved result of :meth:`state_dict`."""
        self._saved_world_size = saved.world_size
        self._epoch_ends.steps_at_epoch_end = measured.get("steps_at_epoch_end", False)
        update = measured.get("update")
        if update is None:
            return

        batch = declared_batch()
        declared_size = None if batch is None else batch.global_batch_size
        self.meter.resume(Update(*update), is_resized=saved.resized, declared_size=declared_size)

    def expected_iterations(self) -> int:
        """Return the declared or measured length of an accumulation, whichever is longer."""
        batch = declared_batch()
        declared = None if batch is None else batch.accumulation_steps(self._group.size)
        if declared is None:
            return self.meter.expected_iterations
        return max(declared, self.meter.expected_iterations)

    def loop_starts(self, step: int, *, is_inside_epoch: bool) -> None:
        """Record that a loop is about to yield its first item in this process, after ``step``.

        ``is_inside_epoch`` is whether the loop resumes in the middle of its iterable.
        """
        self._epoch_ends.is_resumed_epoch = is_inside_epoch
        self._optimizer_steps.observe(self._items, step)
        is_accumulating = self._optimizer_steps.is_accumulating(self._items, step)
        if is_accumulating:
            self._warn_if_resize_affects_accumulation()
        self.meter.on_loop_start(is_accumulating=is_accumulating)

    def _warn_if_resize_affects_accumulation(self) -> None:
        """Warn about an accumulation that spans two epochs, if the world size has changed."""
        is_resized = self._saved_world_size != self._group.size
        usual = self.meter.usual_update
        if is_resized and usual is not None and usual.iterations > 1:
            self._group.report_once(_SPANS_EPOCHS)

    def iteration_completed(
        self, step: int, samples: int | None, *, is_last: bool, is_skipped: bool
    ) -> None:
        """Count an iteration, and report what a resize has changed.

        If a short update can still be discarded, this blocks until the agent kills the rank.

        Args:
            step: The number of completed iterations, including this one.
            samples: The samples in this iteration across all ranks, or ``None`` if unknown.
            is_last: Whether this is known to be the last iteration of its epoch.
            is_skipped: Whether the loop has skipped this iteration instead of yielding it.
        """
        # If a script handles a stop signal and continues, the caller's counter no longer advances.
        if step == self._step:
            return

        self._step = step
        self._optimizer_steps.observe(self._items, step)
        has_stepped = self._optimizer_steps.update_step == step
        if is_last and not is_skipped:
            # This reads the current accumulation, which `on_iteration_end` resets.
            self._check_epoch_end(step, has_stepped=has_stepped)

        findings = self.meter.on_iteration_end(
            samples, has_stepped=has_stepped, is_irregular=is_last or is_skipped
        )
        for finding in findings:
            self._handle_finding(finding)

    def _handle_finding(self, finding: ChangedBatch | ShortUpdate) -> None:
        """Print a finding, or end the attempt to discard a short update that is not saved yet."""
        match finding:
            case ChangedBatch(before, after):
                self._group.report(
                    f"the resize changed the global batch size from {before} to {after}; "
                    "reknit.accumulation_steps() can keep it constant"
                )
            case ShortUpdate(iterations, expected, can_discard=False):
                self._group.report(
                    f"warning: the first optimizer step after the resize had only {iterations} of "
                    f"{expected} micro-batches, and remains in the weights; {_COUNTER_HINT}"
                )
            case ShortUpdate(iterations, expected):
                reason = (
                    f"the first optimizer step at that size had only {iterations} of {expected} "
                    f"micro-batches, and was discarded; {_COUNTER_HINT}"
                )
                # This ends the attempt, so that the job resumes at the saved world size.
                restorable_sizes.require(self._saved_world_size, reason, self._group)

    def _check_epoch_end(self, step: int, *, has_stepped: bool) -> None:
        """Warn if a resumed epoch has missed the optimizer step with which other epochs end."""
        ends = self._epoch_ends
        if has_stepped:
            ends.steps_at_epoch_end |= self.meter.would_step_early
        elif ends.is_resumed_epoch:
            ends.has_missed_step = self._optimizer_steps.is_accumulating(self._items, step)
        if ends.steps_at_epoch_end and ends.has_missed_step:
            self._group.report_once(_MISSED_LAST_UPDATE)
