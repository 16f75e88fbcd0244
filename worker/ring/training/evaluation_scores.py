"""Work distribution and result aggregation for distributed evaluation. This module performs no I/O.

The remaining micro-batches are split into one contiguous range per worker, in ring order. Each
worker processes its own range from the start, and then uses work stealing to take micro-batches
from the end of other ranges. No coordination is needed, because evaluating a micro-batch twice is
harmless.

All workers read the same event log and use the first result recorded there for each micro-batch.
They therefore sum the same values in the same order, and obtain bitwise identical metrics.
"""

from __future__ import annotations

import collections
import dataclasses
import struct
from collections.abc import Callable, Container, Iterable, Mapping, Sequence

from reknit.events import Scores
from reknit.worker.ring.collective.means import Sums, ordered_means


def split_evenly(missing: Sequence[int], members: Sequence[str]) -> dict[str, tuple[int, ...]]:
    """Split the micro-batches into contiguous shares whose sizes differ by at most one.

    A share can be empty.
    """
    size, extra = divmod(len(missing), len(members))
    shares = {}
    offset = 0
    for position, member in enumerate(members):
        end = offset + size + (position < extra)
        shares[member] = tuple(missing[offset:end])
        offset = end
    return shares


class WorkSplit:
    """Chooses the micro-batches that a worker evaluates: first its own share, and then those of its peers."""

    def __init__(self, missing: Sequence[int], members: Sequence[str], worker: str) -> None:
        self._remaining = {
            m: collections.deque(share) for m, share in split_evenly(missing, members).items()
        }
        self._own = self._remaining.pop(worker, collections.deque())
        # Each worker starts with its successor, so that the workers do not all steal from the same
        # share.
        position = list(members).index(worker) + 1 if worker in members else 0
        self._others = [m for m in (*members[position:], *members[:position]) if m != worker]

    def next(self, done: Container[int], is_late: Callable[[str], bool]) -> int | None:
        """Return the next micro-batch for this worker to evaluate, or None if none is available at the moment.

        Args:
            done: The micro-batches that have a score.
            is_late: Returns whether a member has been unresponsive for so long that even its last
                micro-batch, which it is presumably scoring, should be stolen.
        """
        _drop_done(self._own, done)
        if self._own:
            return self._own.popleft()
        victim: tuple[int, int, str] | None = None
        for distance, member in enumerate(self._others):
            share = self._remaining[member]
            _drop_done(share, done)
            if (
                share
                and (len(share) > 1 or is_late(member))
                and (victim is None or len(share) > victim[0])
            ):
                victim = (len(share), distance, member)
        return (
            self._steal(self._remaining[victim[2]], victim[1], done) if victim is not None else None
        )

    def _steal(self, share: collections.deque[int], distance: int, done: Container[int]) -> int:
        """Take an unevaluated micro-batch from a peer's share.

        ``distance`` keeps workers from taking the same one.
        """
        offset = len(share) - 1 - distance % max(1, len(share) - 1)
        while share[offset] in done:
            offset -= 1
        number = share[offset]
        del share[offset]
        return number


def _drop_done(share: collections.deque[int], done: Container[int]) -> None:
    while share and share[0] in done:
        share.popleft()
    while share and share[-1] in done:
        share.pop()


@dataclasses.dataclass(frozen=True, slots=True)
class Difference:
    """Describes a micro-batch that was evaluated twice with different results."""

    number: int  # The index of the micro-batch.
    first: str  # The worker whose score counts.
    detail: str  # A description of the difference.


class ScoreTable(Container[int]):
    """The metrics (scores) of each micro-batch in one distributed evaluation."""

    def __init__(self) -> None:
        self.invalidations = 0  # The number of calls of `invalidate_before`.
        self._scores: dict[int, Sums] = {}
        self._sources: dict[int, tuple[str, int]] = {}

    def __len__(self) -> int:
        return len(self._scores)

    def __contains__(self, number: object) -> bool:
        return number in self._scores

    def add(
        self, worker: str, generation: int, scores: Iterable[tuple[int, Sums]]
    ) -> list[Difference]:
        """Add a worker's evaluation results, and return those that differ from earlier results for a micro-batch."""
        differences = []
        for number, sums in scores:
            known = self._scores.get(number)
            if known is None:
                self._scores[number] = sums
                self._sources[number] = (worker, generation)
            elif detail := describe_difference(known, sums):
                differences.append(Difference(number, self._sources[number][0], detail))
        return differences

    def invalidate_before(self, generation: int) -> None:
        """Remove the evaluation results from before ``generation``, in which the run was rolled back."""
        self.invalidations += 1
        for number in [n for n, (_, measured) in self._sources.items() if measured < generation]:
            del self._scores[number], self._sources[number]

    def means(self, count: int) -> dict[str, float]:
        """Return the mean of each metric over the first ``count`` micro-batches, which must all be evaluated."""
        return ordered_means(self._scores[number] for number in range(count))


def describe_difference(first: Sums, second: Sums) -> str:
    """Describe the first bitwise difference between two sets of metrics, or return an empty string."""
    for name in sorted({*first, *second}):
        a = first.get(name)
        b = second.get(name)
        if a is None or b is None:
            return f"{name} was returned only the {'second' if a is None else 'first'} time"
        if struct.pack("<2d", *a) != struct.pack("<2d", *b):
            return (
                f"{name} is {a[0]!r} / {a[1]!r} in the first result, but {b[0]!r} / {b[1]!r} in "
                "the second"
            )
    return ""


def pack(measured: Mapping[int, Sums]) -> tuple[Scores, ...]:
    """Convert evaluation results to their wire format, which groups micro-batches that have the same metrics."""
    groups: dict[tuple[str, ...], list[int]] = {}
    for number in sorted(measured):
        groups.setdefault(tuple(sorted(measured[number])), []).append(number)
    return tuple(
        Scores(
            names=names,
            numbers=tuple(numbers),
            sums=tuple(measured[number][name][0] for number in numbers for name in names),
            weights=tuple(measured[number][name][1] for number in numbers for name in names),
        )
        for names, numbers in groups.items()
    )


def unpack(packed: Sequence[Scores]) -> list[tuple[int, Sums]]:
    """Convert per-micro-batch evaluation results from their wire format.

    Raises:
        ValueError: If the number of sums or weights does not match the number of metrics and
            micro-batches.
    """
    unpacked: list[tuple[int, Sums]] = []
    for scores in packed:
        width = len(scores.names)
        pairs = list(zip(scores.sums, scores.weights, strict=True))
        if len(pairs) != width * len(scores.numbers):
            raise ValueError(
                f"invalid evaluation results: got {len(pairs)} scores for {len(scores.numbers)} "
                f"micro-batches of {width} metrics"
            )
        for position, number in enumerate(scores.numbers):
            row = pairs[position * width : (position + 1) * width]
            unpacked.append((number, dict(zip(scores.names, row, strict=True))))
    return unpacked
