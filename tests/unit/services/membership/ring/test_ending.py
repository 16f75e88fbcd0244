"""Tests for how a run completes or fails and how the next run of the job starts."""

from __future__ import annotations

import pytest

from reknit.events import AgentLeft, LeaseLoopChanged
from support.membership.fake_cluster import FakeCluster, open_ring

# Completion


def test_run_completes_when_all_workers_finish() -> None:
    cluster = open_ring("a-0", "b-0")
    cluster.finished("a-0", 10)
    cluster.run(5.0)
    assert cluster.end is None
    assert len(cluster.worlds) == 1, "a finished worker must not cause a ring rebuild"
    cluster.finished("b-0", 10)
    cluster.run(0.1)
    assert cluster.end is not None
    assert (cluster.end.outcome, cluster.end.state_hash, cluster.end.run) == (
        "completed",
        "h",
        "run1",
    )
    assert (cluster.world.status, cluster.members) == ("finished", ["a-0", "b-0"])
    assert cluster.world.reason == "run completed: 2 workers finished at step 10"
    cluster.exited("a-0", code=0, expected=True)
    cluster.run(5.0)
    assert len(cluster.worlds) == 2


def test_worker_that_dies_after_another_finished_is_evicted() -> None:
    cluster = open_ring("a-0", "b-0", "c-0")
    cluster.finished("a-0", 10)
    cluster.kill("b-0")
    cluster.run(0.5)
    assert cluster.members == ["c-0"], (
        "the last worker must not wait for a dead peer in its final round"
    )
    cluster.finished("c-0", 10)
    cluster.run(0.5)
    assert cluster.end is not None
    assert cluster.end.outcome == "completed"


def test_worker_that_finished_in_previous_generation_is_removed() -> None:
    """The finish event was in flight during the membership change, so the worker will never join
    the new ring.
    """
    cluster = open_ring("a-0", "b-0", "c-0")
    cluster.kill("c-0")
    cluster.run(0.05)
    assert cluster.members == ["a-0", "b-0"]
    cluster.finished("a-0", 10, generation=1)
    cluster.run(0.5)
    assert cluster.members == ["b-0"]
    cluster.finished("b-0", 10)
    cluster.run(0.5)
    assert cluster.end is not None
    assert cluster.end.outcome == "completed"


@pytest.mark.parametrize("need", ["recover", "sync", "wait", "break"])
def test_finished_worker_is_removed_when_a_peer_needs_a_ring(need: str) -> None:
    cluster = open_ring("a-0", "b-0", min_nodes=2)
    cluster.finished("a-0", 10)
    if need == "break":
        cluster.broken("b-0", "a-0")
    else:
        cluster.workers["b-0"].phase = need
    cluster.run(1.0)
    assert (cluster.members, cluster.world.status) == (["b-0"], "running")
    assert not cluster.world.planned


def test_outdated_phase_causes_no_change_at_the_end() -> None:
    cluster = open_ring("a-0", "b-0")
    cluster.workers["b-0"].phase = "recover"
    cluster.run(0.3)
    cluster.workers["b-0"].phase = "finish"
    cluster.finished("a-0", 10)
    cluster.run(2.0)
    assert len(cluster.worlds) == 1


def test_member_without_the_state_may_exit_after_a_peer_has_finished() -> None:
    cluster = open_ring("a-0", "b-0")
    cluster.sync_seconds = None
    cluster.register("c-0")
    cluster.run(1.0)
    cluster.finished("a-0", 10)
    cluster.dies("c-0", None)
    cluster.exited("c-0", code=0)
    cluster.run(1.0)
    cluster.finished("b-0", 10)
    cluster.run(1.0)
    assert (cluster.end.outcome, cluster.world.restarts) == ("completed", 0)
    assert not any(world.removed for world in cluster.worlds)


def test_interrupted_run_does_not_complete_when_the_leaving_event_was_lost() -> None:
    cluster = open_ring("a-0")
    cluster.finished("a-0", 1, interrupted=True)
    cluster.run(0.5)
    assert cluster.end is None


def test_run_fails_when_final_weights_contain_nan() -> None:
    cluster = open_ring("a-0")
    cluster.finished("a-0", 10, nan_parameter="model.bias")
    cluster.run(0.5)
    assert cluster.end is not None
    assert (cluster.end.outcome, cluster.end.step) == ("failed", 10)
    assert "model.bias" in cluster.end.reason


def test_run_completes_when_last_unfinished_worker_dies() -> None:
    cluster = open_ring("a-0", "b-0")
    cluster.finished("a-0", 10)
    cluster.kill("b-0")
    cluster.run(0.5)
    assert cluster.end is not None
    assert cluster.end.outcome == "completed"


def test_no_worker_is_admitted_after_member_finished() -> None:
    cluster = open_ring("a-0", "b-0")
    cluster.finished("a-0", 10)
    cluster.register("c-0")
    cluster.run(2.0)
    assert len(cluster.worlds) == 1


def test_run_completes_when_training_loop_exits_early() -> None:
    cluster = open_ring("a-0", "b-0")
    cluster.finished("a-0", 4)
    cluster.finished("b-0", 4)
    cluster.run(0.5)
    assert cluster.end is not None
    assert cluster.end.outcome == "completed"


def test_run_completes_when_leaving_worker_reaches_last_step() -> None:
    cluster = open_ring("a-0")
    cluster.leaving("a-0")
    cluster.finished("a-0", 10)
    cluster.run(0.5)
    assert cluster.end is not None
    assert cluster.end.outcome == "completed"


def test_run_completes_when_scripts_succeed_without_joining() -> None:
    cluster = FakeCluster(max_nodes=1, nproc_per_node=2)
    cluster.node("a", 2)
    for name in ("a-0", "a-1"):
        cluster.workers[name] = cluster.start(name)
    cluster.exited("a-0", code=0)
    cluster.run(5.0)
    assert cluster.end is None
    cluster.exited("a-1", code=0)
    cluster.run(0.5)
    assert cluster.end is not None
    assert cluster.end.outcome == "completed"
    assert not cluster.worlds
    assert cluster.end.reason == "the script exited with code 0 on every node"


def test_run_stays_open_when_all_workers_are_drained_before_they_register() -> None:
    cluster = FakeCluster(max_nodes=1)
    cluster.workers["a-0"] = cluster.start("a-0")
    cluster.exited("a-0", code=0, expected=True, asked_to_leave=True)
    cluster.run(1.0)
    assert cluster.end is None


def test_run_completes_without_ring_when_one_worker_is_drained_and_another_succeeds() -> None:
    cluster = FakeCluster(max_nodes=1, nproc_per_node=2)
    cluster.node("a", 2)
    for name in ("a-0", "a-1"):
        cluster.workers[name] = cluster.start(name)
    cluster.exited("a-0", code=143, expected=True, asked_to_leave=True)
    cluster.exited("a-1", code=0)
    cluster.run(0.5)
    assert cluster.end is not None
    assert cluster.end.outcome == "completed"


def test_completion_without_ring_requires_minimum_nodes() -> None:
    cluster = FakeCluster(min_nodes=2, max_nodes=2)
    cluster.node("a")
    cluster.workers["a-0"] = cluster.start("a-0")
    cluster.exited("a-0", code=0)
    cluster.run(5.0)
    assert cluster.end is None
    cluster.node("b")
    cluster.workers["b-0"] = cluster.start("b-0")
    cluster.exited("b-0", code=0)
    cluster.run(0.5)
    assert cluster.end is not None


# Subsequent runs


def test_second_run_resets_state_and_continues_generations() -> None:
    cluster = open_ring("a-0", "b-0", max_restarts=1)
    cluster.kill("b-0")
    cluster.run(0.5)
    cluster.finished("a-0", 10)
    cluster.run(0.5)
    assert cluster.end is not None
    last = cluster.world.generation
    cluster.submit("run2", max_nodes=2, last_call=0.5)
    cluster.run(1.0)
    assert cluster.services[0].view.log_state.restarts == 0
    cluster.node("a")
    cluster.register("a-0", 50)
    cluster.run(2.0)
    assert (cluster.world.run, cluster.world.status, cluster.members) == (
        "run2",
        "running",
        ["a-0"],
    )
    assert cluster.world.generation == last + 1
    assert cluster.world.removed == ()


def test_late_events_from_previous_run_are_ignored() -> None:
    cluster = open_ring("a-0", "b-0")
    cluster.stop(at_once=True)
    cluster.run(6.0)
    assert cluster.end is not None
    cluster.submit("run2", max_nodes=2)
    cluster.exited("a-0", code=1)
    cluster.failed("b-0")
    cluster.run(1.0)
    assert [e.run for _, e, _ in cluster.log if type(e).__name__ == "JobFinished"] == ["run1"]
    assert cluster.services[0].view.log_state.restarts == 0


def test_submission_during_active_run_is_ignored() -> None:
    cluster = open_ring("a-0", "b-0")
    cluster.submit("run2")
    cluster.run(1.0)
    assert cluster.services[0].view.log_state.run == "run1"
    assert len(cluster.worlds) == 1


# Leased shards


def leasing(
    cluster: FakeCluster, worker: str, incarnation: int = 1, *, has_ended: bool = False
) -> None:
    node = worker.rpartition("-")[0]
    cluster.publish(
        LeaseLoopChanged(
            worker=worker,
            incarnation=incarnation,
            node=node,
            run="run1",
            lease="l",
            has_ended=has_ended,
        )
    )


def test_lease_worker_failures_end_run_only_at_restart_limit() -> None:
    cluster = FakeCluster(max_nodes=1, nproc_per_node=1, max_restarts=6)
    for incarnation in range(1, 8):
        assert cluster.end is None
        cluster.workers["a-0"] = cluster.start("a-0", incarnation)
        leasing(cluster, "a-0", incarnation)
        cluster.failed("a-0", step=-1)
        cluster.run(1.0)
    assert cluster.end is not None
    assert "restart limit exceeded" in cluster.end.reason
    assert not cluster.services[0].view.log_state.node_histories


def test_script_failure_after_lease_fails_run_immediately() -> None:
    cluster = FakeCluster(max_nodes=1, nproc_per_node=1)
    cluster.workers["a-0"] = cluster.start("a-0")
    leasing(cluster, "a-0")
    leasing(cluster, "a-0", has_ended=True)
    cluster.failed("a-0", step=-1)
    cluster.run(0.5)
    assert cluster.end is not None
    assert cluster.end.outcome == "failed"
    assert "step" not in cluster.end.reason


def test_unresponsive_node_without_members_is_marked_as_left() -> None:
    """Without this, the shards leased to a lost node would never be reassigned."""
    cluster = FakeCluster(max_nodes=2)
    for name in "ab":
        cluster.workers[f"{name}-0"] = cluster.start(f"{name}-0")
        leasing(cluster, f"{name}-0")
    cluster.run(5.0)
    cluster.nodes["b"] = cluster.workers["b-0"].sends_heartbeats = False
    cluster.run(70.0)
    assert [e.node for _, e, _ in cluster.log if isinstance(e, AgentLeft)] == ["b"]
