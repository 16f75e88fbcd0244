"""Tests for deriving a job's status from events and heartbeats, as shown by `reknit status` and the
dashboard.
"""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import to_builtins

from reknit.events import (
    AgentJoined,
    AgentLeft,
    Alert,
    CheckpointCommitted,
    CheckpointRestored,
    Event,
    HostsListed,
    JobFinished,
    JobScaled,
    JobStopRequested,
    JobSubmitted,
    ListedHost,
    RingRecovered,
    RunConfiguration,
    StepsCommitted,
    WorkerCaughtUp,
    WorkerExited,
    WorkerFailed,
    WorkerHeartbeat,
    WorkerLeaving,
    WorkerRefused,
    WorkerStarted,
)
from reknit.job.sampling.micro_batch_assignment import split
from reknit.job.status.model import Status
from reknit.job.status.reporting import describe_nodes, report
from reknit.job.status.text import describe_worker_exit, failure_line
from support.services.history import member, random_history, registered, world
from support.status import after_event, after_heartbeat

TERMS = RunConfiguration(slots=4, micro_batch=2, samples=80, epochs=3, seed=1)


def status_after(*events: Event, job: str = "j") -> Status:
    status = Status(job)
    for at, event in enumerate(events):
        status.apply(event, now=float(at), wall=1000.0 + at)
    return status


def start_events() -> tuple[Event, ...]:
    return (
        JobSubmitted(run="r1", script="t.py", max_nodes=2),
        registered("a", TERMS),
        registered("b", TERMS),
        world(1, member("a"), member("b"), added=("a", "b")),
    )


def record(step: int, loss: float | None = 0.5, generation: int = 1) -> StepsCommitted:
    ranges = split(4, ["a", "b"])
    return StepsCommitted(
        run="r1", first=step, last=step, generation=generation, ranges=ranges, slots=4, loss=loss
    )


def states(status: Status) -> dict[str, str]:
    return {name: worker.state for name, worker in status.workers.items()}


def test_job_state_follows_run_lifecycle() -> None:
    assert status_after(*start_events()[:1]).state == "starting"
    running = status_after(*start_events(), record(0), record(1))
    assert running.state == "running"
    assert states(running) == {"a": "active", "b": "active"}
    assert (running.ring.committed, running.steps) == (2, 30)
    lost = status_after(
        *start_events(), record(0), world(2, member("a"), removed=("b",), reason="b died")
    )
    assert lost.state == "degraded"
    assert lost.lost == {"b": "b died"}
    joined = status_after(
        *start_events(),
        world(2, member("a"), removed=("b",)),
        world(3, member("a"), member("b", 2)),
    )
    assert (joined.state, states(joined)) == ("running", {"a": "active", "b": "syncing"})
    caught = WorkerCaughtUp(worker="b", incarnation=2, generation=3, step=1)
    assert states(after_event(joined, caught, 9.0))["b"] == "active"
    assert status_after(*start_events(), world(2, member("a"), status="paused")).state == "paused"
    assert status_after(*start_events(), JobStopRequested()).state == "stopping"
    end = JobFinished(run="r1", outcome="failed", reason="ValueError: boom", root_worker="b")
    assert status_after(*start_events(), end).state == "failed"
    assert report(status_after(*start_events(), end)).root_worker == "b"


def make_heartbeat(
    worker: str, committed: int, incarnation: int = 1, phase: str = "sync"
) -> WorkerHeartbeat:
    return WorkerHeartbeat(
        worker=worker,
        incarnation=incarnation,
        generation=0,
        step=committed,
        committed=committed,
        phase=phase,
    )


def test_joining_worker_is_syncing_until_caught_up() -> None:
    status = status_after(*start_events(), *(record(i) for i in range(20)), registered("c", TERMS))
    assert states(status)["c"] == "ready"
    assert "c" not in [w.worker for w in status.members]

    def shown(status: Status) -> dict[str, object]:
        return next(w for w in report(status, 30.0).workers if w.worker == "c")

    status.apply(world(2, member("a"), member("b"), member("c"), added=("c",), planned=True), 21.0)
    status.apply_heartbeat(make_heartbeat("c", 0), 21.0)
    status.apply(WorkerCaughtUp("c", incarnation=0, generation=1, step=1), 22.0)
    assert (states(status)["c"], shown(status).note) == ("syncing", "receiving the state")
    assert (status.ring.committed, report(status, 30.0).progress.committed) == (20, 20)
    status.apply(WorkerCaughtUp("c", incarnation=1, generation=2, step=20), 22.0)
    assert (states(status)["c"], shown(status).note) == ("active", "caught up at step 20")
    assert report(status).world.planned is True
    assert [w.planned for w in report(status).worlds] == [False, True]


def test_caught_up_worker_can_join_as_spare() -> None:
    caught = WorkerCaughtUp(worker="c", incarnation=1, generation=1, step=1)
    status = status_after(*start_events(), registered("c", TERMS), caught)
    status.apply(world(2, member("a"), member("b"), member("c", role="spare")), 9.0)
    assert states(status)["c"] == "spare"


def test_reregistration_resets_worker_only_for_new_incarnation() -> None:
    caught = WorkerCaughtUp(worker="c", incarnation=1, generation=1, step=1)
    status = status_after(*start_events(), registered("c", TERMS), caught)
    assert after_event(status, registered("c", TERMS), 9.0).workers == status.workers
    assert after_event(status, registered("a", TERMS), 9.0).workers == status.workers
    again = after_event(status, registered("c", TERMS, incarnation=2), 9.0)
    assert (states(again)["c"], again.workers["c"].has_current_state) == ("ready", False)


def test_evicted_worker_resyncs_when_it_returns() -> None:
    status = status_after(
        *start_events(),
        world(2, member("a"), removed=("b",), reason="b died"),
        registered("b", TERMS),
    )
    assert (states(status)["b"], status.workers["b"].has_current_state) == ("ready", False)
    assert status.state == "degraded", "the worker has not rejoined yet"
    status.apply(WorkerCaughtUp(worker="b", incarnation=1, generation=2, step=1), 9.0)
    status.apply(world(3, member("a"), member("b")), 9.0)
    assert (states(status)["b"], status.state) == ("active", "running")


@pytest.mark.parametrize("inside", [True, False])
def test_new_incarnation_is_unaffected_by_removal_of_previous(inside: bool) -> None:
    """The previous incarnation can be removed after the new incarnation has registered or caught
    up.
    """
    started = WorkerStarted(worker="b", incarnation=2, node="n", pid=5)
    caught = WorkerCaughtUp(worker="b", incarnation=2, generation=1, step=1)
    status = status_after(
        *start_events(),
        started,
        registered("b", TERMS, incarnation=2),
        *([caught] if inside else []),
    )
    members = (member("a"), member("b", 2)) if inside else (member("a"),)
    status.apply(world(2, *members, removed=("b",), added=("b",) * inside, reason="b died"), 9.0)
    assert states(status)["b"] == ("active" if inside else "ready")
    assert status.lost == ({} if inside else {"b": "b died"})


def test_worker_is_active_after_restoring_checkpoint() -> None:
    caught = WorkerCaughtUp(worker="c", incarnation=1, generation=1, step=1)
    status = status_after(
        *start_events(),
        registered("c", TERMS),
        caught,
        registered("d", TERMS),
        world(2, status="paused"),
    )
    status.apply(world(3, member("c"), member("d")), 9.0)
    assert (states(status)["c"], states(status)["d"]) == ("active", "syncing")
    status.apply(
        CheckpointRestored(run="r1", checkpoint="k", step=0, worker="d", generation=3), 9.0
    )
    assert states(status)["d"] == "active"


def test_scale_down_does_not_degrade_job() -> None:
    status = status_after(
        *start_events(), JobScaled(workers=1), world(2, member("a"), removed=("b",))
    )
    assert status.state == "running"


def test_warning_alert_degrades_running_job() -> None:
    alert = Alert(
        alert="straggler", subject="a", state="raised", severity="warning", reason="slow", number=1
    )
    status = status_after(*start_events(), alert)
    assert status.state == "degraded"
    assert status.degraded_reason == report(status).reason == "straggler (a)"
    over = Alert(
        alert="straggler", subject="a", state="cleared", severity="warning", reason="over", number=1
    )
    after = after_event(status, over, 9.0)
    assert (after.state, after.degraded_reason, report(after).reason) == ("running", "", "")


def test_degraded_reason_lists_missing_workers_without_duplicates() -> None:
    def alert(name: str, subject: str, severity: str = "warning") -> Alert:
        return Alert(
            alert=name, subject=subject, state="raised", severity=severity, reason="x", number=1
        )  # type: ignore[arg-type]

    status = status_after(*start_events(), world(2, member("a"), removed=("b",), reason="b died"))
    assert status.degraded_reason == "b is missing"
    for raised in (
        alert("worker-failed", "b"),
        alert("checkpoint-failed", "j"),
        alert("no-progress", "j", "info"),
    ):
        status.apply(raised, 9.0)
    status.apply(alert("insufficient-workers", "j", "critical"), 9.0)
    assert status.degraded_reason == "b is missing, checkpoint-failed"
    status.apply(world(3, member("a"), member("b", 2)), 9.0)
    assert status.degraded_reason == "checkpoint-failed, worker-failed (b)", (
        "listed until the monitor clears it"
    )


def test_epoch_is_derived_from_committed_steps() -> None:
    status = status_after(*start_events(), *(record(i) for i in range(12)))
    early = make_heartbeat("a", 0)
    assert report(after_heartbeat(status, early, 20.0), 20.0).progress.epoch == 1, (
        "an epoch has ten steps"
    )


def test_second_submission_is_ignored_while_run_is_active() -> None:
    status = status_after(*start_events(), record(0))
    assert after_event(status, JobSubmitted(run="r2", script="x.py"), 9.0) == status


def test_new_run_resets_progress_but_keeps_alerts() -> None:
    alert = Alert(
        alert="job-failed",
        subject="j",
        state="raised",
        severity="critical",
        reason="boom",
        number=3,
    )
    status = status_after(
        *start_events(), record(0), JobFinished(run="r1", outcome="failed"), alert
    )
    status.apply(JobSubmitted(run="r2", script="t.py"), 9.0)
    assert (status.run, status.ring.committed, len(status.worlds)) == ("r2", 0, 0)
    assert status.alert_numbers == {("job-failed", "j"): 3}


def test_restore_rolls_back_progress_and_ignores_stale_records() -> None:
    status = status_after(*start_events(), *(record(i) for i in range(10)))
    back = CheckpointRestored(run="r1", checkpoint="c", step=4, worker="c", generation=2)
    status.apply(back, 20.0)
    assert (status.ring.committed, status.ring.losses.latest) == (4, None)
    assert (
        after_event(
            status,
            CheckpointRestored(run="r1", checkpoint="", step=0, worker="c", generation=3),
            21.0,
        ).ring.losses.latest
        is None
    )
    assert after_event(status, record(10, generation=1), 21.0).ring.committed == 4
    assert after_event(status, record(4, generation=2), 21.0).ring.committed == 5


def test_heartbeat_from_other_incarnation_is_ignored() -> None:
    status = status_after(*start_events())
    heartbeat = WorkerHeartbeat(worker="a", incarnation=7, generation=1, step=3, committed=3)
    assert after_heartbeat(status, heartbeat, 9.0) == status
    status.apply(WorkerStarted(worker="a", incarnation=7, node="n", pid=5), 10.0)
    assert after_heartbeat(status, heartbeat, 11.0).workers["a"].heartbeat == heartbeat


def test_report_is_valid_json_with_non_finite_loss() -> None:
    status = status_after(*start_events(), record(0, loss=float("nan")))
    status.apply_heartbeat(
        WorkerHeartbeat(
            worker="a",
            incarnation=1,
            generation=1,
            step=1,
            committed=1,
            loss=float("inf"),
            rate=float("nan"),
            rss=7,
        ),
        9.0,
    )
    plain = report(status, 10.5)
    text = json.dumps(to_builtins(plain), allow_nan=False)
    assert json.loads(text)["progress"]["loss"] is None
    assert plain.workers[0].silent == 1.5
    fields = json.loads(text)["workers"][0]
    assert {"worker", "phase", "step", "rate", "rss", "loss", "node"} <= set(fields)
    assert plain.progress.loss_finite is False


def test_report_includes_remaining_time_and_recovery_time() -> None:
    status = status_after(
        *start_events(), record(0), world(2, member("a"), removed=("b",), reason="b died")
    )
    status.apply(RingRecovered(worker="a", generation=2, step=1, seconds=0.04), 9.0)
    saved = CheckpointCommitted(checkpoint="c", step=1, path="p", bytes=1, seconds=0.1)
    status.apply(saved, 9.5)
    heartbeat = WorkerHeartbeat(
        worker="a", incarnation=1, generation=2, step=10, committed=10, step_seconds=0.5, samples=80
    )
    plain = report(after_heartbeat(status, heartbeat, 10.0), 10.0)
    assert plain.progress.seconds_left == 10.0
    assert plain.progress.samples == 80
    assert plain.worlds[1].recovered_seconds == 0.04
    assert plain.worlds[1].time == 1005.0
    assert plain.checkpoint.step == 1


@pytest.mark.parametrize(
    ("fields", "words"),
    [
        ({"code": -9, "signal": "SIGKILL"}, "killed by signal 9 (SIGKILL)"),
        ({"code": -11}, "killed by signal 11 (SIGSEGV)"),
        ({"code": -64}, "killed by signal 64 (SIGRTMAX)"),
        ({"code": -15, "signal": "SIGTERM", "expected": True}, "stopped as requested (SIGTERM)"),
        ({"code": 143, "expected": True}, "stopped as requested (SIGTERM)"),
        ({"code": 143}, "exited with code 143"),
        ({"code": 3, "expected": True}, "exited with code 3"),
        ({"code": 1}, "exited with code 1"),
        ({"code": 0, "expected": True}, "exited normally"),
        (
            {"code": -9, "out_of_memory": True},
            "killed by signal 9 (SIGKILL): out of memory, terminated by the kernel's OOM killer",
        ),
    ],
)
def test_describe_worker_exit(fields: dict[str, object], words: str) -> None:
    assert (
        describe_worker_exit(WorkerExited(worker="a", incarnation=1, node="n", pid=1, **fields))
        == words
    )


@pytest.mark.parametrize(
    ("code", "expected", "state"),
    [(0, True, "finished"), (143, True, "finished"), (1, True, "dead"), (143, False, "dead")],
)
def test_worker_state_after_exit(code: int, expected: bool, state: str) -> None:
    end = WorkerExited(worker="b", incarnation=1, node="n", pid=1, code=code, expected=expected)
    assert states(status_after(*start_events(), end))["b"] == state


def test_late_request_to_leave_does_not_revive_a_worker() -> None:
    end = WorkerExited(worker="b", incarnation=1, node="n", pid=1, code=-9)
    late = WorkerLeaving(worker="b", incarnation=1)
    assert states(status_after(*start_events(), end, late))["b"] == "dead"
    evicted = world(2, member("a"), removed=("b",), reason="b died")
    assert states(status_after(*start_events(), evicted, late))["b"] == "lost"


def test_job_is_degraded_while_a_worker_waits_for_the_object_store() -> None:
    def with_error(status: Status, error: str) -> Status:
        heartbeat = WorkerHeartbeat(
            worker="a", incarnation=1, generation=1, step=0, committed=0, store_error=error
        )
        return after_heartbeat(status, heartbeat, 9.0)

    waiting = with_error(status_after(*start_events()), "no reply")
    assert waiting.state == "degraded"
    assert (
        report(waiting, 9.0).reason == "a is waiting to restore a checkpoint (last error: no reply)"
    )
    assert with_error(waiting, "").state == "running"


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        (
            "AcceleratorError: CUDA error: ECC\nSearch for it in https://nvidia.com",
            "AcceleratorError: CUDA error: ECC",
        ),
        (
            'OSError: Caught in a worker.\nOriginal Traceback:\n  File "b.py"\nOSError: no data',
            "OSError: no data",
        ),
        ("RuntimeError: Errors in loading:\n\tMissing key", "Missing key"),
        ("OSError: this was handled\nstep 7\ndataset missing", "dataset missing"),
    ],
)
def test_failure_line_names_the_cause_when_the_message_has_several_lines(
    message: str, expected: str
) -> None:
    trace = f'Traceback (most recent call last):\n  File "a.py", line 1\n    step()\n{message}\n'
    assert (
        failure_line(WorkerFailed(worker="a", incarnation=1, error="E", traceback=trace))
        == expected
    )


def test_last_line_of_a_failure() -> None:
    trace = "Traceback:\n  File x\nValueError: boom\n\n"
    assert (
        failure_line(WorkerFailed(worker="a", incarnation=1, error="E", traceback=trace))
        == "ValueError: boom"
    )
    assert failure_line(WorkerFailed(worker="a", incarnation=1, error="E", traceback="")) == "E"


def test_rejected_worker_shows_reason() -> None:
    status = status_after(
        *start_events(),
        registered("x", TERMS),
        WorkerRefused(worker="x", incarnation=1, reason="slots differ"),
    )
    assert (status.workers["x"].state, status.workers["x"].note) == ("refused", "slots differ")


@given(seed=st.integers(0, 2**32))
def test_status_matches_event_log_for_random_histories(seed: int) -> None:
    history = random_history(seed)
    status = status_after(*history.events)
    assert status.ring.committed == status.steps == history.schedule.steps
    assert status.state == "completed"
    assert status.world is not None
    assert {m.worker for m in status.world.members} == set(history.workers)
    assert {status.workers[w].state for w in history.workers} <= {"active", "spare", "syncing"}
    json.dumps(to_builtins(report(status)), allow_nan=False)


def test_listed_hosts_show_which_nodes_are_on_them() -> None:
    def joined(node: str, host: str, **labels: str) -> AgentJoined:
        return AgentJoined(node=node, run="r1", host=host, pid=1, nproc=1, labels=labels)

    listed = HostsListed(
        run="r1",
        hosts=(
            ListedHost(host="h1", slots=4, addresses=("10.0.0.1",)),
            ListedHost(host="h2.example.org"),
            ListedHost(host="h3", slots=2),
        ),
    )
    events = (
        *start_events(),
        joined("a", "10.0.0.1"),
        joined("b", "10.0.0.2", hostname="h2"),
        joined("c", "10.0.0.3"),
        listed,
    )
    hosts = report(status_after(*events)).hosts
    assert to_builtins(hosts) == [
        {"host": "h1", "slots": 4, "nodes": ["a"]},
        {"host": "h2.example.org", "slots": 0, "nodes": ["b"]},
        {"host": "h3", "slots": 2, "nodes": []},
    ]
    gone = report(status_after(*events, AgentLeft(node="a"))).hosts
    assert gone[0].nodes == []
    assert report(status_after(*events, HostsListed(run="another", hosts=()))).hosts == hosts
    assert report(status_after(*start_events())).hosts == []
    labels = {n.node: n.labels for n in describe_nodes(status_after(*events))}
    assert labels == {"a": {}, "b": {"hostname": "h2"}, "c": {}}


def test_report_awaits_no_worker_when_all_nodes_have_left() -> None:
    joined = AgentJoined(node="n", run="r1", host="h", pid=1, nproc=2)
    paused = (
        *start_events(),
        joined,
        world(2, status="paused", removed=("a", "b"), awaiting="a worker"),
    )
    assert report(status_after(*paused)).reason == "waiting for a worker"
    found = report(status_after(*paused, AgentLeft(node="n")))
    assert (found.state, found.reason) == ("interrupted", "all nodes have left")
