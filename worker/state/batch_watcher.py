"""Measures the global batch of ``state.loop()``, and acts if a resume has changed an update.

An update is *irregular* if its length proves nothing, as at the start or end of an epoch. The
*usual* update has the size of nearly all regular ones at one world size.

For example, a script steps if ``(i + 1) % accumulation == 0``, and a resize raises ``accumulation``
from 2 to 6. If it resumes at ``i == 4``, its first update has only 2 iterations. That is either a
*short* update or the new usual size, so saving is suspended. Two updates of 6 iterations then prove
that it was short, and it can be discarded because no saved state contains it.
"""

from __future__ import annotations

import collections
import math
from typing import Any, NamedTuple, TypedDict

from .accumulation import declared_batch
from .checks.resume_check import ResumeCheck
from .group import Group
from .items.items import Items, OptimizerSteps
from .resizing import require_size
from .snapshots.saved import SavedState

# The share of updates that must be equal for their size to count as usual. It is below 1 because a
# gradient scaler occasionally skips an optimizer step, which joins two accumulations.
_USUAL_SHARE = 0.9
# A comparison is abandoned once this many updates have shown no usual size, and saving is
# then allowed again. The limit fits a short update, two irregular ones and two equal ones.
_MAX_COMPARED_UPDATES = 5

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
    "The script steps its optimizer in the last batch of other epochs, but did not in a "
    f"resumed epoch, so the weights differ from those of an uninterrupted run; {_RESTARTED_INDEX}."
)
_COUNTER_HINT = (
    "if the script counts micro-batches, reset the counter after each optimizer step, or convert "
    "it in on_resize (see docs/how-to/resize.md)"
)


class Update(NamedTuple):
    """The size of an optimizer step."""

    iterations: int
    samples_per_iteration: int | None  # Across all ranks. None if the loader does not show it.
    world_size: int

    @property
    def samples(self) -> int | None:
        """The global batch size, if the loader shows it."""
        if self.samples_per_iteration is None:
            return None
        return self.iterations * self.samples_per_iteration

    def iterations_like(self, other: Update) -> float:
        """Return how many iterations of ``other`` contain as many samples as this update.

        If a sample count is unknown, the batch size per rank is assumed to be equal in both.
        """
        if self.samples is not None and other.samples_per_iteration is not None:
            return self.samples / other.samples_per_iteration
        return self.iterations * self.world_size / other.world_size


class ChangedBatch(NamedTuple):
    """The script trains with another global batch size than before the resize."""

    before: int
    after: int


class ShortUpdate(NamedTuple):
    """The first update after the resize has applied an incomplete accumulation."""

    iterations: int
    expected: int
    can_discard: bool = True  # Whether saving has been suspended since that update.


class BatchMeter:
    """Counts the steps between updates, and compares the first updates after a resize.

    It performs no I/O.
    """

    def __init__(self, world_size: int) -> None:
        self._world_size = world_size
        self._counts: collections.Counter[Update] = collections.Counter()  # Of regular updates.
        self._latest: Update | None = None  # The latest regular update, or else the saved one.
        self._iterations = 0  # Of the current accumulation.
        self._is_irregular = False
        # While updates are compared: the usual one before the resize, whether the script has
        # declared its size, and the updates since then, with None for an irregular one.
        self._before: Update | None = None
        self._is_declared = False
        self._compared: list[Update | None] = []
        # If the first of them may be short, saving is suspended until an accumulation is this long.
        self._suspended_until: int | None = None

    @property
    def is_unconfirmed(self) -> bool:
        """Whether the weights may contain a :class:`ShortUpdate`, and must not be saved yet."""
        return self._before is not None and self._suspended_until is not None

    @property
    def usual_update(self) -> Update | None:
        """The latest regular or saved update, if nearly all counted updates have its size."""
        if self._latest is None or self._counts[self._latest] < _USUAL_SHARE * self._counts.total():
            return None
        return self._latest

    @property
    def would_step_early(self) -> bool:
        """Whether an update in this iteration would end an unusually short accumulation."""
        usual = self.usual_update
        if self._is_irregular or usual is None or usual.world_size != self._world_size:
            return False
        return self._iterations + 1 < usual.iterations

    @property
    def expected_iterations(self) -> int:
        """The length of the latest regular update, scaled up if the world size has shrunk since."""
        if self._latest is None:
            return 1
        iterations, _, world_size = self._latest
        return max(iterations, iterations * world_size // self._world_size)

    def resume(self, saved: Update, *, is_resized: bool, declared_size: int | None) -> None:
        """Continue with the saved usual update, given the script's declared global batch size."""
        self._latest = saved
        if is_resized:
            self._before = saved
            self._is_declared = declared_size is not None and declared_size == saved.samples

    def on_loop_start(self, *, is_accumulating: bool) -> None:
        """Start a loop. The update at the boundary between two loops is irregular."""
        if self._before is not None and self._iterations:
            self._compared.append(None)
        elif self._compared:
            self._compared[-1] = None
            if len(self._compared) == 1:
                self._suspended_until = None
        self._iterations = 0
        self._is_irregular = is_accumulating

    def on_iteration_end(
        self, samples: int | None, *, has_stepped: bool, is_irregular: bool
    ) -> list[ChangedBatch | ShortUpdate]:
        """Count an iteration, and return what a resize has changed as soon as that is known."""
        self._iterations += 1
        self._is_irregular |= is_irregular
        if not has_stepped:
            if self._iterations == self._suspended_until:
                self._suspended_until = None  # The resize cannot explain so long an accumulation.
            return []

        update = None
        if not self._is_irregular:
            update = self._latest = Update(self._iterations, samples, self._world_size)
            self._counts[update] += 1
        self._iterations = 0
        self._is_irregular = False
        return [] if self._before is None else self._compare(self._before, update)

    def _compare(self, before: Update, update: Update | None) -> list[ChangedBatch | ShortUpdate]:
        if update is not None and not self._compared:
            limit = _max_iterations(before, update)
            if update.iterations < limit and update.iterations != before.iterations_like(update):
                self._suspended_until = limit
        self._compared.append(update)

        usual = self._usual_after_resize(before)
        if usual is not None or len(self._compared) >= _MAX_COMPARED_UPDATES:
            self._before = None
        if usual is None:
            return []

        findings: list[ChangedBatch | ShortUpdate] = []
        if before.samples and usual.samples and before.samples != usual.samples:
            findings.append(ChangedBatch(before.samples, usual.samples))
        first = self._compared[0]
        if first is not None and first.iterations < usual.iterations:
            can_discard = usual.iterations <= (self._suspended_until or 0)
            findings.append(ShortUpdate(first.iterations, usual.iterations, can_discard))
        return findings

    def _usual_after_resize(self, before: Update) -> Update | None:
        """Derive the usual update from the declaration, or else from two equal ones in a row."""
        first = self._compared[0]
        if first is not None and self._is_declared:
            equivalent = before.iterations_like(first)
            if first.iterations == equivalent:
                return first
            # Only a second update rules out that the first has ended an epoch of unknown length.
            if first.iterations < equivalent and len(self._compared) > 1:
                return first._replace(iterations=int(equivalent))
        latest = self._compared[-1]
        return latest if self._compared[-2:] == [latest, latest] else None


def _max_iterations(before: Update, first: Update) -> int:
    """Return the longest accumulation that the script may use at the world size of ``first``.

    For example, a script accumulated 2 iterations on 6 ranks, and now runs on 2 ranks. It may keep
    2, or scale to the equivalent 6. It may also compute ``17 // world_size``, which was rounded
    down to 2 and is now 8. Such a value stays below 9, the equivalent of 3.
    """
    scaled = math.ceil(before.iterations_like(first))
    one_more = before._replace(iterations=before.iterations + 1)
    floor_divided = math.ceil(one_more.iterations_like(first)) - 1
    return max(before.iterations, scaled, floor_divided)


class SavedBatches(TypedDict, total=False):
    """The part of a snapshot that belongs to :class:`BatchWatcher`."""

    update: list[Any] | None  # The fields of the usual `Update`, if it is known.
    steps_at_epoch_end: bool


class BatchWatcher:
    """Acts on the updates of one training. All ranks reach the same findings independently."""

    def __init__(
        self,
        items: Items,
        optimizer_steps: OptimizerSteps,
        group: Group,
        resume_check: ResumeCheck,
    ) -> None:
        self._items = items
        self._optimizer_steps = optimizer_steps
        self._group = group
        self._resume_check = resume_check
        self.meter = BatchMeter(group.size)
        self._saved_world_size = group.size
        self._counted_step: int | None = None
        self._is_resumed_epoch = False
        self._steps_at_epoch_end = False  # Whether any epoch has ended with a shortened update.
        self._has_missed_update = False  # Whether a resumed epoch has left unapplied gradients.

    def state_dict(self) -> SavedBatches:
        """Return the measurements with which a later attempt compares its own."""
        update = self.meter.usual_update
        fields = None if update is None else list(update)
        return {"update": fields, "steps_at_epoch_end": self._steps_at_epoch_end}

    def resume(self, saved: SavedState, measured: SavedBatches) -> None:
        """Continue from a saved state and its :meth:`state_dict`."""
        self._saved_world_size = saved.world_size
        self._steps_at_epoch_end = measured.get("steps_at_epoch_end", False)
        if update := measured.get("update"):
            batch = declared_batch()
            size = None if batch is None else batch.global_batch_size
            self.meter.resume(Update(*update), is_resized=saved.resized, declared_size=size)

    def expected_iterations(self) -> int:
        """Return the declared or measured length of an accumulation, whichever is longer."""
        batch = declared_batch()
        declared = None if batch is None else batch.accumulation_steps(self._group.size)
        return max(declared or 1, self.meter.expected_iterations)

    def loop_starts(self, step: int, *, is_inside_epoch: bool) -> None:
        """Record that a loop is about to yield its first item in this process, after ``step``."""
        self._is_resumed_epoch = is_inside_epoch
        self._optimizer_steps.observe(self._items, step)
        is_accumulating = self._optimizer_steps.is_accumulating(self._items, step)
        if is_accumulating and self._saved_world_size != self._group.size:
            usual = self.meter.usual_update
            if usual is not None and usual.iterations > 1:
                self._group.report_once(_SPANS_EPOCHS)
        self.meter.on_loop_start(is_accumulating=is_accumulating)

    def iteration_completed(
        self, step: int, samples: int | None, *, is_last: bool, is_skipped: bool
    ) -> None:
        """Count a step with ``samples`` across all ranks. A short update may end the attempt."""
        # If a script handles a stop signal and continues, the caller's counter no longer advances.
        if step == self._counted_step:
            return
        self._counted_step = step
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
                self._resume_check.note_caveat(
                    f"the first optimizer step after the resize had only {iterations} of "
                    f"{expected} micro-batches",
                    f"It remains in the weights; {_COUNTER_HINT}.",
                )
            case ShortUpdate(iterations, expected):
                reason = (
                    f"the first optimizer step at that size had only {iterations} of {expected} "
                    f"micro-batches, and was discarded; {_COUNTER_HINT}"
                )
                # This ends the attempt, so that the job resumes at the saved world size.
                require_size(self._saved_world_size, reason, self._group)

    def _check_epoch_end(self, step: int, *, has_stepped: bool) -> None:
        """Report a resumed epoch that has missed the update with which other epochs end.

        With 10 batches and an accumulation of 4, a script steps after batches 4, 8 and 10. If its
        index restarts at zero, it misses the last of these. Either observation can come first.
        """
        if has_stepped:
            self._steps_at_epoch_end |= self.meter.would_step_early
        elif self._is_resumed_epoch:
            self._has_missed_update = self._optimizer_steps.is_accumulating(self._items, step)
        if self._steps_at_epoch_end and self._has_missed_update:
            self._has_missed_update = False
            self._resume_check.report_difference(
                "the resumed epoch has missed its last optimizer step", _MISSED_LAST_UPDATE
            )
