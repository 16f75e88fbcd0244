"""Rules about the training itself: progress, losses that are not finite, stragglers, divergence."""

from __future__ import annotations

import statistics

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reknit.events import (
    AgentJoined,
    EvaluationDiffers,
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
from support.services.watched import TERMS, Watched


def exited(worker: str, incarnation: int = 1, **more: object) -> WorkerExited:
    return WorkerExited(worker=worker, incarnation=incarnation, node="n", pid=1, **more)


def test_a_worker_on_which_the_others_wait_is_named_after_the_limit_of_the_job() -> None:
    job = Watched("w1-0", "w2-0", stuck_after=20.0)
    job.beat(11)
    hung = {"w2-0": "compute", "w1-0": "reduce"}
    job.beat(5, steps=0, phase=hung, in_phase={"w2-0": 19.0, "w1-0": 19.0})
    assert job.told("critical") == []
    job.beat(1, steps=0, phase=hung, in_phase={"w2-0": 20.5, "w1-0": 20.5})
    assert job.told("critical") == [("no-progress", "w2-0", "raised")]
    assert "w1-0 wait for it" in job.alert("no-progress").reason
    job.beat(1)
    assert job.told("critical")[-1] == ("no-progress", "w2-0", "cleared")


def test_a_job_that_commits_nothing_is_told_and_a_slow_first_step_has_five_times_as_long() -> None:
    job = Watched("w1-0", "w2-0", stuck_after=20.0)
    job.beat(95, steps=0)
    assert job.told() == []
    job.beat(10, steps=0)
    assert job.told() == [("no-progress", "j", "raised")]
    job.beat(2)
    job.beat(19, steps=0)
    assert job.told()[-1] == ("no-progress", "j", "cleared")
    job.beat(3, steps=0)
    assert job.told()[-1] == ("no-progress", "j", "raised")


def test_a_long_save_of_one_worker_is_no_alert() -> None:
    job = Watched("w1-0", "w2-0")
    job.beat(11)
    for second in range(60):
        saving = {"w2-0": float(second), "w1-0": float(second)}
        job.beat(1, steps=0, phase={"w2-0": "user", "w1-0": "reduce"}, in_phase=saving)
    assert job.told() == []


def test_a_loss_that_is_not_finite_names_the_step() -> None:
    job = Watched("w1-0", "w2-0")
    job.beat(5)
    step = job.step
    job.commit(step, step, loss=float("nan"))
    job.step += 1
    assert job.told() == [("non-finite-values", "j", "raised")]
    assert job.alert("non-finite-values").reason == f"the loss is not finite (nan) since step {step}"
    assert job.alert("non-finite-values").variant == "loss"
    job.beat(2)
    assert job.told()[-1] == ("non-finite-values", "j", "cleared")


def test_a_loss_that_is_not_finite_is_also_heard_in_heartbeats() -> None:
    job = Watched("w1-0")
    job.beat(5)
    job.beat(1, commit=False, loss_finite={"w1-0": False}, loss={"w1-0": None})
    assert job.told() == [("non-finite-values", "j", "raised")]


def test_one_step_that_was_skipped_is_told_once() -> None:
    """Records come late and in lots, heartbeats at once; neither may call healthy steps spoilt."""
    job = Watched("w1-0", "w2-0")
    job.beat(5)
    step = job.step
    job.beat(0.25, commit=False, loss_finite={"w1-0": False, "w2-0": False}, loss={"w1-0": None, "w2-0": None})
    job.beat(3, commit=False)
    job.commit(step, step, loss=float("nan"))
    job.commit(step + 1, job.step - 1)
    job.beat(30)
    assert job.told() == [("non-finite-values", "j", "raised"), ("non-finite-values", "j", "cleared")]


def test_the_samples_behind_a_loss_that_is_not_finite_are_named() -> None:
    job = Watched("w1-0", "w2-0")
    job.beat(5)
    step = job.step
    slots = (SlotNotFinite(slot=2, worker="w2-0", samples=(41, 97)),)
    job.publish(StepNotFinite(run="r1", step=step, generation=1, slots=slots, loss=float("nan")))
    job.commit(step, step, loss=float("nan"))
    job.step += 1
    later = tuple(SlotNotFinite(slot=s, worker="w1-0", samples=tuple(range(9))) for s in range(4))
    job.publish(StepNotFinite(run="r1", step=step + 1, generation=1, slots=later, loss=float("nan")))
    assert job.told("critical") == [("non-finite-values", "j", "raised")]
    expected = f"since step {step}: it came from slot 2 (w2-0, samples 41, 97) of step {step}"
    assert job.alert("non-finite-values").reason.endswith(expected)
    job.beat(12)
    assert job.told("critical")[-1] == ("non-finite-values", "j", "cleared")


def test_a_gradient_that_is_not_finite_is_a_note_and_ends_after_a_while() -> None:
    job = Watched("w1-0", "w2-0")
    job.beat(5)
    slots = tuple(SlotNotFinite(slot=s, worker="w1-0", samples=tuple(range(9))) for s in range(4))
    job.publish(StepNotFinite(run="r1", step=job.step, generation=1, slots=slots, loss=0.5))
    assert job.told() == [("non-finite-values", "j", "raised")]
    reason = job.alert("non-finite-values").reason
    assert "slot 0 (w1-0, samples 0, 1, 2, 3, 4, 5, 6, 7, …)" in reason
    assert "and 1 more slots" in reason
    assert job.alert("non-finite-values").variant == "gradient"
    job.beat(8)
    assert job.told() == [("non-finite-values", "j", "raised")]
    job.beat(4)
    assert job.told()[-1] == ("non-finite-values", "j", "cleared")


def test_values_of_an_evaluation_that_differ_are_critical() -> None:
    job = Watched("w1-0", "w2-0")
    job.beat(5)
    told = EvaluationDiffers(
        run="r1", evaluation="e", step=9, micro_batches=(3, 4), worker="w2-0", first="w1-0", detail="loss is 1.0 there"
    )
    job.publish(told)
    assert job.told() == [("evaluation-mismatch", "w2-0", "raised")]
    assert "2 micro-batches of an evaluation after step 9" in job.alert("evaluation-mismatch").reason


def test_a_long_evaluation_is_no_alert_but_one_long_micro_batch_is() -> None:
    job = Watched("w1-0", "w2-0", stuck_after=20.0)
    job.beat(11)
    for _ in range(60):
        job.beat(1, steps=0, phase=dict.fromkeys(job.workers, "evaluate"), in_phase=dict.fromkeys(job.workers, 3.0))
    assert job.told() == []
    alone = {"w1-0": "wait", "w2-0": "evaluate"}
    job.beat(2, steps=0, phase=alone, in_phase={"w1-0": 3.0, "w2-0": 21.0})
    assert ("no-progress", "w2-0", "raised") in job.told()
    job.beat(2)
    assert ("no-progress", "w2-0", "cleared") in job.told()


def test_what_follows_a_long_evaluation_has_its_own_time() -> None:
    job = Watched("w1-0", "w2-0", stuck_after=20.0)
    job.beat(11)
    job.beat(60, steps=0, phase=dict.fromkeys(job.workers, "evaluate"))
    job.beat(19, steps=0)
    assert job.told() == []
    job.beat(3, steps=0)
    assert job.told() == [("no-progress", "j", "raised")]


def test_all_in_their_own_code_between_two_steps_is_no_standstill_but_a_question_after_long() -> None:
    """Every worker evaluates in plain torch, as many scripts do."""
    job = Watched("w1-0", "w2-0", stuck_after=20.0)
    job.beat(11)
    own = dict.fromkeys(job.workers, "user")
    job.beat(99, steps=0, phase=own, in_phase=dict.fromkeys(job.workers, 90.0))
    assert job.told() == []
    job.beat(4, steps=0, phase=own, in_phase=dict.fromkeys(job.workers, 100.0))
    assert job.told() == [("no-progress", "j", "raised")]
    assert job.alert("no-progress").severity == "warning"
    assert "the script's own code" in job.alert("no-progress").reason


def test_a_straggler_is_named_by_its_own_compute_time_and_nobody_else_is() -> None:
    job = Watched("w1-0", "w2-0", "w3-0")
    job.beat(15)
    same = dict.fromkeys(job.workers, 0.3)  # the ring makes all step times equal
    job.beat(9, compute_seconds={"w2-0": 0.25}, step_seconds=same)
    assert job.told() == []
    job.beat(3, compute_seconds={"w2-0": 0.25}, step_seconds=same)
    assert job.told() == [("straggler", "w2-0", "raised")]
    assert "computes a slot in 250 ms, the others in 50 ms (5.0 times as long)" in job.alert("straggler").reason
    job.beat(20, compute_seconds={"w2-0": 0.08})  # better, not good
    assert len(job.told()) == 1
    job.beat(7)
    assert job.told()[-1] == ("straggler", "w2-0", "cleared")


def test_a_node_that_says_it_is_slower_is_no_straggler_until_it_is_slower_than_that() -> None:
    job = Watched("w1-0", "w2-0", "w3-0")
    labels = {"speed": "0.2"}
    job.publish(AgentJoined(node="w2", run="r1", host="w2", pid=1, nproc=1, labels=labels))
    job.beat(30, compute_seconds={"w2-0": 0.25})
    assert job.told("warning") == []
    job.beat(15, compute_seconds={"w2-0": 0.75})
    assert "750 ms, the others in 50 ms (3.0 times as long as its speed=0.2 allows)" in job.alert("straggler").reason
    assert job.alert("straggler").suggestion.endswith("--label speed=0.07")


def test_slots_that_cannot_be_shared_out_are_told_with_a_number_that_can() -> None:
    job = Watched("w1-0", "w2-0", "w3-0")  # a step has four slots of two samples
    share = {"w1-0": 2, "w2-0": 1, "w3-0": 1}
    job.beat(35, slots=share, compute_seconds=dict.fromkeys(share, 0.5))
    job.beat(10, slots=share, compute_seconds=dict.fromkeys(share, 0.5))
    assert job.told() == [("load-imbalance", "j", "raised")]
    alert = job.alert("load-imbalance")
    assert alert.reason.endswith("wait for each other 33% of the 1000 ms that a step is computed")
    assert alert.suggestion.endswith("--slots 8, and 1 sample a micro-batch instead of 2")
    job.change("w1-0", "w2-0")
    job.beat(45, compute_seconds=dict.fromkeys(share, 0.5))
    assert job.told()[-1] == ("load-imbalance", "j", "cleared")


def test_one_for_whose_only_slot_the_others_wait_may_be_done_without() -> None:
    job = Watched("w1-0", "w2-0", "w3-0")
    job.beat(45, slots={"w1-0": 2, "w2-0": 1, "w3-0": 1}, compute_seconds={"w1-0": 0.1, "w2-0": 0.1, "w3-0": 2.0})
    assert job.alert("load-imbalance").suggestion.endswith("or `reknit drain w3-0`: without it that takes 200 ms")


def test_slots_of_which_more_would_not_help_are_not_worth_a_word() -> None:
    job = Watched("w1-0", "w2-0")
    job.beat(60, compute_seconds={"w1-0": 0.5, "w2-0": 0.5})
    job.beat(60, slots={"w1-0": 3, "w2-0": 1}, compute_seconds={"w1-0": 0.002, "w2-0": 0.006})
    assert [a for a, _, _ in job.told() if a == "load-imbalance"] == []


@pytest.mark.parametrize("slow", [0.0515, 0.09])
def test_a_little_slower_is_no_straggler(slow: float) -> None:
    job = Watched("w1-0", "w2-0")
    job.beat(60, compute_seconds={"w2-0": slow})
    assert job.told() == []


@given(values=st.lists(st.floats(0.001, 9), min_size=2, max_size=9), data=st.data())
def test_the_median_of_the_others(values: list[float], data: st.DataObject) -> None:
    at = data.draw(st.integers(0, len(values) - 1))
    others = values[:at] + values[at + 1 :]
    assert median_without(sorted(values), values[at]) == pytest.approx(statistics.median(others))


def diverged(worker: str, node: str, step: int, **more: object) -> WorkerDiverged:
    values = {"incarnation": 1, "generation": 1, "what": "weights", "digest": 1, "right": 2, "observer": "w9-0"} | more
    return WorkerDiverged(worker=worker, node=node, step=step, **values)


def test_a_divergence_is_told_with_worker_and_node_until_the_worker_has_caught_up() -> None:
    job = Watched("w1-0", "w2-0", "w3-0")
    job.beat(5)
    job.publish(diverged("w2-0", "n2", 41))
    alert = job.alert("worker-diverged")
    assert (alert.subject, alert.severity) == ("w2-0", "warning")
    assert alert.reason.startswith("w2-0 on n2 held other weights in step 41 (the majority agrees on others)")
    job.beat(5)
    assert ("worker-diverged", "w2-0", "cleared") not in job.told()
    job.publish(WorkerCaughtUp(worker="w2-0", incarnation=1, generation=2, step=43))
    assert ("worker-diverged", "w2-0", "cleared") in job.told()
    assert not [a for a in job.told() if a[0] == "repeated-divergence"]


def test_a_node_that_diverges_twice_is_suspected_until_the_run_is_over() -> None:
    job = Watched("w1-0", "w2-0", "w3-0")
    job.beat(5)
    back = [WorkerCaughtUp(worker=w, incarnation=1, generation=2, step=46) for w in ("w1-0", "w2-0", "w3-0")]
    job.publish(diverged("w2-0", "n2", 41, by="own"), back[1])
    job.publish(diverged("w1-0", "n1", 44), back[0])
    assert not [a for a in job.told() if a[0] == "repeated-divergence"], "two nodes, once each"
    job.publish(diverged("w3-0", "n2", 90, what="result"))
    alert = job.alert("repeated-divergence")
    assert (alert.subject, alert.severity) == ("n2", "critical")
    assert "2 times in this run (steps 41, 90): bad memory is likely" in alert.reason
    assert "reknit drain n2" in alert.suggestion
    job.publish(back[2])
    job.beat(5)
    assert ("repeated-divergence", "n2", "cleared") not in job.told()
    job.publish(JobFinished(run="r1", outcome="completed"))
    assert ("repeated-divergence", "n2", "cleared") in job.told()


def test_a_script_that_goes_another_way_is_not_taken_for_bad_memory() -> None:
    job = Watched("w1-0", "w2-0", "w3-0")
    job.beat(5)
    for step in (41, 46, 51):
        job.publish(diverged("w2-0", "n2", step, by="script"))
    alert = job.alert("worker-diverged")
    assert "its script has made them" in alert.reason
    assert "memory" not in alert.suggestion
    assert not [a for a in job.told() if a[0] == "repeated-divergence"]


def test_a_worker_that_was_replaced_is_not_held_against_its_successor() -> None:
    job = Watched("w1-0", "w2-0")
    job.beat(5)
    job.publish(diverged("w2-0", "w2", 41), exited("w2-0", signal="SIGKILL", code=-9))
    job.change("w1-0", removed=("w2-0",), reason="w2-0 died")
    assert ("worker-diverged", "w2-0", "cleared") not in job.told()
    job.incarnations["w2-0"] = 2
    job.publish(WorkerStarted(worker="w2-0", incarnation=2, node="w2", pid=2), registered("w2-0", TERMS, incarnation=2))
    job.change("w1-0", "w2-0", added=("w2-0",))
    job.publish(WorkerCaughtUp(worker="w2-0", incarnation=2, generation=3, step=50))
    assert ("worker-diverged", "w2-0", "cleared") in job.told()


def test_a_run_that_is_not_exact_says_so_to_its_end() -> None:
    job = Watched("w1-0", "w2-0")
    job.beat(5)
    job.publish(JobInexact(run="r1", worker="w2-0", incarnation=1, node="w2", difference="numerics.threads differs"))
    reason = "the run is not exact: w2-0 takes part although numerics.threads differs"
    assert job.alert("run-nondeterministic").reason == reason
    job.beat(30)
    assert ("run-nondeterministic", "w2-0", "cleared") not in job.told()
    job.publish(JobFinished(run="r1", outcome="completed"))
    assert ("run-nondeterministic", "w2-0", "cleared") in job.told()
