"""What a worker waits for before it leaves, second by second."""

from __future__ import annotations

import pytest

from reknit.events import CheckpointCommitted, CheckpointFailed, CheckpointRequested, Event
from reknit.worker.ring.save_before_leave import END, LastSave


def asked(checkpoint: str) -> Event:
    return CheckpointRequested(checkpoint=checkpoint, at_step=0, reason="")


def saved(checkpoint: str, step: int) -> Event:
    return CheckpointCommitted(checkpoint=checkpoint, step=step, path="", bytes=1, seconds=0.0)


def failed(checkpoint: str, worker: str = "") -> Event:
    return CheckpointFailed(checkpoint=checkpoint, reason="", worker=worker)


def test_it_waits_for_a_checkpoint_of_all_steps_within_its_grace_time() -> None:
    last = LastSave(saves=True, grace=30.0)
    assert not last.due(0.0, 7)
    last.wish(0.0, 7)
    assert last.due(0.0, 7)
    last.hear(asked("c"))
    last.hear(saved("c", 7))
    assert (last.due(1.0, 7), last.due(1.0, 8), last.due(16.0, 8)) == (False, True, False)
    assert (last.hurries(14.0), last.hurries(16.0)) == (False, True)


def test_without_a_place_for_checkpoints_nothing_is_waited_for() -> None:
    last = LastSave(saves=False, grace=30.0)
    last.wish(0.0, 7)
    last.end(0.0, 8, "c")
    assert (last.due(0.0, 7), last.unwritten(0.0), last.hurries(29.0), last.left(0.0)) == (False, False, False, 0.0)


def test_at_the_end_an_upload_may_take_long() -> None:
    last = LastSave(saves=True, grace=30.0, uploads=True)
    last.end(0.0, 8, "c")
    assert last.left(600.0) > 600.0
    last.hear(failed("c", "a"))
    assert last.left(600.0) == 0.0


@pytest.mark.parametrize(("worker", "given_up"), [("", True), ("b", False)])
def test_what_the_service_gives_up_may_be_taken_again_what_a_disk_fails_not(worker: str, given_up: bool) -> None:
    last = LastSave(saves=True, grace=30.0)
    last.hear(failed("c", worker))
    last.end(1.0, 8, "c")
    assert (last.given_up("c"), last.left(1.0)) == (given_up, 0.0)
    last.end(1.0, 8, "d")
    assert 0.0 < last.left(1.0) <= END
    last.hear(failed("d"))
    assert last.left(1.0) == 0.0
