"""Tests for how long the ranks wait for storage."""

import pytest

from reknit.worker.state.checkpoints.rank_checkpoints import Wait, keeps_waiting


@pytest.mark.parametrize(
    ("age", "idle", "has_stalled", "expected"),
    [
        (1, 1, False, set(Wait)),
        (900, 1, False, {Wait.UNTIL_STALLED, Wait.THROUGH_OUTAGE}),
        (60, 60, False, {Wait.THROUGH_OUTAGE}),
        (0, 0, True, {Wait.THROUGH_OUTAGE}),
        (301, 301, False, set()),
    ],
)
def test_wait_for_storage_depends_on_its_progress(
    age: float, idle: float, has_stalled: bool, expected: set
) -> None:
    assert {
        wait for wait in Wait if keeps_waiting(wait, age=age, idle=idle, has_stalled=has_stalled)
    } == expected
