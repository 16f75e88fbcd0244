"""The benchmark's own sums."""

from __future__ import annotations

import pytest
from told_steps import cost

from reknit.worker.ring.step_timeline import is_told


def test_the_cost_is_what_told_steps_take_more_than_those_around_them() -> None:
    found = cost([0.0055 if is_told(step) else 0.005 for step in range(1, 400)])
    assert found == {"told_us": 500.0, "step_ms": 5.0, "share": pytest.approx(0.01)}
