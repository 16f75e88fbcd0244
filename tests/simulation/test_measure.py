"""Tests for the detection time and the gossip traffic of simulated clusters."""

from __future__ import annotations

from support.simulation.measure import MeasureConfig, measure


def test_simultaneous_crashes_cause_one_membership_change() -> None:
    found = measure(MeasureConfig(nodes=40, crash=4, loss=0.01, seed=7))
    assert found.first_s is not None
    assert found.last_s is not None
    assert found.known_s is not None
    assert 0.9 < found.first_s <= found.last_s <= found.known_s < 2.2
    assert (found.world_changes, found.false_evictions) == (1, 0)
    assert 10 < found.msgs_per_node_s < 40
    assert 100 < found.bytes_per_node_s < 10_000


def test_starved_nodes_are_not_evicted() -> None:
    found = measure(MeasureConfig(nodes=30, starved=0.1, seconds=3))
    assert (found.world_changes, found.false_evictions) == (1, 0)


def test_membership_is_stable_without_faults() -> None:
    assert measure(MeasureConfig(nodes=10, crash=0, seconds=5)).world_changes == 0
