"""What the checkpoint benchmark makes of its times."""

from __future__ import annotations

import itertools

import pytest

from checkpoint import cost, misses


def test_a_save_costs_what_the_steps_after_it_take_longer_on_a_machine_that_gets_slower():
    took, saves = [1.0 + 0.01 * (step - 32) for step in range(60)], [20, 30, 40]
    took[31] += 1.0  # has nothing to do with a save
    assert cost([*itertools.accumulate(took)], saves, 5, 5) == pytest.approx((0.0, 1.0), abs=1e-9)
    for step in saves:
        took[step] += 0.5
        took[step + 2] += 0.25  # while it is written
    assert cost([*itertools.accumulate(took)], saves, 5, 5) == pytest.approx((0.75, 1.0))


@pytest.mark.parametrize(
    ("stall", "durable", "overhead", "missed"), [(5, 75, 3.0, 0), (6, 80, 3.1, 3), (5, 75, float("nan"), 1)]
)
def test_bars(stall, durable, overhead, missed):
    found = {"reknit": {"stall_ms": stall, "durable_ms": durable}, "dcp": {"stall_ms": 10, "durable_ms": 100}}
    assert len(misses(found | {"overhead_pct": overhead})) == missed
