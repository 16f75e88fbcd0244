"""Tests for the simulation of bench/goodput_sim.py."""

from __future__ import annotations

import math

import pytest
from harness.spot_simulation import (
    Assumptions,
    Costs,
    Instance,
    availability,
    calibrate,
    draw_instances,
    goodput,
)
from harness.spot_trace import EventCost

SHORT = Assumptions(seconds=100.0, admit_every=10.0)
COSTS = Costs(kill_stall=8.0, notice_stall=2.0, return_stall=4.0, join=3.0)
SURVIVOR = Instance(0.0, 1000.0, notice=False)


def node_seconds(*instances: Instance) -> float:
    """Return the useful node-seconds of a job with these instances and one that is never
    preempted.
    """
    return round(goodput([SURVIVOR, *instances], 1, COSTS, SHORT) * SHORT.seconds, 6)


def test_calibration_averages_each_kind_of_event() -> None:
    measured = [
        EventCost("kill", 6.0, None),
        EventCost("return", 3.0, 2.0),
        EventCost("notice", 2.0, None),
        EventCost("kill", 10.0, None),
        EventCost("return", 5.0, 4.0),
    ]
    assert calibrate(measured) == COSTS


def test_goodput_is_one_when_no_instance_is_preempted() -> None:
    assert goodput([SURVIVOR] * 3, 3, COSTS, SHORT) == 1.0


@pytest.mark.parametrize(("notice", "stall"), [(False, 8), (True, 2)])
def test_preemption_stalls_the_survivors(notice: bool, stall: int) -> None:
    assert node_seconds(Instance(0.0, 50.0, notice)) == 150 - stall


def test_stalls_overlap() -> None:
    assert (
        node_seconds(Instance(0.0, 50.0, notice=False), Instance(0.0, 51.0, notice=True))
        == 3 * 50 + 42
    )


def test_new_instances_are_admitted_together_when_they_are_ready() -> None:
    assert (
        node_seconds(Instance(38.0, 1000.0, notice=False), Instance(45.0, 1000.0, notice=False))
        == 50 + 3 * 46
    )


def test_instance_costs_nothing_when_it_is_preempted_before_admission() -> None:
    assert node_seconds(Instance(41.0, 49.0, notice=False)) == 100


def test_instances_depend_only_on_the_seed() -> None:
    first, again, other = (draw_instances(10, Assumptions(), seed) for seed in (1, 1, 2))
    assert first == again != other


def test_goodput_matches_the_formula_for_poisson_preemptions() -> None:
    """The job trains at a given time if no preemption occurred within one stall before that
    time.
    """
    nodes, assumptions = 2000, Assumptions(admit_every=1.0)
    instances = draw_instances(nodes, assumptions, seed=0)
    available = availability(instances, nodes, assumptions)
    assert available == pytest.approx(
        assumptions.lifetime / (assumptions.lifetime + assumptions.absence), abs=0.002
    )
    expected = available * math.exp(-20.0 * nodes * available / assumptions.lifetime)
    assert goodput(instances, nodes, Costs(20.0, 20.0, 0.0, 0.0), assumptions) == pytest.approx(
        expected, abs=0.03
    )
