"""Tests for when a frozen, unresponsive or hung worker is evicted."""

from __future__ import annotations

import pytest

from reknit.events import ProcessStateChanged
from support.membership.fake_cluster import FakeCluster, full_ring


def gone(cluster: FakeCluster, worker: str) -> float:
    return cluster.until(lambda: worker not in cluster.members, 10.0)


def stuck(cluster: FakeCluster, worker: str, state: str) -> None:
    proc = cluster.workers[worker]
    cluster.publish(
        ProcessStateChanged(
            worker=worker, incarnation=proc.incarnation, node=proc.node, state=state, seconds=0.5
        )
    )


def test_frozen_worker_is_evicted_within_two_seconds() -> None:
    cluster = full_ring("a-0", "b-0", "c-0")
    cluster.workers["b-0"].sends_heartbeats = False
    cluster.later(0.6, lambda: stuck(cluster, "b-0", "T stopped"))
    assert 0.6 < gone(cluster, "b-0") < 2.0
    assert {e.source for e in cluster.world.evidence} == {"heartbeat", "frozen"}
    assert "no heartbeat for" in cluster.world.reason
    assert "process is frozen (state T stopped)" in cluster.world.reason


def test_frozen_report_does_not_evict_while_heartbeats_arrive() -> None:
    cluster = full_ring("a-0", "b-0")
    stuck(cluster, "b-0", "D uninterruptible")
    cluster.run(30.0)
    assert len(cluster.worlds) == 1


def test_running_report_clears_frozen_evidence() -> None:
    cluster = full_ring("a-0", "b-0")
    stuck(cluster, "b-0", "T stopped")
    stuck(cluster, "b-0", "R running")
    cluster.workers["b-0"].sends_heartbeats = False
    cluster.run(5.0)
    assert len(cluster.worlds) == 1


def test_missed_heartbeats_alone_do_not_evict() -> None:
    cluster = full_ring("a-0", "b-0", "c-0")
    cluster.workers["b-0"].sends_heartbeats = False
    cluster.run(60.0)
    assert len(cluster.worlds) == 1
    assert {d.worker for d in cluster.probes} == {"b-0"}, "the unresponsive worker must be probed"


def test_disconnect_with_missed_heartbeats_does_not_evict() -> None:
    """A worker that has only lost its broker connection keeps training, because the ring does not
    use the broker.
    """
    cluster = full_ring("a-0", "b-0", "c-0")
    cluster.workers["b-0"].sends_heartbeats = False
    cluster.disconnect(cluster.workers["b-0"].client_id)
    cluster.run(60.0)
    assert len(cluster.worlds) == 1


def test_host_lost_without_tcp_reset_is_evicted_quickly() -> None:
    cluster = full_ring("a-0", "b-0", "b-1", "c-0")
    cluster.nodes["b"] = False
    for name in ("b-0", "b-1"):
        cluster.workers[name].sends_heartbeats, cluster.workers[name].probe_result = False, "silent"
    assert gone(cluster, "b-0") < 2.5
    assert cluster.members == ["a-0", "c-0"]
    assert len(cluster.worlds) == 2
    assert {e.source for e in cluster.world.evidence} == {"heartbeat", "unreachable"}


def test_probe_timeout_does_not_evict_while_heartbeats_arrive() -> None:
    cluster = full_ring("a-0", "b-0")
    cluster.workers["b-0"].probe_result = "silent"
    cluster.disconnect(cluster.workers["b-0"].client_id)
    cluster.run(30.0)
    assert len(cluster.worlds) == 1


@pytest.mark.parametrize("phase", ["reduce", "recover", "finish"])
def test_frozen_node_is_detected_by_waiting_peers(phase: str) -> None:
    """When an agent and its worker freeze together, nothing reports it and the kernel still accepts
    connections.
    """
    cluster = full_ring("a-0", "b-0", "c-0")
    cluster.nodes["b"] = False
    cluster.workers["b-0"].sends_heartbeats = False
    for name in ("a-0", "c-0"):
        cluster.workers[name].phase, cluster.workers[name].in_phase = phase, 0.0
    assert gone(cluster, "b-0") < 3.0
    assert {e.source for e in cluster.world.evidence} == {"heartbeat", "progress"}


def test_unresponsive_worker_is_not_blamed_while_another_is_computing() -> None:
    cluster = full_ring("a-0", "b-0", "c-0")
    cluster.nodes["b"] = False
    cluster.workers["b-0"].sends_heartbeats = False
    cluster.workers["a-0"].phase, cluster.workers["a-0"].in_phase = "reduce", 0.0
    cluster.run(20.0)
    assert len(cluster.worlds) == 1


def test_worker_holding_gil_is_not_evicted() -> None:
    """The worker misses heartbeats and blocks its peers, but its agent is responsive and reports no
    problem.
    """
    cluster = full_ring("a-0", "b-0", "c-0")
    cluster.workers["b-0"].sends_heartbeats = False
    for name in ("a-0", "c-0"):
        cluster.workers[name].phase = "reduce"
    cluster.run(20.0)
    assert len(cluster.worlds) == 1


def test_long_step_on_disconnected_node_does_not_evict() -> None:
    cluster = full_ring("a-0", "b-0", "c-0")
    cluster.nodes["b"] = False
    cluster.workers["b-0"].sends_heartbeats = False
    for name in ("a-0", "c-0"):
        proc = cluster.workers[name]
        proc.phase, proc.in_phase, proc.step_seconds = "reduce", 0.0, 20.0
    cluster.run(20.0)
    assert len(cluster.worlds) == 1


@pytest.mark.parametrize("limit", [2.0, 20.0, 60.0])
@pytest.mark.parametrize(
    ("phase", "others", "ahead"),
    [
        ("compute", "reduce", 0),
        ("user", "reduce", 1),
        ("evaluate", "reduce", 1),
        ("user", "finish", 1),
    ],
)
def test_hung_worker_is_evicted_after_stuck_after_timeout(
    limit: float, phase: str, others: str, ahead: int
) -> None:
    """A worker can hang within a step, or between steps where scripts save and evaluate."""
    cluster = full_ring("a-0", "b-0", "c-0", stuck_after=limit)
    begin = cluster.now
    for name in ("a-0", "c-0"):
        cluster.workers[name].phase, cluster.workers[name].step, cluster.workers[name].in_phase = (
            others,
            7 + ahead,
            0.0,
        )
    proc = cluster.workers["b-0"]
    proc.step, proc.phase, proc.in_phase = 7, phase, 0.0
    cluster.until(lambda: "b-0" not in cluster.members, limit + 10)
    assert limit <= cluster.now - begin <= limit + 1.0
    assert cluster.world.evidence[0].source == "progress"
    assert f"(timeout {limit:g} s)" in cluster.world.reason


def test_hang_is_detected_while_planned_change_is_pending() -> None:
    cluster = full_ring("a-0", "b-0", "c-0", stuck_after=5.0)
    cluster.ring = cluster.world.generation
    for name in ("a-0", "c-0"):
        cluster.workers[name].phase, cluster.workers[name].step, cluster.workers[name].in_phase = (
            "reduce",
            7,
            0.0,
        )
    cluster.workers["b-0"].step, cluster.workers["b-0"].in_phase = 7, 0.0
    for name in ("d-0", "e-0"):
        cluster.register(name)
        cluster.run(1.0)
    assert [w.planned for w in cluster.worlds] == [False, True, True]
    cluster.until(lambda: "b-0" not in cluster.members, 5.0)
    assert not cluster.world.planned
    assert cluster.world.evidence[0].source == "progress"
    worlds = len(cluster.worlds)
    cluster.run(20.0)
    assert len(cluster.worlds) == worlds, "heartbeats from the previous ring must be ignored"


def test_worker_that_makes_progress_is_not_evicted() -> None:
    cluster = full_ring("a-0", "b-0", stuck_after=5.0)
    for step in range(1, 10):
        cluster.workers["a-0"].phase = "reduce"
        cluster.workers["a-0"].step = cluster.workers["b-0"].step = step
        cluster.workers["a-0"].in_phase = cluster.workers["b-0"].in_phase = 0.0
        cluster.run(4.0)
    assert len(cluster.worlds) == 1


def test_hang_timeout_starts_when_peers_begin_waiting() -> None:
    cluster = full_ring("a-0", "b-0", "c-0", stuck_after=10.0)
    for proc in cluster.workers.values():
        proc.step, proc.in_phase = 7, 0.0
    cluster.run(15.0)
    for name in ("a-0", "c-0"):
        cluster.workers[name].phase, cluster.workers[name].in_phase = "reduce", 0.0
    cluster.run(9.0)
    assert len(cluster.worlds) == 1
    assert cluster.until(lambda: "b-0" not in cluster.members) < 2.0


def test_no_worker_is_hung_when_no_peer_waits() -> None:
    cluster = full_ring("a-0", "b-0", stuck_after=2.0)
    for proc in cluster.workers.values():
        proc.phase = "user"
    cluster.run(30.0)
    assert len(cluster.worlds) == 1


def enter(cluster: FakeCluster, worker: str, phase: str) -> None:
    cluster.workers[worker].phase, cluster.workers[worker].in_phase = phase, 0.0


@pytest.mark.parametrize(("phase", "is_evicted"), [("trainer", False), ("user", True)])
def test_default_timeout_does_not_apply_to_the_save_of_a_trainer(
    phase: str, is_evicted: bool
) -> None:
    cluster = full_ring("a-0", "b-0", stuck_after=0.0)
    enter(cluster, "a-0", "reduce")
    enter(cluster, "b-0", phase)
    cluster.run(130.0)
    assert ("b-0" not in cluster.members) == is_evicted


@pytest.mark.parametrize(
    ("phase", "limit"),
    [("compute", 10), ("user", 10), ("trainer", 10), ("evaluate", 10), ("warmup", 1)],
)
def test_only_a_first_micro_batch_may_delay_a_recovery_for_ten_times_the_timeout(
    phase: str, limit: float
) -> None:
    cluster = full_ring("a-0", "b-0", "c-0", stuck_after=limit)
    cluster.workers["b-0"].generation = 1
    enter(cluster, "b-0", phase)
    cluster.kill("c-0", silent=True)
    cluster.disconnect(cluster.workers["c-0"].client_id)
    assert gone(cluster, "c-0") < 0.01, "a death needs no report from a neighbor"
    enter(cluster, "a-0", "recover")
    cluster.run(9.0)
    assert 0.5 < gone(cluster, "b-0") < 1.5


def test_joiner_is_evicted_only_when_one_piece_of_the_state_exceeds_the_timeout() -> None:
    cluster = full_ring("a-0", stuck_after=2.0)
    cluster.sync_seconds = None
    cluster.register("b-0")
    enter(cluster, "a-0", "recover")
    enter(cluster, "b-0", "sync")
    cluster.run(30.0)
    for _ in range(5):
        enter(cluster, "b-0", "user")
        cluster.run(1.0)
    assert 0.5 < gone(cluster, "b-0") < 1.5


def test_worker_that_waits_for_the_state_is_not_blocked() -> None:
    cluster = full_ring("a-0", "b-0", stuck_after=1.0)
    enter(cluster, "b-0", "sync")
    cluster.run(20.0)
    assert len(cluster.worlds) == 1


def test_service_wakes_up_when_the_wait_after_three_deaths_ends() -> None:
    cluster = full_ring("a-0", "b-0", "c-0", "d-0")
    for name in "a-0", "b-0", "c-0":
        cluster.kill(name)
    assert 0.045 < gone(cluster, "a-0") < 0.05
