"""The world sizes at which a job in restart mode can run. See docs/design/resizing.md."""

from __future__ import annotations

import math

from .common import Event, Record


class UsableSizes(Record, frozen=True):
    """States that a job can run only at certain world sizes, and why."""

    # Numbers of ranks, in ascending order.
    sizes: tuple[int, ...]
    # A clause without a final period that completes "the job can run only at these sizes, because".
    reason: str
    # Whether the ranks lift the restriction later, for example at the end of an epoch.
    temporary: bool = False

    @classmethod
    def divisors_of(cls, number: int, reason: str) -> UsableSizes:
        """Return the world sizes that divide a positive number, such as a micro-batch count."""
        small = [size for size in range(1, math.isqrt(number) + 1) if number % size == 0]
        large = [number // size for size in small]
        return cls(tuple(sorted({*small, *large})), reason)


class UsableSizesReported(Event, frozen=True, tag="job.usable_sizes"):
    """Reports that one part of the script restricts the world size, or no longer does."""

    run: str
    # The generation of the attempt that reports.
    generation: int
    # The part of the script, such as `batch`. The report replaces the previous one of this source.
    source: str
    # None lifts the restriction.
    usable: UsableSizes | None

    def excludes(self, world_size: int) -> bool:
        """Return whether the job cannot run with this number of ranks."""
        return self.usable is not None and world_size not in self.usable.sizes


class FailedSize(Record, frozen=True):
    """A world size at which the ranks have failed before their first step."""

    size: int
    error: str  # The root cause of the latest failure.
    node: str | None  # The node of the root cause, if it was the same in all failures.
    count: int
    first_at: float  # The time of the first failure, on the broker's clock.
    is_persistent: bool  # Whether the job waits for another size instead of retrying this one.


class SizeLimits(Record, frozen=True):
    """What a run has learned about its world sizes."""

    # The generation of the latest attempt. Later reports of earlier attempts are ignored.
    generation: int = 0
    # The latest restriction of each source.
    reports: tuple[UsableSizesReported, ...] = ()
    # The size to which the job returns if a new one fails.
    fallback: int | None = None
    failed: tuple[FailedSize, ...] = ()
    # The job avoids the failed sizes until this time on the broker's clock.
    retry_at: float | None = None


class SizeLimited(Event, frozen=True, tag="world.limited"):
    """Explains why a job does not use all of its nodes, or the requested number of ranks."""

    run: str
    # The generation of the running attempt.
    generation: int
    # None if the job is no longer limited.
    reason: str | None
    # Whether the job would be resized now if the ranks lifted their temporary restrictions.
    is_deferred: bool = False
