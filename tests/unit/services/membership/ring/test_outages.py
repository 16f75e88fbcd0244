"""Tests for how long a ring mode job retries, waits for nodes, and insists on its final
checkpoint.
"""

from __future__ import annotations

import itertools

import pytest

from reknit.events import StepsCommitted, WorkerFailed, WorkerFinished
from reknit.services.membership.ring import event_handlers
from support.membership.fake_cluster import FakeCluster

WORKERS = ("a-0", "a-1", "a-2", "a-3", "a-4")
FAILING_STEPS = [pytest.param(5, id="uncommitted"), pytest.param(3, id="committed")]


def ring_after(worked: float, **spec: object) -> FakeCluster:
    cluster = FakeCluster(min_nodes=1, max_nodes=1, nproc_per_node=len(WORKERS), **spec)
    cluster.start_run(*WORKERS)
    cluster.publish(
        StepsCommitted(
            run=cluster.run_id, first=0, last=3, generation=1, ranges=(), slots=8, seconds=worked
        )
    )
    return cluster


def fail_for(cluster: FakeCluster, seconds: float, step: int) -> None:
    """Make all workers raise whenever they train, and restart them as their agent would."""
    end = cluster.now + seconds
    incarnations = itertools.count(2)
    while cluster.now < end and cluster.end is None:
        incarnation = next(incarnations)
        for worker in WORKERS:
            cluster.failed(worker, "OSError: no data", step)
        cluster.run(0.5)
        for worker in WORKERS:
            cluster.register(worker, incarnation)
        cluster.until(lambda: cluster.world.status != "paused", limit=100.0)


@pytest.mark.parametrize("spec", [{}, {"max_restarts": 3, "stop_on_repeat": False}])
@pytest.mark.parametrize(("worked", "outage"), [(3.0, 8.0), (60.0, 60.0)])
@pytest.mark.parametrize("step", FAILING_STEPS)
def test_job_outlasts_outage_of_data_source(
    step: int, worked: float, outage: float, spec: dict[str, object]
) -> None:
    cluster = ring_after(worked, **spec)
    fail_for(cluster, outage, step)
    assert (cluster.end, cluster.world.status) == (None, "running")
    pauses = [world.retry_at for world in cluster.worlds if world.status == "paused"]
    assert pauses[0] is None
    assert pauses[-1] is not None


@pytest.mark.parametrize(("worked", "limit"), [(0.1, 2.0), (3.0, 40.0)])
@pytest.mark.parametrize("step", FAILING_STEPS)
def test_retries_end_sooner_when_run_has_worked_less(
    step: int, worked: float, limit: float
) -> None:
    cluster = ring_after(worked)
    fail_for(cluster, limit, step)
    assert cluster.end is not None
    assert cluster.end.outcome == "failed"


def test_attempt_counts_as_restart_when_more_workers_fail_than_are_remembered(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(event_handlers, "_KEPT_FAILURES", 2)
    cluster = ring_after(60.0)
    for worker in WORKERS:
        cluster.publish(
            WorkerFailed(
                worker=worker, incarnation=1, error="OSError: no data", traceback="", step=5
            )
        )
    for worker in WORKERS:
        cluster.exited(worker, code=1, last_step=5)
    assert cluster.replay().log_state.restarts == 1


@pytest.mark.parametrize("has_started", [False, True])
def test_job_stops_gracefully_when_nodes_are_missing(has_started: bool) -> None:
    cluster = FakeCluster(min_nodes=2, max_nodes=2, join_timeout=10.0)
    cluster.register("a-0")
    if has_started:
        cluster.start_run("b-0")
        cluster.kill("b-0")
        cluster.node_left("b")
    cluster.run(9.0)
    assert cluster.replay().log_state.stop_request is None
    cluster.run(2.0)
    assert cluster.replay().log_state.stop_request is not None
    assert cluster.end is None  # The worker is saving.
    cluster.exited("a-0", code=0)
    cluster.run(1.0)
    assert cluster.end is not None
    assert (cluster.end.outcome, cluster.end.missing_nodes) == ("failed", True)


@pytest.mark.parametrize(("timeout", "nodes"), [(0.0, "a"), (5.0, "ab"), (5.0, "")])
def test_job_keeps_waiting_without_limit_or_while_starting_or_interrupted(
    timeout: float, nodes: str
) -> None:
    cluster = FakeCluster(min_nodes=2, max_nodes=2, join_timeout=timeout)
    for node in nodes:
        cluster.start(f"{node}-0")
    cluster.run(20.0)
    assert cluster.replay().log_state.stop_request is None


@pytest.mark.parametrize("save_error", [None, "the disk is full"])
def test_failed_script_can_skip_the_training_only_after_the_final_checkpoint(
    save_error: str | None,
) -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=1)
    cluster.start_run("a-0")
    ending = {"ends_script": True, "script_error": "failed to copy out", "save_error": save_error}
    cluster.publish(WorkerFinished(worker="a-0", incarnation=1, generation=1, step=9, **ending))
    cluster.until(lambda: cluster.end is not None)
    assert "failed to copy out" in cluster.end.reason
    assert ("the training is complete" in cluster.end.reason) == (save_error is None)
    assert ("the disk is full" in cluster.end.reason) == (save_error is not None)


@pytest.mark.parametrize(
    ("errors", "outcome"), [(("unknown", None), "completed"), (("unknown", "full"), "failed")]
)
def test_run_completes_only_when_a_worker_confirms_final_checkpoint(
    errors: tuple[str | None, ...], outcome: str
) -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=2)
    cluster.start_run("a-0", "b-0")
    for worker, error in zip(("a-0", "b-0"), errors, strict=True):
        cluster.publish(
            WorkerFinished(worker=worker, incarnation=1, generation=1, step=9, save_error=error)
        )
        cluster.run(1.0)
    assert cluster.end is not None
    assert cluster.end.outcome == outcome
