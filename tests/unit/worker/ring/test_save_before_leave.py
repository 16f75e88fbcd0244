"""What a worker waits for before it leaves, second by second."""

from __future__ import annotations

import pytest

from reknit.events import CheckpointCommitted, CheckpointFailed, CheckpointRequested, Event
from reknit.worker.ring.checkpoint_timing import FINAL_WRITE_TIMEOUT, CheckpointPolicy, LeaveCheckpoint


def asked(checkpoint: str) -> Event:
    return CheckpointRequested(checkpoint=checkpoint, at_step=0, reason="")


def saved(checkpoint: str, step: int) -> Event:
    return CheckpointCommitted(checkpoint=checkpoint, step=step, path="", bytes=1, seconds=0.0)


def failed(checkpoint: str, worker: str = "") -> Event:
    return CheckpointFailed(checkpoint=checkpoint, reason="", worker=worker)


def test_it_waits_for_a_checkpoint_of_all_steps_within_its_grace_time() -> None:
    last_save = LeaveCheckpoint(CheckpointPolicy(enabled=True, grace=30.0))
    assert not last_save.is_due(0.0, 7)
    last_save.leave_requested(0.0, 7)
    assert last_save.is_due(0.0, 7)
    last_save.observe(asked("c"))
    last_save.observe(saved("c", 7))
    assert (last_save.is_due(1.0, 7), last_save.is_due(1.0, 8), last_save.is_due(16.0, 8)) == (False, True, False)
    assert (last_save.is_urgent(14.0), last_save.is_urgent(16.0)) == (False, True)


def test_without_a_place_for_checkpoints_nothing_is_waited_for() -> None:
    last_save = LeaveCheckpoint(CheckpointPolicy(enabled=False, grace=30.0))
    last_save.leave_requested(0.0, 7)
    last_save.run_finished(0.0, 8, "c")
    assert (
        last_save.is_due(0.0, 7),
        last_save.is_unwritten(0.0),
        last_save.is_urgent(29.0),
        last_save.remaining(0.0),
    ) == (False, False, False, 0.0)


def test_at_the_end_an_upload_may_take_long() -> None:
    last_save = LeaveCheckpoint(CheckpointPolicy(enabled=True, grace=30.0, uploads=True))
    last_save.run_finished(0.0, 8, "c")
    assert last_save.remaining(600.0) > 600.0
    last_save.observe(failed("c", "a"))
    assert last_save.remaining(600.0) == 0.0


@pytest.mark.parametrize(("worker", "given_up"), [("", True), ("b", False)])
def test_what_the_service_gives_up_may_be_taken_again_what_a_disk_fails_not(worker: str, given_up: bool) -> None:
    last_save = LeaveCheckpoint(CheckpointPolicy(enabled=True, grace=30.0))
    last_save.observe(failed("c", worker))
    last_save.run_finished(1.0, 8, "c")
    assert (last_save.was_cancelled("c"), last_save.remaining(1.0)) == (given_up, 0.0)
    last_save.run_finished(1.0, 8, "d")
    assert 0.0 < last_save.remaining(1.0) <= FINAL_WRITE_TIMEOUT
    last_save.observe(failed("d"))
    assert last_save.remaining(1.0) == 0.0
