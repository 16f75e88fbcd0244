"""Tests for the series in which the soak test records the memory of processes."""

from __future__ import annotations

from collections import defaultdict

import pytest

from benchlib.soak.checks import MIN_SAMPLES, largest_growth
from benchlib.soak.resources import role_series


@pytest.mark.parametrize("leak", [0, 60])
def test_only_a_leak_counts_as_growth_when_workers_come_from_different_forkservers(
    leak: int,
) -> None:
    base = [
        "reknit forkserver: parent of this node's workers",
        "reknit guard: cleans up after the agent",
    ]
    second = ["reknit forkserver: preloaded torch", *base]
    third = ["reknit forkserver: preloaded torch", *second]
    series: dict[str, list[float]] = defaultdict(list)
    for ancestors, rss_mb in ((third, 200), (third, 200 + leak), (second, 300), (base, 400)):
        series[role_series("worker", ancestors)] += [rss_mb] * MIN_SAMPLES
    assert largest_growth(series)[0] == leak
