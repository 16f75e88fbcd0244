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
    last_save.run_finished(0.0, 8, "c")
    assert (
        last_save.is_due(0.0, 7),
        last_save.is_unwritten(0.0),
        last_save.is_urgent(29.0),
        last_save.remaining(0.0),
    ) == (False, False, False, 0.0)


def test_final_upload_has_long_timeout() -> None:
    last_save = LeaveCheckpoint(CheckpointPolicy(enabled=True, grace=30.0, uploads=True))
    last_save.run_finished(0.0, 8, "c")
    assert last_save.remaining(600.0) > 600.0
    last_save.observe(failed("c", "a"))
    assert last_save.remaining(600.0) == 0.0


@pytest.mark.parametrize(("worker", "cancelled"), [("", True), ("b", False)])
def test_only_cancellation_by_service_allows_retry(worker: str, cancelled: bool) -> None:
    last_save = LeaveCheckpoint(CheckpointPolicy(enabled=True, grace=30.0))
    last_save.observe(failed("c", worker))
    last_save.run_finished(1.0, 8, "c")
    assert (last_save.cancellation("c") is not None, last_save.remaining(1.0)) == (cancelled, 0.0)
    last_save.run_finished(1.0, 8, "d")
    assert 0.0 < last_save.remaining(1.0) <= FINAL_WRITE_TIMEOUT
    last_save.observe(failed("d"))
    assert last_save.remaining(1.0) == 0.0


@pytest.mark.parametrize("events", [(saved("c", 7),), (failed("c", "b"), failed("c"))])
def test_checkpoint_is_not_canceled_when_it_was_committed_or_a_worker_failed_first(events: tuple[Event, ...]) -> None:
    last_save = LeaveCheckpoint(CheckpointPolicy(enabled=True, grace=30.0))
    for event in events:
        last_save.observe(event)
    assert last_save.cancellation("c") is None
