"""Tests for the launcher's checkpoint warnings: one per failure, and a summary of what can be
resumed.
"""

from __future__ import annotations

import pytest

from reknit.events import (
    Alert,
    CheckpointCommitted,
    CheckpointFailed,
    CheckpointRequested,
    CheckpointRestored,
    Event,
    JobFinished,
    JobSubmitted,
    LastStepReported,
    StepsCommitted,
)
from reknit.job.sampling.micro_batch_assignment import split
from reknit.job.status.model import Status
from reknit.launcher.summary import checkpoint_warning
from support.launcher_output import console_lines, summary_lines

FULL = "w0 cannot write to /ck: No space left on device"


def status(*events: Event) -> Status:
    found = Status("j")
    for event in (JobSubmitted(run="r", script="t.py"), *events):
        found.apply(event, 0.0)
    return found


def failed(checkpoint: str, reason: str = FULL) -> CheckpointFailed:
    return CheckpointFailed(checkpoint=checkpoint, reason=reason)


def committed(checkpoint: str, step: int) -> CheckpointCommitted:
    return CheckpointCommitted(checkpoint=checkpoint, step=step, path="p", bytes=1, seconds=0.1)


def finished(step: int, outcome: str = "completed") -> JobFinished:
    return JobFinished(run="r", outcome=outcome, step=step)  # type: ignore[arg-type]


def restored(step: int) -> CheckpointRestored:
    return CheckpointRestored(run="r", checkpoint="q-1", step=step, worker="w0", generation=1)


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        ((), None),
        ((committed("a", 20),), None),
        (
            (failed("a", "w0: other"), failed("b")),
            f"no checkpoint was written: 2 failed; last error: {FULL}",
        ),
        (
            (committed("a", 20), failed("b")),
            f"the latest checkpoint is at step 20; a later checkpoint failed: {FULL}",
        ),
        (
            (committed("a", 20), failed("b"), failed("c")),
            f"the latest checkpoint is at step 20; 2 later checkpoints failed: {FULL}",
        ),
        ((failed("a"), committed("b", 40)), None),
    ],
)
def test_final_warning_describes_failed_checkpoints(
    events: tuple[Event, ...], expected: str | None
) -> None:
    assert checkpoint_warning(status(*events, finished(50))) == expected


def test_failure_reported_by_several_writers_counts_once() -> None:
    found = status(failed("a"), failed("a", "w1 cannot write to /ck: No space left on device"))
    assert (found.saving.failures, found.saving.failure_reason) == (1, FULL)


def test_late_failure_does_not_revert_committed_checkpoint() -> None:
    found = status(committed("a", 20), failed("a"))
    assert (found.saving.failures, found.saving.failure_reason, found.saving.step) == (0, "", 20)


def test_request_is_shown_until_a_checkpoint_ends() -> None:
    found = status(CheckpointRequested(at_step=20))
    assert found.saving.requested
    assert not status(CheckpointRequested(at_step=20), failed("b")).saving.requested
    assert not status(CheckpointRequested(at_step=20), committed("b", 20)).saving.requested


def test_failure_is_printed_once_and_its_alert_is_suppressed() -> None:
    assert console_lines(failed("a"), failed("a")) == [f"checkpoint failed: {FULL}"]
    for state in ("raised", "cleared"):
        alert = Alert(
            alert="checkpoint-failed", subject="j", state=state, severity="warning", reason=FULL
        )  # type: ignore[arg-type]
        assert not console_lines(alert)


@pytest.mark.parametrize("mode", ["ring", "restart"])
@pytest.mark.parametrize(
    ("events", "expected"),
    [
        ((), "no checkpoint; 50 steps not saved"),
        ((committed("a", 20),), "latest checkpoint at step 20; 30 later steps not saved"),
        ((committed("a", 50),), "latest checkpoint at step 50; to resume"),
        ((committed("a", 20), restored(49)), "at step 20; 30 later steps not saved"),
        ((restored(49),), "latest checkpoint at step 49; 1 later step not saved"),
    ],
)
def test_summary_counts_the_unsaved_steps(
    mode: str, events: tuple[Event, ...], expected: str
) -> None:
    exited = LastStepReported("r", 1, 50)
    found = Status("j")
    for event in (
        JobSubmitted(run="r", script="t.py", mode=mode),
        *events,
        exited,
        finished(50, "stopped"),
    ):
        found.apply(event, 0.0)
    assert any(expected in text for text in summary_lines(found, "stopped", "SIGTERM"))


def test_checkpoint_that_exceeds_the_grace_period_causes_a_warning() -> None:
    assert not console_lines(committed("a", 20), grace=30)
    (warning,) = console_lines(committed("a", 20), committed("b", 30), grace=0.05)
    assert "--grace" in warning


def test_summary_uses_the_singular_for_one_step() -> None:
    stopped = status(finished(1, "stopped"))
    lines = summary_lines(stopped, "stopped", "SIGTERM")
    text = "\n".join(lines)
    assert "1 step" in text
    assert "1 steps" not in text


def test_count_of_unsaved_steps_is_a_lower_bound_after_an_early_exit() -> None:
    expected = "latest checkpoint at step 14; at least 5 later steps not saved"
    found = Status("j")
    for event in (
        JobSubmitted(run="r", script="t.py", mode="restart"),
        committed("a", 14),
        LastStepReported("r", 1, 19),
        JobFinished(run="r", outcome="completed", left_loop_early=True),
    ):
        found.apply(event, 0.0)
    assert any(expected in text for text in summary_lines(found, "completed", "SIGTERM"))


@pytest.mark.parametrize(("was_left", "saved"), [(True, None), (True, 20), (False, None)])
def test_summary_says_when_the_final_weights_are_not_saved(
    was_left: bool, saved: int | None
) -> None:
    found = Status("j")
    found.apply(JobSubmitted(run="r", script="t.py", mode="restart"), 0.0)
    found.apply(JobFinished(run="r", outcome="completed", left_loop_early=was_left), 0.0)
    found.final_weights_step = saved
    text = str(summary_lines(found, "completed", ""))
    assert ("has not saved the final weights" in text) == (was_left and saved is None)


@pytest.mark.parametrize("mode", ["ring", "restart"])
@pytest.mark.parametrize("saves", [(), (committed("a", 33),)])
def test_drained_node_reports_no_unsaved_steps(mode: str, saves: tuple[Event, ...]) -> None:
    found = Status("j")
    progress: Event = LastStepReported("r", 1, 50)
    if mode == "ring":
        progress = StepsCommitted(
            run="r", first=0, last=49, generation=1, ranges=split(1, ["w"]), slots=1
        )
    for event in (JobSubmitted(run="r", script="t.py", mode=mode), *saves, progress):
        found.apply(event, 0.0)
    assert "steps not saved" in str(summary_lines(found, "stopped", "SIGTERM"))
    drained = str(summary_lines(found, "drained", "the job continues on b"))
    assert "not saved" not in drained
    assert "no checkpoint" not in drained
