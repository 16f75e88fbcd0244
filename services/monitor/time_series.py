"""A time series that uses bounded memory by downsampling its older points.

The latest points are kept at full resolution. When a level is full, its older half is merged, four
points into one, and moved to the next level. A month of data then needs about 3,000 points, while
the last minutes remain exact.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import chain, groupby
from typing import NamedTuple, TypeAlias

# A level is full at twice this many points, and then moves this many to the next level.
POINTS_PER_LEVEL = 256
# Number of points that are merged into one.
MERGE_FACTOR = 4
# Values within this many seconds form one point. Such bursts follow a membership change.
BURST_SECONDS = 0.1
# Minimum number of seconds between two points from which a rate is computed.
MIN_RATE_INTERVAL = 0.5


class Point(NamedTuple):
    """The mean, minimum and maximum of one or more consecutive values of a time series."""

    time: float  # Unix time of the latest value.
    step: int  # Number of committed steps at that time.
    mean: float
    low: float
    high: float
    weight: int = 1  # Number of values that were merged.


# A time series, stored as levels of decreasing resolution, with the most recent points in the first
# level. The points within a level are in chronological order.
Series: TypeAlias = tuple[tuple[Point, ...], ...]


def latest_high(curve: Series) -> float:
    """Return the maximum of the latest point, or 0 for an empty series."""
    return curve[0][-1].high if curve else 0.0


def peak(curve: Series) -> float:
    """Return the highest value of a series, or 0 if it is empty."""
    return max((point.high for point in chain.from_iterable(curve)), default=0.0)


def add(
    curve: Series, time: float, step: int, value: float, burst: float = BURST_SECONDS
) -> Series:
    """Return the series with one more value.

    A timestamp that goes backward is clamped to the previous one.

    A value within `burst` seconds of the latest point is merged into it, up to `MERGE_FACTOR`
    values per point. Use 0 for a step function.
    """
    latest, *older = curve or ((),)
    if latest:
        time = max(time, latest[-1].time)
    point = Point(time, step, mean=value, low=value, high=value)
    if latest and point.time - latest[-1].time < burst and latest[-1].weight < MERGE_FACTOR:
        return ((*latest[:-1], merge_points((latest[-1], point))), *older)
    return _compact(((*latest, point), *older), 0)


def _compact(curve: Series, level: int) -> Series:
    """If a level is full, downsample its older half into the next coarser level."""
    points = curve[level]
    if len(points) < 2 * POINTS_PER_LEVEL:
        return curve

    merged = tuple(
        merge_points(points[i : i + MERGE_FACTOR]) for i in range(0, POINTS_PER_LEVEL, MERGE_FACTOR)
    )
    levels = list(curve)
    if level + 1 == len(levels):
        levels.append(())
    levels[level] = points[POINTS_PER_LEVEL:]
    levels[level + 1] += merged
    return _compact(tuple(levels), level + 1)


def merge_points(points: Sequence[Point]) -> Point:
    """Merge consecutive points into one point with their mean, minimum and maximum."""
    if len(points) == 1:
        return points[0]
    last = points[-1]
    weight = sum(point.weight for point in points)
    mean = sum(point.mean * point.weight for point in points) / weight
    low = min(point.low for point in points)
    high = max(point.high for point in points)
    return Point(last.time, last.step, mean, low, high, weight)


def points_between(curve: Series, since: float, until: float, max_points: int) -> list[Point]:
    """Return the points in a time range, in order and downsampled to at most `max_points`."""
    if max_points < 2:
        raise ValueError(f"max_points must be at least 2, but is {max_points}")
    oldest_first = chain.from_iterable(reversed(curve))
    points = [point for point in oldest_first if since <= point.time <= until]
    if len(points) <= max_points:
        return points

    start = points[0].time
    width = (points[-1].time - start) / (max_points - 1)
    if not width:
        return [merge_points(points)]
    buckets = groupby(points, lambda point: int((point.time - start) / width))
    return [merge_points(list(bucket)) for _, bucket in buckets]


def filter_increasing_steps(points: Iterable[Point]) -> list[Point]:
    """Filter a time series so that its training steps strictly increase.

    If steps were repeated after a checkpoint was restored, the latest values are kept.
    """
    kept: list[Point] = []
    for point in reversed(list(points)):
        if not kept or point.step < kept[-1].step:
            kept.append(point)
    return kept[::-1]


def rate_of_change(points: Sequence[Point]) -> list[Point]:
    """Return the rate of increase per second between successive points of a cumulative series."""
    if not points:
        return []
    rates = []
    before = points[0]
    for point in points[1:]:
        if point.time - before.time >= MIN_RATE_INTERVAL:
            rate = max(point.high - before.high, 0.0) / (point.time - before.time)
            rates.append(Point(point.time, point.step, rate, rate, rate, point.weight))
            before = point
    return rates
