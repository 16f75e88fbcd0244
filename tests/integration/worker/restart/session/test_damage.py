"""After damage that one rank finds, all ranks restore the same older state."""

from __future__ import annotations

from reknit.errors import CheckpointError
from reknit.worker.process.agent_channel import SaveRequested
from reknit.worker.state.group import Group
from support.forked_job import ForkedJob, Rank
from support.forked_training import (
    damage_checkpoint,
    damage_snapshot,
    restored_step,
    steps_of,
    train,
)


def test_failed_verification_of_one_rank_is_an_error_on_all_ranks(job: ForkedJob) -> None:
    def verify(rank: Rank) -> None:
        try:
            with Group().failing_together():
                if rank.number == 1:
                    raise CheckpointError("wrong checksum")
        except CheckpointError as error:
            rank.note(str(error))

    assert job.run(verify, "ab").notes == [["wrong checksum"], ["wrong checksum"]]


def test_ranks_try_the_replica_the_previous_snapshot_and_then_the_checkpoints(
    job: ForkedJob,
) -> None:
    def save(rank: Rank) -> None:
        rank.session.finish_saving()
        rank.receive(SaveRequested(rank.state.step + 1))

    job.run(train({2: save, 4: save, 10: Rank.crash}), "ab")
    a, b = job.nodes["a"], job.nodes["b"]
    older, latest = job.checkpoints

    damage_snapshot(b, step=8, rank=1)
    assert restored_step(job, "ab") == 8

    damage_snapshot(a, step=8, rank=1)
    assert restored_step(job, "ab") == 6

    for node in a, b:
        damage_snapshot(node, step=6, rank=0)
    assert restored_step(job, "ab") == latest.step == 4

    damage_checkpoint(job, latest, rank=1)
    assert restored_step(job, "ab") == older.step == 2

    damage_checkpoint(job, older, rank=0)
    attempt = job.run(train(), "ab")
    assert (attempt.exit_codes, steps_of(attempt)) == ([1, 1], [])
    assert "has no usable checkpoint" in attempt.output
