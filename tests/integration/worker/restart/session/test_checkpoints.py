"""The checkpoints of a session, while the storage works, hangs or fails."""

from __future__ import annotations

import contextlib
import errno
import multiprocessing
import shutil
from typing import Any

import pytest
import torch.distributed as dist

from harness.waiting import TIMEOUT
from reknit.checkpoint.chunks import StoredData
from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.manifest import MANIFEST
from reknit.events import CheckpointCommitted, CheckpointFailed, JobSubmitted
from reknit.worker.process import agent_channel as channel
from reknit.worker.state.checkpoints import committer, writer
from reknit.worker.state.group import Group
from support.forked_job import JOB, Attempt, ForkedJob, Rank
from support.forked_training import (
    Fault,
    Storage,
    fill_disk,
    finish,
    on_rank,
    restored_step,
    steps_of,
    time_out_immediately,
    together,
    train,
)


def request_checkpoint(step: int) -> Fault:
    return lambda rank: rank.receive(channel.SaveRequested(step))


def outcomes(attempt: Attempt) -> list[tuple[int, type]]:
    return [(one.event.step, type(one.event)) for one in attempt.sent(channel.CheckpointEnded)]


def result_error(attempt: Attempt) -> str | None:
    """Return the error with which the agent would fail the run."""
    return [None, *(message.error for message in attempt.sent(channel.ResultChanged))][-1]


@pytest.mark.slow
def test_request_to_one_rank_causes_one_checkpoint(job: ForkedJob) -> None:
    attempt = job.run(train({2: on_rank(1, request_checkpoint(4))}), "ab")

    assert outcomes(attempt) == [(4, CheckpointCommitted), (10, CheckpointCommitted)]
    assert not attempt.sent(channel.CheckpointEnded, rank=1)


@pytest.mark.slow
def test_new_run_resumes_from_the_latest_checkpoint(job: ForkedJob) -> None:
    job.run(train({10: Rank.crash}), checkpoint_steps=3)
    job.requeue()

    assert finish(job, checkpoint_steps=3) == [10]
    assert job.checkpoint_steps == [3, 6, 9, 10]

    job.requeue()
    assert finish(job) == []


def test_snapshot_is_not_overwritten_while_a_checkpoint_reads_it(job: ForkedJob) -> None:
    storage = Storage(job)
    faults = {0: storage.hang, 2: request_checkpoint(2), 9: together(storage.release, Rank.crash)}

    job.run(train(faults))

    assert job.nodes["a"].parts == [(6, 0), (8, 0)]
    job.requeue()
    assert restored_step(job) == 2


def test_periodic_checkpoints_are_postponed_while_the_storage_hangs(job: ForkedJob) -> None:
    storage = Storage(job)

    def release_and_crash(rank: Rank) -> None:
        storage.release(rank)
        rank.crash()

    faults = {0: together(storage.hang, time_out_immediately), 10: release_and_crash}
    attempt = job.run(train(faults), checkpoint_steps=2)

    assert steps_of(attempt) == list(range(1, 10))
    assert attempt.output.count("checkpoints are delayed") == 1
    assert job.checkpoint_steps == [2]


@pytest.mark.slow
def test_training_continues_while_the_storage_fails(job: ForkedJob) -> None:
    storage = Storage(job)
    faults = {
        2: together(on_rank(0, storage.fail), Rank.barrier),
        7: together(
            lambda rank: rank.session.finish_saving(), on_rank(0, storage.repair), Rank.barrier
        ),
    }

    attempt = job.run(train(faults), "ab", checkpoint_steps=4)

    assert attempt.exit_codes == [0, 0]
    assert outcomes(attempt)[0] == (4, CheckpointFailed)
    assert job.checkpoint_steps == [8, 10]
    assert result_error(attempt) is None


@pytest.mark.slow
def test_checkpoint_fails_when_only_another_rank_cannot_write(job: ForkedJob) -> None:
    """Rank 1 fails when rank 0 has created the directory, but has no file in it yet."""
    has_directory = multiprocessing.get_context("fork").Event()
    has_failed = multiprocessing.get_context("fork").Event()

    def delay_files(rank: Rank) -> None:
        map_concurrently = writer.map_concurrently

        def map_later(*arguments: Any) -> Any:
            has_directory.set()
            assert has_failed.wait(TIMEOUT)
            return map_concurrently(*arguments)

        rank.patch.setattr(writer, "map_concurrently", map_later)

    def order_failure(rank: Rank) -> None:
        fail = committer.Committer.fail

        def fail_synchronously(*arguments: Any, **options: Any) -> None:
            assert has_directory.wait(TIMEOUT)
            rank.patch.setattr(committer, "in_background", lambda work: work())
            fail(*arguments, **options)
            has_failed.set()

        rank.patch.setattr(committer.Committer, "fail", fail_synchronously)

    faults = together(on_rank(0, delay_files), on_rank(1, together(fill_disk, order_failure)))
    attempt = job.run(train({0: faults, 7: Rank.crash}), "ab", checkpoint_steps=4)

    (ended,) = attempt.sent(channel.CheckpointEnded)
    assert "rank1 cannot write" in ended.event.reason
    assert job.checkpoint_steps == []


def test_final_checkpoint_is_retried_after_the_script_has_destroyed_its_groups(
    job: ForkedJob,
) -> None:
    storage = Storage(job)

    def script(rank: Rank) -> None:
        train({10: together(on_rank(0, storage.fail), Rank.barrier)})(rank)
        dist.destroy_process_group()
        rank.patch.delattr(Group, "_reduce")  # A destroyed gloo group can still reduce.
        on_rank(0, storage.repair)(rank)

    attempt = job.run(script, "aa")

    assert attempt.exit_codes == [0, 0]
    assert "saving continues in the background" in attempt.output
    assert result_error(attempt) is None
    assert job.checkpoint_steps == [10]
    job.requeue()
    assert finish(job, "aa") == []


def test_run_fails_when_the_final_checkpoint_is_never_saved(job: ForkedJob) -> None:
    def shorten_outage(rank: Rank) -> None:
        rank.patch.setattr("reknit.worker.state.checkpoints.committer.OUTAGE_TIMEOUT", 0.0)
        rank.patch.setattr(
            "reknit.worker.state.checkpoints.rank_checkpoints._EXIT_WAIT_INTERVAL", 0.0
        )

    attempt = job.run(train({10: together(Storage(job).fail, shorten_outage)}))

    assert (attempt.exit_codes, steps_of(attempt, "result")) == ([0], [10])
    assert "the final checkpoint (step 10) was not saved" in str(result_error(attempt))
    assert job.nodes["a"].has_unsaved_snapshot


def test_commit_needs_the_term_of_the_current_event_log(job: ForkedJob) -> None:
    records = RunRecords(job.checkpoint_dir, JOB)
    records.mark(job.run_id)
    assert records.claim(JobSubmitted(run=job.run_id, script="train.py", term=1), "new")

    def replace_event_log(rank: Rank) -> None:
        rank.session.finish_saving()
        rank.receive(channel.EventLogReplaced("new"))

    faults = {
        0: lambda rank: rank.patch.setattr("reknit.checkpoint.commit._CLAIM_PAUSES", ()),
        6: replace_event_log,
    }
    job.run(train(faults), checkpoint_steps=4, event_log="old")

    assert [(one.step, one.ownership_term) for one in job.checkpoints] == [(8, 1), (10, 1)]


def test_empty_mount_point_does_not_restart_the_training(job: ForkedJob) -> None:
    job.run(train({7: Rank.crash}), checkpoint_steps=4)
    job.lose("a")
    shutil.rmtree(job.checkpoint_dir / JOB)

    attempt = job.run(train(), "b")

    assert (attempt.exit_codes, steps_of(attempt)) == ([1], [])
    assert "this run has saved step 4, but" in attempt.output


@pytest.mark.slow
def test_checkpoint_takes_precedence_over_an_older_snapshot(job: ForkedJob) -> None:
    job.run(train({4: Rank.crash}), "a")
    job.run(train({10: Rank.crash}), "b", checkpoint_steps=4, snapshot_spares=())
    job.lose("b")

    assert job.nodes["a"].parts == [(1, 0), (2, 0)]
    assert restored_step(job, "a") == 8


@pytest.mark.slow
def test_snapshot_is_restored_during_an_outage_of_the_storage(job: ForkedJob) -> None:
    job.run(train({8: Rank.crash}), checkpoint_steps=4)
    manifest = job.path_of(job.checkpoints[-1]) / MANIFEST
    manifest.unlink()
    manifest.symlink_to("/proc/self/mem")  # Reading its first page fails with EIO.

    assert restored_step(job) == 6


@pytest.mark.parametrize(
    "method",
    [
        pytest.param("__init__", marks=pytest.mark.slow),
        pytest.param("read_index_file", marks=pytest.mark.slow),
        "read_unverified",
    ],
)
def test_io_error_does_not_select_an_older_checkpoint(job: ForkedJob, method: str) -> None:
    def fail_once(rank: Rank) -> None:
        original = getattr(StoredData, method)

        errors = [OSError(errno.EIO, "Input/output error")]

        def fail(*arguments: Any, **options: Any) -> Any:
            with contextlib.suppress(IndexError):
                raise errors.pop()
            return original(*arguments, **options)

        rank.patch.setattr(StoredData, method, fail)
        rank.patch.setattr("reknit.checkpoint.storage.RETRY_PAUSE", 0.0)

    job.run(train({10: Rank.crash}), checkpoint_steps=4)
    job.requeue()

    attempt = job.run(train({0: fail_once}))

    assert "Input/output error" in attempt.output
    assert steps_of(attempt) == [9, 10]


@pytest.mark.parametrize(("requested_step", "steps"), [(2, [2, 10]), (0, [7, 10])])
def test_checkpoint_interval_counts_from_the_latest_checkpoint_after_a_restart(
    job: ForkedJob, requested_step: int, steps: list[int]
) -> None:
    """If it counted from the restart, frequent failures would prevent all checkpoints."""
    job.run(train({2: request_checkpoint(requested_step), 8: Rank.crash}))
    finish(job)

    assert job.checkpoint_steps == steps
