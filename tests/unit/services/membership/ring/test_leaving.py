"""Tests that drains, scale-downs and stops remove workers gracefully without counting failures."""

from __future__ import annotations

import itertools

import pytest

from reknit.events import AgentJoined, AgentLeft, WorkerExited, WorkerLeaving
from support.membership.fake_cluster import FakeCluster, open_ring

SOON = 0.01


def test_leaving_worker_stays_until_idle() -> None:
    cluster = open_ring("a-0", "b-0", "c-0")
    cluster.leaving("b-0")
    cluster.run(5.0)
    assert len(cluster.worlds) == 1
    cluster.idle("b-0")
    assert cluster.until(lambda: "b-0" not in cluster.members) < SOON
    assert cluster.world.reason == "b-0 left gracefully; 2 workers continue"
    assert cluster.world.evidence == ()
    cluster.exited("b-0", code=0, expected=True)
    cluster.run(2.0)
    assert len(cluster.worlds) == 2
    assert cluster.world.restarts == 0


def test_leaving_worker_is_removed_when_it_finishes() -> None:
    cluster = open_ring("a-0", "b-0", "c-0")
    cluster.leaving("b-0")
    cluster.finished("b-0", 5)
    assert cluster.until(lambda: "b-0" not in cluster.members) < SOON
    assert cluster.end is None


def test_exit_of_leaving_worker_is_expected_with_any_code() -> None:
    cluster = open_ring("a-0", "b-0", "c-0")
    cluster.leaving("b-0")
    cluster.exited("b-0", code=-9)
    assert cluster.until(lambda: "b-0" not in cluster.members) < SOON
    assert cluster.world.restarts == 0
    assert not cluster.services[0].view.log_state.failures


def test_only_worker_with_state_saves_it_before_leaving() -> None:
    cluster = open_ring("a-0", "b-0", min_nodes=2)
    cluster.kill("b-0")
    cluster.register("c-0")
    cluster.run(1.0)
    cluster.kill("a-0")
    cluster.run(0.5)
    assert cluster.world.status == "paused"
    cluster.publish(WorkerLeaving(worker="c-0", incarnation=1, unsaved=True))
    cluster.run(0.5)
    assert (cluster.world.status, cluster.members) == ("running", ["c-0"])


def test_unrelated_change_lists_leaving_workers() -> None:
    cluster = open_ring("a-0", "b-0", "c-0")
    cluster.leaving("b-0")
    cluster.kill("c-0")
    cluster.run(0.5)
    assert cluster.world.leaving == ("b-0",)


def test_draining_node_marks_all_its_workers_as_leaving() -> None:
    cluster = open_ring("a-0", "b-0", "b-1")
    cluster.drain("b")
    cluster.kill("a-0")
    cluster.run(0.5)
    assert set(cluster.world.leaving) == {"b-0", "b-1"}
    cluster.exited("b-0", code=0)
    cluster.run(0.5)
    assert cluster.world.restarts == 1, "only the killed worker counts as a restart"


def test_drained_worker_is_admitted_after_restart() -> None:
    cluster = open_ring("a-0", "b-0")
    cluster.drain("c-0")
    proc = cluster.start("c-0")
    cluster.workers["c-0"] = proc
    cluster.drain("c-0")
    cluster.run(1.0)
    cluster.publish(
        WorkerExited(worker="c-0", incarnation=1, node="c", pid=proc.pid, code=0, expected=True)
    )
    cluster.register("c-0", 2)
    cluster.run(1.0)
    assert "c-0" in cluster.members


@pytest.mark.parametrize("order", list(itertools.permutations(["a", "b", "c"])))
def test_nodes_leave_gracefully_in_any_order(order: tuple[str, ...]) -> None:
    cluster = open_ring("a-0", "b-0", "c-0", "d-0")
    for node in order:
        cluster.leaving(f"{node}-0")
        cluster.run(0.5)
        cluster.idle(f"{node}-0")
        cluster.run(0.2)
        cluster.exited(f"{node}-0", code=0, expected=True)
        cluster.node_left(node)
        cluster.run(0.5)
    assert cluster.members == ["d-0"]
    assert (cluster.world.status, cluster.world.restarts, cluster.end) == ("running", 0, None)
    assert len(cluster.worlds) == 4
    for node in order:
        cluster.register(f"{node}-0", 2)
    cluster.run(2.0)
    assert sorted(cluster.members) == ["a-0", "b-0", "c-0", "d-0"]


def test_agent_leave_removes_its_workers() -> None:
    cluster = open_ring("a-0", "b-0", "b-1")
    cluster.node_left("b")
    assert cluster.until(lambda: cluster.members == ["a-0"]) < SOON
    assert len(cluster.worlds) == 2
    assert cluster.world.restarts == 0


def test_new_agent_clears_drain_of_previous_agent() -> None:
    cluster = open_ring("a-0", "b-0")
    cluster.drain("b")
    cluster.leaving("b-0")
    cluster.node("b")
    cluster.register("b-0", 2)
    cluster.run(2.0)
    assert cluster.members == ["a-0", "b-0"]
    assert cluster.world.leaving == ()
    cluster.kill("a-0")
    cluster.run(0.5)
    assert cluster.world.leaving == ()


def test_late_leave_of_previous_agent_is_ignored() -> None:
    cluster = open_ring("a-0", "b-0")
    before = next(
        seq for seq, event, _ in cluster.log if isinstance(event, AgentJoined) and event.node == "b"
    )
    cluster.node("b")
    cluster.register("b-0", 2)
    cluster.run(2.0)
    cluster.publish(AgentLeft(node="b", own_join_seq=before))
    cluster.run(2.0)
    assert cluster.members == ["a-0", "b-0"]
    assert not cluster.services[0].view.log_state.nodes["b"].left
    now = cluster.services[0].view.log_state.nodes["b"].seq
    cluster.publish(AgentLeft(node="b", own_join_seq=now))
    cluster.run(2.0)
    assert cluster.members == ["a-0"]


def test_subreaper_report_evicts_all_workers_of_node() -> None:
    cluster = open_ring("a-0", "b-0", "b-1", "c-0")
    arrival = next(
        seq for seq, event, _ in cluster.log if isinstance(event, AgentJoined) and event.node == "b"
    )
    before = len(cluster.worlds)
    cluster.publish(
        AgentLeft(
            node="b",
            reason="its agent (pid 7) ended",
            lost_join_seq=arrival - 1,
            is_from_subreaper=True,
        )
    )
    cluster.run(1.0)
    assert len(cluster.worlds) == before  # The report was about a previous agent.
    for name in ("b-0", "b-1"):
        cluster.kill(name, silent=True)
    cluster.nodes["b"] = False
    cluster.publish(
        AgentLeft(
            node="b",
            reason="its agent (pid 7) ended",
            lost_join_seq=arrival,
            is_from_subreaper=True,
        )
    )
    assert cluster.until(lambda: cluster.members == ["a-0", "c-0"]) < SOON
    assert len(cluster.worlds) == before + 1
    assert {(e.about, e.source) for e in cluster.world.evidence} == {
        ("b-0", "dying"),
        ("b-1", "dying"),
    }
    assert "remaining processes on node b were killed" in cluster.world.reason
    assert cluster.services[0].view.log_state.nodes["b"].left


def test_stop_does_not_cause_change_per_worker() -> None:
    names = [f"{n}-0" for n in "abcdef"]
    cluster = open_ring(*names)
    cluster.stop()
    for name in names:
        cluster.leaving(name)
    for i, name in enumerate(names):
        cluster.later(0.01 * i, lambda name=name: cluster.finished(name, 5))
        cluster.later(0.2 + 0.01 * i, lambda name=name: cluster.exited(name, code=0, expected=True))
    cluster.run(3.0)
    assert cluster.end is not None
    assert cluster.end.outcome == "stopped"
    assert [w.status for w in cluster.worlds] == ["running", "finished"]


def test_idle_worker_is_removed_while_others_are_still_leaving() -> None:
    cluster = open_ring("a-0", "b-0", "c-0")
    for name in ("a-0", "b-0", "c-0"):
        cluster.leaving(name)
    cluster.idle("a-0")
    cluster.run(0.5)
    assert cluster.members == ["b-0", "c-0"]


def test_stop_ends_run_when_all_workers_have_exited() -> None:
    cluster = open_ring("a-0", "b-0")
    cluster.stop()
    cluster.run(10.0)
    assert cluster.end is None
    for name in ("a-0", "b-0"):
        cluster.exited(name, code=0, expected=True)
        cluster.run(0.5)
    assert cluster.end is not None
    assert (cluster.end.outcome, cluster.end.run) == ("stopped", "run1")
    assert cluster.world.status == "finished"


def test_immediate_stop_ends_run_without_exit_reports() -> None:
    cluster = open_ring("a-0", "b-0")
    cluster.stop(at_once=True)
    for name in ("a-0", "b-0"):
        cluster.kill(name, silent=True)
        cluster.disconnect(cluster.workers[name].client_id)
    assert cluster.until(lambda: cluster.end is not None, 10.0) < 6.0


def test_no_worker_is_admitted_after_stop() -> None:
    cluster = open_ring("a-0", "b-0")
    cluster.stop()
    cluster.register("c-0")
    cluster.run(2.0)
    assert len(cluster.worlds) == 1


def test_stop_before_start_ends_run() -> None:
    cluster = FakeCluster()
    cluster.stop()
    cluster.run(0.5)
    assert cluster.end is not None
    assert cluster.end.outcome == "stopped"
