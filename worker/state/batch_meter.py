"""Measures the global batch, and compares it across a resize.

This module performs no I/O; see docs/design/resizing.md.

An *update* is an optimizer step together with the iterations whose gradients it applies.
"""

from __future__ import annotations

import collections
import dataclasses
import math
from typing import NamedTuple

# The share of updates that must be equal for their size to count as usual. It is below 1 because a
# gradient scaler occasionally skips an optimizer step, which joins two accumulations.
_REGULAR_SHARE = 0.9
# A comparison is abandoned once more updates than this have shown no steady size.
_COMPARED_UPDATES = 4
# Stands for an update at the start or end of an epoch, whose length proves nothing.
_IRREGULAR: None = None


class Update(NamedTuple):
    """The size of an optimizer step."""

    iterations: int
    samples_per_iteration: int | None  # Across all ranks.
    world_size: int

    @property
    def samples(self) -> int | None:
        """The global batch size, if the loader shows it."""
        if self.samples_per_iteration is None:
            return None
        return self.iterations * self.samples_per_iteration

    def iterations_like(self, other: Update) -> float:
        """Return how many iterations of ``other`` contain as many samples as this update."""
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


@dataclasses.dataclass(slots=True)
class _Comparison:
    """Compares the first updates after a resize with the usual update before it.

    Attributes:
        before: The usual update before the resize.
        declared_size: The global batch size that the script has declared, if any.
        updates: The updates since the resize, some of which may be ``_IRREGULAR``.
        has_resumed_saving: Whether an accumulation has outlasted :meth:`_longest_plausible`. The
            first update may then have been saved, so it can no longer be discarded.
    """

    before: Update
    declared_size: int | None
    updates: list[Update | None] = dataclasses.field(default_factory=list)
    has_resumed_saving: bool = False

    def suspends_saving(self, iterations: int) -> bool:
        """Return whether an accumulation of ``iterations`` may yet prove the first one short."""
        suspect = self._suspect_update()
        return suspect is not None and iterations < self._longest_plausible(suspect)

    def accumulation_continues(self, iterations: int) -> None:
        """Resume saving once the current accumulation is longer than any plausible one."""
        if self._suspect_update() is not None and not self.suspends_saving(iterations):
            self.has_resumed_saving = True

    def loop_starts(self, *, interrupts_accumulation: bool) -> None:
        """Mark the update at the boundary between two loops as irregular."""
        if interrupts_accumulation:
            self.updates.append(_IRREGULAR)
        elif self.updates:
            # That update has ended the previous loop, so it was allowed to be short.
            self.updates[-1] = _IRREGULAR

    def _suspect_update(self) -> Update | None:
        """Return the first update if it may have been too short, and can still be discarded."""
        if self.has_resumed_saving or not self.updates:
            return None
        first = self.updates[0]
        if first is None or first.iterations == self.before.iterations_like(first):
            return None
        return first if first.iterations < self._longest_plausible(first) else None

    def _longest_plausible(self, first: Update) -> int:
        """Return the longest accumulation that the script may use at the size of ``first``.

        For example, a script accumulated 2 iterations on 6 ranks, and now runs on 2 ranks. It may
        keep 2, or scale to the equivalent 6. It may also compute ``17 // world_size``, which was
        rounded down to 2 and is now 8. Such a value stays below 9, the equivalent of 3.
        """
        before = self.before
        equivalent = before.iterations_like(first)
        exclusive_limit = before._replace(iterations=before.iterations + 1).iterations_like(first)
        return max(before.iterations, math.ceil(equivalent), math.ceil(exclusive_limit) - 1)

    def steady_update(self) -> Update | None:
        """Return the usual update at the new size, once it is known."""
        first = self.updates[0]
        is_declared = self.declared_size is not None and self.declared_size == self.before.samples
        if first is not None and is_declared:
            equivalent = self.before.iterations_like(first)
            if first.iterations == equivalent:
                return first
            # Until the loop has continued, the first update may be the last one of an epoch of
            # unknown length.
            if first.iterations < equivalent and len(self.updates) > 1:
                return first._replace(iterations=int(equivalent))

        latest = self.updates[-1]
        is_repeated = self.updates[-2:] == [latest, latest]
        return latest if is_repeated else None

    def findings(self, steady: Update) -> list[ChangedBatch | ShortUpdate]:
        """Return what the resize has changed, given the usual update at the new size."""
        findings: list[ChangedBatch | ShortUpdate] = []
        before = self.before.samples
        after = steady.samples
        if before is not None and after is not None and before != after:
            findings.append(ChangedBatch(before, after))

        first = self.updates[0]
        if first is not None and first.iterations < steady.iterations:
            is_plausible = steady.iterations <= self._longest_plausible(first)
            can_discard = is_plausible and self._suspect_update() is not None
            findings.append(ShortUpdate(first.iterations, steady.iterations, can_discard))
        return findings


class BatchMeter:
    """Counts the iterations of ``state.loop()`` between the optimizer steps of one training.

    The caller invokes :meth:`resume` if a state was restored, :meth:`loop_starts` for each loop,
    and :meth:`iteration_completed` for each iteration. After a resize, the meter compares the first
    updates with the saved one, until their size is steady or has proved to vary.
    """

    def __init__(self, world_size: int) -> None:
        self._world_size = world_size
        self._update_counts: collections.Counter[Update] = collections.Counter()
        self._latest_update: Update | None = None
        # The completed iterations of the current accumulation.
        self._accumulated_iterations = 0
        # Whether the current accumulation may have an irregular length, and is not counted.
        self._is_partial = False
        # This exists only during the first updates after a resize.
        self._comparison: _Comparison | None = None

    @property
    def would_step_early(self) -> bool:
        """Whether an optimizer step in this iteration would end an unusually short accumulation."""
        if self._is_partial:
            return False
        usual = self.usual_update
        if usual is None or usual.world_size != self._world_size:
            return False
        return self._accumulated_iterations + 1 < usual.iterations

    @property
    def usual_update(self) -> Update | None:
        """The size of nearly all optimizer steps, or ``None`` if it is unknown or varies."""
        if self._latest_update is None:
            return None
        if self._update_counts[self._latest_update] < _REGULAR_SHARE * self._update_counts.total():
            return None
        return self._latest_update

    @property
    def expected_iterations(self) -> int:
        """An upper estimate of the length of the current accumulation, also after a resize."""
        latest = self._latest_update
        if latest is None:
            return 1
        return max(latest.iterations, latest.iterations * latest.world_size // self._world_size)

    @property
    def is_unconfirmed(self) -> bool:
        """Whether the weights may contain a :class:`ShortUpdate`, and must not be saved yet."""
        if self._comparison is None:
            return False
        return self._comparison.suspends_saving(self._accumulated_iterations)

    def resume(self, saved: Update, *, is_resized: bool, declared_size: int | None) -> None:
        """Continue with the saved :attr:`usual_update`.

        ``declared_size`` is the script's global batch size.
        """
        self._latest_update = saved
        if is_resized:
            self._comparison = _Comparison(saved, declared_size)

    def loop_starts(self, *, is_accumulating: bool) -> None:
        """Start to count in a new or a resumed loop."""
        if self._comparison is not None:
            self._comparison.loop_starts(interrupts_accumulation=self._accumulated_iterations > 0)
        self._accumulated_iterations = 0
        self._is_partial = is_accumulating

    def iteration_completed(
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
        self._is_partial |= is_irregular
        if not has_stepped:
            if self._comparison is not None:
                self._comparison.accumulation_continues(self._accumulated_iterations)
            return []

        update: Update | None = _IRREGULAR
        if not self._is_partial:
            update = Update(self._accumulated_iterations, samples, self._world_size)
            self._update_counts[update] += 1
            self._latest_update = update
        self._accumulated_iterations = 0
        self._is_partial = False
        return self._compare(update)

    def _compare(self, update: Update | None) -> list[ChangedBatch | ShortUpdate]:
        """Add an update to the comparison, and return its findings if the size is now steady."""
        comparison = self._comparison
        if comparison is None:
            return []

        comparison.updates.append(update)
        steady = comparison.steady_update()
        if steady is not None:
            self._comparison = None
            return comparison.findings(steady)
        if len(comparison.updates) > _COMPARED_UPDATES:
            self._comparison = None
        return []
