"""Tests for the heartbeat rate as a function of the number of workers."""

from __future__ import annotations

import pytest

from reknit.events import heartbeats


def test_total_heartbeat_rate_is_at_most_1000_per_second() -> None:
    rates = {
        members: members / heartbeats.heartbeat_stride(members) / heartbeats.INTERVAL
        for members in range(1, 1001)
    }
    assert max(rates.values()) <= 1000
    assert rates[250] == 1000  # Up to this size, workers send heartbeats at the full rate.


@pytest.mark.parametrize(("members", "heartbeat_stride"), [(0, 4), (3, 1), (251, 2), (501, 4)])
def test_heartbeat_stride_depends_on_member_count(members: int, heartbeat_stride: int) -> None:
    assert heartbeats.heartbeat_stride(members) == heartbeat_stride
