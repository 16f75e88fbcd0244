"""Tests the rule by which `bench/run.py --compare` recognizes a regression."""

from __future__ import annotations

import pytest

from benchlib.regressions import Headline, verdict


@pytest.mark.parametrize(
    ("current", "other", "expected"),
    [
        ([0.75, 0.78, 0.7], [0.95, 0.92, 0.97], "the median fell from 0.95 to 0.75"),
        ([0.75, 0.93, 0.7], [0.95, 0.92, 0.97], ""),
        ([0.9, 0.91, 0.89], [0.95, 0.92, 0.97], ""),
        ([1.2, 1.3, 1.4], [0.95, 0.92, 0.97], ""),
        (
            [1.2, None, 1.4],
            [0.95, 0.92, 0.97],
            "only 2 and 3 rounds gave a result, but each side needs 3",
        ),
    ],
)
def test_only_a_clear_regression_or_a_missing_result_fails(
    current: list, other: list, expected: str
) -> None:
    assert verdict(current, other) == expected


def test_ratio_is_missing_if_the_benchmark_has_failed() -> None:
    headline = Headline((), ("peer", "s"), ("ours", "s"))
    assert headline.read({"peer": {"s": 8.0}, "ours": {"s": 0.1}}) == 80
    assert headline.read({"peer": {"s": 8.0}, "ours": {"s": None}}) is None
    assert headline.read(None) is None
