"""Tests for initial ring formation, minimum and maximum node counts, spares and scaling."""

from __future__ import annotations

import pytest

from reknit.events import AgentJoined, AgentLeft, JobFinished, TargetsSet
from support.membership.fake_cluster import TERMS, FakeCluster, FakeService


def test_ring_starts_immediately_when_all_expected_workers_register() -> None:
    cluster = FakeCluster(max_nodes=1, nproc_per_node=3)
    cluster.node("a", 3)
    cluster.register("a-0")
    cluster.register("a-2")
    cluster.run(1.0)
    assert not cluster.worlds
    cluster.register("a-1")
    assert cluster.until(lambda: bool(cluster.worlds)) < 0.05
    assert cluster.members == ["a-0", "a-1", "a-2"]
    assert cluster.world.generation == 1
    assert cluster.world.added == ("a-0", "a-1", "a-2")
    assert cluster.world.reason == "ring started: 3 of 3 workers registered; 3 workers start"


@pytest.mark.parametrize("last_call", [0.5, 3.0, 10.0])
def test_ring_starts_after_last_call_timeout(last_call: float) -> None:
    cluster = FakeCluster(min_nodes=2, max_nodes=4, last_call=last_call)
    cluster.register("a-0")
    cluster.run(5.0)
    cluster.register("b-0")
    took = cluster.until(lambda: bool(cluster.worlds) and cluster.world.status == "running")
    assert last_call <= took <= last_call + 0.2
    assert cluster.members == ["a-0", "b-0"]


@pytest.mark.parametrize(
    "delays", [(0, 5, 25, 26), (0, 0, 0, 0), (0, 2.9, 3.1, 6.2), (0, 0.01, 3.0, 3.0)]
)
def test_staggered_nodes_are_all_admitted(delays: tuple[float, ...]) -> None:
    cluster = FakeCluster(min_nodes=2, max_nodes=4, last_call=3.0)
    for name, delay in zip("abcd", delays, strict=True):
        cluster.later(delay, lambda name=name: cluster.register(f"{name}-0") and None)
    cluster.run(max(delays) + 4.0)
    assert sorted(cluster.members) == ["a-0", "b-0", "c-0", "d-0"]
    first = next(w for w in cluster.worlds if w.status == "running")
    assert len(first.members) >= 2


def test_simultaneous_starts_form_one_membership_in_any_order() -> None:
    for order in (
        ["a-0", "b-0", "c-0", "d-0"],
        ["d-0", "b-0", "a-0", "c-0"],
        ["c-0", "d-0", "b-0", "a-0"],
    ):
        cluster = FakeCluster(min_nodes=1, max_nodes=4)
        for name in order:
            cluster.register(name)
        cluster.run(5.0)
        assert [w.generation for w in cluster.worlds] == [1]
        assert cluster.members == ["a-0", "b-0", "c-0", "d-0"]


def test_minimum_counts_nodes_and_not_workers() -> None:
    cluster = FakeCluster(min_nodes=2, max_nodes=2, nproc_per_node=2)
    cluster.register("a-0")
    cluster.register("a-1")
    cluster.run(10.0)
    assert not [w for w in cluster.worlds if w.status == "running"]
    cluster.register("b-0")
    cluster.run(4.0)
    assert cluster.members == ["a-0", "a-1", "b-0"]


def test_job_below_minimum_is_paused_and_reports_missing_nodes() -> None:
    cluster = FakeCluster(min_nodes=2, max_nodes=2)
    cluster.register("a-0")
    cluster.run(5.0)
    assert cluster.world.status == "paused"
    assert cluster.members == ["a-0"], "a waiting worker is still a member"
    assert cluster.world.awaiting == "1 more node (minimum 2; present: a)"
    count = len(cluster.worlds)
    cluster.run(60.0)
    assert len(cluster.worlds) == count, "an unchanged paused membership must not be republished"
    cluster.register("b-0")
    cluster.run(1.0)
    assert cluster.world.status == "running"
    assert cluster.members == ["a-0", "b-0"]
    assert cluster.world.awaiting == ""


def test_unregistered_processes_cause_no_change() -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=2)
    cluster.start("a-0")
    cluster.run(20.0)
    assert not cluster.worlds


def test_job_is_not_paused_when_no_worker_has_started() -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=1)
    cluster.node("a")
    cluster.run(30.0)
    assert not cluster.worlds


def test_pause_reports_no_loss_when_no_worker_has_registered() -> None:
    cluster = FakeCluster(min_nodes=2, max_nodes=2)
    cluster.start("a-0")
    cluster.run(5.0)
    assert (cluster.world.reason, cluster.world.awaiting) == ("no worker is ready yet", "2 nodes")


def test_job_pauses_below_minimum_and_resumes() -> None:
    cluster = FakeCluster(min_nodes=3, max_nodes=3)
    cluster.start_run("a-0", "b-0", "c-0")
    cluster.committed(3)
    cluster.kill("c-0")
    cluster.run(0.5)
    assert (cluster.world.status, cluster.members) == ("paused", ["a-0", "b-0"])
    assert cluster.world.awaiting == "1 more node (minimum 3; present: a, b)"
    assert "too few nodes to continue" in cluster.world.reason
    cluster.register("c-0", 2)
    assert cluster.until(lambda: cluster.world.status == "running") < 1.0
    assert cluster.members == ["a-0", "b-0", "c-0"]


def test_empty_membership_is_valid() -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=2)
    cluster.start_run("a-0", "b-0")
    cluster.committed(3)
    cluster.kill("a-0")
    cluster.kill("b-0")
    cluster.run(1.0)
    assert (cluster.world.status, cluster.members) == ("paused", [])
    assert len(cluster.worlds) == 2, "simultaneous deaths must cause one change"
    cluster.run(60.0)
    assert len(cluster.worlds) == 2
    cluster.register("b-0", 2)
    cluster.run(0.3)
    assert cluster.members == [], "the service must wait for the other worker to restart"
    cluster.register("a-0", 2)
    cluster.run(0.3)
    assert (cluster.world.status, cluster.members) == ("running", ["a-0", "b-0"])


def test_restart_after_total_loss_waits_only_for_known_nodes() -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=4, nproc_per_node=1, last_call=30.0)
    cluster.register("a-0")
    cluster.run(31.0)
    cluster.committed(3)
    cluster.kill("a-0")
    cluster.run(1.0)
    cluster.register("a-0", 2)
    assert cluster.until(lambda: cluster.world.status == "running") < 0.5


def test_extra_worker_becomes_spare_and_replaces_dead_worker() -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=2, last_call=1.0)
    cluster.register("a-0")
    cluster.register("b-0")
    cluster.run(2.0)
    cluster.register("c-0")
    cluster.run(1.0)
    assert cluster.roles == {"a-0": "active", "b-0": "active", "c-0": "spare"}
    assert "c-0 joined as a spare" in cluster.world.reason
    cluster.kill("a-0")
    cluster.run(0.1)
    assert cluster.members == ["c-0", "b-0"]
    assert cluster.roles == {"c-0": "active", "b-0": "active"}
    assert "c-0 was promoted from spare" in cluster.world.reason
    cluster.register("a-0", 2)
    cluster.run(1.0)
    assert cluster.roles["a-0"] == "spare"


def test_synced_spare_is_promoted_first() -> None:
    cluster = FakeCluster(min_nodes=3, max_nodes=2, last_call=0.5)
    cluster.start_run("a-0", "b-0", "c-0")
    cluster.committed(3)
    cluster.kill("c-0")
    cluster.run(1.0)
    cluster.sync_seconds = None
    cluster.register("d-0")
    cluster.register("e-0")
    cluster.run(1.0)
    assert cluster.roles == {"a-0": "active", "b-0": "active", "d-0": "spare", "e-0": "spare"}, (
        "the new workers must sync as spares"
    )
    cluster.caught_up("e-0")
    cluster.kill("a-0")
    cluster.run(1.0)
    assert cluster.members == ["e-0", "b-0", "d-0"]


def test_initial_spares_are_synced() -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=2, spares=1, last_call=0.5)
    cluster.start_run("a-0", "b-0", "c-0")
    cluster.sync_seconds = None
    cluster.register("d-0")
    cluster.run(1.0)
    log_state = cluster.services[0].view.log_state
    assert {name for name, w in log_state.workers.items() if w.has_state} == {"a-0", "b-0", "c-0"}


def test_ring_formation_waits_for_hot_spares() -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=1, nproc_per_node=1, spares=1)
    cluster.register("a-0")
    cluster.run(0.5)
    assert not cluster.worlds
    cluster.register("a-1")
    cluster.run(0.5)
    assert cluster.roles == {"a-0": "active", "a-1": "spare"}


def test_ring_formation_does_not_wait_for_rejected_worker() -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=2, last_call=30.0)
    cluster.register("a-0")
    cluster.register("b-0", run="another")
    assert cluster.until(lambda: bool(cluster.worlds)) < 1.0
    assert cluster.members == ["a-0"]


def test_scaling_up_sets_worker_target_for_each_node() -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=2, nproc_per_node=1)
    cluster.start_run("a-0", "b-0")
    assert cluster.targets == {}
    cluster.scale(5)
    assert cluster.until(lambda: bool(cluster.targets)) < 0.01
    assert cluster.targets == {"a": 3, "b": 2}
    assert "scaled to 5 workers on 2 nodes" in cluster.reasons
    cluster.run(1.0)
    assert len(cluster.worlds) == 1, "no new worker has registered yet"
    for name in ("a-1", "a-2", "b-1"):
        cluster.register(name)
    cluster.run(10.0)
    assert list(cluster.roles.values()) == ["active"] * 5
    assert [w.planned for w in cluster.worlds] == [False, True], (
        "one scaling request must cause one change"
    )


def test_scaling_down_does_not_change_roles() -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=2, nproc_per_node=2)
    cluster.start_run("a-0", "a-1", "b-0", "b-1")
    cluster.scale(2)
    cluster.run(0.5)
    assert cluster.targets == {"a": 1, "b": 1}
    assert set(cluster.roles.values()) == {"active"}
    for name in ("a-1", "b-1"):
        cluster.leaving(name)
    for i, name in enumerate(("a-1", "b-1")):
        cluster.later(0.03 * i, lambda name=name: cluster.idle(name))
    cluster.run(5.0)
    assert cluster.members == ["a-0", "b-0"]
    assert [w.planned for w in cluster.worlds] == [False, True]


def test_targets_are_published_only_when_they_change() -> None:
    cluster = FakeCluster(services=2, min_nodes=1, max_nodes=2)
    cluster.start_run("a-0", "b-0")
    for number in (3, 3, 4):
        cluster.scale(number)
        cluster.run(1.0)
    published = [e for _, e, _ in cluster.log if isinstance(e, TargetsSet)]
    assert [e.targets for e in published] == [{"a": 2, "b": 1}, {"a": 2, "b": 2}]
    assert len(cluster.worlds) == 1
    view = cluster.replay()
    assert view.log_state == cluster.services[0].view.log_state
    cluster.services[0] = FakeService(view)
    cluster.run(5.0)
    assert [e for _, e, _ in cluster.log if isinstance(e, TargetsSet)] == published


def test_stale_service_cannot_revert_targets() -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=2)
    cluster.start_run("a-0", "b-0")
    cluster.scale(3)
    old = cluster.services[0].view
    cluster.run(1.0)
    cluster.scale(2)
    cluster.run(1.0)
    assert cluster.targets == {"a": 1, "b": 1}
    cluster.services.append(
        FakeService(old)
    )  # This service has seen only the first request and republishes its targets.
    cluster.run(1.0)
    assert cluster.targets == {"a": 1, "b": 1}


def test_targets_are_published_again_for_next_run() -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=1)
    cluster.start_run("a-0")
    cluster.scale(2)
    cluster.run(1.0)
    cluster.publish(JobFinished(run="run1", outcome="stopped"))
    cluster.submit("run2", max_nodes=1)
    cluster.node("a")
    cluster.register("a-0", 2)
    cluster.run(1.0)
    cluster.scale(2)
    cluster.run(1.0)
    published = [(e.run, e.targets) for _, e, _ in cluster.log if isinstance(e, TargetsSet)]
    assert published == [("run1", {"a": 2}), ("run2", {"a": 2})]


def test_targets_are_rebalanced_when_nodes_join_or_leave() -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=2)
    cluster.start_run("a-0", "b-0")
    cluster.scale(4)
    cluster.run(0.5)
    cluster.node("c")
    cluster.run(0.5)
    assert cluster.targets == {"a": 2, "b": 1, "c": 1}
    cluster.node_left("b")
    cluster.run(0.5)
    assert cluster.targets == {"a": 2, "c": 2}


def test_members_include_connection_details() -> None:
    cluster = FakeCluster(max_nodes=1)
    proc = cluster.register("a-0", terms=TERMS)
    cluster.run(1.0)
    member = cluster.world.members[0]
    assert (member.worker, member.node, member.pid, member.address, member.incarnation) == (
        "a-0",
        "a",
        proc.pid,
        proc.address,
        1,
    )
    assert cluster.world.decided_by == "m0"


def test_node_with_killed_agent_is_marked_as_left_and_loses_target() -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=2)
    cluster.start_run("a-0", "b-0")
    cluster.scale(4)
    cluster.run(1.0)
    assert cluster.targets == {"a": 2, "b": 2}
    cluster.nodes["b"] = False
    cluster.kill("b-0", silent=True)
    cluster.disconnect(cluster.workers["b-0"].client_id)
    cluster.disconnect(0, "agent/b")
    cluster.run(50.0)
    assert cluster.targets == {"a": 2, "b": 2}, "the node may still return"
    cluster.run(15.0)
    assert cluster.targets == {"a": 4}
    left = [e for _, e, _ in cluster.log if isinstance(e, AgentLeft)]
    assert [e.node for e in left] == ["b"]
    cluster.node("b")
    cluster.run(1.0)
    assert cluster.targets == {"a": 2, "b": 2}


@pytest.mark.parametrize("agent_first", [True, False])
def test_stale_agent_loss_does_not_affect_new_agent(agent_first: bool) -> None:
    """The service declares the old agent lost just as the node returns, so that event follows the
    new join.
    """
    cluster = FakeCluster(min_nodes=1, max_nodes=2)
    cluster.start_run("a-0", "b-0")
    arrival = next(seq for seq, e, _ in cluster.log if isinstance(e, AgentJoined) and e.node == "b")
    cluster.nodes["b"] = False
    cluster.kill("b-0", silent=True)
    cluster.disconnect(cluster.workers["b-0"].client_id)
    cluster.run(5.0)
    if agent_first:
        cluster.node("b")
    cluster.register("b-0", incarnation=2)
    cluster.run(3.0)
    cluster.publish(AgentLeft(node="b", lost_join_seq=arrival, lost=True))
    cluster.run(3.0)
    assert cluster.members == ["a-0", "b-0"]
    assert not cluster.services[0].view.log_state.nodes["b"].left


def test_no_node_is_marked_as_left_during_broker_outage() -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=2)
    cluster.start_run("a-0", "b-0")
    cluster.nodes["b"] = False
    cluster.kill("b-0", silent=True)
    cluster.disconnect(0, "agent/b")
    cluster.run(10.0)
    cluster.broker_down = True
    cluster.run(55.0)
    assert not [e for _, e, _ in cluster.log if isinstance(e, AgentLeft)]
    cluster.broker_down = False
    cluster.run(70.0)
    assert [e.node for _, e, _ in cluster.log if isinstance(e, AgentLeft)] == ["b"]


def test_partitioned_node_is_restored_when_its_worker_registers() -> None:
    """The agent kept running during the partition, so it does not publish a new join event."""
    cluster = FakeCluster(min_nodes=1, max_nodes=2)
    cluster.start_run("a-0", "b-0")
    proc = cluster.workers["b-0"]
    for _ in range(2):
        cluster.nodes["b"], proc.sends_heartbeats, proc.probe_result = False, False, "silent"
        cluster.run(100.0)
        assert cluster.members == ["a-0"]
        assert cluster.services[0].view.log_state.nodes["b"].left
        cluster.nodes["b"], proc.sends_heartbeats, proc.probe_result = True, True, "open"
        cluster.reregister("b-0")
        cluster.caught_up("b-0")
        cluster.run(5.0)
        assert cluster.members == ["a-0", "b-0"]
        assert not cluster.services[0].view.log_state.nodes["b"].left


def test_node_is_lost_when_its_only_worker_has_not_registered() -> None:
    """If the node was only partitioned, the same worker process can still join afterward."""
    cluster = FakeCluster(min_nodes=1, max_nodes=2)
    cluster.start_run("a-0")
    proc = cluster.start("b-0")
    cluster.nodes["b"] = False
    cluster.run(65.0)
    log_state = cluster.services[0].view.log_state
    assert log_state.nodes["b"].lost
    assert set(log_state.live_process_nodes.values()) == {"a"}
    cluster.nodes["b"], cluster.workers["b-0"] = True, proc
    cluster.reregister("b-0")
    cluster.run(3.0)
    assert cluster.members == ["a-0", "b-0"]
    assert not cluster.services[0].view.log_state.nodes["b"].left


def test_live_agent_without_workers_is_not_marked_as_left() -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=2)
    cluster.start_run("a-0", "b-0")
    cluster.kill("b-0")
    cluster.run(100.0)
    assert not [e for _, e, _ in cluster.log if isinstance(e, AgentLeft)]


def test_first_generation_is_first_running_generation() -> None:
    """`first_generation` survives the loss of all workers, which tells a restart apart from the
    first start.
    """
    cluster = FakeCluster(min_nodes=2, max_nodes=2)
    cluster.register("a-0")
    cluster.run(60.0)
    cluster.register("b-0")
    cluster.until(lambda: bool(cluster.worlds) and cluster.world.status == "running")
    first = cluster.world.generation
    assert cluster.world.first_generation == first > 1
    cluster.kill("a-0")
    cluster.kill("b-0")
    cluster.until(lambda: cluster.world.status == "paused")
    cluster.register("a-0", incarnation=2)
    cluster.register("b-0", incarnation=2)
    cluster.until(lambda: cluster.world.status == "running")
    assert cluster.world.first_generation == first < cluster.world.generation
