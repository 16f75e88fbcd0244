"""Tests for the alert rules on training: progress, non-finite values, stragglers and divergence."""

from __future__ import annotations

import statistics

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reknit.events import (
    AgentJoined,
    JobFinished,
    JobInexact,
    SlotNotFinite,
    StepNotFinite,
    WorkerCaughtUp,
    WorkerDiverged,
    WorkerExited,
    WorkerStarted,
)
from reknit.services.monitor.rules.stragglers import median_without
from support.services.history import registered
from support.services.watched import TERMS, MonitoredJob


def exited(worker: str, incarnation: int = 1, **more: object) -> WorkerExited:
    return WorkerExited(worker=worker, incarnation=incarnation, node="n", pid=1, **more)


def test_no_progress_names_blocking_worker_after_stuck_after() -> None:
    job = MonitoredJob("w1-0", "w2-0", stuck_after=20.0)
    job.advance(11)
    hung = {"w2-0": "compute", "w1-0": "reduce"}
    job.advance(5, steps=0, phase=hung, in_phase={"w2-0": 19.0, "w1-0": 19.0})
    assert job.alert_log("critical") == []
    job.advance(1, steps=0, phase=hung, in_phase={"w2-0": 20.5, "w1-0": 20.5})
    assert job.alert_log("critical") == [("no-progress", "w2-0", "raised")]
    assert "w1-0" in job.alert("no-progress").reason
    job.advance(1)
    assert job.alert_log("critical")[-1] == ("no-progress", "w2-0", "cleared")


def test_no_progress_allows_five_times_longer_for_first_step() -> None:
    job = MonitoredJob("w1-0", "w2-0", stuck_after=20.0)
    job.advance(95, steps=0)
    assert job.alert_log() == []
    job.advance(10, steps=0)
    assert job.alert_log() == [("no-progress", "j", "raised")]
    job.advance(2)
    job.advance(19, steps=0)
    assert job.alert_log()[-1] == ("no-progress", "j", "cleared")
    job.advance(3, steps=0)
    assert job.alert_log()[-1] == ("no-progress", "j", "raised")


def test_long_save_on_one_worker_raises_no_alert() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    job.advance(11)
    for second in range(60):
        saving = {"w2-0": float(second), "w1-0": float(second)}
        job.advance(1, steps=0, phase={"w2-0": "user", "w1-0": "reduce"}, in_phase=saving)
    assert job.alert_log() == []


def test_non_finite_loss_alert_names_step() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    job.advance(5)
    step = job.step
    job.commit(step, step, loss=float("nan"))
    job.step += 1
    assert job.alert_log() == [("non-finite-values", "j", "raised")]
    assert (
        job.alert("non-finite-values").reason
        == f"the loss has been non-finite (nan) since step {step}"
    )
    assert job.alert("non-finite-values").variant == "loss"
    job.advance(2)
    assert job.alert_log()[-1] == ("non-finite-values", "j", "cleared")


def test_non_finite_loss_is_detected_from_heartbeats() -> None:
    job = MonitoredJob("w1-0")
    job.advance(5)
    job.advance(1, commit=False, loss_finite={"w1-0": False}, loss={"w1-0": None})
    assert job.alert_log() == [("non-finite-values", "j", "raised")]


def test_single_non_finite_step_raises_one_alert() -> None:
    """Heartbeats arrive immediately and commit records arrive later in batches.

    Neither may flag healthy steps.
    """
    job = MonitoredJob("w1-0", "w2-0")
    job.advance(5)
    step = job.step
    job.advance(
        0.25,
        commit=False,
        loss_finite={"w1-0": False, "w2-0": False},
        loss={"w1-0": None, "w2-0": None},
    )
    job.advance(3, commit=False)
    job.commit(step, step, loss=float("nan"))
    job.commit(step + 1, job.step - 1)
    job.advance(30)
    assert job.alert_log() == [
        ("non-finite-values", "j", "raised"),
        ("non-finite-values", "j", "cleared"),
    ]


def test_non_finite_loss_alert_names_samples() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    job.advance(5)
    step = job.step
    slots = (SlotNotFinite(slot=2, worker="w2-0", samples=(41, 97)),)
    job.publish(StepNotFinite(run="r1", step=step, generation=1, slots=slots, loss=float("nan")))
    job.commit(step, step, loss=float("nan"))
    job.step += 1
    later = tuple(SlotNotFinite(slot=s, worker="w1-0", samples=tuple(range(9))) for s in range(4))
    job.publish(
        StepNotFinite(run="r1", step=step + 1, generation=1, slots=later, loss=float("nan"))
    )
    assert job.alert_log("critical") == [("non-finite-values", "j", "raised")]
    expected = f"since step {step}: it came from slot 2 (w2-0, samples 41, 97) of step {step}"
    assert job.alert("non-finite-values").reason.endswith(expected)
    job.advance(12)
    assert job.alert_log("critical")[-1] == ("non-finite-values", "j", "cleared")


def test_non_finite_gradient_alert_clears_after_delay() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    job.advance(5)
    slots = tuple(SlotNotFinite(slot=s, worker="w1-0", samples=tuple(range(9))) for s in range(4))
    job.publish(StepNotFinite(run="r1", step=job.step, generation=1, slots=slots, loss=0.5))
    assert job.alert_log() == [("non-finite-values", "j", "raised")]
    reason = job.alert("non-finite-values").reason
    assert "slot 0 (w1-0, samples 0, 1, 2, 3, 4, 5, 6, 7, …)" in reason
    assert "and 1 more slots" in reason
    assert job.alert("non-finite-values").variant == "gradient"
    job.advance(8)
    assert job.alert_log() == [("non-finite-values", "j", "raised")]
    job.advance(4)
    assert job.alert_log()[-1] == ("non-finite-values", "j", "cleared")


def test_no_progress_ignores_long_evaluation_but_not_stuck_micro_batch() -> None:
    job = MonitoredJob("w1-0", "w2-0", stuck_after=20.0)
    job.advance(11)
    for _ in range(60):
        job.advance(
            1,
            steps=0,
            phase=dict.fromkeys(job.workers, "evaluate"),
            in_phase=dict.fromkeys(job.workers, 3.0),
        )
    assert job.alert_log() == []
    alone = {"w1-0": "wait", "w2-0": "evaluate"}
    job.advance(2, steps=0, phase=alone, in_phase={"w1-0": 3.0, "w2-0": 101.0})
    assert ("no-progress", "w2-0", "raised") in job.alert_log()
    job.advance(2)
    assert ("no-progress", "w2-0", "cleared") in job.alert_log()


def test_evaluation_batch_longer_than_stuck_after_raises_no_alert() -> None:
    job = MonitoredJob("w1-0", "w2-0", stuck_after=20.0)
    job.advance(11)
    evaluating = dict.fromkeys(job.workers, "evaluate")
    for seconds in range(30):
        job.advance(
            1, steps=0, phase=evaluating, in_phase=dict.fromkeys(job.workers, float(seconds))
        )
    next_step = {"w1-0": "reduce", "w2-0": "evaluate"}
    job.advance(2, steps=0, phase=next_step, in_phase={"w1-0": 2.0, "w2-0": 32.0})
    assert job.alert_log() == []
    job.advance(2, steps=0, phase=next_step, in_phase={"w1-0": 21.0, "w2-0": 51.0})
    assert job.alert_log("critical") == [("no-progress", "w2-0", "raised")]


@pytest.mark.parametrize("phase", ["compute", "warmup"])
def test_long_step_raises_an_alert_only_if_a_micro_batch_does_not_end(phase: str) -> None:
    job = MonitoredJob("w1-0", "w2-0", stuck_after=20.0)
    job.advance(11)
    phases = dict.fromkeys(job.workers, phase)
    job.advance(60, steps=0, phase=phases, in_phase=dict.fromkeys(job.workers, 3.0))
    assert job.alert_log() == []
    job.advance(45, steps=0, phase=phases, in_phase=dict.fromkeys(job.workers, 100.0))
    assert job.alert_log() == [("no-progress", "j", "raised")]


def test_no_progress_timer_restarts_after_evaluation() -> None:
    job = MonitoredJob("w1-0", "w2-0", stuck_after=20.0)
    job.advance(11)
    job.advance(60, steps=0, phase=dict.fromkeys(job.workers, "evaluate"))
    job.advance(19, steps=0)
    assert job.alert_log() == []
    job.advance(3, steps=0)
    assert job.alert_log() == [("no-progress", "j", "raised")]


def test_no_progress_is_delayed_warning_when_all_workers_are_in_user_code() -> None:
    """Many scripts run their evaluation in plain PyTorch on every worker between two steps."""
    job = MonitoredJob("w1-0", "w2-0", stuck_after=20.0)
    job.advance(11)
    own = dict.fromkeys(job.workers, "user")
    job.advance(99, steps=0, phase=own, in_phase=dict.fromkeys(job.workers, 90.0))
    assert job.alert_log() == []
    job.advance(4, steps=0, phase=own, in_phase=dict.fromkeys(job.workers, 100.0))
    assert job.alert_log() == [("no-progress", "j", "raised")]
    assert job.alert("no-progress").severity == "warning"
    assert "in user code" in job.alert("no-progress").reason


def test_long_save_of_a_trainer_causes_only_a_warning() -> None:
    job = MonitoredJob("w1-0", "w2-0", stuck_after=20.0)
    job.advance(11)
    phases = {"w1-0": "trainer", "w2-0": "reduce"}
    job.advance(99, steps=0, phase=phases, in_phase=dict.fromkeys(job.workers, 90.0))
    assert job.alert_log() == []
    job.advance(4, steps=0, phase=phases, in_phase=dict.fromkeys(job.workers, 100.0))
    assert job.alert("no-progress").severity == "warning"


def test_straggler_is_identified_by_compute_time() -> None:
    job = MonitoredJob("w1-0", "w2-0", "w3-0")
    job.advance(15)
    # The all-reduce makes the step time equal on all workers.
    same = dict.fromkeys(job.workers, 0.3)
    job.advance(9, compute_seconds={"w2-0": 0.25}, step_seconds=same)
    assert job.alert_log() == []
    job.advance(3, compute_seconds={"w2-0": 0.25}, step_seconds=same)
    assert job.alert_log() == [("straggler", "w2-0", "raised")]
    assert (
        "250 ms per micro-batch, and the other workers take 50 ms (5.0 times"
        in job.alert("straggler").reason
    )
    job.advance(20, compute_seconds={"w2-0": 0.08})  # Faster, but not enough to clear the alert.
    assert len(job.alert_log()) == 1
    job.advance(7)
    assert job.alert_log()[-1] == ("straggler", "w2-0", "cleared")


def test_straggler_alert_identifies_normalized_time() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    labels = {"speed": "0.2"}
    job.publish(AgentJoined(node="w2", run="r1", host="w2", pid=1, nproc=1, labels=labels))
    job.advance(30, compute_seconds={"w1-0": 0.25, "w2-0": 0.25})
    assert "take 50 ms when normalized to speed=1" in job.alert("straggler").reason


def test_straggler_threshold_accounts_for_speed_label() -> None:
    job = MonitoredJob("w1-0", "w2-0", "w3-0")
    labels = {"speed": "0.2"}
    job.publish(AgentJoined(node="w2", run="r1", host="w2", pid=1, nproc=1, labels=labels))
    job.advance(30, compute_seconds={"w2-0": 0.25})
    assert job.alert_log("warning") == []
    job.advance(15, compute_seconds={"w2-0": 0.75})
    assert (
        "take 50 ms (3.0 times as long as expected for speed=0.2)" in job.alert("straggler").reason
    )
    assert job.alert("straggler").suggestion.endswith("--label speed=0.07")


def test_load_imbalance_suggests_better_slot_count() -> None:
    job = MonitoredJob("w1-0", "w2-0", "w3-0")  # Each step has four slots of two samples.
    share = {"w1-0": 2, "w2-0": 1, "w3-0": 1}
    job.advance(35, slots=share, compute_seconds=dict.fromkeys(share, 0.5))
    job.advance(10, slots=share, compute_seconds=dict.fromkeys(share, 0.5))
    assert job.alert_log() == [("straggler", "j", "raised")]
    alert = job.alert("straggler")
    assert alert.reason.endswith("idle for 33% of the 1000 ms of compute time per step")
    assert alert.suggestion.endswith("--slots 8 and a micro-batch size of 1 instead of 2")
    job.change("w1-0", "w2-0")
    job.advance(45, compute_seconds=dict.fromkeys(share, 0.5))
    assert job.alert_log()[-1] == ("straggler", "j", "cleared")


def test_load_imbalance_suggests_draining_slow_worker_with_one_slot() -> None:
    job = MonitoredJob("w1-0", "w2-0", "w3-0")
    job.advance(
        45,
        slots={"w1-0": 2, "w2-0": 1, "w3-0": 1},
        compute_seconds={"w1-0": 0.1, "w2-0": 0.1, "w3-0": 2.0},
    )
    assert job.alert("straggler").suggestion.endswith(
        "drain w3-0`, which would reduce the compute time to 200 ms"
    )


def test_load_imbalance_is_not_raised_when_more_slots_would_not_help() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    job.advance(60, compute_seconds={"w1-0": 0.5, "w2-0": 0.5})
    job.advance(60, slots={"w1-0": 3, "w2-0": 1}, compute_seconds={"w1-0": 0.002, "w2-0": 0.006})
    assert ("straggler", "j", "raised") not in job.alert_log()


@pytest.mark.parametrize("slow", [0.0515, 0.09])
def test_slightly_slower_worker_is_not_straggler(slow: float) -> None:
    job = MonitoredJob("w1-0", "w2-0")
    job.advance(60, compute_seconds={"w2-0": slow})
    assert job.alert_log() == []


@given(values=st.lists(st.floats(0.001, 9), min_size=2, max_size=9), data=st.data())
def test_median_without_excludes_one_value(values: list[float], data: st.DataObject) -> None:
    at = data.draw(st.integers(0, len(values) - 1))
    others = values[:at] + values[at + 1 :]
    assert median_without(sorted(values), values[at]) == pytest.approx(statistics.median(others))


def diverged(worker: str, node: str, step: int, **more: object) -> WorkerDiverged:
    values = {
        "incarnation": 1,
        "generation": 1,
        "quantity": "weights",
        "digest": 1,
        "expected_digest": 2,
        "observer": "w9-0",
    } | more
    return WorkerDiverged(worker=worker, node=node, step=step, **values)


def test_worker_diverged_is_raised_until_worker_resyncs() -> None:
    job = MonitoredJob("w1-0", "w2-0", "w3-0")
    job.advance(5)
    job.publish(diverged("w2-0", "n2", 41))
    alert = job.alert("worker-diverged")
    assert (alert.subject, alert.severity) == ("w2-0", "warning")
    assert alert.reason.startswith(
        "w2-0 on n2 had different weights in step 41 (it differs from the majority)"
    )
    job.advance(5)
    assert ("worker-diverged", "w2-0", "cleared") not in job.alert_log()
    job.publish(WorkerCaughtUp(worker="w2-0", incarnation=1, generation=2, step=43))
    assert ("worker-diverged", "w2-0", "cleared") in job.alert_log()
    assert not job.alert_log("critical")


def test_repeated_divergence_on_one_node_is_raised_until_run_ends() -> None:
    job = MonitoredJob("w1-0", "w2-0", "w3-0")
    job.advance(5)
    back = [
        WorkerCaughtUp(worker=w, incarnation=1, generation=2, step=46)
        for w in ("w1-0", "w2-0", "w3-0")
    ]
    job.publish(diverged("w2-0", "n2", 41), back[1])
    job.publish(diverged("w1-0", "n1", 44), back[0])
    assert not job.alert_log("critical"), "each node has diverged only once"
    job.publish(diverged("w3-0", "n2", 90, quantity="state"))
    alert = job.alert("worker-diverged")
    assert (alert.subject, alert.severity) == ("n2", "critical")
    assert "2 times in this run (steps 41, 90); faulty memory is likely" in alert.reason
    assert "reknit drain n2" in alert.suggestion
    job.publish(back[2])
    job.advance(5)
    assert ("worker-diverged", "n2", "cleared") not in job.alert_log()
    job.publish(JobFinished(run="r1", outcome="completed"))
    assert ("worker-diverged", "n2", "cleared") in job.alert_log()


def test_repeated_divergence_names_the_optimizer_when_hardware_differs() -> None:
    job = MonitoredJob("w1-0", "w2-0", "w3-0")
    job.advance(5)
    job.publish(
        JobInexact(
            run="r1", worker="w2-0", incarnation=1, node="n2", difference="numerics.device_model"
        )
    )
    job.publish(
        diverged("w2-0", "n2", 41),
        WorkerCaughtUp(worker="w2-0", incarnation=1, generation=2, step=46),
    )
    job.publish(diverged("w2-0", "n2", 47))
    alert = job.alert("worker-diverged")
    assert "faulty memory" not in alert.reason
    assert "the optimizer step rounds differently" in alert.suggestion


def test_divergence_caused_by_script_is_not_blamed_on_hardware() -> None:
    job = MonitoredJob("w1-0", "w2-0", "w3-0")
    job.advance(5)
    for step in (41, 46, 51):
        job.publish(diverged("w2-0", "n2", step, attribution="script"))
    alert = job.alert("worker-diverged")
    assert "the script must have caused it" in alert.reason
    assert "memory" not in alert.suggestion
    assert not job.alert_log("critical")


def test_worker_diverged_clears_when_replacement_catches_up() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    job.advance(5)
    job.publish(diverged("w2-0", "w2", 41), exited("w2-0", signal="SIGKILL", code=-9))
    job.change("w1-0", removed=("w2-0",), reason="w2-0 died")
    assert ("worker-diverged", "w2-0", "cleared") not in job.alert_log()
    job.incarnations["w2-0"] = 2
    job.publish(
        WorkerStarted(worker="w2-0", incarnation=2, node="w2", pid=2),
        registered("w2-0", TERMS, incarnation=2),
    )
    job.change("w1-0", "w2-0", added=("w2-0",))
    job.publish(WorkerCaughtUp(worker="w2-0", incarnation=2, generation=3, step=50))
    assert ("worker-diverged", "w2-0", "cleared") in job.alert_log()


def test_run_nondeterministic_is_raised_until_run_ends() -> None:
    job = MonitoredJob("w1-0", "w2-0")
    job.advance(5)
    job.publish(
        JobInexact(
            run="r1", worker="w2-0", incarnation=1, node="w2", difference="numerics.threads differs"
        )
    )
    reason = (
        "the run is not bitwise reproducible: w2-0 was admitted although numerics.threads differs"
    )
    assert job.alert("run-nondeterministic").reason == reason
    job.advance(30)
    assert ("run-nondeterministic", "w2-0", "cleared") not in job.alert_log()
    assert job.state.status.state == "running"
    job.publish(JobFinished(run="r1", outcome="completed"))
    assert ("run-nondeterministic", "w2-0", "cleared") in job.alert_log()
