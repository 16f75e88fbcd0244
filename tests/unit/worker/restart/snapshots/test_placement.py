"""Tests for the placement of snapshot replicas."""

from __future__ import annotations

import collections
import itertools

import pytest

from reknit.worker.restart.snapshots.placement import NodeDemand, place_replicas


def in_racks(racks: str, budget: int = 1000) -> list[NodeDemand]:
    return [
        NodeDemand(f"{rack}{number}", 1, budget, ("", "", rack))
        for number, rack in enumerate(racks)
    ]


@pytest.mark.parametrize("count", [2, 3, 4, 7, 64])
def test_replica_is_half_of_the_nodes_away_without_labels(count: int) -> None:
    placement = place_replicas([NodeDemand(str(number), 1, 6) for number in range(count)])
    assert placement.holders == {
        str(number): str((number + count // 2) % count) for number in range(count)
    }
    assert set(placement.needed_bytes.values()) == {6}


def test_single_node_has_no_replica() -> None:
    placement = place_replicas(in_racks("a"))
    assert (placement.holders, placement.needed_bytes) == ({}, {"a0": 3})


@pytest.mark.parametrize("count", range(2, 7))
def test_replicas_leave_their_rack_with_the_least_possible_load(count: int) -> None:
    for racks in itertools.product("abc", repeat=count):
        largest = max(collections.Counter(racks).values())
        if largest == count:
            continue
        placement = place_replicas(in_racks("".join(racks)))
        load = collections.Counter(placement.holders.values())
        assert sum(node[0] != holder[0] for node, holder in placement.holders.items()) == count
        assert max(load.values()) == -(-largest // (count - largest))
        assert all(needed == 3 + 3 * load[node] for node, needed in placement.needed_bytes.items())


def test_zones_take_precedence_over_racks() -> None:
    nodes = [NodeDemand(name, 1, 1000, ("", *name)) for name in ("x1", "x2", "x3", "y1")]
    assert all(node[0] != holder[0] for node, holder in place_replicas(nodes).holders.items())


def test_placement_is_balanced_when_the_small_rack_lacks_memory() -> None:
    assert set(place_replicas(in_racks("aaab", budget=6)).needed_bytes.values()) == {6}


@pytest.mark.parametrize(("budget", "replicas"), [(6, 3), (7, 4)])
def test_leaving_node_has_a_replica_but_holds_none(budget: int, replicas: int) -> None:
    first, *others = in_racks("aabb", budget)
    placement = place_replicas([first._replace(leaving=True), *others])
    assert first.name in placement.holders.keys() - placement.holders.values()
    assert len(placement.holders) == replicas
    assert max(placement.needed_bytes.values()) <= budget
