"""What the checkpoint benchmark makes of its times."""

from __future__ import annotations

import itertools

import pytest

from checkpoint import WINDOW, costs, misses, overheads


def test_a_save_costs_what_the_steps_after_it_take_longer():
    took = [9.0, 9.0, 9.0, *[1.0] * 60]
    took[20] += 0.5  # the step that follows the save
    took[22] += 0.25  # while it is written
    ended = [*itertools.accumulate(took)]
    assert costs(ended, [20, 40]) == pytest.approx([0.75, 0.0])
    assert costs(ended, [20 + WINDOW]) == pytest.approx([0.0])


def test_a_machine_that_gets_slower_is_no_overhead():
    took = [1.0 + 0.01 * (step - 22) for step in range(50)]
    took[20] += 0.4
    assert overheads([*itertools.accumulate(took)], [20, 30]) == pytest.approx([4.0, 0.0], abs=1e-9)


@pytest.mark.parametrize(
    ("stall", "durable", "overhead", "missed"), [(5, 75, 3.0, 0), (6, 80, 3.1, 3), (5, 75, float("nan"), 1)]
)
def test_bars(stall, durable, overhead, missed):
    found = {"reknit": {"stall_ms": stall, "durable_ms": durable}, "dcp": {"stall_ms": 10, "durable_ms": 100}}
    assert len(misses(found | {"overhead_pct": overhead})) == missed
