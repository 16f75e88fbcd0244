"""Measures the global batch, and compares it across a resize.

This module performs no I/O; see docs/design/resizing.md.

* An *update* is an optimizer step together with the iterations whose gradients it applies.
* An update is *irregular* if its length proves nothing, as at the start or end of an epoch.
* The *size* of an update is its number of iterations and samples (see :class:`Update`).
* The *usual* update is the size that nearly all regular updates have at one world size.

For example, a script steps if ``(i + 1) % accumulation == 0``, and a resize raises ``accumulation``
from 2 to 6. If it resumes at ``i == 4``, its first update has only 2 iterations. That is either a
*short* update or the new usual size, so saving is suspended. Two updates of 6 iterations then prove
that it was short, and it can be discarded because no saved state contains it.
"""

from __future__ import annotations

import collections
import dataclasses
import enum
import math
from typing import NamedTuple

# The share of updates that must be equal for their size to count as usual. It is below 1 because a
# gradient scaler occasionally skips an optimizer step, which joins two accumulations.
_USUAL_SHARE = 0.9
# A comparison is abandoned once this many updates have shown no usual size, and saving is
# then allowed again. The limit fits a short update, two irregular ones and two equal ones.
_MAX_COMPARED_UPDATES = 5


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


@dataclasses.dataclass(frozen=True, slots=True)
class ChangedBatch:
    """The script trains with another global batch size than before the resize."""

    before: int
    after: int


@dataclasses.dataclass(frozen=True, slots=True)
class ShortUpdate:
    """The first optimizer step after the resize has applied an incomplete accumulation."""

    iterations: int
    expected: int
    can_discard: bool = True  # Whether saving has been suspended since that step.


class _IrregularUpdate:
    """Takes the place of an irregular update, whose size is not recorded."""


class _Saving(enum.Enum):
    """Whether a comparison allows saving. The state only moves forward in this order."""

    BEFORE_FIRST_UPDATE = enum.auto()
    # The first update may be short, and no saved state contains it.
    SUSPENDED = enum.auto()
    # The first update may have been saved, so it can no longer be discarded.
    ALLOWED = enum.auto()


@dataclasses.dataclass(slots=True)
class _Comparison:
    """Compares the first updates after a resize with the usual update before it.

    Attributes:
        before: The usual update before the resize.
        declared_size: The global batch size that the script has declared, if any.
        updates: The updates since the resize, oldest first.
        saving: Whether the state may be saved. It is ``BEFORE_FIRST_UPDATE`` exactly while
            ``updates`` is empty. It can be ``SUSPENDED`` only while ``updates[0]`` is an
            ``Update``.
    """

    before: Update
    declared_size: int | None
    updates: list[Update | _IrregularUpdate] = dataclasses.field(default_factory=list)
    saving: _Saving = _Saving.BEFORE_FIRST_UPDATE

    def on_update(self, update: Update | _IrregularUpdate) -> None:
        """Record an update. The first one suspends saving if it may be short."""
        self.updates.append(update)
        if self.saving is _Saving.BEFORE_FIRST_UPDATE:
            may_be_short = isinstance(update, Update) and self._may_be_short(update)
            self.saving = _Saving.SUSPENDED if may_be_short else _Saving.ALLOWED

    def on_accumulation(self, iterations: int) -> None:
        """Allow saving once an accumulation is too long for the resize to explain it."""
        if self.saving is _Saving.SUSPENDED:
            first = self.updates[0]
            assert isinstance(first, Update)
            if iterations >= self._max_iterations(first):
                self.saving = _Saving.ALLOWED

    def on_loop_start(self, *, has_pending_iterations: bool) -> None:
        """Mark the update at the boundary between two loops as irregular in this comparison."""
        if has_pending_iterations:
            self.on_update(_IrregularUpdate())
        elif self.updates:
            # That update has ended the previous loop, so it was allowed to be short.
            self.updates[-1] = _IrregularUpdate()
            if len(self.updates) == 1:
                self.saving = _Saving.ALLOWED

    def _may_be_short(self, first: Update) -> bool:
        keeps_global_batch = first.iterations == self.before.iterations_like(first)
        return not keeps_global_batch and first.iterations < self._max_iterations(first)

    def _max_iterations(self, first: Update) -> int:
        """Return the longest accumulation that the script may use at the world size of ``first``.

        For example, a script accumulated 2 iterations on 6 ranks, and now runs on 2 ranks. It may
        keep 2, or scale to the equivalent 6. It may also compute ``17 // world_size``, which was
        rounded down to 2 and is now 8. Such a value stays below 9, the equivalent of 3.
        """
        before = self.before
        equivalent = before.iterations_like(first)
        exclusive_limit = before._replace(iterations=before.iterations + 1).iterations_like(first)
        if_kept = before.iterations
        if_scaled = math.ceil(equivalent)
        if_floor_divided = math.ceil(exclusive_limit) - 1
        return max(if_kept, if_scaled, if_floor_divided)

    def infer_usual_update(self) -> Update | None:
        """Return the usual update at the new world size, or ``None`` if it is not known yet.

        It follows from the script's declaration, or else from two equal updates in a row. At least
        one update must have been recorded.
        """
        declared = self._declared_update()
        if declared is not None:
            return declared
        latest = self.updates[-1]
        if isinstance(latest, Update) and self.updates[-2:] == [latest, latest]:
            return latest
        return None

    def _declared_update(self) -> Update | None:
        """Return the update that keeps the global batch, if the script has declared that batch."""
        first = self.updates[0]
        is_declared = self.declared_size is not None and self.declared_size == self.before.samples
        if isinstance(first, _IrregularUpdate) or not is_declared:
            return None

        equivalent = self.before.iterations_like(first)
        if first.iterations == equivalent:
            return first
        # A shorter update may be the last one of an epoch of unknown length. `on_loop_start` would
        # then mark it as irregular, which is ruled out only once a second update has followed.
        if first.iterations < equivalent and len(self.updates) > 1:
            return first._replace(iterations=int(equivalent))
        return None

    def findings(self, usual: Update) -> list[ChangedBatch | ShortUpdate]:
        """Return what the resize has changed, given the usual update at the new world size."""
        findings: list[ChangedBatch | ShortUpdate] = []
        before = self.before.samples
        after = usual.samples
        if before is not None and after is not None and before != after:
            findings.append(ChangedBatch(before, after))

        first = self.updates[0]
        if isinstance(first, Update) and first.iterations < usual.iterations:
            is_due_to_resize = usual.iterations <= self._max_iterations(first)
            can_discard = is_due_to_resize and self.saving is _Saving.SUSPENDED
            findings.append(ShortUpdate(first.iterations, usual.iterations, can_discard))
        return findings


class BatchMeter:
    """Counts the iterations of ``state.loop()`` between the optimizer steps of one training.

    The caller invokes :meth:`resume` if a state was restored, :meth:`on_loop_start` for each loop,
    and :meth:`on_iteration_end` for each iteration. After a resize, the meter compares the first
    updates with the saved one, until their usual size is known or they prove to vary.
    """

    def __init__(self, world_size: int) -> None:
        self._world_size = world_size
        # How often each size of a regular update has occurred in this process.
        self._update_counts: collections.Counter[Update] = collections.Counter()
        # The latest regular update. After a resume, it is the saved one, with the saved world size.
        self._latest_update: Update | None = None
        # The completed iterations of the current accumulation.
        self._accumulated_iterations = 0
        # Whether the current accumulation may have an irregular length, and is not counted.
        self._is_irregular = False
        # This exists only during the first updates after a resize.
        self._comparison: _Comparison | None = None

    @property
    def would_step_early(self) -> bool:
        """Whether an optimizer step in this iteration would end an unusually short accumulation."""
        if self._is_irregular:
            return False
        usual = self.usual_update
        if usual is None or usual.world_size != self._world_size:
            return False
        return self._accumulated_iterations + 1 < usual.iterations

    @property
    def usual_update(self) -> Update | None:
        """The latest regular update if nearly all updates have its size, and otherwise ``None``.

        After a resume, this is the saved value until a regular update has been counted.
        """
        if self._latest_update is None:
            return None
        # Directly after a resume, both sides are 0, so the saved update is returned.
        if self._update_counts[self._latest_update] < _USUAL_SHARE * self._update_counts.total():
            return None
        return self._latest_update

    @property
    def expected_iterations(self) -> int:
        """The length of the latest regular update, scaled up if the world size has shrunk since."""
        latest = self._latest_update
        if latest is None:
            return 1
        return max(latest.iterations, latest.iterations * latest.world_size // self._world_size)

    @property
    def is_unconfirmed(self) -> bool:
        """Whether the weights may contain a :class:`ShortUpdate`, and must not be saved yet."""
        if self._comparison is None:
            return False
        return self._comparison.saving is _Saving.SUSPENDED

    def resume(self, saved: Update, *, is_resized: bool, declared_size: int | None) -> None:
        """Continue with the saved :attr:`usual_update`.

        ``declared_size`` is the script's global batch size.
        """
        self._latest_update = saved
        if is_resized:
            self._comparison = _Comparison(saved, declared_size)

    def on_loop_start(self, *, is_accumulating: bool) -> None:
        """Start to count in a new or a resumed loop.

        ``is_accumulating`` is whether unapplied gradients exist, which makes the next update
        irregular.
        """
        if self._comparison is not None:
            self._comparison.on_loop_start(has_pending_iterations=self._accumulated_iterations > 0)
        self._accumulated_iterations = 0
        self._is_irregular = is_accumulating

    def on_iteration_end(
        self, samples: int | None, *, has_stepped: bool, is_irregular: bool
    ) -> list[ChangedBatch | ShortUpdate]:
        """Count an iteration, and return what a resize has changed as soon as that is known.

        Args:
            samples: The number of samples in the iteration, across all ranks.
            has_stepped: Whether an optimizer has stepped in it.
            is_irregular: Whether its accumulation may have another length, as at the end of an
                epoch.
        """
        self._accumulated_iterations += 1
        self._is_irregular |= is_irregular
        if not has_stepped:
            if self._comparison is not None:
                self._comparison.on_accumulation(self._accumulated_iterations)
            return []

        update: Update | _IrregularUpdate = _IrregularUpdate()
        if not self._is_irregular:
            update = Update(self._accumulated_iterations, samples, self._world_size)
            self._update_counts[update] += 1
            self._latest_update = update
        self._accumulated_iterations = 0
        self._is_irregular = False
        return self._compare(update)

    def _compare(self, update: Update | _IrregularUpdate) -> list[ChangedBatch | ShortUpdate]:
        """Add an update to the comparison, and return its findings once the usual size is known."""
        comparison = self._comparison
        if comparison is None:
            return []

        comparison.on_update(update)
        usual = comparison.infer_usual_update()
        if usual is not None:
            self._comparison = None
            return comparison.findings(usual)
        if len(comparison.updates) >= _MAX_COMPARED_UPDATES:
            self._comparison = None
        return []
