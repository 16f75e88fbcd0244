"""Scenarios drawn from seeds: whatever goes wrong, the invariants hold, and the seed replays to the letter."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from support.simulation.fault_spec import VERBS
from support.simulation.scenario import Outcome, Scenario, draw, play

FEW = (1, 4, 13, 24, 37)
"""Seeds of the default run: between them partitions, outages of the broker, starved nodes, a failover, a flip-flop."""


def told(scenario: Scenario, seed: int, outcome: Outcome) -> str:
    violations = "\n".join(map(str, outcome.violations))
    return f"seed {seed}:\n{scenario}\n{violations}"


@pytest.mark.parametrize("seed", FEW)
def test_invariants_hold(seed: int) -> None:
    scenario = draw(seed, nodes=30)
    outcome = play(scenario, seed)
    assert not outcome.violations, told(scenario, seed, outcome)
    assert outcome.worlds >= 1


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("seed", range(100, 200))
def test_invariants_hold_in_many(seed: int) -> None:
    scenario = draw(seed, nodes=60, long=True)
    outcome = play(scenario, seed)
    assert not outcome.violations, told(scenario, seed, outcome)


def test_a_seed_replays_to_the_letter_and_another_does_not() -> None:
    scenario = draw(4, nodes=20)
    first, again, other = play(scenario, 4), play(scenario, 4), play(scenario, 5)
    assert (first.digest, first.lines) == (again.digest, again.lines)
    assert first.digest != other.digest


def test_a_seed_replays_in_another_process_whatever_its_hashes_are() -> None:
    """Sets of strings come in another order in every process; nothing may depend on it."""
    program = "from support.simulation.scenario import draw, play; print(play(draw(4, nodes=20), 4).digest)"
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


def test_what_is_drawn_can_be_written_down_and_read_again() -> None:
    for seed in range(200):
        scenario = draw(seed)
        assert Scenario.parse(str(scenario)) == scenario
        assert draw(seed) == scenario


def test_draws_reach_every_fault() -> None:
    drawn = {fault.verb for seed in range(300) for fault in draw(seed).faults}
    assert drawn == set(VERBS)
    assert any(draw(seed).storm for seed in range(50))
    assert any(fault.seconds == 60.0 for seed in range(100) for fault in draw(seed, long=True).faults)
