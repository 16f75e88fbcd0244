"""Tests for how long a leaving worker waits for a final checkpoint."""

from __future__ import annotations

import pytest

from reknit.events import CheckpointCommitted, CheckpointFailed, CheckpointRequested, Event
from reknit.worker.ring.protocol.checkpoint_timing import FINAL_WRITE_TIMEOUT, CheckpointPolicy, LeaveCheckpoint


def requested(checkpoint: str) -> Event:
    return CheckpointRequested(checkpoint=checkpoint, at_step=0, reason="")


def saved(checkpoint: str, step: int) -> Event:
    return CheckpointCommitted(checkpoint=checkpoint, step=step, path="", bytes=1, seconds=0.0)


def failed(checkpoint: str, worker: str = "") -> Event:
    return CheckpointFailed(checkpoint=checkpoint, reason="", worker=worker)


def test_worker_waits_for_checkpoint_of_all_steps_within_grace_period() -> None:
    last_save = LeaveCheckpoint(CheckpointPolicy(enabled=True, grace=30.0))
    assert not last_save.is_due(0.0, 7)
    last_save.leave_requested(0.0, 7)
    assert last_save.is_due(0.0, 7)
    last_save.observe(requested("c"))
    last_save.observe(saved("c", 7))
    assert (last_save.is_due(1.0, 7), last_save.is_due(1.0, 8), last_save.is_due(16.0, 8)) == (False, True, False)
    assert (last_save.is_urgent(14.0), last_save.is_urgent(16.0)) == (False, True)


@pytest.mark.parametrize("final", [False, True])
def test_worker_awaits_no_request_after_the_final_checkpoint_is_committed(final: bool) -> None:
    last_save = LeaveCheckpoint(CheckpointPolicy(enabled=True, grace=30.0))
    last_save.leave_requested(0.0, 7)
    last_save.observe(CheckpointRequested(checkpoint="c", final=final))
    assert last_save.awaits_request(1.0, 9)
    last_save.observe(saved("c", 8))
    assert last_save.awaits_request(1.0, 9) != final
    assert last_save.is_due(1.0, 9)


def test_worker_does_not_wait_when_checkpoints_are_disabled() -> None:
    last_save = LeaveCheckpoint(CheckpointPolicy(enabled=False, grace=30.0))
    last_save.leave_requested(0.0, 7)
    last_save.run_finished(0.0, "c")
    assert (
        last_save.is_due(0.0, 7),
        last_save.is_unwritten(0.0),
        last_save.is_urgent(29.0),
        last_save.remaining(0.0),
    ) == (False, False, False, 0.0)


def test_final_upload_has_long_timeout() -> None:
    last_save = LeaveCheckpoint(CheckpointPolicy(enabled=True, grace=30.0, uploads=True))
    last_save.run_finished(0.0, "c")
    assert last_save.remaining(600.0) > 600.0


def test_worker_waits_for_final_checkpoint_while_files_arrive() -> None:
    last_save = LeaveCheckpoint(CheckpointPolicy(enabled=True, grace=30.0))
    last_save.run_finished(0.0, "c")
    for now in range(100, 5001, 100):
        assert last_save.remaining(now) > 0.0
        last_save.file_written(now)
    last_save.run_finished(5100.0, "d")  # Another attempt is no progress.
    assert last_save.remaining(5000.0 + FINAL_WRITE_TIMEOUT) == 0.0


def test_grace_period_limits_wait_for_final_checkpoint() -> None:
    last_save = LeaveCheckpoint(CheckpointPolicy(enabled=True, grace=30.0))
    last_save.run_finished(0.0, "c")
    last_save.leave_requested(100.0, 8)
    last_save.file_written(120.0)
    assert 0.0 < last_save.remaining(120.0) < 10.0


def test_only_first_failure_of_checkpoint_counts() -> None:
    last_save = LeaveCheckpoint(CheckpointPolicy(enabled=True, grace=30.0))
    last_save.observe(failed("c", "b"))
    last_save.observe(failed("c"))
    assert last_save.failure("c") == failed("c", "b")
    assert last_save.failure("d") is None
