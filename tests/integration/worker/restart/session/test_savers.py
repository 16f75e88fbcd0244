"""Savers write a snapshot as a checkpoint, without the script."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from reknit.checkpoint.manifest import MANIFEST
from reknit.worker.process.agent_channel import ResumeCompared
from reknit.worker.state.checkpoints.rank_checkpoints import Checkpoints
from reknit.worker.state.snapshots.protocol import SEAL
from support.forked_job import ForkedJob, Rank
from support.forked_training import (
    Storage,
    damage_snapshot,
    finish,
    restored_step,
    steps_of,
    train,
)


@pytest.mark.parametrize("savers", [pytest.param("ab", marks=pytest.mark.slow), "b"])
def test_savers_write_the_latest_snapshot_with_its_digests(job: ForkedJob, savers: str) -> None:
    job.run(train({8: Rank.crash}), "ab")

    saved = job.save(savers, after_failure=True)

    assert saved.exit_codes == [0] * len(savers)
    assert "saved the snapshot of step 6 as a checkpoint; training had reached step 7" in (
        saved.output
    )
    assert [(one.step, one.is_regular) for one in job.checkpoints] == [(6, False)]
    job.requeue()
    resumed = job.run(train(), "cd")
    assert steps_of(resumed) == [7, 8, 9, 10]
    assert resumed.sent(ResumeCompared)[0].event.compared_steps == 1


def test_saver_writes_only_what_no_checkpoint_has(job: ForkedJob) -> None:
    job.run(train({8: Rank.crash}), checkpoint_steps=4)
    for _ in range(2):
        assert job.save().exit_codes == [0]
        assert [(one.step, one.is_regular) for one in job.checkpoints] == [(4, True), (6, True)]

    job.run(train({10: Rank.crash}), "b", checkpoint_steps=4, snapshot_spares=())
    assert job.save("a").exit_codes == [0]
    assert job.checkpoint_steps == [4, 6, 8]


@pytest.mark.slow
def test_saver_returns_to_before_the_last_step_only_after_a_failure(job: ForkedJob) -> None:
    """The code after the loop may have failed, and may need the variables of the last step."""
    finish(job)

    assert job.save().exit_codes == [0]
    assert job.checkpoint_steps == [10]

    assert job.save(after_failure=True).exit_codes == [0]
    job.requeue()
    assert finish(job) == [9, 10]


@pytest.mark.slow
def test_saver_skips_damaged_snapshots(job: ForkedJob) -> None:
    job.run(train({8: Rank.crash}))
    damage_snapshot(job.nodes["a"], step=6, rank=0)

    assert job.save().exit_codes == [0]
    assert job.checkpoint_steps == [4]

    damage_snapshot(job.nodes["a"], step=4, rank=0)
    assert "all snapshots are damaged" in job.save().output
    job.requeue()
    assert restored_step(job) == 4


@pytest.mark.slow
def test_saver_fails_when_a_part_is_missing(job: ForkedJob) -> None:
    job.run(train({8: Rank.crash}), "abc")

    attempt = job.save("a")

    assert (attempt.exit_codes, job.checkpoint_steps) == ([1], [])
    assert "only on nodes that have left" in attempt.output


@pytest.mark.slow
def test_saver_reports_a_failed_write(job: ForkedJob) -> None:
    job.run(train({8: Rank.crash}))

    def fail_later(rank: Rank) -> None:
        after_writes(rank, Storage(job).fail)

    attempt = job.save(prepare=fail_later)

    assert attempt.exit_codes == [1]
    assert "the checkpoint of step 6 was not written" in attempt.output


def after_writes(rank: Rank, action: Any) -> None:
    """Call a function when the saver's files are written, but not yet committed."""
    wait_for_writes = Checkpoints.wait_for_writes

    def wait_and_act(checkpoints: Checkpoints, seconds: float | None) -> bool:
        have_ended = wait_for_writes(checkpoints, seconds)
        action()
        return have_ended

    rank.patch.setattr(Checkpoints, "wait_for_writes", wait_and_act)


def test_saver_does_not_commit_a_snapshot_that_a_rank_has_started_to_overwrite(
    job: ForkedJob,
) -> None:
    def invalidate_files() -> None:
        for path in job.nodes["b"].store.paths().values():
            with Path(path).open("r+b") as file:
                file.write(bytes(SEAL.size))

    def prepare(rank: Rank) -> None:
        if rank.number == 1:
            after_writes(rank, invalidate_files)

    job.run(train({8: Rank.crash}), "ab")

    attempt = job.save("ab", prepare=prepare)

    assert (attempt.exit_codes, job.checkpoint_steps) == ([1, 1], [])
    assert "the ranks have overwritten the snapshot of step 6" in attempt.output


@pytest.mark.slow
def test_saver_does_not_commit_after_the_ranks_have_committed_a_later_step(job: ForkedJob) -> None:
    job.run(train({4: Rank.crash}), "a")
    job.run(train({10: Rank.crash}), "b", checkpoint_steps=8, snapshot_spares=())
    (later,) = job.checkpoints
    manifest = job.path_of(later) / MANIFEST
    hidden = manifest.rename(job.checkpoint_dir / "hidden")

    attempt = job.save(
        "a",
        after_failure=True,
        prepare=lambda rank: after_writes(rank, lambda: hidden.rename(manifest)),
    )

    assert (attempt.exit_codes, job.checkpoint_steps) == ([0], [8])
