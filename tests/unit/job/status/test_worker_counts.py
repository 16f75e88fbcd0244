"""Tests for counting active workers and spares."""

from __future__ import annotations

import pytest

from reknit.events import Member
from reknit.job.status.text import count_spares, describe_group_size


def members(active: int, spare: int) -> list[Member]:
    return [
        Member(
            worker=f"w{i}",
            incarnation=1,
            node="n",
            pid=1,
            address="a:1",
            role="active" if i < active else "spare",
        )
        for i in range(active + spare)
    ]


@pytest.mark.parametrize(
    ("active", "spare", "slots", "expected"),
    [
        (0, 0, 0, "0 workers"),
        (1, 0, 0, "1 worker"),
        (2, 1, 0, "2 workers and 1 spare"),
        (2, 2, 8, "2 workers and 2 spares"),
        (9, 0, 2, "2 workers and 7 spares"),
        (3, 1, 2, "2 workers and 2 spares"),
        (2, 0, 2, "2 workers"),
    ],
)
def test_headcount_lists_workers_and_spares(
    active: int, spare: int, slots: int, expected: str
) -> None:
    assert describe_group_size(members(active, spare), slots) == expected


def test_spare_count_never_exceeds_member_count() -> None:
    for active in range(5):
        for spare in range(4):
            for slots in range(7):
                assert 0 <= count_spares(members(active, spare), slots) <= active + spare
