"""Each rule: what raises it, what it says, what clears it, and what it must not mistake for it."""

from __future__ import annotations

import time

import pytest

from reknit.events import (
    AgentJoined,
    AgentLeft,
    Alert,
    CheckpointCommitted,
    CheckpointFailed,
    CheckpointRequested,
    JobFinished,
    NodeHeld,
    WorkerCaughtUp,
    WorkerExited,
    WorkerFailed,
    WorkerLeaving,
    WorkerStarted,
    WorkerStuck,
)
from support.services.history import member, registered
from support.services.watched import TERMS, Watched


def exited(worker: str, incarnation: int = 1, **more: object) -> WorkerExited:
    return WorkerExited(worker=worker, incarnation=incarnation, node="n", pid=1, **more)


def test_a_calm_run_has_no_alert() -> None:
    job = Watched("w1-0", "w2-0", "w3-0")
    job.beat(120)
    job.publish(JobFinished(run="r1", outcome="completed"))
    job.tick(30)
    assert job.told() == []


def test_a_lost_worker_is_told_until_it_is_back() -> None:
    job = Watched("w1-0", "w2-0")
    job.beat(5)
    job.publish(exited("w2-0", signal="SIGKILL", code=-9))
    job.change("w1-0", removed=("w2-0",), reason="w2-0 died: its agent reaped it (signal 9)")
    assert ("worker-lost", "w2-0", "raised") in job.told()
    assert job.alert("worker-lost").reason == "w2-0 died: its agent reaped it (signal 9)"
    job.beat(5)
    job.incarnations["w2-0"] = 2
    job.publish(WorkerStarted(worker="w2-0", incarnation=2, node="w2", pid=2), registered("w2-0", TERMS, incarnation=2))
    job.change("w1-0", "w2-0", added=("w2-0",))
    assert ("worker-lost", "w2-0", "cleared") in job.told()
    assert ("worker-syncing", "w2-0", "raised") in job.told()
    job.publish(WorkerCaughtUp(worker="w2-0", incarnation=2, generation=3, step=20))
    assert ("worker-syncing", "w2-0", "cleared") in job.told()
    assert job.told("warning") == []


def test_a_node_that_is_kept_out_is_told_until_the_time_is_over() -> None:
    job = Watched("w1-0", "w2-0")
    job.beat(5)
    job.publish(AgentJoined(node="w2", run="r1", host="h", pid=1, nproc=1))
    until = job.now + 12.0
    reason = "it came back 4 times, the last time too soon: held down for 12 s"
    job.publish(NodeHeld(node="w2", run="r1", cause="flapping", until=until, seconds=12.0, count=4, reason=reason))
    job.beat(1)
    assert job.told("warning") == [("node-quarantined", "w2", "raised")]
    assert job.alert("node-quarantined").reason == f"w2: {reason}"
    job.beat(10)
    assert len(job.told("warning")) == 1
    job.beat(10)
    assert job.told("warning")[-1] == ("node-quarantined", "w2", "cleared")


@pytest.mark.parametrize("beside", [True, False])
def test_one_that_does_not_catch_up_is_said_after_a_while(beside: bool) -> None:
    job = Watched("w1-0", "w2-0")
    job.beat(5)
    job.publish(registered("w3-0", TERMS))
    if not beside:
        job.change("w1-0", "w2-0", "w3-0")
    assert job.told()[-1 if beside else -2] == ("worker-syncing", "w3-0", "raised")
    job.beat(115)
    assert job.told("warning") == []
    job.beat(10)
    assert job.told("warning") == [("worker-syncing", "w3-0", "raised")]
    incidents = [(a.variant, a.state, a.number) for a in job.events(Alert) if a.alert == "worker-syncing"]
    assert incidents == [("", "raised", 1), ("", "cleared", 1), ("stalled", "raised", 2)]
    assert job.alert("worker-syncing").reason.startswith("w3-0 on w3 has not caught up within 120 s: ")
    job.publish(WorkerCaughtUp(worker="w3-0", incarnation=1, generation=1, step=9))
    assert ("worker-syncing", "w3-0", "cleared") in job.told("warning")
    assert ("worker-syncing", "w3-0") not in job.state.raised


def test_who_went_with_its_node_is_told_until_the_others_go_on() -> None:
    job = Watched("w1-0", "w2-0", "w3-0")
    for worker in job.workers:
        job.publish(AgentJoined(node=member(worker).node, run="r1", host="h", pid=1, nproc=1))
    job.beat(5)
    job.publish(AgentLeft(node=member("w3-0").node, reason="killed"))
    job.change("w1-0", "w2-0", removed=("w3-0",), reason="w3-0 died")
    assert ("worker-lost", "w3-0", "raised") in job.told()
    job.beat(5)
    assert ("worker-lost", "w3-0", "cleared") in job.told()


def test_one_that_dies_while_it_learns_is_no_late_learner() -> None:
    job = Watched("w1-0", "w2-0")
    job.beat(5)
    job.publish(registered("w3-0", TERMS))
    job.beat(60)
    job.publish(exited("w3-0", code=-9))
    job.beat(120)
    assert not [a for a in job.told("warning") if a[0] == "worker-syncing"]


def test_who_is_put_out_because_the_ring_is_split_is_told_until_it_is_back() -> None:
    job = Watched("w1-0", "w2-0", "w3-0", "w4-0")
    job.beat(5)
    reason = "no order of the ring avoids the links that cannot be made: w3-0 and w4-0 are put out"
    job.change("w1-0", "w2-0", removed=("w3-0", "w4-0"), apart=("w3-0", "w4-0"), reason=reason)
    assert {a[1] for a in job.told("warning") if a[0] == "worker-lost"} == {"w3-0", "w4-0"}
    assert reason in job.alert("worker-lost").reason
    job.beat(5)
    job.change("w1-0", "w2-0", "w3-0", "w4-0", added=("w3-0", "w4-0"))
    assert {a[1] for a in job.told() if a[0] == "worker-lost" and a[2] == "cleared"} == {"w3-0", "w4-0"}


def test_a_worker_that_leaves_politely_is_not_lost() -> None:
    job = Watched("w1-0", "w2-0")
    job.beat(5)
    job.publish(WorkerLeaving(worker="w2-0", incarnation=1, reason="drained"))
    job.change("w1-0", removed=("w2-0",))
    job.publish(exited("w2-0", expected=True))
    job.beat(20)
    assert [a for a in job.told() if a[0] == "worker-lost"] == []
    assert job.told("warning") == []


def test_a_change_of_the_world_is_over_with_the_first_step_and_a_long_one_is_a_warning() -> None:
    job = Watched("w1-0", "w2-0", "w3-0")
    job.beat(5)
    job.change("w1-0", "w2-0", removed=("w3-0",), reason="w3-0 died")
    assert job.alert("worker-lost").reason == "w3-0 died"
    assert "job-recovering" not in {name for name, _, _ in job.told()}, "one fact, one alert"
    job.beat(1)
    job.change("w2-0", "w1-0", reason="the link broke")
    assert job.alert("job-recovering").reason == "generation 3: the link broke"
    job.beat(0.25)
    job.beat(0.25)
    assert ("job-recovering", "j", "cleared") in job.told()
    job.change("w1-0", removed=("w2-0",), reason="w2-0 died")
    job.beat(9, steps=0)
    assert job.told("warning") == []
    job.beat(3, steps=0)
    assert job.told("warning") == [("job-recovering", "j", "raised")]
    job.beat(1)
    assert job.told("warning")[-1] == ("job-recovering", "j", "cleared")


def test_below_the_minimum_is_critical_and_over_when_it_runs() -> None:
    job = Watched("w1-0", "w2-0", min_nodes=2)
    job.beat(5)
    job.change("w1-0", status="paused", removed=("w2-0",), awaiting="1 more node")
    assert job.told("critical") == []
    job.beat(6, steps=0)
    assert ("insufficient-workers", "j", "raised") in job.told("critical")
    assert job.alert("insufficient-workers").reason == "paused: waiting for 1 more node"
    job.beat(60, steps=0)
    assert len(job.told("critical")) == 1
    job.change("w1-0", "w2-0")
    assert job.told("critical")[-1] == ("insufficient-workers", "j", "cleared")


def test_nodes_that_were_told_to_leave_are_missed_only_after_a_while() -> None:
    job = Watched("w1-0", "w2-0", min_nodes=2)
    job.beat(5)
    job.publish(WorkerLeaving(worker="w2-0", incarnation=1, idle=True))
    job.change("w1-0", status="paused", removed=("w2-0",), awaiting="1 more node")
    job.beat(50, steps=0)
    assert "insufficient-workers" not in {name for name, _, _ in job.told()}
    job.beat(15, steps=0)
    assert ("insufficient-workers", "j", "raised") in job.told("warning")
    assert ("insufficient-workers", "j", "raised") not in job.told("critical")


def test_a_frozen_process_is_told_once_and_over_when_it_runs_again() -> None:
    job = Watched("w1-0", "w2-0")
    job.beat(6)
    job.publish(WorkerStuck(worker="w2-0", incarnation=1, node="w2", state="T stopped", seconds=0.6))
    assert job.told("warning") == [("worker-stuck", "w2-0", "raised")]
    assert "does not run: T stopped" in job.alert("worker-stuck").reason
    for _ in range(10):
        job.publish(WorkerStuck(worker="w2-0", incarnation=1, node="w2", state="T stopped", seconds=60))
        job.beat(1)
    job.publish(WorkerStuck(worker="w2-0", incarnation=1, node="w2", state="R running", seconds=70))
    assert job.told("warning") == [("worker-stuck", "w2-0", "raised"), ("worker-stuck", "w2-0", "cleared")]


def test_a_failed_script_is_told_with_the_last_line_of_its_traceback_until_the_worker_is_back() -> None:
    job = Watched("w1-0", "w2-0")
    job.beat(5)
    trace = "Traceback (most recent call last):\n  File 't.py', line 3\nValueError: boom\n"
    job.publish(WorkerFailed(worker="w2-0", incarnation=1, error="ValueError", traceback=trace, step=20, slot=3))
    assert job.alert("worker-failed").reason == "w2-0 failed in step 20, slot 3: ValueError: boom"
    job.publish(exited("w2-0", code=1))
    job.change("w1-0", removed=("w2-0",))
    job.incarnations["w2-0"] = 2
    job.publish(WorkerStarted(worker="w2-0", incarnation=2, node="w2", pid=2), registered("w2-0", TERMS, incarnation=2))
    job.change("w1-0", "w2-0")
    job.beat(5)
    assert job.told("warning") == [("worker-failed", "w2-0", "raised")]
    job.publish(WorkerCaughtUp(worker="w2-0", incarnation=2, generation=3, step=20))
    assert job.told("warning")[-1] == ("worker-failed", "w2-0", "cleared")


def test_out_of_memory_and_the_restart_budget_and_the_end_of_the_job() -> None:
    job = Watched("w1-0", "w2-0", max_restarts=3)
    job.beat(5)
    job.publish(exited("w2-0", out_of_memory=True, last_step=19))
    assert ("out-of-memory", "w2-0", "raised") in job.told("critical")
    job.change("w1-0", removed=("w2-0",), restarts=2)
    assert [a for a in job.told() if a[0] == "restart-budget-low"] == []
    job.change("w1-0", restarts=3)
    assert job.alert("restart-budget-low").reason == "3 of 3 restarts are spent; when all are, the job fails"
    job.publish(JobFinished(run="r1", outcome="failed", reason="ValueError: boom", root_worker="w2-0"))
    assert job.alert("job-failed").reason == "ValueError: boom (it began at w2-0)"
    job.tick(20)
    raised = {(a, s) for a, s, state in job.told() if state == "raised"}
    cleared = {(a, s) for a, s, state in job.told() if state == "cleared"}
    assert raised - cleared == {("job-failed", "j"), ("out-of-memory", "w2-0")}


def test_a_failed_checkpoint_is_told_until_one_is_committed() -> None:
    job = Watched("w1-0")
    job.publish(
        CheckpointRequested(checkpoint="c1"), CheckpointFailed(checkpoint="c1", reason="No space left on device")
    )
    assert job.alert("checkpoint-failed").reason == ("a checkpoint failed: No space left on device; there is no other")
    job.publish(CheckpointCommitted(checkpoint="c2", step=4, path="p", bytes=1, seconds=0.1))
    assert job.told()[-1] == ("checkpoint-failed", "j", "cleared")


def test_an_overdue_checkpoint_by_seconds_and_by_steps() -> None:
    job = Watched("w1-0", checkpoint_every_seconds=10.0)
    job.beat(19)
    assert job.told() == []
    job.beat(2)
    assert job.told() == [("checkpoint-overdue", "j", "raised")]
    job.publish(CheckpointCommitted(checkpoint="c", step=job.step, path="p", bytes=1, seconds=0.1))
    assert job.told()[-1] == ("checkpoint-overdue", "j", "cleared")

    job = Watched("w1-0", checkpoint_every_steps=10)
    job.beat(25)  # 100 steps, but that is no time for a save yet
    assert job.told() == []
    job.beat(6)
    assert job.alert("checkpoint-overdue").reason.endswith("one each 10 was asked for")


def test_fast_steps_with_checkpoints_that_keep_coming_are_not_overdue() -> None:
    job = Watched("w1-0", checkpoint_every_steps=1)
    for _ in range(20):
        job.beat(5, steps=50)
        job.publish(CheckpointCommitted(checkpoint="c", step=job.step - 100, path="p", bytes=1, seconds=4.0))
    assert job.told() == []


def test_missed_heartbeats_of_a_worker_raise_one_alert() -> None:
    job = Watched("w1-0", "w2-0")
    job.beat(5)
    job.beat(9.5, silent=("w2-0",))  # A slow save can block heartbeats for this long.
    assert job.told() == []
    job.beat(8, silent=("w2-0",))
    assert job.told("warning") == [("heartbeats-missed", "w2-0", "raised")]
    job.beat(600, silent=("w2-0",))
    assert len(job.told()) == 1
    job.beat(3)
    assert job.told()[1:] == [("heartbeats-missed", "w2-0", "cleared")]


def test_heartbeat_alert_of_a_worker_stays_raised_during_a_broker_outage() -> None:
    job = Watched("w1-0", "w2-0")
    job.beat(5)
    job.beat(20, silent=("w2-0",))
    job.beat(30, silent=("w1-0", "w2-0", "w1", "w2"), steps=0)
    assert job.told() == [("heartbeats-missed", "w2-0", "raised"), ("heartbeats-missed", "j", "raised")]


def test_a_silent_agent_is_told_by_node() -> None:
    job = Watched("w1-0", "w2-0")
    job.beat(20)
    job.beat(16, silent=("w2",))
    assert job.told() == [("heartbeats-missed", "w2", "raised")]


def test_if_nobody_is_heard_it_is_one_alert_about_the_job_and_none_about_workers() -> None:
    job = Watched("w1-0", "w2-0", "w3-0")
    job.beat(20)
    job.beat(120, silent=("w1-0", "w2-0", "w3-0", "w1", "w2", "w3"), steps=0)
    assert job.told() == [("heartbeats-missed", "j", "raised")]
    job.beat(5)
    assert job.told() == [("heartbeats-missed", "j", "raised"), ("heartbeats-missed", "j", "cleared")]


def test_memory_that_grows_towards_the_end_of_what_is_free_names_the_worker() -> None:
    job = Watched("w1-0", "w2-0")
    job.beat(30)
    for second in range(120):
        grown = (500 + 10 * second) << 20
        job.free = (3000 - 10 * second) << 20
        job.beat(1, rss={"w2-0": grown})
    assert job.told() == [("memory-low", "w2-0", "raised")]
    assert "grows by" in job.alert("memory-low").reason
    job.beat(240, rss={"w2-0": 1700 << 20})
    assert job.told()[-1] == ("memory-low", "w2-0", "cleared")


def test_memory_that_fills_up_at_the_start_and_then_stays_is_no_alert() -> None:
    job = Watched("w1-0")
    for second in range(240):
        job.beat(1, rss={"w1-0": min(500 + 40 * second, 1500) << 20})
    assert job.told() == []


def test_a_restarted_worker_begins_with_a_clean_slate() -> None:
    """It is restarted in the middle of a save, frozen, slow and growing: nothing of that stays with the next one."""
    job = Watched("w1-0", "w2-0", stuck_after=20.0)
    job.beat(15)
    job.publish(WorkerStuck(worker="w2-0", incarnation=1, node="w2", state="D uninterruptible", seconds=1))
    job.publish(CheckpointRequested(checkpoint="c1"))
    job.publish(exited("w2-0", code=-9))
    job.change("w1-0", removed=("w2-0",))
    job.incarnations["w2-0"] = 2
    job.publish(WorkerStarted(worker="w2-0", incarnation=2, node="w2", pid=2), registered("w2-0", TERMS, incarnation=2))
    job.change("w1-0", "w2-0")
    job.publish(WorkerCaughtUp(worker="w2-0", incarnation=2, generation=3, step=60))
    before = len(job.told())
    job.beat(300)
    late = job.told()[before:]
    assert [a for a in late if a[2] == "raised"] == []
    raised = [a for a, _, state in job.told("warning") if state == "raised"]
    assert raised == ["worker-stuck"]


def test_a_thousand_workers_are_looked_at_in_a_moment() -> None:
    job = Watched(*(f"n{i}-0" for i in range(1000)))
    before = time.process_time()
    job.beat(1, compute_seconds={f"n{i}-0": 0.05 + i / 1e5 for i in range(1000)})
    spent = time.process_time() - before
    assert job.told() == []
    print(f"one second of 1,000 workers and 1,000 agents costs {spent:.2f} s of one core")
    assert spent < 30, "not a promise: only that nothing grows with the square"
