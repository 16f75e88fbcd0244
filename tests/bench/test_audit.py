"""The audit benchmark's own sums."""

from __future__ import annotations

import pytest
from audit import share

from reknit.worker.collective.redundant_computation import EVERY, due


def test_the_cost_is_what_audited_steps_take_longer() -> None:
    took = [0.002 if due(step) and step else 0.001 for step in range(4 * EVERY + 20)]
    found = share(took)
    assert found["audits"] == 4
    assert found["share"] == pytest.approx(1 / EVERY, abs=1e-5)
    assert share([0.001] * (2 * EVERY))["share"] == 0.0
