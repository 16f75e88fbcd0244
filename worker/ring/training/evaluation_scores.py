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
        end = offset + size
        if position < extra:
            end += 1
        shares[member] = tuple(missing[offset:end])
        offset = end
    return shares


class WorkSplit:
    """Chooses a worker's micro-batches: first from its own share, and then from its peers'."""

    def __init__(self, missing: Sequence[int], members: Sequence[str], worker: str) -> None:
        shares = split_evenly(missing, members)
        self._remaining = {member: collections.deque(share) for member, share in shares.items()}
        self._own = self._remaining.pop(worker, collections.deque())

        # Each worker starts with its successor, so that the workers do not all steal from the same
        # share.
        self._peers = list(members)
        if worker in members:
            position = members.index(worker)
            self._peers = self._peers[position + 1 :] + self._peers[:position]

    def next(self, done: Container[int], is_late: Callable[[str], bool]) -> int | None:
        """Return the next micro-batch to evaluate, or None if none is currently available.

        Args:
            done: The micro-batches that have a score.
            is_late: Returns whether a member has been unresponsive for so long that even its last
                micro-batch, which it is presumably scoring, should be stolen.
        """
        _drop_done(self._own, done)
        if self._own:
            return self._own.popleft()

        victims = []
        for peer in self._peers:
            share = self._remaining[peer]
            _drop_done(share, done)
            if not share:
                continue
            if len(share) > 1 or is_late(peer):
                victims.append(peer)
        if not victims:
            return None

        victim = max(victims, key=lambda peer: len(self._remaining[peer]))
        return self._steal(self._remaining[victim], self._peers.index(victim), done)

    def _steal(self, share: collections.deque[int], distance: int, done: Container[int]) -> int:
        """Take an unevaluated micro-batch from a peer's share.

        The choice depends on the peer's ``distance`` in the ring, so that several workers take
        different micro-batches from the same share. In a share of 4, the distances 0, 1, 2 and 3
        give the offsets 3, 2, 1 and 3. This avoids offset 0, which the peer is probably scoring.
        """
        last = len(share) - 1
        offset = last - distance % max(1, last)
        # The loop ends at offset 0 at the latest, because `_drop_done` has left that one unscored.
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
class ScoreMismatch:
    """Describes a micro-batch that was evaluated twice with different results."""

    number: int  # The index of the micro-batch.
    first_worker: str  # The worker whose score counts.
    detail: str  # A description of the difference.


@dataclasses.dataclass(frozen=True, slots=True)
class _Score:
    sums: Sums
    worker: str
    generation: int


class ScoreTable(Container[int]):
    """The metrics (scores) of each micro-batch in one distributed evaluation."""

    def __init__(self) -> None:
        self.invalidations = 0  # The number of calls of `invalidate_before`.
        self._scores: dict[int, _Score] = {}

    def __len__(self) -> int:
        return len(self._scores)

    def __contains__(self, number: object) -> bool:
        return number in self._scores

    def add(
        self, worker: str, generation: int, scores: Iterable[tuple[int, Sums]]
    ) -> list[ScoreMismatch]:
        """Add a worker's scores, and return those that differ from earlier scores."""
        mismatches = []
        for number, sums in scores:
            earlier = self._scores.get(number)
            if earlier is None:
                self._scores[number] = _Score(sums, worker, generation)
            elif detail := describe_difference(earlier.sums, sums):
                mismatches.append(ScoreMismatch(number, earlier.worker, detail))
        return mismatches

    def invalidate_before(self, generation: int) -> None:
        """Remove the scores from before ``generation``, in which the run was rolled back."""
        self.invalidations += 1
        self._scores = {
            number: score
            for number, score in self._scores.items()
            if score.generation >= generation
        }

    def means(self, count: int) -> dict[str, float]:
        """Return each metric's mean over ``count`` micro-batches, which must all have a score."""
        return ordered_means(self._scores[number].sums for number in range(count))


def describe_difference(first: Sums, second: Sums) -> str | None:
    """Describe the first bitwise difference between two sets of metrics, or return None."""
    for name in sorted({*first, *second}):
        if name not in first:
            return f"{name} was returned only the second time"
        if name not in second:
            return f"{name} was returned only the first time"
        if struct.pack("<2d", *first[name]) != struct.pack("<2d", *second[name]):
            first_sum, first_weight = first[name]
            second_sum, second_weight = second[name]
            return (
                f"{name} is {first_sum!r} / {first_weight!r} in the first result, "
                f"but {second_sum!r} / {second_weight!r} in the second"
            )
    return None


def pack(measured: Mapping[int, Sums]) -> tuple[Scores, ...]:
    """Convert scores to their wire format, which groups micro-batches with the same metrics."""
    groups: dict[tuple[str, ...], list[int]] = {}
    for number in sorted(measured):
        names = tuple(sorted(measured[number]))
        groups.setdefault(names, []).append(number)

    packed = []
    for names, numbers in groups.items():
        pairs = [measured[number][name] for number in numbers for name in names]
        sums = tuple(total for total, _ in pairs)
        weights = tuple(weight for _, weight in pairs)
        packed.append(Scores(names=names, numbers=tuple(numbers), sums=sums, weights=weights))
    return tuple(packed)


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
