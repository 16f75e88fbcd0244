"""Tests for ring links that break while the workers at both ends are alive."""

from __future__ import annotations

import itertools

import pytest

from support.membership.fake_cluster import full_ring


def test_broken_link_starts_new_generation_with_same_members() -> None:
    cluster = full_ring("a-0", "b-0", "c-0")
    cluster.broken("a-0", "b-0", error="ECONNRESET")
    cluster.broken("b-0", "a-0")
    took = cluster.until(lambda: len(cluster.worlds) == 2)
    assert 0.14 < took < 0.25
    assert cluster.members == ["a-0", "b-0", "c-0"]
    assert (cluster.world.removed, cluster.world.added) == ((), ())
    assert cluster.world.reason == (
        "link a-0–b-0 broke (a-0 lost its next: ECONNRESET), but no worker died; 3 workers continue"
    )
    assert {e.source for e in cluster.world.evidence} == {"ring"}
    assert cluster.world.restarts == 0


def test_divergence_rebuilds_ring_without_waiting_for_death() -> None:
    cluster = full_ring("a-0", "b-0", "c-0")
    cluster.broken(
        "b-0",
        "a-0",
        error="diverged: step 4 was computed with weights 1 there, 2 here",
        diverged=True,
    )
    cluster.broken("c-0", "b-0", error="closed by the peer")
    assert cluster.until(lambda: len(cluster.worlds) == 2) < 0.05
    assert cluster.members == ["a-0", "b-0", "c-0"]
    assert cluster.world.reason.startswith(
        "b-0 reset the ring because results differ (diverged: step 4 was computed with"
    )
    cluster.broken("b-0", "a-0", error="again", diverged=True)
    assert cluster.until(lambda: len(cluster.worlds) == 3) < 0.1
    cluster.run(3.0)
    assert len(cluster.worlds) == 3


def test_cascading_break_reports_cause_one_change() -> None:
    names = [f"{n}-0" for n in "abcdef"]
    cluster = full_ring(*names)
    for i, name in enumerate(names):
        cluster.later(0.002 * i, lambda a=name, b=names[(i + 1) % 6]: cluster.broken(a, b))
        cluster.later(0.002 * i + 0.001, lambda a=name, b=names[i - 1]: cluster.broken(a, b))
    cluster.run(5.0)
    assert len(cluster.worlds) == 2


def test_break_followed_by_death_causes_one_change() -> None:
    cluster = full_ring("a-0", "b-0", "c-0")
    cluster.broken("a-0", "b-0")
    cluster.later(0.1, lambda: cluster.kill("b-0"))
    cluster.run(5.0)
    assert len(cluster.worlds) == 2
    assert cluster.members == ["a-0", "c-0"]


def test_peer_is_probed_after_unexplained_break() -> None:
    cluster = full_ring("a-0", "b-0", "c-0")
    cluster.kill("b-0", silent=True)
    cluster.broken("a-0", "b-0")
    cluster.broken("c-0", "b-0")
    assert cluster.until(lambda: "b-0" not in cluster.members) < 0.1
    assert [e.source for e in cluster.world.evidence] == ["refused", "ring", "ring"]


def test_peer_that_also_reports_break_is_not_probed() -> None:
    cluster = full_ring("a-0", "b-0", "c-0")
    cluster.broken("a-0", "b-0")
    cluster.broken("b-0", "a-0")
    cluster.run(5.0)
    assert not cluster.probes


@pytest.mark.parametrize("generation", [0, 99])
def test_reports_from_different_generation_are_ignored(generation: int) -> None:
    cluster = full_ring("a-0", "b-0", "c-0")
    cluster.broken("a-0", "b-0", generation=generation)
    cluster.run(2.0)
    assert len(cluster.worlds) == 1


def test_late_report_from_previous_generation_is_ignored() -> None:
    cluster = full_ring("a-0", "b-0", "c-0")
    cluster.kill("b-0")
    cluster.run(1.0)
    cluster.broken("a-0", "b-0", generation=1)
    cluster.broken("c-0", "b-0", generation=1)
    cluster.run(2.0)
    assert len(cluster.worlds) == 2


def test_reports_involving_nonmembers_are_ignored() -> None:
    cluster = full_ring("a-0", "b-0", "c-0")
    cluster.register("x-0")
    cluster.broken("x-0", "a-0")
    cluster.broken("a-0", "nobody")
    cluster.broken("a-0", "a-0")
    cluster.run(0.05)
    assert len(cluster.worlds) == 1


def test_reports_from_both_neighbors_do_not_evict() -> None:
    """Reports from both ring neighbors are the same kind of evidence, and eviction requires two
    kinds.
    """
    cluster = full_ring("a-0", "b-0", "c-0")
    cluster.broken("a-0", "b-0")
    cluster.broken("c-0", "b-0")
    cluster.run(3.0)
    assert cluster.members == ["a-0", "b-0", "c-0"]


def test_break_report_with_missed_heartbeats_evicts_worker() -> None:
    cluster = full_ring("a-0", "b-0", "c-0")
    cluster.workers["b-0"].sends_heartbeats = False
    cluster.run(3.0)
    assert len(cluster.worlds) == 1
    cluster.broken("a-0", "b-0")
    assert cluster.until(lambda: "b-0" not in cluster.members) < 0.2


def test_repeatedly_broken_link_is_avoided_without_eviction() -> None:
    cluster = full_ring("a-0", "b-0", "c-0", "d-0")
    for _ in range(2):
        cluster.committed(10)
        cluster.broken("b-0", "c-0")
        cluster.broken("c-0", "b-0")
        cluster.run(1.0)
    assert sorted(cluster.members) == ["a-0", "b-0", "c-0", "d-0"]
    ring = cluster.members + cluster.members[:1]
    assert {"b-0", "c-0"} not in [set(pair) for pair in itertools.pairwise(ring)]
    assert "b-0–c-0 broke repeatedly: reordering the ring" in cluster.world.reason


def test_rebuilds_back_off_when_no_step_is_committed() -> None:
    cluster = full_ring("a-0", "b-0", "c-0")
    waits = []
    for _ in range(6):
        before = len(cluster.worlds)
        cluster.broken("a-0", "b-0")
        cluster.broken("b-0", "a-0")
        waits.append(cluster.until(lambda before=before: len(cluster.worlds) > before, 10.0))
    assert waits == sorted(waits)
    assert waits[0] < 0.3
    assert 2.9 < waits[-1] < 3.3
    cluster.committed(20)
    cluster.broken("a-0", "b-0")
    cluster.broken("b-0", "a-0")
    cluster.run(0.3)
    assert len(cluster.worlds) == 8


def test_joining_worker_that_dies_before_connecting_is_evicted() -> None:
    cluster = full_ring("a-0", "b-0")
    cluster.register("c-0")
    cluster.run(1.0)
    cluster.broken("b-0", "c-0")
    cluster.kill("c-0")
    cluster.run(1.0)
    assert cluster.members == ["a-0", "b-0"]
