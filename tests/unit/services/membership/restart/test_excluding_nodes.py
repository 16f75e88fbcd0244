"""Tests which nodes a job excludes at which price, and that it does not blame healthy ones."""

from __future__ import annotations

import itertools
from typing import Any

import pytest
from msgspec.structs import replace

from reknit.events import (
    AgentJoined,
    Alert,
    Continuation,
    JobStopRequested,
    MilestoneReached,
    NodeJudged,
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

BUSY = raised("RuntimeError: CUDA error: CUDA-capable device(s) is/are busy or unavailable")
LOST_GPU = raised("pynvml.NVMLError_GpuIsLost: GPU is lost")
NCCL_ECC = aborted("NCCL error\nLast error:\nCuda failure 'uncorrectable ECC error encountered'")
TRITON_ECC = raised("RuntimeError: Triton Error [CUDA]: uncorrectable ECC error encountered")
INDUCTOR_ECC = raised(
    "torch._inductor.exc.InductorError: "
    "RuntimeError: Triton Error [CUDA]: uncorrectable ECC error encountered"
)
DRIVER_ECC = raised("RuntimeError: CUDA driver error: uncorrectable ECC error encountered")
TYPO = raised("NameError: name 'modle' is not defined")
SCRIPT_ERRORS = {
    "typo": TYPO,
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


@pytest.mark.parametrize(
    "error", [ECC, NVLINK_ABORT, NCCL_ECC, LOST_GPU, TRITON_ECC, INDUCTOR_ECC, DRIVER_ECC]
)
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


@pytest.mark.parametrize(("interval", "bad_nodes"), [(0, ("b",)), (1700, ("b",)), (1900, None)])
def test_three_failures_in_an_hour_start_a_trial_that_marks_no_node_as_faulty(
    interval: float, bad_nodes: object
) -> None:
    job = training("ab")
    fail_repeatedly(job, 3, interval, b=SEGFAULT)
    assert (job.end and job.end.bad_nodes) == bad_nodes
    assert not any(each.is_faulty for each in job.desk.events(NodeJudged))


@pytest.mark.parametrize("can_exclude", [True, False])
def test_repeated_failure_starts_a_trial_instead_of_ending_the_job(can_exclude: bool) -> None:
    job = FaultyJob(
        "ab", exit_on_bad_node=can_exclude
    )  # It has not worked, and has no retry period.
    fail_repeatedly(job, 2, 0, b=SEGFAULT)
    assert (job.end.bad_nodes, job.judgments) == ((("b",), ["b left"]) if can_exclude else ((), []))


@pytest.mark.parametrize(
    ("nodes", "error", "bad_nodes"),
    [
        ("ab", ECC, "ab"),
        ("ab", BUSY, "ab"),
        ("a", BUSY, "a"),
        ("a", raised("RuntimeError: CUDA driver error: unknown error"), "a"),
        ("a", raised("RuntimeError: Triton Error [CUDA]: unspecified launch failure"), "a"),
        ("ab", SEGFAULT, ""),
        ("a", TYPO, ""),
    ],
)
def test_error_on_all_nodes_starts_a_trial_only_if_their_accelerators_report_it(
    nodes: str, error: Symptom, bad_nodes: str
) -> None:
    job = training(nodes)
    while not job.end:
        job.restart(**dict.fromkeys(nodes, error))
    assert job.end.bad_nodes == tuple(bad_nodes)
    assert not any(each.is_faulty for each in job.desk.events(NodeJudged))


@pytest.mark.parametrize(("earlier", "interval"), [(60, 0), (HOUR, 900)])
def test_one_earlier_failure_elsewhere_does_not_excuse_a_node(
    earlier: float, interval: float
) -> None:
    job = training("ab", "c")
    job.restart(a=SEGFAULT)
    job.train(earlier)
    fail_repeatedly(job, 2, interval, b=SEGFAULT)
    assert job.nodes == "ab"
    fail_repeatedly(job, 1, interval, b=SEGFAULT)
    assert job.nodes == "ac"


def test_node_that_cannot_start_after_a_failure_elsewhere_is_excluded() -> None:
    job = training("ab", "c")
    job.restart(a=SEGFAULT)
    fail_repeatedly(job, 3, 0, b=raised("RuntimeError: CUDA unknown error"))
    assert job.nodes == "ac"


def test_outage_on_all_nodes_does_not_excuse_the_node_on_which_it_stays() -> None:
    job = training("ab", "c")
    error = raised("OSError: Stale file handle")
    fail_repeatedly(job, 2, 0, a=error, b=error)
    fail_repeatedly(job, 3, 0, b=error)
    assert job.nodes == "ac"


def test_peers_that_lose_their_connection_in_the_same_line_do_not_excuse_a_node() -> None:
    job = training("ab", "c")
    error = RankError("RuntimeError: cuDNN error", "", PEER_LOST.origin)  # As in `backward()`.
    fail_repeatedly(job, 3, 5, b={"code": 1, "error": error})
    assert job.nodes == "ac"


def test_job_without_a_spare_shrinks_for_a_trial_and_grows_if_the_error_recurs() -> None:
    job = training("abc", min_nodes=2)
    fail_repeatedly(job, 3, 60, b=SEGFAULT)
    job.train(1000)
    assert (job.nodes, job.world.status) == ("ac", "running")
    job.restart(c=SEGFAULT)
    assert (sorted(job.nodes), job.judgments) == (list("abc"), ["b left", "b cleared"])


@pytest.mark.parametrize("error", [ECC, BUSY])
def test_explicit_limit_of_restarts_precedes_the_exit_for_a_replacement(error: Symptom) -> None:
    job = training("ab", stop_on_repeat=False, max_restarts=1)
    fail_repeatedly(job, 2, 5, b=error)
    assert not job.end.bad_nodes


# --- Healthy nodes ---


@each_script_error
@pytest.mark.parametrize("shape", [{"spares": "de"}, {"min_nodes": 1}])
def test_error_at_one_step_displaces_at_most_one_node(error: Symptom, shape: Any) -> None:
    job = training("abc", **shape)
    while not job.end:
        assert len(job.attempts) < 30
        job.restart(**{job.nodes[1]: error})
    assert not job.end.bad_nodes
    assert job.judgments == ["b left", "b cleared"]


@pytest.mark.parametrize("interval", [60, 900, 5 * HOUR])
def test_bug_of_rank_0_displaces_one_node_even_over_days(interval: float) -> None:
    job = training("ab", "cd")
    for line in range(15):  # CUDA reports the error at any later call.
        error = raised("RuntimeError: CUDA error: an illegal memory access was encountered", line)
        fail_repeatedly(job, 1, interval, **{job.nodes[0]: error})
    assert job.judgments == (["a left", "a cleared"] if interval < HOUR else [])


def test_two_unrelated_errors_of_rank_0_in_a_day_blame_no_node() -> None:
    job = training("abcd", "e")
    job.restart(a=raised("HTTPError: the logger has replied with 503"))
    fail_repeatedly(job, 1, 20 * HOUR, a=raised("TimeoutError: the upload has timed out"))
    assert not job.judgments


def test_error_that_the_nodes_report_in_turn_blames_none() -> None:
    job = training("ab")
    for node in itertools.cycle("ababbb"):
        job.restart(**{node: TYPO})
        if job.end:
            break
    assert (job.end.bad_nodes, job.judgments) == ((), [])


@pytest.mark.parametrize("memory", ["device memory", "host memory"])
def test_memory_leak_of_rank_0_blames_no_node(memory: str) -> None:
    job = training("ab", "c")
    fail_repeatedly(job, 12, 60, a=SCRIPT_ERRORS[memory])
    assert (job.nodes, job.judgments) == ("ab", [])


@pytest.mark.parametrize(
    "error",
    [
        raised("ValueError: cannot parse sample: my GPU is lost after a suspend"),
        raised("ValueError: GPU is lost after a suspend"),
        raised("RuntimeError: cannot parse 'CUDA error: uncorrectable ECC error encountered'"),
        raised("RuntimeError: logging subsystem not yet initialized"),
        raised("RuntimeError: GPU subsystem not yet initialized"),
        {"code": 1, "stderr_tail": "GPU has fallen off the bus\nshard 7 is missing"},
        {"code": -6, "stderr_tail": "GPU has fallen off the bus\n  what():  a bad index"},
        {"code": 1, "error": RankError("E: no", "RuntimeError: GPU is lost\n\nE: no", "E")},
    ],
)
def test_only_the_final_error_of_a_driver_is_hardware_evidence(error: Symptom) -> None:
    job = training("ab", "c")
    job.restart(b=error)
    assert (job.nodes, job.judgments) == ("ab", [])


def test_hardware_error_that_the_watchdog_of_nccl2_has_logged_excludes_the_node() -> None:
    """The output is that of torch 2.16, whose watchdog aborts without an exception."""
    output = (
        "[rank1]:[E104 19:24:30.316041194 WorkNCCL.cpp:351] [TC][rank=1][name=0] CUDA error during "
        "start event query: CUDA error: uncorrectable ECC error encountered\n"
        "[rank1]:[E104 19:24:31.821719886 ProcessGroupNCCL.cpp:720] [TC][rank=1][name=0] Aborting "
        "process on rank 1 due to error - timeout watchdog detected operation error"
    )
    job = training("ab", "c")
    job.restart(b={"code": -6, "stderr_tail": output})
    assert job.nodes == "ac"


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
    fail_repeatedly(job, 2, 0, b=SCRIPT_ERRORS["bad sample"])
    assert job.end is None


def test_two_broken_devices_are_both_excluded() -> None:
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


@pytest.mark.parametrize(
    ("error", "seconds", "can_exclude", "bad_nodes"),
    [(BUSY, 0, True, ("b",)), (BUSY, 0, False, ()), (BUSY, 1, True, ()), (TYPO, 0, True, ())],
)
def test_only_an_accelerator_error_before_the_first_collective_earns_a_trial(
    error: Symptom, seconds: int, can_exclude: bool, bad_nodes: object
) -> None:
    job = FaultyJob("ab", known_to_resume=False, exit_on_bad_node=can_exclude, allocated_nodes=2)
    fail_repeatedly(job, 1, seconds, b=error)
    assert (len(job.attempts), job.end.bad_nodes) == (1, bad_nodes)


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


def evaluate(job: FaultyJob, seconds: float, *, after_training: bool = False) -> bool:
    """Let the other ranks wait for rank 0, and return whether the service has tolerated that."""
    job.stalls = dict.fromkeys(
        range(1, 4), Stall(seconds, "barrier", after_training=after_training)
    )
    job.broker_time += 1800
    job.wait(1)
    job.stalls = {}
    if job.world.status == "running":
        return True
    job.restart()
    return False


DEFAULT_LIMIT = {"stuck_after": 1800, "resumable_stuck_after": 1800}


def test_default_limit_for_hangs_gives_way_for_the_rest_of_the_run() -> None:
    job = training("ab", "c", **DEFAULT_LIMIT)
    assert [evaluate(job, DAY) for _ in range(3)] == [False, False, True]
    assert "only its own timeout applies now" in job.world.reason
    fail_repeatedly(job, 1, HOUR, b=KILLED)
    assert evaluate(job, DAY)
    assert not job.judgments


def test_default_limit_for_hangs_stays_if_it_expires_at_different_steps() -> None:
    job = training("ab", **DEFAULT_LIMIT)
    for _ in range(4):
        job.train(HOUR)
        assert not evaluate(job, DAY)


def test_default_limit_for_hangs_gives_way_to_a_script_that_counts_no_steps() -> None:
    job = FaultyJob("ab", **DEFAULT_LIMIT)
    for is_tolerated in False, False, True:
        job.broker_time += 2 * HOUR  # Without steps, this time counts as progress.
        assert evaluate(job, DAY) == is_tolerated


def test_rank_that_an_exception_has_taken_out_of_its_loop_suspends_no_limit() -> None:
    job = training("ab", **DEFAULT_LIMIT)
    job.stalls = dict.fromkeys(range(1, 4), Stall(DAY, "all_reduce"))
    job.stalls[0] = Stall(DAY, after_training=True)
    job.wait(1)
    assert job.world.status == "paused"


@pytest.mark.parametrize("limit", [DEFAULT_LIMIT, {"stuck_after": 1800}])
def test_only_the_default_limit_for_hangs_is_suspended_after_a_training(limit: Any) -> None:
    job = training("ab", **limit)
    assert evaluate(job, DAY, after_training=True) == (limit is DEFAULT_LIMIT)


def test_explicit_limit_for_hangs_ends_the_job_after_a_trial() -> None:
    job = training("ab", "c", stuck_after=1800)
    assert [evaluate(job, DAY) for _ in range(2)] == [False, False]
    assert job.nodes == "cb"
    assert not evaluate(job, DAY)
    assert "raise --stuck-after" in job.end.reason
    assert job.judgments == ["a left", "a cleared"]
