"""Tests for the launcher's output: progress lines, event lines and the final summary with the root
cause.
"""

from __future__ import annotations

import copy
import dataclasses
import time
from types import SimpleNamespace

import msgspec
import pytest

from reknit.events import (
    AgentJoined,
    AgentLeft,
    Alert,
    CheckpointCommitted,
    CheckpointRestored,
    Continuation,
    Event,
    JobFinished,
    JobSubmitted,
    Member,
    RingBroken,
    RunConfiguration,
    StepsCommitted,
    TrainerOutput,
    WorkerExited,
    WorkerFailed,
    WorkerFinished,
    WorkerHeartbeat,
    WorkerRefused,
    WorkerRegistered,
    WorkerStarted,
    WorldChanged,
)
from reknit.job.sampling.micro_batch_assignment import split
from reknit.job.status.failures import Failures
from reknit.job.status.model import Status
from reknit.job.status.reporting import report
from reknit.job.status.text import ADD_WORKERS_HINT
from reknit.launcher.console import (
    REPEAT_INTERVAL,
    is_in_progress,
    live_line,
    mode_line,
    progress_bar,
    progress_key,
)
from reknit.launcher.outcome import local_outcome
from reknit.launcher.participation import StopCauses
from reknit.launcher.summary import RunSummary
from support.launcher_output import RecordingConsole, console_lines, summary_lines

TERMS = RunConfiguration(slots=4, micro_batch=8, samples=320, epochs=2, seed=0)


def submitted(run: str = "r") -> JobSubmitted:
    return JobSubmitted(run=run, script="t.py")


def failed(worker: str, error: str = "ValueError: boom", step: int = 7) -> WorkerFailed:
    return WorkerFailed(
        worker=worker, incarnation=1, error=error, traceback=f"Traceback\n{error}", step=step
    )


def exited(
    worker: str, code: int = 1, *, expected: bool = False, oom: bool = False, incarnation: int = 1
) -> WorkerExited:
    return WorkerExited(
        worker=worker,
        incarnation=incarnation,
        node="n",
        pid=1,
        code=code,
        signal="SIGKILL" if code == -9 else "",
        stderr_tail="last stderr line",
        log=f"/logs/{worker}.log",
        expected=expected,
        out_of_memory=oom,
    )


def failures(*events: Event) -> Failures:
    found = Status("j")
    for event in events:
        found.apply(event, 0.0)
    return found.failures


def test_root_cause_is_first_failure_not_resulting_ring_errors() -> None:
    broken = RingBroken(worker="w1", incarnation=1, generation=1, step=7, peer="w3", side="next")
    found = failures(
        submitted(),
        broken,
        failed("w3"),
        exited("w3"),
        failed("w1", "RingLost: w3 is gone"),
        exited("w1"),
        exited("w2", -9),
    )
    assert found.root is not None
    assert (found.root.worker, found.root.description, found.root.log) == (
        "w3",
        "ValueError: boom",
        "/logs/w3.log",
    )
    assert [f.worker for f in found.other_failures] == ["w1", "w2"]


def test_root_worker_of_job_finished_overrides_event_order() -> None:
    end = JobFinished(run="r", outcome="failed", root_worker="w2")
    found = failures(submitted(), failed("w1"), failed("w2"), end)
    assert found.root is not None
    assert found.root.worker == "w2"


def test_root_cause_is_not_a_failure_from_which_the_worker_recovered() -> None:
    end = JobFinished(run="r", outcome="failed", reason="w: ValueError: boom", root_worker="w")
    found = failures(submitted(), exited("w", -9, incarnation=0), failed("w"), end)
    assert found.root is not None
    assert found.root.description == "ValueError: boom"


@pytest.mark.parametrize(
    ("recovered", "fatal", "text"),
    [
        (failed("w"), exited("w", -11, incarnation=2), "signal 11"),
        (exited("w", -9), exited("w", -9, oom=True, incarnation=2), "signal 9, out of memory"),
    ],
)
def test_root_cause_is_fatal_signal_after_recovery(
    recovered: Event, fatal: Event, text: str
) -> None:
    end = JobFinished(run="r", outcome="failed", reason=f"w: {text}", root_worker="w")
    root = failures(submitted(), recovered, fatal, end).root
    assert root is not None
    assert root.incarnation == 2


def test_expected_exits_and_previous_runs_are_not_failures() -> None:
    found = failures(
        submitted("old"),
        failed("w1"),
        JobFinished(run="old", outcome="failed"),
        submitted("r"),
        exited("w2", 143, expected=True),
        exited("w3", 0),
    )
    assert found.root is None


@pytest.mark.parametrize(
    ("event", "what"),
    [
        (exited("w", -9), "killed by signal 9 (SIGKILL)"),
        (
            exited("w", -9, oom=True),
            "killed by signal 9 (SIGKILL): out of memory, terminated by the kernel's OOM killer",
        ),
        (exited("w", 2), "exit code 2"),
        (
            WorkerRefused(worker="w", incarnation=1, reason="torch 2.9 here, 2.13 there"),
            "rejected: torch 2.9 here, 2.13 there",
        ),
    ],
)
def test_failure_description(event: Event, what: str) -> None:
    root = failures(submitted(), event).root
    assert root is not None
    assert root.description == what


def test_failure_summary_starts_with_root_cause() -> None:
    found = status(
        failed("w3"),
        exited("w3"),
        *(exited("w1", -9, incarnation=i) for i in range(3)),
    )
    printed = summary_lines(found, "failed", "restart limit reached", 12.34)
    assert printed == [
        "root cause: worker w3 on n in step 7: ValueError: boom",
        "  Traceback",
        "  ValueError: boom",
        "  log: /logs/w3.log",
        "  then: worker w1 on n: killed by signal 9 (SIGKILL) (3 times)",
        "failed: j (12.3 s): restart limit reached",
    ]


def test_identical_failures_are_grouped() -> None:
    again = [
        msgspec.structs.replace(failed(w), incarnation=i)
        for w, i in (("w3", 2), ("w1", 1), ("w3", 3))
    ]
    found = status(failed("w3"), exited("w3"), *again, exited("w2", -9))
    printed = summary_lines(found, "failed", "repeated failure")
    assert printed[4:6] == [
        "  occurred 4 times: w3 (3), w1 (1)",
        "  then: worker w2 on n: killed by signal 9 (SIGKILL)",
    ]


def test_failure_summary_omits_root_cause_when_unknown() -> None:
    printed = summary_lines(Status("j"), "failed", "the agent exited")
    assert printed == ["failed: j (1.0 s): the agent exited"]


def test_summary_warns_when_no_step_was_trained_in_ring() -> None:
    end = JobFinished(run="r", outcome="completed", reason="all scripts ended")
    printed = summary_lines(status(end), "completed", end.reason)
    assert (
        printed[0] == "completed: j (1.0 s): the script exited, but no step was trained in the ring"
    )
    assert "each worker ran the whole script independently" in printed[1]
    trained = status(registered("w1"), world("w1"), end)
    printed = summary_lines(trained, "completed", end.reason)
    assert printed[0] == "completed: j (1.0 s)"


@pytest.mark.parametrize("continuation", [None, Continuation(generation_base=2)])
def test_summary_counts_membership_changes_only_when_the_log_has_all(
    continuation: Continuation | None,
) -> None:
    found = Status("j")
    spec = msgspec.structs.replace(submitted(), continuation=continuation)
    change = msgspec.structs.replace(world("w1", removed=("w2",)), generation=4)
    for event in (spec, registered("w1"), world("w1", "w2"), change):
        found.apply(event, 0.0)
    headline = summary_lines(found, "completed", "")[0]
    assert ("1 membership change" in headline) == (continuation is None)


def status(*events: Event) -> Status:
    found = Status("j")
    for event in (submitted(), *events):
        found.apply(event, 0.0)
    return found


def after(before: Status, message: Event | WorkerHeartbeat, now: float) -> Status:
    found = copy.deepcopy(before)
    if isinstance(message, WorkerHeartbeat):
        found.apply_heartbeat(message, now)
    else:
        found.apply(message, now)
    return found


def derive(found: Status, code: int = 0, fatal_error: str = "") -> tuple[str, str]:
    stop = StopCauses()
    stop.fatal_error = fatal_error
    return local_outcome(found, "n", code, stop, None)


def world(
    *names: str, status: str = "running", awaiting: str = "", removed: tuple[str, ...] = ()
) -> WorldChanged:
    members = tuple(Member(worker=n, incarnation=1, node="n", pid=1, address="a:1") for n in names)
    return WorldChanged(
        generation=3,
        run="r",
        status=status,
        members=members,
        reason="test reason",
        awaiting=awaiting,
        removed=removed,
    )


def spares(*names: str) -> tuple[Member, ...]:
    return tuple(msgspec.structs.replace(member, role="spare") for member in world(*names).members)


def registered(worker: str) -> WorkerRegistered:
    return WorkerRegistered(
        worker=worker, incarnation=1, node="n", run="r", pid=1, address="a:1", terms=TERMS
    )


def test_live_line_shows_job_state() -> None:
    assert live_line(status()) == "starting"
    started = WorkerStarted(worker="w1", incarnation=1, node="n", pid=1)
    assert live_line(status(started)) == "starting: 1 worker, 0 ready"
    away = [msgspec.structs.replace(started, worker="w2"), exited("w2", -15, expected=True)]
    assert live_line(status(started, *away)) == "starting: 1 worker, 0 ready"
    assert (
        live_line(status(world(status="paused", awaiting="1 more node")))
        == "waiting for 1 more node"
    )
    running = status(registered("w1"), registered("w2"), world("w1", "w2"))
    assert live_line(running) == "step 0/20  2 workers"
    spare = msgspec.structs.replace(
        world("w1", "w2"), members=(*world("w1").members, *spares("w2"))
    )
    assert (
        live_line(after(running, msgspec.structs.replace(spare, generation=4), 1.0))
        == "step 0/20  1 worker and 1 spare"
    )
    admitted = msgspec.structs.replace(world("w1", "w2", "w3"), generation=4)
    joining = after(after(running, registered("w3"), 1.0), admitted, 1.0)
    assert live_line(joining) == "step 0/20  3 workers, 1 syncing"
    early = WorkerHeartbeat(worker="w1", incarnation=1, generation=3, step=0, committed=0)
    ten = after(after(running, early, 1.0), steps(14), 1.0)
    assert live_line(ten) == "step 15/20  epoch 2/2  2 workers", (
        "the heartbeat of a worker that has not restored yet must be ignored"
    )
    left = msgspec.structs.replace(world("w1", removed=("w2",)), generation=4)
    gone = after(dataclasses.replace(running, requested_workers=2), left, 1.0)
    assert live_line(gone).endswith("  1 worker  degraded: w2 is missing")
    heartbeat = WorkerHeartbeat(
        worker="w1",
        incarnation=1,
        generation=3,
        step=12,
        committed=12,
        loss=0.25,
        rate=1234.5,
        current=True,
    )
    assert live_line(after(running, heartbeat, 1.0)) == (
        "step 12/20  epoch 2/2  loss 0.25  1,234 samples/s  2 workers"
    )


def test_resumed_ring_is_not_shown_at_step_0() -> None:
    resumed = msgspec.structs.replace(submitted(), resume=True)
    restoring = Status("j")
    for event in (resumed, registered("w1"), world("w1")):
        restoring.apply(event, 0.0)
    assert live_line(restoring) == "restoring the saved state  1 worker"
    assert live_line(after(restoring, steps(14), 1.0)).startswith("step 15/20")


@pytest.mark.parametrize("has_members", [False, True])
def test_refused_resume_is_no_failure_to_join_a_running_job(has_members: bool) -> None:
    ring = world("w1") if has_members else world(status="paused")
    started = WorkerStarted(worker="w2", incarnation=1, node="n", pid=1)
    refused = msgspec.structs.replace(failed("w2"), error_type="UsageError")
    found = failures(submitted(), registered("w1"), ring, started, refused, exited("w2"))
    assert bool(found.in_setup) == has_members


def test_job_is_not_shown_as_running_before_workers_report_progress() -> None:
    """The membership is left over from a launcher that was killed, and the same command was run
    again.
    """
    before = status(registered("w1"), registered("w2"), world("w1", "w2"), steps(4))
    assert not is_in_progress(before)
    assert live_line(before, started=False) == "starting; 5 of 20 steps already committed"
    restarted = WorkerStarted(worker="w1", incarnation=2, node="n", pid=7)
    heartbeat = WorkerHeartbeat(worker="w1", incarnation=2, generation=0, step=0, committed=0)
    restarting = after(after(before, restarted, 1.0), heartbeat, 1.0)
    assert not is_in_progress(restarting), "the heartbeat is from a new incarnation"
    assert (
        live_line(restarting, started=False)
        == "starting: 1 worker, 0 ready; 5 of 20 steps already committed"
    )
    paused = msgspec.structs.replace(
        world(status="paused", awaiting="a worker", removed=("w1", "w2")), generation=4
    )
    expected = "starting: 1 worker, 0 ready; 5 of 20 steps already committed"
    assert live_line(after(restarting, paused, 2.0), started=False) == expected
    paused_line = live_line(after(before, paused, 2.0), started=False)
    assert paused_line == f"step 5/20  0 workers  paused: waiting for a worker ({ADD_WORKERS_HINT})"
    assert (
        progress_key(before, started=False)
        != progress_key(restarting, started=False)
        != progress_key(restarting)
    )
    with_heartbeat = after(
        before, msgspec.structs.replace(heartbeat, incarnation=1, generation=3), 1.0
    )
    assert not is_in_progress(with_heartbeat), "the worker may not find a checkpoint to restore"
    restored = CheckpointRestored(run="r", checkpoint="", step=0, worker="w1", generation=3)
    assert is_in_progress(after(with_heartbeat, restored, 2.0))
    assert is_in_progress(
        after(
            before,
            msgspec.structs.replace(heartbeat, incarnation=1, generation=3, committed=5),
            1.0,
        )
    )


def steps(last: int) -> StepsCommitted:
    ranges = split(4, ["w1", "w2"])
    return StepsCommitted(run="r", first=0, last=last, generation=3, ranges=ranges, slots=4)


@pytest.mark.parametrize(
    ("event", "line"),
    [
        (world("w1"), "test reason"),
        (world(status="paused", awaiting="2 more"), "waiting for 2 more"),
        (
            world(status="paused", awaiting="2 more", removed=("w1",)),
            "test reason; paused, waiting for 2 more",
        ),
        (world("w1", status="finished"), None),
        (
            Alert(
                alert="stuck",
                subject="w1",
                state="raised",
                severity="critical",
                reason="no step",
                suggestion="look",
            ),
            "critical: stuck: no step (look)",
        ),
        (
            Alert(alert="stuck", subject="w1", state="cleared", severity="critical", reason="x"),
            "resolved: stuck (w1)",
        ),
        (
            Alert(alert="job-failed", subject="j", state="raised", severity="critical", reason="x"),
            None,
        ),
        (Alert(alert="note", subject="j", state="raised", severity="info", reason="x"), None),
        (CheckpointRestored(run="r", checkpoint="", step=0, worker="w1", generation=1), None),
        (
            CheckpointRestored(
                run="r",
                checkpoint="c1",
                step=40,
                worker="w1",
                generation=1,
                skipped=("c2: damaged",),
            ),
            "restored from checkpoint c1 (step 40); skipped c2: damaged",
        ),
        (
            CheckpointRestored(run="r", checkpoint="r-1", step=40, worker="w1", generation=1),
            "restored from checkpoint r-1 (step 40)",
        ),
        (
            CheckpointRestored(run="r", checkpoint="q-1", step=40, worker="w1", generation=1),
            "restored from checkpoint q-1 (step 40, from run q)",
        ),
    ],
)
def test_event_lines(event: Event, line: str | None) -> None:
    assert console_lines(event) == ([line] if line else [])


def test_steps_lost_without_checkpoint_are_reported() -> None:
    event = CheckpointRestored(run="r", checkpoint="", step=0, worker="w1", generation=4)
    expected = "no checkpoint was written; starting at step 0 and discarding 57 earlier steps"
    assert console_lines(steps(56), event) == [expected]


@pytest.mark.parametrize(
    ("width", "expected"),
    [
        (
            120,
            (
                f"{'#' * 18}{'-' * 12} step 12/20  epoch 2/2  loss 0.25  1,234 samples/s  "
                "2 workers  1:20 left"
            ),
        ),
        (79, "######---- step 12/20  loss 0.25  1,234 samples/s  2 workers  1:20 left"),
        (60, "step 12/20  loss 0.25  1,234 samples/s  2 workers  1:20 left"),
    ],
)
def test_progress_bar_adapts_to_the_terminal_width(width: int, expected: str) -> None:
    heartbeat = WorkerHeartbeat(
        worker="w1",
        incarnation=1,
        generation=3,
        step=12,
        committed=12,
        loss=0.25,
        rate=1234.5,
        step_seconds=10.0,
    )
    running = after(status(registered("w1"), registered("w2"), world("w1", "w2")), heartbeat, 1.0)
    assert progress_bar(running, width, unicode=False) == expected


@pytest.mark.parametrize("mode", ["ring", "restart"])
def test_summary_names_last_good_checkpoint_when_weights_are_not_finite(mode: str) -> None:
    commits = [
        CheckpointCommitted(
            checkpoint=f"r-{step}",
            step=step,
            path=f"/c/{step}",
            bytes=1,
            seconds=0.0,
            finite=step < 3,
        )
        for step in range(1, 5)
    ]
    found = dataclasses.replace(status(*commits), mode=mode)
    text = summary_lines(found, "stopped", "SIGINT")[-1]
    assert text == (
        "  the checkpoint of step 4 contains NaN or Inf; the last good checkpoint is at step "
        "2: /c/2"
    )
    assert not list(RunSummary(found, "stopped", "SIGINT").advice(str))
    assert summary_lines(found, "stopped", "SIGINT")[0].startswith("interrupted: ")


@pytest.mark.parametrize(
    ("code", "fatal", "outcome"),
    [(143, "", "stopped"), (143, "error", "failed"), (1, "", "failed")],
)
def test_run_stays_resumable_when_a_second_signal_stops_the_agent(
    code: int, fatal: str, outcome: str
) -> None:
    """The launcher has received no signal.

    It also sends SIGTERM to the agent after a fatal error of its own.
    """
    assert derive(status(), code, fatal)[0] == outcome


def test_summary_does_not_blame_an_earlier_worker_failure_when_the_agent_keeps_failing() -> None:
    fatal = "agent keeps failing"
    ending = RunSummary(status(exited("w1", -9)), "failed", fatal, 1.0, fatal_error=fatal)
    assert [text for text, _ in ending.lines()] == ["failed: j (1.0 s): agent keeps failing"]


def test_launcher_fails_run_with_nan_weights_without_blaming_an_earlier_failure() -> None:
    finished = WorkerFinished(
        worker="w1", incarnation=1, generation=2, step=20, nan_parameter="model.bias"
    )
    found = status(exited("w2", -9), finished)
    assert derive(found) == (
        "failed",
        "the final weights contain NaN or Inf, first in model.bias",
    )
    assert found.failures.root is None


@pytest.mark.parametrize(
    ("error", "outcome"), [(None, "completed"), ("the grace period ended", "stopped")]
)
def test_run_stopped_after_last_step_completes_only_when_saved(
    error: str | None, outcome: str
) -> None:
    ended = status(exited("w1", 0, expected=True))
    ended = dataclasses.replace(ended, terms=TERMS, stop_reason="a stop was requested")
    ended.ring.committed = ended.steps
    finished = WorkerFinished(
        worker="w1", incarnation=1, generation=1, step=ended.steps, save_error=error
    )
    assert derive(after(ended, finished, 0.0))[0] == outcome


@pytest.mark.parametrize(
    ("code", "own", "alone"), [(1, "failed", "failed"), (0, "drained", "completed")]
)
def test_run_may_continue_until_the_other_nodes_have_left(code: int, own: str, alone: str) -> None:
    joined = [AgentJoined(node=node, run="r", host="h", pid=1, nproc=1) for node in ("n", "peer")]
    found = status(*joined, exited("w1", 0, expected=True))
    outcome, reason = derive(after(found, AgentLeft(node="peer"), 0.0), code)
    assert outcome == alone
    assert derive(found, code) == (
        own,
        f"{reason}; the job may continue on peer, which did not respond",
    )


@pytest.mark.parametrize(("asked_to_leave", "outcome"), [(False, "completed"), (True, "stopped")])
def test_launcher_completes_run_without_ring_only_when_a_script_ran_to_its_end(
    *, asked_to_leave: bool, outcome: str
) -> None:
    end = msgspec.structs.replace(exited("w1", 0, expected=True), asked_to_leave=asked_to_leave)
    assert derive(status(end))[0] == outcome


@pytest.mark.parametrize(("asked_to_leave", "outcome"), [(True, "completed"), (False, "stopped")])
def test_launcher_completes_run_despite_exit_code_143_only_when_the_worker_was_drained(
    *, asked_to_leave: bool, outcome: str
) -> None:
    terminated = msgspec.structs.replace(
        exited("w1", 143, expected=asked_to_leave), asked_to_leave=asked_to_leave
    )
    found = status(terminated, exited("w2", 0, expected=True))
    assert derive(found)[0] == outcome


def test_unchanged_wait_is_repeated_only_after_a_minute() -> None:
    console, start = RecordingConsole(), time.monotonic() + REPEAT_INTERVAL
    plane = SimpleNamespace(poll_dashboard_message=lambda: None)
    for minutes, nodes, count in [(0, 2, 1), (0.6, 2, 1), (0.7, 1, 2), (1.3, 1, 2), (1.8, 1, 3)]:
        paused = status(world(status="paused", awaiting=f"{nodes} more"))
        console.refresh(paused, plane, start + minutes * REPEAT_INTERVAL)
        assert (len(console.lines), console.lines[-1]) == (count, f"waiting for {nodes} more")


@pytest.mark.parametrize("attach", [False, True])
def test_first_line_promises_no_resume_when_max_restarts_is_set(attach: bool) -> None:
    spec = JobSubmitted(
        "r", "t.py", mode="restart", max_restarts=3, stop_on_repeat=False, attach=attach
    )
    assert "resume" not in mode_line(spec)
    assert "must load its own checkpoint" in mode_line(spec)


def test_stop_notice_promises_no_save_in_restart_mode() -> None:
    console = RecordingConsole()
    spec = JobSubmitted("r", "t.py", mode="restart")
    console.announce_stop(spec, "SIGTERM", set(), "Ctrl-C", hosts_broker=True)
    (line,) = console.lines
    assert "they have 30 s to exit" in line


def test_redirected_output_gets_a_script_bar_only_at_intervals(monkeypatch) -> None:
    console, start = RecordingConsole(), time.monotonic()
    console.err = console.lines.append
    for second in range(70):
        clock = SimpleNamespace(monotonic=lambda now=start + second + 0.5: now)
        monkeypatch.setattr("reknit.launcher.console.time", clock)
        console.on_agent_output("agent", True, [f"\r[w] \x1b[32m{second}%", "\r[w]   "])
    console.on_agent_output("agent", True, ["[w] 100%"])
    assert [line[:4] for line in console.lines] == ["[w] "] * 3
    assert console.lines[-1] == "[w] 100%"
    assert "\x1b" not in "".join(console.lines)


def test_error_in_the_setup_is_repeated_only_for_another_node() -> None:
    reason = "w: ValueError: boom"
    end = JobFinished(run="r", outcome="failed", reason=reason, root_worker="w")
    found = status(failed("w"), exited("w"), end)
    own, other = (
        [text for text, _ in RunSummary(found, "failed", reason, node=node).lines()]
        for node in ("n", "m")
    )
    assert own == ["  log: /logs/w.log", f"failed: j: {reason}"]
    assert "  Traceback" in other


def test_stopped_ring_has_reached_the_step_of_its_checkpoint() -> None:
    found = status(JobFinished(run="r", outcome="stopped", step=10))
    found.ring.committed = 10
    found.saving = dataclasses.replace(found.saving, step=11)
    assert "(11 steps, " in summary_lines(found, "stopped", "SIGTERM")[0]
    assert RunSummary(found, "stopped", "SIGTERM").brief() == "stopped at step 11"


def test_trainer_in_restart_mode_has_a_total_and_a_time_left() -> None:
    found = status(TrainerOutput("r", "n", "/out", total_steps=100))
    found.mode = "restart"
    found.restart.reported = msgspec.structs.replace(
        found.restart.reported, step=40, step_seconds=0.5
    )
    progress = report(found, 0.0).progress
    assert (progress.steps, progress.seconds_left) == (100, 30.0)
