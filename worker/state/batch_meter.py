"""Measures the global batch, and compares it across a resize. This module is pure; see docs/design/resizing.md."""

from __future__ import annotations

import collections
import dataclasses
from typing import NamedTuple

_REGULAR_SHARE = 0.9  # A gradient scaler occasionally skips an optimizer step, which joins two accumulations.
_COMPARED_UPDATES = 4


class Update(NamedTuple):
    """The size of an optimizer step."""

    iterations: int
    samples_per_iteration: int | None  # Across all ranks.
    world_size: int

    @property
    def samples(self) -> int | None:
        """The global batch size, if the loader shows it."""
        return self.samples_per_iteration and self.iterations * self.samples_per_iteration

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


@dataclasses.dataclass(slots=True)
class _Comparison:
    before: Update
    declared_size: int | None
    updates: list[Update | None] = dataclasses.field(default_factory=list)  # None is at the edge of an epoch.

    def longer_lengths(self) -> set[float]:
        """Return the lengths that would keep the global batch or the accumulation, if the first update was shorter."""
        if not self.updates or (first := self.updates[0]) is None:
            return set()
        lengths = (self.before.iterations_like(first), self.before.iterations)
        return {length for length in lengths if length > first.iterations and length == int(length)}

    def steady_update(self) -> Update | None:
        """Return the usual update at the new size, once it is known."""
        first = self.updates[0]
        is_declared = self.declared_size is not None and self.declared_size == self.before.samples
        if first is not None:
            equivalent = self.before.iterations_like(first)
            if first.iterations == equivalent:
                return first
            # Until the loop has continued, the first update may be the last one of an epoch of unknown length.
            if is_declared and first.iterations < equivalent and len(self.updates) > 1:
                return first._replace(iterations=int(equivalent))
        latest = self.updates[-1]
        return latest if self.updates[-2:] == [latest, latest] else None

    def finding(self, steady: Update) -> ChangedBatch | ShortUpdate | None:
        if (first := self.updates[0]) is not None and steady.iterations in self.longer_lengths():
            return ShortUpdate(first.iterations, steady.iterations)
        if self.before.samples is None or steady.samples is None or self.before.samples == steady.samples:
            return None
        return ChangedBatch(self.before.samples, steady.samples)


class BatchMeter:
    """Counts the iterations of ``state.loop()`` between the optimizer steps of one training."""

    def __init__(self, world_size: int) -> None:
        self._world_size = world_size
        self._counts: collections.Counter[Update] = collections.Counter()
        self._latest: Update | None = None
        self._iterations = 0
        self._is_partial = False
        self._comparison: _Comparison | None = None

    @property
    def would_step_early(self) -> bool:
        """Whether an optimizer step in the current iteration would end a shorter accumulation than usual."""
        usual = self.usual_update
        if usual is None or usual.world_size != self._world_size or self._is_partial:
            return False
        return self._iterations + 1 < usual.iterations

    @property
    def usual_update(self) -> Update | None:
        """The size of nearly all optimizer steps, or ``None`` if it is unknown or varies."""
        if self._latest is None or self._counts[self._latest] < _REGULAR_SHARE * self._counts.total():
            return None
        return self._latest

    @property
    def expected_iterations(self) -> int:
        """An estimate of the length of the current accumulation, which is not too short after a resize."""
        if (latest := self._latest) is None:
            return 1
        return max(latest.iterations, latest.iterations * latest.world_size // self._world_size)

    @property
    def is_unconfirmed(self) -> bool:
        """Whether the weights must not be saved yet, because they may contain a :class:`ShortUpdate`."""
        lengths = set() if self._comparison is None else self._comparison.longer_lengths()
        return self._iterations < max(lengths, default=0)

    def resume(self, saved: Update, *, is_resized: bool, declared_size: int | None) -> None:
        """Continue with the saved :attr:`usual_update`. ``declared_size`` is the script's global batch size."""
        self._latest = saved
        if is_resized:
            self._comparison = _Comparison(saved, declared_size)

    def loop_starts(self, *, is_accumulating: bool) -> None:
        """Start to count in a new or a resumed loop."""
        if self._comparison is not None:
            updates = self._comparison.updates
            if self._iterations:
                updates.append(None)
            elif updates:
                updates[-1] = None  # That update has ended the previous loop, so it was allowed to be short.
        self._iterations = 0
        self._is_partial = is_accumulating

    def iteration_completed(
        self, samples: int | None, *, has_stepped: bool, is_irregular: bool
    ) -> ChangedBatch | ShortUpdate | None:
        """Count an iteration, and return what a resize has changed as soon as that is known.

        Args:
            samples: The number of samples in the iteration, across all ranks.
            has_stepped: Whether an optimizer has stepped in it.
            is_irregular: Whether its accumulation may have another length, as at the end of an epoch.
        """
        self._iterations += 1
        self._is_partial |= is_irregular
        if not has_stepped:
            if self._comparison is not None and self._comparison.longer_lengths() and not self.is_unconfirmed:
                self._comparison = None  # Saving continues, so the job can no longer return to the saved state.
            return None
        update = None if self._is_partial else Update(self._iterations, samples, self._world_size)
        self._iterations = 0
        self._is_partial = False
        if update is not None:
            self._counts[update] += 1
            self._latest = update
        return self._compare(update)

    def _compare(self, update: Update | None) -> ChangedBatch | ShortUpdate | None:
        if (comparison := self._comparison) is None:
            return None
        comparison.updates.append(update)
        steady = comparison.steady_update()
        if steady is not None or len(comparison.updates) > _COMPARED_UPDATES:
            self._comparison = None
        return None if steady is None else comparison.finding(steady)
