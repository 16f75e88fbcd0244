"""Tests of the decision whether a leaving ring node saves its snapshot."""

from reknit.events import CheckpointRestored, WorkerHeartbeat
from reknit.worker.agent.decision.ring_snapshot import RingSaveStatus


def heartbeat(step: int) -> WorkerHeartbeat:
    return WorkerHeartbeat(
        worker="w", incarnation=1, generation=2, step=step, committed=step, phase="user", in_phase=0
    )


def test_workers_that_repeat_steps_after_a_restore_can_save() -> None:
    status = RingSaveStatus("r")
    status.note_heartbeat(heartbeat(50), 0.0)
    status.observe(CheckpointRestored(run="r", checkpoint="r-1", step=10, worker="w", generation=2))
    assert not status.are_workers_expected_to_save(["w"], 100.0)
    status.note_heartbeat(heartbeat(11), 100.0)
    assert status.are_workers_expected_to_save(["w"], 100.0)
