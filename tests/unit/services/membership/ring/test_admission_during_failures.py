"""Tests for which workers continue the run when members fail or leave while joining workers are
syncing.
"""

from __future__ import annotations

import pytest

from support.membership.fake_cluster import FakeCluster


def ring_of(*workers: str, **spec: object) -> FakeCluster:
    """Start a ring with committed steps in which joining workers sync only when the test calls
    `caught_up`.
    """
    cluster = FakeCluster(**{"min_nodes": 1, "max_nodes": 8, "last_call": 0.5, **spec})
    for worker in workers:
        cluster.register(worker)
    cluster.run(2.0)
    cluster.committed(3)
    cluster.sync_seconds = None
    return cluster


def test_unsynced_worker_is_admitted_to_resume_paused_job() -> None:
    cluster = ring_of("a-0", "b-0", min_nodes=2)
    cluster.kill("b-0")
    cluster.run(1.0)
    assert cluster.world.status == "paused"
    cluster.register("c-0")
    assert cluster.until(lambda: cluster.world.status == "running") < 0.5
    assert cluster.members == ["a-0", "c-0"]


def test_waiting_worker_is_admitted_to_avoid_pause() -> None:
    cluster = ring_of("a-0", "b-0", min_nodes=2)
    cluster.register("c-0")
    cluster.kill("b-0")
    assert cluster.until(lambda: "b-0" not in cluster.members) < 0.01
    assert (cluster.world.status, cluster.members) == ("running", ["a-0", "c-0"])
    assert "c-0 joined" in cluster.world.reason
    log_state = cluster.services[0].view.log_state
    assert not log_state.workers["c-0"].has_state, "c-0 must continue syncing as a member"


@pytest.mark.parametrize("seconds", [0.0, 1.0], ids=["waiting", "syncing"])
def test_joiner_forms_ring_when_all_other_members_are_lost(seconds: float) -> None:
    cluster = ring_of("a-0")
    cluster.register("c-0")
    cluster.run(seconds)
    cluster.kill("a-0")
    cluster.run(2.0)
    assert (cluster.world.status, cluster.members) == ("running", ["c-0"])
    assert cluster.services[0].view.log_state.workers["c-0"].has_state


def test_synced_worker_waits_for_minimum_nodes() -> None:
    cluster = ring_of("a-0", "b-0", min_nodes=2)
    cluster.register("c-0")
    cluster.run(1.0)
    cluster.caught_up("c-0")
    cluster.kill("a-0")
    cluster.kill("b-0")
    cluster.run(10.0)
    assert (cluster.world.status, cluster.members) == ("paused", ["c-0"])
    cluster.register("d-0")
    assert cluster.until(lambda: cluster.world.status == "running") < 0.15
    assert cluster.members == ["c-0", "d-0"]
    log_state = cluster.services[0].view.log_state
    assert (log_state.workers["c-0"].has_state, log_state.workers["d-0"].has_state) == (True, False)


def test_all_waiting_workers_are_admitted_when_no_member_is_synced() -> None:
    cluster = ring_of("a-0", "b-0", min_nodes=2)
    cluster.register("c-0")
    cluster.kill("b-0")
    cluster.run(1.0)
    assert cluster.members == ["a-0", "c-0"], "c-0 must be admitted while it is still syncing"
    cluster.register("d-0")
    cluster.register("e-0")
    cluster.run(1.0)
    cluster.kill("a-0")
    cluster.run(1.0)
    assert cluster.members == ["c-0", "d-0", "e-0"]
    assert cluster.world.status == "running"


def test_drained_member_stays_until_idle() -> None:
    cluster = ring_of("a-0")
    cluster.register("b-0")
    cluster.drain("a")
    cluster.leaving("a-0")
    cluster.run(10.0)
    assert cluster.members == ["a-0", "b-0"]
    cluster.caught_up("b-0")
    assert cluster.world.leaving == ("a-0",)
    assert cluster.world.planned
    cluster.idle("a-0")
    cluster.until(lambda: cluster.members == ["b-0"])
    assert cluster.world.planned
    assert cluster.end is None


def test_waiting_workers_restart_run_when_last_member_leaves() -> None:
    cluster = ring_of("a-0")
    cluster.register("b-0")
    cluster.run(1.0)
    cluster.leaving("a-0")
    cluster.finished("a-0", 5)
    cluster.run(3.0)
    assert cluster.members == ["b-0"]
    assert cluster.world.status == "running"
    assert cluster.end is None


def waiting(cluster: FakeCluster) -> list[str]:
    """Return the nonmember workers that the membership service considers alive."""
    return [w.worker for w in cluster.services[0].view.log_state.waiting]


@pytest.mark.parametrize("agent", ["gone before", "gone after", "silent"])
def test_registration_sent_just_before_death_does_not_stay_pending(agent: str) -> None:
    """The node was killed, so no agent reports the exit, and the disconnect arrives before the
    registration.
    """
    cluster = ring_of("a-0", "b-0", "c-0")
    proc = cluster.workers["c-0"]
    cluster.kill("c-0", silent=True)
    cluster.nodes["c"] = False
    cluster.disconnect(proc.client_id)
    cluster.until(lambda: "c-0" not in cluster.members)
    if agent == "gone before":
        cluster.node_left("c")
    proc.incarnation = 2
    cluster.reregister("c-0")
    if agent == "gone after":
        cluster.node_left("c")
    assert waiting(cluster) == ([] if agent == "gone after" else ["c-0"])
    cluster.until(lambda: not waiting(cluster), 5.0)
    cluster.run(10.0)
    assert cluster.members == ["a-0", "b-0"]


def test_waiting_worker_on_lost_host_is_dropped_after_one_minute() -> None:
    cluster = ring_of("a-0", "b-0")
    proc = cluster.register("c-0")
    cluster.disconnect(proc.client_id)
    proc.sends_heartbeats, proc.probe_result = False, "timed out"
    cluster.nodes["c"] = False
    cluster.run(50.0)
    assert waiting(cluster), "the worker may only be partitioned"
    cluster.until(lambda: not waiting(cluster), 20.0)
    cluster.until(lambda: cluster.services[0].view.log_state.nodes["c"].left, 5.0)
    assert len(cluster.worlds) == 1
    assert cluster.replay().log_state.waiting == []
