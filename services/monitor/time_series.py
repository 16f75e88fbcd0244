"""A time series that uses bounded memory by downsampling its older points.

The newest points stay as they came. When there are too many, the older half is joined, four to one, and goes to the
next level, which does the same. So a month takes some 3,000 points, and the last minutes are there second by second.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import groupby
from typing import NamedTuple, TypeAlias

KEPT = 256  # points that a level keeps when it hands on its older half, which is as long
JOINED = 4  # points that become one
BURST = 0.1  # seconds within which records are told together, after a change of the world: one point
APART = 0.5  # seconds that two points must lie apart to tell a speed


class Point(NamedTuple):
    """Some records, one after another."""

    time: float  # of the newest, seconds since the epoch
    step: int  # committed steps then
    mean: float
    low: float
    high: float
    weight: int = 1  # how many records


Series: TypeAlias = tuple[tuple[Point, ...], ...]
"""Levels, the newest points first; within a level the oldest first."""


def add(curve: Series, time: float, step: int, value: float, burst: float = BURST) -> Series:
    """Return the curve with one more record; time never goes back, whatever clocks say.

    `burst`: seconds within which records are one point; 0 for a value that holds until the next one.
    """
    newest, *older = curve or ((),)
    point = Point(max(time, newest[-1].time) if newest else time, step, value, value, value)
    if newest and point.time - newest[-1].time < burst and newest[-1].weight < JOINED:
        return ((*newest[:-1], join((newest[-1], point))), *older)
    return _put(((*newest, point), *older), 0)


def _put(curve: Series, level: int) -> Series:
    """Hand the older half of a level on if it is full."""
    points = curve[level]
    if len(points) < 2 * KEPT:
        return curve
    joined = tuple(join(points[i : i + JOINED]) for i in range(0, KEPT, JOINED))
    older = curve[level + 1] if level + 1 < len(curve) else ()
    return _put((*curve[:level], points[KEPT:], (*older, *joined), *curve[level + 2 :]), level + 1)


def join(points: Sequence[Point]) -> Point:
    """Return one point for several neighbours."""
    if len(points) == 1:
        return points[0]
    last, weight = points[-1], sum(p.weight for p in points)
    mean = sum(p.mean * p.weight for p in points) / weight
    return Point(last.time, last.step, mean, min(p.low for p in points), max(p.high for p in points), weight)


def between(curve: Series, since: float, until: float, most: int) -> list[Point]:
    """Return the points of a time, the oldest first, joined so that there are no more than `most`."""
    points = [p for level in reversed(curve) for p in level if since <= p.time <= until]
    if len(points) <= most:
        return points
    begin, width = points[0].time, (points[-1].time - points[0].time) / (most - 1)
    return [join(list(group)) for _, group in groupby(points, lambda p: int((p.time - begin) / width) if width else 0)]


def along_steps(points: Iterable[Point]) -> list[Point]:
    """Return what holds at the end: where a run fell back, the steps that it did again count once."""
    kept: list[Point] = []
    for point in reversed(list(points)):
        if not kept or point.step < kept[-1].step:
            kept.append(point)
    return kept[::-1]


def speed(points: Sequence[Point]) -> list[Point]:
    """Return how fast a growing value grew, a second, from one point to the next."""
    found: list[Point] = []
    before = points[0] if points else None
    for point in points[1:]:
        assert before is not None
        if point.time - before.time >= APART:
            each = max(point.high - before.high, 0.0) / (point.time - before.time)
            found.append(Point(point.time, point.step, each, each, each, point.weight))
            before = point
    return found
