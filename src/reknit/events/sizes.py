"""The world sizes at which a job in restart mode can run. See docs/design/resizing.md."""

from __future__ import annotations

import math

from .common import Event, Part


class UsableSizes(Part, frozen=True):
    """States that a job can run only at certain world sizes, and why."""

    sizes: tuple[int, ...]  # Numbers of ranks, in ascending order.
    reason: str  # A clause without a final period that completes "the job can run only at these sizes, because".
    temporary: bool = False  # Whether the ranks lift the restriction later, for example at the end of an epoch.

    @classmethod
    def divisors_of(cls, number: int, reason: str) -> UsableSizes:
        """Return the world sizes that divide a positive number, such as the micro-batches of an optimizer step."""
        small = [size for size in range(1, math.isqrt(number) + 1) if number % size == 0]
        large = [number // size for size in small]
        return cls(tuple(sorted({*small, *large})), reason)


class UsableSizesReported(Event, frozen=True, tag="job.usable_sizes"):
    """Reports that one part of the script restricts the world size, or no longer does."""

    run: str
    generation: int  # The generation of the attempt that reports.
    source: str  # The part of the script, such as `batch`. The report replaces the previous one of this source.
    usable: UsableSizes | None  # None lifts the restriction.

    def excludes(self, world_size: int) -> bool:
        """Return whether the job cannot run with this number of ranks."""
        return self.usable is not None and world_size not in self.usable.sizes
