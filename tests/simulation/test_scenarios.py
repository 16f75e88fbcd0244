"""Tests that the invariants hold in random fault scenarios and that each seed is reproducible."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from support.simulation.fault_spec import FAULT_TYPES
from support.simulation.scenario import Outcome, Scenario, draw, play

FEW = (1, 4, 13, 24, 37)
"""Default seeds.

Together they cover partitions, broker outages, starved nodes, a failover and a flapping link.
"""


def failure_message(scenario: Scenario, seed: int, outcome: Outcome) -> str:
    violations = "\n".join(map(str, outcome.violations))
    return f"seed {seed}:\n{scenario}\n{violations}"


@pytest.mark.parametrize("seed", FEW)
def test_invariants_hold(seed: int, exhaustive: bool) -> None:
    scenario = draw(seed, nodes=30 if exhaustive else 10)
    outcome = play(scenario, seed)
    assert not outcome.violations, failure_message(scenario, seed, outcome)
    assert outcome.worlds >= 1


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(100, 100 + int(os.environ.get("REKNIT_SCENARIOS", "2"))))
def test_invariants_hold_in_long_scenarios(seed: int) -> None:
    """REKNIT_SCENARIOS sets the number of scenarios. Each takes several seconds."""
    scenario = draw(seed, nodes=60, long=True)
    outcome = play(scenario, seed)
    assert not outcome.violations, failure_message(scenario, seed, outcome)


@pytest.mark.slow
def test_simulation_is_determined_by_seed() -> None:
    scenario = draw(4, nodes=20)
    first, again, other = play(scenario, 4), play(scenario, 4), play(scenario, 5)
    assert (first.digest, first.lines) == (again.digest, again.lines)
    assert first.digest != other.digest


@pytest.mark.slow
def test_simulation_is_independent_of_python_hash_seed() -> None:
    """The iteration order of string sets differs between processes and must not affect the
    simulation.
    """
    program = (
        "from support.simulation.scenario import draw, play; print(play(draw(4, nodes=20), "
        "4).digest)"
    )
    command = [sys.executable, "-c", program]
    printed = [
        subprocess.run(
            command,
            env={**os.environ, "PYTHONHASHSEED": hashes, "PYTHONPATH": os.pathsep.join(sys.path)},
            capture_output=True,
            text=True,
            check=True,
            timeout=100,
        ).stdout
        for hashes in ("1", "2")
    ]
    assert printed[0] == printed[1]
    assert printed[0].strip()


def test_random_scenario_round_trips_through_text() -> None:
    for seed in range(200):
        scenario = draw(seed)
        assert Scenario.parse(str(scenario)) == scenario
        assert draw(seed) == scenario


def test_random_scenarios_cover_every_fault_type() -> None:
    drawn = {fault.kind for seed in range(300) for fault in draw(seed).faults}
    assert drawn == set(FAULT_TYPES)
    assert any(draw(seed).storm for seed in range(50))
    assert any(
        fault.seconds == 60.0 for seed in range(100) for fault in draw(seed, long=True).faults
    )
