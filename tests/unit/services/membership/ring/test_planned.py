"""Tests for which membership changes are planned (graceful)."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from support.membership.fake_cluster import FakeCluster, open_ring


def joins() -> FakeCluster:
    cluster = open_ring("a-0", "b-0")
    cluster.register("c-0")
    cluster.until(lambda: "c-0" in cluster.members)
    return cluster


def promotes() -> FakeCluster:
    cluster = open_ring("a-0", "b-0", "c-0", max_nodes=2)
    assert cluster.roles["c-0"] == "spare"
    cluster.scale(3)
    cluster.until(lambda: cluster.roles["c-0"] == "active")
    return cluster


def leaves() -> FakeCluster:
    cluster = open_ring("a-0", "b-0", "c-0")
    cluster.leaving("b-0")
    cluster.idle("b-0")
    cluster.until(lambda: "b-0" not in cluster.members)
    return cluster


@pytest.mark.parametrize("play", [joins, promotes, leaves])
def test_change_is_planned_when_no_worker_is_lost(play: Callable[[], FakeCluster]) -> None:
    assert [w.planned for w in play().worlds] == [False, True]


def all_workers_lost() -> FakeCluster:
    cluster = open_ring("a-0")
    cluster.kill("a-0")
    cluster.run(1.0)
    cluster.register("a-0", 2)
    cluster.until(lambda: cluster.world.status == "running")
    return cluster


def resumes() -> FakeCluster:
    cluster = open_ring("a-0", "b-0", min_nodes=2)
    cluster.kill("b-0")
    cluster.run(1.0)
    assert cluster.world.status == "paused"
    cluster.register("b-0", 2)
    cluster.until(lambda: cluster.world.status == "running")
    return cluster


def pauses() -> FakeCluster:
    cluster = open_ring("a-0", "b-0", min_nodes=2)
    cluster.leaving("b-0")
    cluster.idle("b-0")
    cluster.until(lambda: cluster.world.status == "paused")
    return cluster


def dies() -> FakeCluster:
    cluster = open_ring("a-0", "b-0", "c-0")
    cluster.leaving("b-0")
    cluster.idle("b-0")
    cluster.kill("c-0")
    cluster.until(lambda: "c-0" not in cluster.members)
    return cluster


def killed_while_leaving() -> FakeCluster:
    cluster = open_ring("a-0", "b-0", "c-0")
    cluster.leaving("b-0")
    cluster.exited("b-0", code=-9)
    cluster.until(lambda: "b-0" not in cluster.members)
    return cluster


def breaks() -> FakeCluster:
    cluster = open_ring("a-0", "b-0", "c-0")
    cluster.broken("a-0", "b-0")
    cluster.until(lambda: len(cluster.worlds) == 2)
    return cluster


def finishes() -> FakeCluster:
    cluster = open_ring("a-0", "b-0", "c-0", spares=0, max_nodes=2)
    cluster.finished("a-0", 10)
    cluster.run(0.5)
    cluster.scale(3)
    cluster.run(3.0)
    cluster.kill("b-0")
    cluster.until(lambda: "b-0" not in cluster.members)
    return cluster


@pytest.mark.parametrize(
    "play", [all_workers_lost, resumes, pauses, dies, killed_while_leaving, breaks, finishes]
)
def test_change_is_unplanned_after_failure_or_pause(play: Callable[[], FakeCluster]) -> None:
    assert not play().world.planned


def test_agent_leave_is_unplanned() -> None:
    cluster = open_ring("a-0", "b-0", "c-0")
    cluster.node_left("b")
    cluster.until(lambda: "b-0" not in cluster.members)
    assert not cluster.world.planned


def test_join_during_ring_break_is_unplanned() -> None:
    cluster = open_ring("a-0", "b-0", "c-0")
    cluster.register("d-0")
    cluster.run(0.09)
    cluster.broken("a-0", "b-0")
    cluster.until(lambda: "d-0" in cluster.members)
    assert not cluster.world.planned


def test_final_membership_is_unplanned() -> None:
    cluster = open_ring("a-0", "b-0")
    cluster.finished("a-0", 10)
    cluster.finished("b-0", 10)
    cluster.until(lambda: cluster.world.status == "finished")
    assert not cluster.world.planned
