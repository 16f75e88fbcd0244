"""A histogram of durations, in the classes in which the log tells how long steps took. Pure."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from reknit.sampling.step_time_histogram import MOST, bound, class_of


@dataclasses.dataclass(frozen=True, slots=True)
class Histogram:
    """How many durations were in each class, and what all took together, in seconds."""

    counts: tuple[int, ...] = (0,) * (MOST + 1)
    seconds: float = 0.0

    def observe(self, seconds: float) -> Histogram:
        """Take in one duration."""
        return self.merge({class_of(seconds): 1}, seconds)

    def merge(self, counts: Mapping[int, int], seconds: float) -> Histogram:
        """Take in durations that were counted already: class -> how many; and their sum."""
        more = {min(max(number, 0), MOST): count for number, count in counts.items()}
        return Histogram(tuple(n + more.get(k, 0) for k, n in enumerate(self.counts)), self.seconds + seconds)

    def buckets(self) -> list[tuple[str, float]]:
        """What Prometheus wants: upper bounds in seconds, each with how many took at most that."""
        total, found = 0, []
        for number, count in enumerate(self.counts[:-1]):
            total += count
            found.append((repr(bound(number)), float(total)))
        return [*found, ("+Inf", float(total + self.counts[-1]))]
