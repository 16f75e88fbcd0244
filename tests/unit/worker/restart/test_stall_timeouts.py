"""Tests that each pending collective is compared with its own timeout."""

from unittest import mock

import pytest

from reknit.worker.restart.hang_detection import StallTracker


@pytest.mark.parametrize(("now", "timed_out"), [(101, False), (110, True)])
def test_recent_collective_with_a_short_timeout(now: float, timed_out: bool) -> None:
    tracker = StallTracker(mock.Mock(), stall_after=1)
    tracker._wall_time = lambda: now
    old = mock.Mock(is_p2p=False, created_at=0, timeout=600)
    recent = mock.Mock(is_p2p=False, created_at=100, timeout=10)
    assert tracker._recorded_wait(now - 100, [old, recent]).timed_out == timed_out
