"""Tests that an exiting worker is evicted immediately and that its later exit is counted only
once.
"""

from __future__ import annotations

import copy

import pytest

from reknit.events import WorkerDying, WorkerExited
from reknit.services.membership.ring.failure_detector import (
    BURST_WAIT_PER_FAILURE,
    MAX_BURST_WAIT,
)
from support.membership.fake_cluster import full_ring

SOON = 0.06
"""Time in seconds allowed for a few event round trips."""


def test_exiting_worker_is_evicted_without_second_change_on_exit() -> None:
    cluster = full_ring("a-0", "b-0", "c-0")
    cluster.dies("b-0", exit_after=1.0)
    assert cluster.until(lambda: "b-0" not in cluster.members) < SOON
    assert [(e.source, e.certain) for e in cluster.world.evidence] == [("dying", True)]
    assert (
        cluster.world.reason
        == f"b-0 died: process {cluster.workers['b-0'].pid} is exiting; 2 workers continue"
    )
    cluster.run(5.0)
    assert len(cluster.worlds) == 2


def test_burst_of_deaths_causes_one_change() -> None:
    workers = [f"{node}-{i}" for node in "abc" for i in range(4)]
    cluster = full_ring(*workers)
    cluster.dies("a-1", others=("a-2", "a-3"))
    for number, worker in enumerate(workers[4:-1]):
        cluster.later(0.01 + 0.012 * number, lambda w=worker: cluster.dies(w))
    assert cluster.until(lambda: len(cluster.members) == 2, 1.0) < MAX_BURST_WAIT + SOON
    assert len(cluster.worlds) == 2


def test_death_of_all_workers_of_node_waits_for_further_deaths() -> None:
    cluster = full_ring("a-0", "a-1", "b-0", "b-1", "c-0")
    cluster.dies("a-0", others=("a-1",))
    cluster.later(0.015, lambda: cluster.dies("b-0", others=("b-1",)))
    assert (
        cluster.until(lambda: cluster.members == ["c-0"], 1.0)
        < 0.015 + 4 * BURST_WAIT_PER_FAILURE + SOON
    )
    assert len(cluster.worlds) == 2


def test_workers_killed_together_are_evicted_together() -> None:
    cluster = full_ring("a-0", "a-1", "b-0")
    cluster.dies("a-0", others=("a-1",))
    cluster.later(0.3, lambda: cluster.dies("a-1"))
    assert cluster.until(lambda: cluster.members == ["b-0"], 1.0) < SOON
    cluster.run(2.0)
    assert len(cluster.worlds) == 2
    assert cluster.services[0].view.log_state.restarts == 2


def test_late_death_report_does_not_evict_successor() -> None:
    cluster = full_ring("a-0", "a-1", "b-0")
    old = cluster.workers["a-1"].pid
    cluster.dies("a-1")
    cluster.run(1.0)
    cluster.register("a-1", 2)
    cluster.run(2.0)
    assert cluster.members == ["a-0", "a-1", "b-0"]
    proc = cluster.workers["a-0"]
    fields = {"worker": "a-0", "incarnation": proc.incarnation, "node": "a", "pid": proc.pid}
    cluster.publish(
        WorkerDying(**fields, others={"a-1": old, "b-0": cluster.workers["b-0"].pid, "c-0": 1})
    )
    cluster.run(1.0)
    assert cluster.members == ["a-1", "b-0"], (
        "an agent's report must not evict a worker of another node"
    )


def test_two_deaths_do_not_wait_long_for_third() -> None:
    cluster = full_ring("a-0", "a-1", "b-0", "b-1")
    cluster.dies("a-0")
    cluster.dies("b-0")
    assert cluster.until(lambda: cluster.members == ["a-1", "b-1"], 1.0) < SOON


@pytest.mark.parametrize("exit_after", [0.0, 0.001, 0.03, 1.0])
def test_early_death_report_does_not_change_restart_count(exit_after: float) -> None:
    clusters = [full_ring("a-0", "b-0", "c-0"), full_ring("a-0", "b-0", "c-0")]
    clusters[0].dies("b-0", exit_after)
    clusters[1].later(exit_after, lambda: clusters[1].kill("b-0"))
    for cluster in clusters:
        cluster.run(2.0)
        cluster.register("b-0", 2)
        cluster.run(2.0)
        assert cluster.members == ["a-0", "c-0", "b-0"]
        assert cluster.world.restarts == 1
        (failure,) = cluster.services[0].view.log_state.failures
        assert (failure.worker, failure.text) == ("b-0", "signal 9")
    assert (
        clusters[0].services[0].view.log_state.restarts
        == clusters[1].services[0].view.log_state.restarts
    )


def test_exit_counts_against_restart_budget() -> None:
    cluster = full_ring("a-0", "b-0", max_restarts=1)
    for incarnation in (2, 3):
        cluster.dies("b-0")
        cluster.run(1.0)
        cluster.register("b-0", incarnation)
        cluster.run(1.0)
    assert cluster.end is not None
    assert cluster.end.outcome == "failed"
    assert "restart limit exceeded: 2" in cluster.end.reason
    assert cluster.end.reason.startswith("b-0: signal 9")


def test_finished_or_departed_worker_is_not_counted_as_failure() -> None:
    cluster = full_ring("a-0", "b-0", "c-0")
    cluster.leaving("b-0")
    cluster.run(0.5)
    cluster.idle("b-0")
    cluster.dies("b-0", expected=True)
    cluster.run(2.0)
    assert "b-0 left gracefully" in cluster.world.reason
    cluster.finished("c-0")
    cluster.dies("c-0", expected=True)
    cluster.finished("a-0")
    cluster.run(2.0)
    assert cluster.end is not None
    assert cluster.end.outcome == "completed"
    assert cluster.services[0].view.log_state.restarts == 0
    assert not cluster.services[0].view.log_state.failures


@pytest.mark.parametrize("how", ["drain", "node", "leaving", "expected"])
def test_requested_leave_counts_as_graceful_leave(how: str) -> None:
    cluster = full_ring("a-0", "b-0", "c-0")
    if how == "leaving":
        cluster.leaving("b-0")
    elif how != "expected":
        cluster.drain("b" if how == "node" else "b-0")
    cluster.dies("b-0", expected=how == "expected")
    cluster.run(2.0)
    assert cluster.members == ["a-0", "c-0"]
    assert "b-0 ended after a request to leave" in cluster.world.reason
    assert (cluster.world.restarts, cluster.services[0].view.log_state.restarts) == (0, 0)


def test_script_exception_takes_precedence_over_exit_report() -> None:
    cluster = full_ring("a-0", "b-0", "c-0")
    proc = cluster.workers["b-0"]
    dying = WorkerDying(worker="b-0", incarnation=1, node="b", pid=proc.pid)
    cluster.later(0.01, lambda: cluster.publish(dying) and None)
    cluster.failed("b-0")
    cluster.run(2.0)
    assert len(cluster.worlds) == 2
    assert "script raised ValueError: boom" in cluster.world.reason
    assert cluster.world.restarts == 1


def test_job_pauses_and_resumes_when_all_workers_die() -> None:
    cluster = full_ring("a-0", "b-0")
    for worker in ("a-0", "b-0"):
        cluster.dies(worker)
    cluster.run(1.0)
    assert cluster.world.status == "paused"
    for worker in ("a-0", "b-0"):
        cluster.register(worker, 2)
    cluster.run(4.0)
    assert cluster.world.status == "running"
    assert cluster.world.restarts == 2


def test_death_report_matches_worker_that_rejoined_with_new_incarnation() -> None:
    """The agent may still identify the process by the incarnation number that it was started
    with.
    """
    cluster = full_ring("a-0", "b-0")
    proc = cluster.workers["b-0"]
    cluster.reregister("b-0", incarnation=2)
    cluster.run(1.0)
    assert {m.incarnation for m in cluster.world.members if m.worker == "b-0"} == {2}
    cluster.publish(WorkerDying(worker="b-0", incarnation=1, node=proc.node, pid=proc.pid))
    cluster.run(1.0)
    assert cluster.members == ["a-0"]


@pytest.mark.parametrize(("worker", "incarnation"), [("b-0", 1), ("x-0", 1), ("b-0", 99)])
def test_stale_or_unknown_death_report_is_ignored(worker: str, incarnation: int) -> None:
    cluster = full_ring("a-0", "b-0")
    cluster.kill("b-0")
    cluster.run(1.0)
    cluster.register("b-0", 2)
    cluster.run(1.0)
    before = copy.deepcopy(cluster.services[0].view.log_state)
    cluster.publish(WorkerDying(worker=worker, incarnation=incarnation, node="b", pid=1))
    cluster.run(1.0)
    assert cluster.services[0].view.log_state == before


def test_two_services_publish_one_change() -> None:
    cluster = full_ring("a-0", "b-0", "c-0", services=2)
    cluster.dies("b-0")
    cluster.dies("c-0", exit_after=None)
    cluster.run(3.0)
    assert len(cluster.worlds) == 2
    assert cluster.members == ["a-0"]
    assert sum(isinstance(e, WorkerExited) for _, e, _ in cluster.log) == 1


def test_death_before_registration_causes_no_change() -> None:
    cluster = full_ring("a-0", "b-0", max_nodes=3)
    cluster.workers["c-0"] = cluster.start("c-0")
    cluster.dies("c-0")
    cluster.run(2.0)
    assert len(cluster.worlds) == 1
    assert cluster.services[0].view.log_state.restarts == 1
