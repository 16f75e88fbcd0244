"""Tests which nodes a job leaves at which price, and that it does not blame healthy ones."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from reknit.events import (
    AgentJoined,
    Alert,
    Continuation,
    JobStopRequested,
    MilestoneReached,
    NodeReady,
    NodeUnhealthy,
    RankError,
    Stall,
    WorkerExited,
)
from reknit.services.membership.restart.bad_nodes import DAY, HOUR
from support.restart_cluster import PEER_LOST
from support.simulation.faulty_job import (
    ECC,
    ILLEGAL_ACCESS,
    KILLED,
    NVLINK_ABORT,
    SEGFAULT,
    FaultyJob,
    Symptom,
    aborted,
    raised,
)

SCRIPT_ERRORS = {
    "typo": raised("NameError: name 'modle' is not defined"),
    "bad sample": raised("OSError: image file is truncated"),
    "device memory": raised("torch.OutOfMemoryError: CUDA out of memory"),
    "host memory": {"code": -9, "out_of_memory": True},
    "assertion": aborted("CUDA error: device-side assert triggered"),
    "illegal access": ILLEGAL_ACCESS,
    "quoted source": {"code": 1, "error": RankError("E", '    retry(on="GPU is lost")', "E")},
}
each_script_error = pytest.mark.parametrize("error", SCRIPT_ERRORS.values(), ids=SCRIPT_ERRORS)


def training(nodes: str, spares: str = "", **spec: Any) -> FaultyJob:
    job = FaultyJob(nodes, spares, **{"exit_on_bad_node": True} | spec)
    job.train(HOUR)
    return job


def fail_repeatedly(job: FaultyJob, times: int, interval: float, **symptoms: Symptom) -> None:
    for _ in range(times):
        assert job.end is None
        job.train(interval)
        job.restart(**symptoms)


def report_device_fault(job: FaultyJob, node: str, fault: str | None = "GPU 3 is lost") -> None:
    *_, ready = (each for each in job.desk.events(NodeReady) if each.node == node)
    generation = job.attempts[-1].generation
    job.desk.publish(replace(ready, checked_generation=generation, device_fault=fault))
    job.wait(0.5)


def with_checks(nodes: str, spares: str = "", **spec: Any) -> FaultyJob:
    job = FaultyJob("", min_nodes=len(nodes), max_nodes=len(nodes), **spec)
    job.checked = dict.fromkeys(nodes + spares, 0)
    job.join(nodes)
    job.join(spares)
    return job


# --- The remedies ---


@pytest.mark.parametrize("error", [ECC, NVLINK_ABORT])
def test_spare_replaces_a_node_after_one_device_error_for_a_day(error: Symptom) -> None:
    job = training("ab", "c")
    job.restart(a=error)
    assert (job.nodes, job.judgments) == ("cb", ["a left"])
    job.train(DAY)
    assert (job.nodes, job.judgments) == ("cb", ["a left", "a expired"])


def test_restart_waits_for_a_spare_that_has_no_processes_yet() -> None:
    job = training("ab", "c")
    job.desk.publish(WorkerExited("c-0", 5, "c", 2, -9))
    job.restart(b=ECC)
    job.wait(20)
    job.ready("c")
    assert (job.nodes, len(job.attempts)) == ("ac", 2)


def test_restart_waits_for_an_allocated_spare_that_has_not_joined() -> None:
    job = training("ab", allocated_nodes=3)
    job.restart(b=ECC)
    job.wait(40)
    job.join("c")
    assert (job.nodes, len(job.attempts)) == ("ac", 2)


def test_job_without_a_spare_retries_once_and_then_shrinks() -> None:
    job = training("abc", min_nodes=2)
    job.restart(b=ECC)
    assert job.nodes == "abc"
    fail_repeatedly(job, 1, HOUR, b=ECC)
    job.train(HOUR)
    assert (job.nodes, job.world.status, job.judgments) == ("ac", "running", ["b needed", "b left"])


@pytest.mark.parametrize("interval", [0, 5, HOUR])
def test_job_that_cannot_shrink_exits_after_the_second_device_error(interval: float) -> None:
    job = FaultyJob("ab", exit_on_bad_node=True)
    fail_repeatedly(job, 2, interval, b=ECC)
    assert (job.end.bad_nodes, job.judgments[-1]) == (("b",), "b left")
    assert "uncorrectable ECC error" in job.end.reason
    assert not job.end.root_worker  # Otherwise, the snapshot would be saved as a suspect one.


def test_device_error_is_remembered_after_the_loss_of_the_event_log() -> None:
    old = FaultyJob("ab")
    old.restart(b=ECC)
    job = FaultyJob("", min_nodes=2, max_nodes=2, continuation=Continuation(generation_base=1000))
    job.desk.publish(old.world)
    for node in "ab":
        job.desk.publish(
            AgentJoined(node=node, run="r", host=node, pid=1, nproc=2, is_reregistration=True)
        )
        job.alive.append(node)
    job.restart()
    assert job.judgments == old.judgments == ["b needed"]


def test_device_that_is_unavailable_after_its_error_is_replaced() -> None:
    job = training("ab")
    job.restart(b=ECC)
    fail_repeatedly(job, 2, 0, b=raised("RuntimeError: CUDA error: busy or unavailable"))
    assert job.end.bad_nodes == ("b",)


def test_job_continues_on_a_node_that_nothing_can_replace() -> None:
    job = training("ab", exit_on_bad_node=False)
    fail_repeatedly(job, 12, 5, b=ECC)
    assert (job.end, job.nodes, set(job.judgments)) == (None, "ab", {"b needed"})


@pytest.mark.parametrize(("interval", "bad_nodes"), [(600, ("b",)), (1200, None), (0, None)])
def test_exit_without_hardware_evidence_needs_five_steps_in_an_hour(
    interval: float, bad_nodes: object
) -> None:
    job = training("ab")
    fail_repeatedly(job, 5, interval, b=SEGFAULT)
    assert (job.end and job.end.bad_nodes) == bad_nodes


@pytest.mark.parametrize(("earlier", "interval"), [(60, 0), (HOUR, 900)])
def test_earlier_failure_elsewhere_costs_one_more_restart(earlier: float, interval: float) -> None:
    job = training("ab", "c")
    job.restart(a=SEGFAULT)
    job.train(earlier)
    fail_repeatedly(job, 2, interval, b=SEGFAULT)
    assert job.nodes == "ab"
    fail_repeatedly(job, 1, interval, b=SEGFAULT)
    assert job.nodes == "ac"


def test_node_that_cannot_start_after_a_failure_elsewhere_is_left() -> None:
    job = training("ab", "c")
    job.restart(a=SEGFAULT)
    fail_repeatedly(job, 2, 0, b=raised("RuntimeError: CUDA unknown error"))
    assert job.nodes == "ac"


def test_peers_that_lose_their_connection_in_the_same_line_do_not_excuse_a_node() -> None:
    job = training("ab", "c")
    error = RankError("RuntimeError: cuDNN error", "", PEER_LOST.origin)  # As in `backward()`.
    fail_repeatedly(job, 2, 5, b={"code": 1, "error": error})
    assert job.nodes == "ac"


def test_job_that_has_shrunk_without_hardware_evidence_tries_the_node_again() -> None:
    job = training("abc", min_nodes=2)
    fail_repeatedly(job, 2, HOUR, b=SEGFAULT)
    job.train(500)
    assert (job.nodes, job.world.status) == ("ac", "running")
    job.train(200)
    assert job.world.reason == "node b joined"


def test_explicit_limit_of_restarts_precedes_the_exit_for_a_replacement() -> None:
    job = training("ab", stop_on_repeat=False, max_restarts=1)
    fail_repeatedly(job, 2, 5, b=ECC)
    assert not job.end.bad_nodes


# --- Healthy nodes ---


@each_script_error
@pytest.mark.parametrize("shape", [{"spares": "de"}, {"min_nodes": 1}, {}])
def test_error_at_one_step_displaces_at_most_one_node(error: Symptom, shape: Any) -> None:
    job = training("abc", **shape)
    while not job.end:
        assert len(job.attempts) < 30
        job.restart(**{job.nodes[1]: error})
    assert not job.end.bad_nodes
    if shape:
        assert job.judgments == ["b left", "b cleared"]


@pytest.mark.parametrize("interval", [60, 900, 5 * HOUR])
def test_bug_of_rank_0_displaces_one_node_even_over_days(interval: float) -> None:
    job = training("ab", "cd")
    for line in range(15):  # CUDA reports the error at any later call.
        error = raised("RuntimeError: CUDA error: an illegal memory access was encountered", line)
        fail_repeatedly(job, 1, interval, **{job.nodes[0]: error})
    assert job.judgments == ["a left", "a cleared"]


def test_outage_with_changing_errors_displaces_one_node() -> None:
    job = training("abc", "de")
    for node in "aabbbccc":
        job.restart(**{node: raised(f"Error{node}: the data source is down")})
    assert job.judgments == ["a left", "a cleared"]


@pytest.mark.parametrize("error", [ECC, ILLEGAL_ACCESS, SEGFAULT, SCRIPT_ERRORS["host memory"]])
def test_same_error_on_all_nodes_blames_none(error: Symptom) -> None:
    job = training("ab", "c")
    fail_repeatedly(job, 6, 5, a=error, b=error)
    assert (job.nodes, job.judgments) == ("ab", [])


def test_device_error_that_a_different_node_reports_first_each_time_blames_none() -> None:
    job = training("abcdef")
    for node in "beaab":
        job.restart(**{node: raised("RuntimeError: Error 802: system not yet initialized")})
    assert (job.end, job.judgments[-2:]) == (None, ["b cleared", "e cleared"])


def test_bad_sample_does_not_confirm_an_old_device_error() -> None:
    job = training("ab")
    job.restart(b=ECC)
    job.train(5 * HOUR)
    fail_repeatedly(job, 3, 0, b=SCRIPT_ERRORS["bad sample"])
    assert job.end is None


def test_two_broken_devices_are_both_left() -> None:
    job = training("abc", "de")
    job.restart(a=ECC, b=ECC)
    assert job.nodes == "dec"


def test_kills_from_outside_do_not_count() -> None:
    job = training("ab", "c")
    fail_repeatedly(job, 6, 60, b={**KILLED, "stderr_tail": "wandb: GPU is lost"})
    assert (job.nodes, job.judgments) == ("ab", [])


def test_only_node_of_a_job_needs_hardware_evidence() -> None:
    job = training("a")
    fail_repeatedly(job, 6, 60, a=SEGFAULT)
    assert not job.judgments
    fail_repeatedly(job, 2, 60, a=ECC)
    assert job.end.bad_nodes == ("a",)


# --- Checks and unkillable ranks ---


@pytest.mark.parametrize(("spares", "nodes"), [("c", "ac"), ("", "ab")])
def test_failed_device_check_removes_only_a_replaceable_node(spares: str, nodes: str) -> None:
    job = with_checks("ab", spares)
    job.restart(b=SEGFAULT)
    report_device_fault(job, "b")
    assert (job.nodes, len(job.attempts)) == (nodes, 2)


@pytest.mark.parametrize(("failing", "bad_nodes"), [("b", ("b",)), ("ab", None)])
def test_failed_check_at_the_start_causes_an_exit_unless_all_nodes_fail(
    failing: str, bad_nodes: object
) -> None:
    job = FaultyJob("", min_nodes=2, max_nodes=2, exit_on_bad_node=True, known_to_resume=False)
    job.checked = {node: -1 if node in failing else 0 for node in "ab"}
    job.join("ab")
    for node in failing:
        job.desk.publish(NodeUnhealthy(node, "r", "exited with code 1"))
        job.wait(5)
    assert (job.end and job.end.bad_nodes) == bad_nodes


def block_exits(job: FaultyJob, nodes: str, cause: Any) -> None:
    job.desk.publish(*(NodeUnhealthy(node, "r", "a rank remains", cause=cause) for node in nodes))
    job.wait(2)


def test_spare_does_not_wait_for_a_killed_rank() -> None:
    job = training("ab", "c")
    block_exits(job, "b", "slow-exit")
    job.stop({}, but="b")
    job.ready("a")
    assert job.nodes == "ac"
    job.wait(1)
    job.ready("b")
    assert job.judgments == ["b left", "b cleared"]


def test_earlier_unkillable_rank_does_not_excuse_the_next_one() -> None:
    job = training("ab", "cd")
    for node in "bc":
        block_exits(job, node, "unkillable")
        job.stop({}, but=node)
        job.ready("a")
    assert job.judgments == ["b left", "c left"]


@pytest.mark.parametrize(
    ("blocked", "alert", "bad_nodes"),
    [("b", "straggler", ("b",)), ("bc", "straggler", None), ("b", "checkpoint-overdue", None)],
)
def test_unkillable_rank_is_evidence_only_on_one_node_with_working_storage(
    blocked: str, alert: str, bad_nodes: object
) -> None:
    job = training("abc")
    job.desk.publish(Alert(alert, "j", "raised", "warning", "a reason"))
    job.stop({"a": KILLED}, but=blocked)
    job.ready("abc".replace(blocked, ""))
    block_exits(job, blocked, "slow-exit")
    assert job.end is None
    block_exits(job, blocked, "unkillable")
    assert (job.end and job.end.bad_nodes) == bad_nodes


# --- Scripts that are not known to resume ---


def test_device_error_at_the_first_start_gains_one_restart_on_a_late_spare() -> None:
    job = FaultyJob("ab", known_to_resume=False)
    job.restart(b=ECC)
    job.wait(10)
    job.join("cd")
    assert (job.end, job.nodes) == (None, "ac")
    job.restart(c=ECC)
    assert job.end.outcome == "failed"


@pytest.mark.parametrize(("fault", "attempts"), [("GPU 3 is lost", 2), (None, 1)])
def test_first_start_waits_for_the_device_check(fault: str | None, attempts: int) -> None:
    job = with_checks("ab", "c", known_to_resume=False)
    job.restart(b=raised("RuntimeError: CUDA unknown error"))
    report_device_fault(job, "b", fault)
    assert (len(job.attempts), job.end is None) == (attempts, bool(fault))


@pytest.mark.parametrize(("seconds", "limit"), [(1, 100), (0, 0)])
def test_no_restart_after_a_collective_or_against_an_explicit_limit(
    seconds: int, limit: int
) -> None:
    job = FaultyJob("ab", "c", known_to_resume=False, max_restarts=limit, exit_on_bad_node=True)
    fail_repeatedly(job, 1, seconds, b=ECC)
    assert (len(job.attempts), job.end.bad_nodes) == (1, ())


@pytest.mark.parametrize("is_stopped", [False, True])
def test_node_that_prevents_the_first_start_is_replaced(is_stopped: bool) -> None:
    job = FaultyJob("ab", known_to_resume=False, exit_on_bad_node=True, allocated_nodes=2)
    job.restart(b=ECC)
    if is_stopped:
        job.desk.publish(JobStopRequested())
    job.restart(b=ECC)
    assert (len(job.attempts), job.end.bad_nodes) == (2, () if is_stopped else ("b",))


# --- Slow nodes and hangs ---


def report_slowness(job: FaultyJob, node: str) -> None:
    job.desk.publish(
        MilestoneReached("r", job.world.generation, "first_step", 1),
        Alert("straggler", node, "raised", "warning", "slow", remedy="replace", target=node),
    )
    job.wait(1)


def test_slowness_that_follows_its_rank_replaces_one_node() -> None:
    job = training("ab", "cd", predict_failures="act")
    report_slowness(job, "a")
    job.restart()
    assert job.nodes == "cb"
    report_slowness(job, "c")
    assert (job.world.status, job.judgments) == ("running", ["a left", "a cleared"])


@pytest.mark.parametrize(("spares", "setting"), [("", "act"), ("c", "suggest")])
def test_slow_node_stays_without_a_spare_or_the_setting(spares: str, setting: str) -> None:
    job = training("ab", spares, predict_failures=setting, min_nodes=1)
    report_slowness(job, "a")
    assert job.world.status == "running"


def evaluate(job: FaultyJob, seconds: float) -> bool:
    """Let the other ranks wait for rank 0, and return whether the service has tolerated that."""
    job.stalls = dict.fromkeys(range(1, 4), Stall(seconds, "barrier"))
    job.broker_time += 1800
    job.wait(1)
    job.stalls = {}
    if job.world.status == "running":
        return True
    job.restart()
    return False


def test_limit_for_hangs_doubles_and_stays_without_blaming_a_node() -> None:
    job = training("ab", "c", stuck_after=1800)
    assert [evaluate(job, 3000) for _ in range(3)] == [False, False, True]
    assert "--stuck-after is now 3600 s" in job.world.reason
    fail_repeatedly(job, 1, HOUR, b=KILLED)
    assert evaluate(job, 3000)
    assert not job.judgments


@pytest.mark.parametrize("seconds", [7000, 7300])
def test_limit_for_hangs_doubles_twice_and_then_ends_the_job(seconds: int) -> None:
    job = training("ab", stuck_after=1800)
    assert [evaluate(job, seconds) for _ in range(4)] == [False, False, False, seconds < 7200]
    if seconds > 7200:
        assert "raise --stuck-after" in job.end.reason
        assert not job.end.bad_nodes


def test_node_that_always_hangs_causes_three_restarts() -> None:
    job = training("ab", "c", stuck_after=1800)
    for _ in range(3):
        evaluate(job, DAY)
    assert job.nodes == "cb"
