"""Tests for which failures end a run and for reporting the root cause."""

from __future__ import annotations

import pytest

from reknit.events import (
    AgentLeft,
    CheckpointRestored,
    WorkerDiverged,
    WorkerFinished,
    WorkerUnreachable,
)
from support.membership.fake_cluster import FakeCluster, open_ring


def test_failure_before_first_step_is_not_retried() -> None:
    cluster = open_ring("a-0", "b-0", began=False)
    cluster.failed("b-0", "ValueError: boom", 0)
    cluster.run(0.5)
    assert cluster.end is not None
    assert (cluster.end.outcome, cluster.end.root_worker) == ("failed", "b-0")
    assert (
        cluster.end.reason
        == "b-0: ValueError: boom; not retrying, because the script failed before the first step"
    )


@pytest.mark.parametrize("code", [1, 2, 127])
def test_exit_before_registration_fails_run(code: int) -> None:
    cluster = FakeCluster(max_nodes=1, nproc_per_node=2)
    for name in ("a-0", "a-1"):
        cluster.workers[name] = cluster.start(name)
    cluster.exited(
        "a-0",
        code=code,
        stderr_tail="Traceback\n  x\nImportError: no module named y\n",
        log="/l/a-0.log",
    )
    cluster.run(0.5)
    assert cluster.end is not None
    assert cluster.end.reason.startswith(
        f"a-0: exit code {code}: ImportError: no module named y (log: /l/a-0.log)"
    )


@pytest.mark.parametrize("code", [-9, 75, 143])
def test_external_failure_before_first_step_is_retried(code: int) -> None:
    cluster = FakeCluster(max_nodes=1, nproc_per_node=1)
    cluster.workers["a-0"] = cluster.start("a-0")
    cluster.exited("a-0", code=code)
    cluster.run(2.0)
    assert cluster.end is None
    cluster.register("a-0", 2)
    cluster.run(1.0)
    assert cluster.members == ["a-0"]


def test_repeated_crash_before_first_step_fails_run() -> None:
    cluster = open_ring("a-0", "b-0", began=False)
    for incarnation in range(2, 6):
        assert cluster.end is None
        cluster.exited("b-0", code=-11)
        cluster.run(0.5)
        if cluster.end is None:
            cluster.register("b-0", incarnation)
            cluster.run(1.0)
    assert cluster.end is not None
    assert cluster.end.reason == (
        "b-0: signal 11; the same failure occurred after each of 3 restarts, before the first step"
    )


def test_external_kills_do_not_count_as_script_failures() -> None:
    cluster = open_ring("a-0", "b-0", began=False)
    for incarnation in range(2, 12):
        cluster.kill("b-0")
        cluster.run(0.5)
        cluster.register("b-0", incarnation)
        cluster.run(1.0)
    assert cluster.end is None


def test_exception_after_first_step_is_retried() -> None:
    cluster = open_ring("a-0", "b-0")
    cluster.failed("b-0", step=4)
    cluster.run(0.5)
    assert (cluster.end, cluster.members) == (None, ["a-0"])
    assert "script raised ValueError: boom" in cluster.world.reason
    cluster.register("b-0", 2)
    cluster.run(1.0)
    assert cluster.members == ["a-0", "b-0"]
    assert cluster.world.restarts == 1


def test_failure_is_retried_when_step_commit_is_still_in_flight() -> None:
    cluster = open_ring("a-0", "b-0", began=False)
    cluster.failed("b-0", step=5)
    cluster.run(0.5)
    assert cluster.end is None


def test_repeated_exception_at_same_step_fails_run() -> None:
    cluster = open_ring("a-0", "b-0", "c-0")
    for attempt in range(2, 6):
        assert cluster.end is None
        cluster.failed("b-0", "ValueError: bad sample", 5)
        cluster.run(0.5)
        if cluster.end is None:
            cluster.register("b-0", attempt)
            cluster.run(1.0)
    assert cluster.end is not None
    assert cluster.end.reason == (
        "b-0: ValueError: bad sample; step 5 failed repeatedly, which indicates a problem in "
        "the script or its data"
    )


def test_usage_error_on_all_workers_is_not_retried() -> None:
    cluster = open_ring("a-0", "b-0")
    cluster.failed("a-0", "reknit.errors.UsageError: no", 5)
    cluster.run(0.5)
    assert cluster.end is None  # The error may be specific to this worker's files.
    cluster.failed("b-0", "reknit.errors.UsageError: no", 5)
    cluster.run(0.5)
    assert cluster.end is not None
    assert cluster.end.reason.endswith("no; not retrying, because the usage error would recur")


def test_repeated_exit_at_same_step_fails_run() -> None:
    cluster = open_ring("a-0", "b-0")
    for attempt in range(2, 6):
        assert cluster.end is None
        cluster.exited("b-0", code=3)
        cluster.run(0.5)
        if cluster.end is None:
            cluster.register("b-0", attempt)
            cluster.run(1.0)
    assert cluster.end is not None
    assert "b-0: exit code 3" in cluster.end.reason
    assert "failed repeatedly" in cluster.end.reason


def test_repeated_divergence_fails_run_with_advice() -> None:
    """The workers diverge at a different step each time, as when the wall clock decides whether to
    step.
    """
    cluster = open_ring("a-0", "b-0")
    for attempt in range(2, 6):
        assert cluster.end is None
        for name in ("a-0", "b-0"):
            cluster.failed(
                name,
                "reknit.worker.ring.agreement.Diverged: the workers hold different weights",
                attempt,
            )
        cluster.run(0.5)
        if cluster.end is None:
            cluster.register("a-0", attempt)
            cluster.register("b-0", attempt)
            cluster.run(1.0)
            cluster.committed(30 * attempt)
    assert cluster.end is not None
    assert "the weights diverged" in cluster.end.reason
    assert "step.loss" in cluster.end.reason


def test_same_step_failing_on_different_workers_fails_run() -> None:
    names = [f"{n}-0" for n in "abcdef"]
    cluster = open_ring(*names)
    for name in names[:4]:
        cluster.failed(name, "ValueError: bad sample", 5)
        cluster.run(0.3)
    assert cluster.end is not None
    assert cluster.end.root_worker == "a-0"


def test_exception_reported_after_death_becomes_its_cause() -> None:
    """The refused TCP probe reaches the event log before the worker's own error report."""
    cluster = open_ring("a-0", "b-0")
    proc = cluster.workers["b-0"]
    cluster.publish(
        WorkerUnreachable(
            worker="b-0", incarnation=proc.incarnation, address=proc.address, refused=True
        )
    )
    cluster.failed("b-0", "ValueError: boom", 5)
    cluster.run(0.5)
    log_state = cluster.services[0].view.log_state
    assert [(f.worker, f.text, f.cause) for f in log_state.failures] == [
        ("b-0", "ValueError: boom", "exception")
    ]
    assert log_state.endings[("b-0", 1)].evidence.detail == "script raised ValueError: boom"
    assert log_state.restarts == 1


def test_failures_at_distant_steps_do_not_fail_run() -> None:
    cluster = open_ring("a-0", "b-0")
    for attempt in range(2, 10):
        cluster.failed("b-0", step=5 + 20 * attempt)
        cluster.run(0.5)
        cluster.register("b-0", attempt)
        cluster.run(1.0)
        cluster.committed(5 + 20 * attempt)
    assert cluster.end is None


def test_same_step_failing_after_progress_does_not_fail_run() -> None:
    cluster = open_ring("a-0", "b-0")
    for attempt in range(2, 8):
        cluster.failed("b-0", step=5)
        cluster.run(0.5)
        cluster.register("b-0", attempt)
        cluster.run(1.0)
        cluster.committed(20 * attempt)
    assert cluster.end is None


def kill_and_replace(cluster: FakeCluster, name: str, incarnation: int) -> None:
    cluster.kill(name)
    cluster.run(0.5)
    cluster.register(name, incarnation)
    cluster.run(1.0)


def test_default_restart_limit_spares_a_ring_that_makes_progress() -> None:
    cluster = open_ring("a-0", "b-0", max_restarts=3)
    for incarnation in range(2, 12):
        kill_and_replace(cluster, "b-0", incarnation)
        cluster.committed(10 * incarnation)
    assert cluster.end is None
    assert cluster.world.restarts == 10


def test_default_restart_limit_ends_a_ring_that_only_repeats_steps() -> None:
    cluster = open_ring("a-0", max_restarts=3)
    cluster.committed(20)
    for incarnation in range(2, 6):
        assert cluster.end is None
        kill_and_replace(cluster, "a-0", incarnation)
        generation = cluster.world.generation
        cluster.publish(
            CheckpointRestored(
                run=cluster.run_id, checkpoint="c", step=10, worker="a-0", generation=generation
            )
        )
        cluster.committed(20)
    assert cluster.end is not None
    assert "4 unexpected exits without a new step, 3 allowed" in cluster.end.reason


def test_restart_budget_is_shared_by_all_nodes() -> None:
    cluster = open_ring("a-0", "b-0", "c-0", max_restarts=3, stop_on_repeat=False)
    for number, name in enumerate(("a-0", "b-0", "c-0", "a-0"), 1):
        assert cluster.end is None
        cluster.failed(name, f"RuntimeError: {number}", 10 * number)
        cluster.run(0.2)
        assert cluster.services[0].view.log_state.restarts == number
        cluster.committed(10 * number + 5)
        if number < 4:
            assert cluster.world.restarts == number
            cluster.register(name, number + 10)
            cluster.run(1.0)
    assert cluster.end is not None
    assert cluster.end.outcome == "failed"
    assert "restart limit exceeded: 4 unexpected exits, 3 allowed" in cluster.end.reason
    assert cluster.end.root_worker == "a-0"


@pytest.mark.parametrize("budget", [0, 1])
def test_small_restart_budget_is_enforced(budget: int) -> None:
    cluster = open_ring("a-0", "b-0", max_restarts=budget)
    for number in range(budget + 1):
        assert cluster.end is None
        cluster.kill("b-0")
        cluster.run(0.5)
        if number < budget:
            cluster.register("b-0", number + 2)
            cluster.run(1.0)
    assert cluster.end is not None


def test_root_cause_is_reported_instead_of_secondary_errors() -> None:
    cluster = open_ring("a-0", "b-0", "c-0", "d-0", began=False)
    for name, error in (
        ("a-0", "ConnectionResetError: [Errno 104] Connection reset by peer"),
        ("d-0", "ValueError: boom"),
        ("b-0", "reknit.errors.RunFailed: the run is over"),
    ):
        cluster.failed(name, error, 0)
    cluster.run(0.5)
    assert cluster.end is not None
    assert cluster.end.root_worker == "d-0"
    assert cluster.end.reason.startswith("d-0: ValueError: boom")


def test_failing_joining_worker_does_not_end_healthy_run() -> None:
    cluster = open_ring("a-0", "b-0")
    proc = cluster.start("c-0")
    cluster.workers["c-0"] = proc
    cluster.exited("c-0", code=1, stderr_tail="SyntaxError: bad")
    cluster.run(2.0)
    assert (cluster.end, cluster.members) == (None, ["a-0", "b-0"])


def test_run_fails_when_all_nodes_leave_after_errors() -> None:
    cluster = open_ring("a-0", "b-0")
    for name in ("a-0", "b-0"):
        cluster.exited(name, code=3, stderr_tail="OSError: data is gone")
        cluster.run(0.3)
        cluster.publish(AgentLeft(node=name[0], gave_up=True))
    cluster.run(0.5)
    assert cluster.end is not None
    assert (cluster.end.outcome, cluster.end.root_worker) == ("failed", "a-0")
    assert "OSError: data is gone" in cluster.end.reason


@pytest.mark.parametrize("swept", [True, False])
def test_run_stays_open_when_all_agents_are_killed_or_preempted_after_a_failure(
    swept: bool,
) -> None:
    cluster = open_ring("a-0", "b-0")
    for name in ("a-0", "b-0"):
        cluster.kill(name)
        cluster.nodes[name[0]] = False
        cluster.publish(AgentLeft(node=name[0], is_from_subreaper=swept))
    cluster.run(2.0)
    assert cluster.end is None


def test_root_cause_is_error_line_and_not_hint() -> None:
    cluster = open_ring("a-0", began=False)
    cluster.failed("a-0", "reknit.StateError: it differs\nhint: start a new run")
    cluster.run(0.5)
    assert cluster.end is not None
    assert "StateError: it differs" in cluster.end.reason


def test_failed_run_counts_committed_steps_when_their_records_are_lost() -> None:
    cluster = open_ring("a-0")
    cluster.failed("a-0", "UsageError: invalid", 9)
    cluster.run(0.5)
    assert cluster.end is not None
    assert (cluster.end.outcome, cluster.end.step) == ("failed", 9)


def test_root_cause_skips_secondary_errors_when_only_last_node_gives_up() -> None:
    cluster = open_ring("a-0", "b-0")
    cluster.failed("a-0", "ConnectionResetError: [Errno 104] Connection reset by peer", 4)
    cluster.failed("b-0", "ValueError: boom", 4)
    cluster.publish(AgentLeft(node="a"))
    cluster.publish(AgentLeft(node="b", gave_up=True))
    cluster.run(0.5)
    assert cluster.end is not None
    assert (cluster.end.root_worker, cluster.end.reason) == ("b-0", "b-0: ValueError: boom")


def test_replacements_that_fail_in_the_setup_are_not_blamed_on_a_step() -> None:
    cluster = open_ring("a-0")
    cluster.exited("a-0")
    for attempt in range(2, 20):
        cluster.run(20.0)
        if cluster.end:
            break
        cluster.workers["a-0"] = cluster.start("a-0", attempt)
        cluster.exited("a-0", code=1, stderr_tail="ValueError: not empty\n")
    assert cluster.end is not None
    assert "ValueError: not empty" in cluster.end.reason
    assert "failed repeatedly in the script's setup" in cluster.end.reason


@pytest.mark.parametrize(("main_finishes", "outcome"), [(True, "completed"), (False, "failed")])
def test_run_completes_only_with_its_main_process(main_finishes: bool, outcome: str) -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=2)
    cluster.start_run("a-0", "b-0")
    cluster.publish(
        WorkerFinished(worker="b-0", incarnation=1, generation=1, step=9, relies_on_main=True)
    )
    if main_finishes:
        cluster.finished("a-0")
    else:
        cluster.exited("a-0", -9)
    cluster.until(lambda: cluster.end is not None)
    assert cluster.end.outcome == outcome


@pytest.mark.parametrize(("restored_step", "outcome"), [(4, "completed"), (5, "failed")])
def test_run_completes_only_if_its_suspect_steps_were_repeated(
    restored_step: int, outcome: str
) -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=2)
    cluster.start_run("a-0", "b-0")
    cluster.publish(WorkerDiverged("b-0", 1, "b", 1, 7, "weights", 1, 2, unverified_steps=3))
    cluster.publish(CheckpointRestored(cluster.world.run, "", restored_step, "a-0", 1))
    for worker in ("a-0", "b-0"):
        cluster.finished(worker)
    cluster.until(lambda: cluster.end is not None)
    assert cluster.end.outcome == outcome
