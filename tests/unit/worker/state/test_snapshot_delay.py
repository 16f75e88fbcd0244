"""The cost of a snapshot is the delay that the steps show."""

from __future__ import annotations

import pytest

from reknit.worker.state.snapshots.cost import SnapshotCost

BLOCKING = 0.1


def measure(overlapped: list[float], usual: list[float], background: float) -> float:
    cost = SnapshotCost()
    cost.record_snapshot(BLOCKING, is_copying=True)
    for index, seconds in enumerate(overlapped, 1):
        cost.record_step(seconds, is_copying=index < len(overlapped))
    for seconds in usual:
        cost.record_step(seconds, is_copying=False)
    return cost.seconds(background)


@pytest.mark.parametrize(
    ("overlapped", "usual", "expected"),
    [
        pytest.param([1.1, 1, 1], [1, 1, 1], BLOCKING, id="hidden copy"),
        pytest.param([1.5, 1.1, 1], [1, 1, 1], 0.6, id="waiting optimizer"),
        pytest.param([1.5, 1.1, 1], [1, 60, 1], 0.6, id="later evaluation"),
        pytest.param([1.1, 60, 1], [1, 1, 1], BLOCKING + 3, id="overlapped evaluation"),
        pytest.param([0.5, 1, 1], [1, 1, 1], BLOCKING, id="short batch"),
        pytest.param([1.1, 1, 1], [], BLOCKING + 3, id="no usual step"),
    ],
)
def test_cost_is_the_delay_within_its_limits(overlapped, usual, expected: float) -> None:
    assert measure(overlapped, usual, background=3.0) == pytest.approx(expected)


def test_one_slow_snapshot_does_not_set_the_cost() -> None:
    cost = SnapshotCost()
    assert cost.seconds(0.0) == 0
    for seconds in (60.0, 0.01):
        cost.record_snapshot(seconds, is_copying=False)
    assert cost.seconds(0.0) == 0.01
