"""After damage that one rank finds, all ranks restore the same older state."""

from __future__ import annotations

import signal

import pytest

from reknit.errors import CheckpointError
from reknit.worker.process.agent_channel import Raised, RestoreAborted, SaveRequested
from reknit.worker.state.group import Group
from reknit.worker.state.snapshots import saved
from support.forked_job import ForkedJob, Rank
from support.forked_training import (
    damage_checkpoint,
    damage_snapshot,
    finish,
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


@pytest.fixture
def large_state(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let no tensor fit into the cache, so that only its load reveals damage."""
    monkeypatch.setattr(saved, "CACHE_BYTES", 0)


def train_and_ignore_errors(rank: Rank) -> None:
    try:
        train()(rank)
    except BaseException:  # noqa: BLE001 - A script may catch anything.
        rank.note("the script has continued")


def assert_aborted(job: ForkedJob, nodes: str) -> None:
    attempt = job.run(train_and_ignore_errors, nodes)
    assert any(attempt.sent(RestoreAborted, rank) for rank in range(len(nodes)))
    assert attempt.exit_codes == [-signal.SIGKILL] * len(nodes)
    assert attempt.notes[0] == []


@pytest.mark.usefixtures("large_state")
def test_load_uses_the_replica_and_then_leaves_the_fallback_to_new_processes(
    job: ForkedJob,
) -> None:
    job.run(train({10: Rank.crash}), "ab")

    damage_snapshot(job.nodes["b"], step=8, rank=0)
    damage_snapshot(job.nodes["a"], step=8, rank=1)
    damage_snapshot(job.nodes["a"], step=6, rank=0)
    assert restored_step(job, "ab") == 8

    damage_snapshot(job.nodes["a"], step=8, rank=0)
    assert_aborted(job, "ab")
    assert finish(job, "ab") == [7, 8, 9, 10]


@pytest.mark.usefixtures("large_state")
def test_new_processes_fail_when_no_intact_checkpoint_is_left(job: ForkedJob) -> None:
    job.run(train({8: Rank.crash}), checkpoint_steps=4)
    job.requeue()
    damage_checkpoint(job, *job.checkpoints, rank=0)

    assert_aborted(job, "a")
    attempt = job.run(train())

    assert (attempt.exit_codes, steps_of(attempt)) == ([1], [])
    assert "has no usable checkpoint" in attempt.output


@pytest.mark.usefixtures("large_state")
def test_damage_after_a_verification_is_a_failure_that_the_script_cannot_catch(
    job: ForkedJob,
) -> None:
    def script(rank: Rank) -> None:
        def verify_and_damage(*args: object, **options: object) -> None:
            verify(*args, **options)
            damage_snapshot(job.nodes["a"], step=6, rank=0)

        verify = saved.SavedState.verify
        rank.patch.setattr(saved.SavedState, "verify", verify_and_damage)
        train_and_ignore_errors(rank)

    job.run(train({8: Rank.crash}))
    damage_snapshot(job.nodes["a"], step=6, rank=0)
    assert_aborted(job, "a")
    damage_snapshot(job.nodes["a"], step=6, rank=0)  # This flips the bit back.

    attempt = job.run(script)

    assert (attempt.exit_codes, attempt.notes) == ([1], [[]])
    assert "although it had just been verified" in attempt.sent(Raised)[0].error.summary
