"""How often workers of large worlds say that they are there."""

from __future__ import annotations

import pytest

from reknit.events import heartbeats


def test_services_hear_a_thousand_workers_a_thousand_times_a_second() -> None:
    rates = {members: members / heartbeats.one_in(members) / heartbeats.INTERVAL for members in range(1, 1001)}
    assert max(rates.values()) <= 1000
    assert rates[250] == 1000  # smaller worlds beat as often as they can


@pytest.mark.parametrize(("members", "one_in"), [(0, 4), (3, 1), (251, 2), (501, 4)])
def test_heartbeats_that_are_sent(members: int, one_in: int) -> None:
    assert heartbeats.one_in(members) == one_in
