"""Tests of the decision whether a leaving ring node saves its snapshot."""

from reknit.events import CheckpointRestored, WorkerHeartbeat
from reknit.worker.agent.decision.ring_snapshot import (
    RingSaveStatus,
    are_workers_expected_to_save,
    note_heartbeat,
    observe,
)


def test_workers_that_repeat_steps_after_a_restore_can_save() -> None:
    restored = CheckpointRestored(run="r", checkpoint="r-1", step=10, worker="w", generation=2)
    status = observe(RingSaveStatus(committed_step=50, committed_at=0.0), restored, "r")
    heartbeat = WorkerHeartbeat(
        worker="w", incarnation=1, generation=2, step=11, committed=11, phase="user", in_phase=0.0
    )
    assert are_workers_expected_to_save(note_heartbeat(status, heartbeat, 100.0), ["w"], 100.0)
