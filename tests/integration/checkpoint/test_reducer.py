"""Tests for the checkpoint service's reducer: committing, aborting and repeating checkpoints."""

from __future__ import annotations

import msgspec
import pytest

from reknit.checkpoint.manifest import file_numbers, last_checkpoint_id, measured_checkpoint_id
from reknit.events import (
    AgentLeft,
    CheckpointDeleted,
    CheckpointFailed,
    CheckpointHeld,
    CheckpointRequested,
    CheckpointRestored,
    CheckpointWritten,
    JobFinished,
    JobSubmitted,
    WorkerDying,
)
from reknit.services.checkpoint.decide import Cleanup, RecordLocalCopy
from reknit.services.checkpoint.pending_checkpoint import (
    TIMEOUT,
    TIMEOUT_AFTER_END,
    PendingCheckpoint,
    describe_missing,
)
from support.services.checkpoint_service import TERMS, service, steps, written
from support.services.history import member, world


def test_object_store_checkpoint_is_committed_after_upload() -> None:
    harness = service(checkpoint_dir="s3://b/x")
    harness.publish(steps(0, 19))
    for chunk in file_numbers(4):
        harness.publish(msgspec.structs.replace(written("r1-1", chunk, "a"), waits=True))
    assert len([action for action in harness.done if isinstance(action, RecordLocalCopy)]) == 1, (
        "the local copy may already be complete"
    )
    assert harness.commits() == []
    harness.tick(2 * TIMEOUT)
    assert harness.failures() == [], "a slow upload must not time out"
    harness.write_all("r1-1")
    assert len(harness.commits()) == 1


def test_object_store_checkpoint_has_short_timeout_when_no_upload_has_started() -> None:
    """All workers that had received the request were replaced, so no worker takes the snapshot."""
    harness = service(checkpoint_dir="s3://b/x")
    harness.publish(steps(0, 19), steps(20, 21))
    harness.tick(TIMEOUT + 5, every=5)
    assert [f.reason for f in harness.failures()] == ["no progress for 60 s; no worker has written a file"]


def test_checkpoint_fails_when_writer_dies_before_its_upload() -> None:
    harness = service(checkpoint_dir="s3://b/x")
    harness.publish(steps(0, 19), *(msgspec.structs.replace(written("r1-1", n, "a"), waits=True) for n in (-1, 0, 1)))
    harness.publish(WorkerDying(worker="a", incarnation=1, node="a", pid=1))
    assert [f.lost for f in harness.failures()] == [("a",)]


# -------------------------------------------------------------------------------------------------------- assembly


def test_manifest_is_committed_when_last_file_is_written() -> None:
    harness = service()
    harness.publish(steps(0, 19))
    for chunk, worker in [(3, "c"), (2, "b"), (-1, "a"), (1, "a")]:
        harness.publish(written("r1-1", chunk, worker, 60))
        assert harness.commits() == []
    harness.publish(written("r1-1", 0, "a", 60), steps(20, 59))
    (manifest,) = harness.commits()
    assert [c.file for c in manifest.chunks] == [
        "chunk-00000-a.safetensors",
        "chunk-00001-a.safetensors",
        "chunk-00002-b.safetensors",
        "chunk-00003-c.safetensors",
    ]
    assert manifest.index.file == "index-a.msgpack"
    assert (manifest.step, manifest.epoch, manifest.seed, manifest.terms) == (60, 1, 9, TERMS)
    assert (manifest.job, manifest.run, manifest.chain, manifest.generation, manifest.bytes) == ("j", "r1", 5, 1, 50)
    before = len(harness.done)
    harness.tick(0.5)
    assert len(harness.done) > before, "the commit must be retried until it is announced"


def test_manifest_records_parent_checkpoint() -> None:
    harness = service()
    harness.publish(steps(0, 19))
    harness.commit("r1-1", 20)
    harness.publish(steps(20, 39))
    harness.write_all("r1-2", 40)
    assert [m.parent for m in harness.commits()] == ["", "r1-1"]
    harness = service()
    harness.publish(CheckpointRestored(run="r1", checkpoint="r0-7", step=10, worker="a", generation=1), steps(10, 19))
    harness.write_all("r1-1", 20)
    assert harness.commits()[0].parent == "r0-7"


def test_first_of_duplicate_chunks_is_used() -> None:
    harness = service()
    harness.publish(steps(0, 19), written("r1-1", 2, "b"), written("r1-1", 2, "c"))
    pending = harness.state.pending
    assert pending is not None
    assert pending.files[2].worker == "b"


@pytest.mark.parametrize(
    ("inconsistent", "text"),
    [
        (written("r1-1", 1, "b", 21), "b has step 21"),
        (written("r1-1", 1, "b", chunks=5), "5 chunks"),
        (msgspec.structs.replace(written("r1-1", 1, "b"), layout=6), "tensor sizes"),
        (written("r1-1", 1, "b", chain=6), "0000000000000006"),
        (written("r1-1", 4, "b"), "b wrote chunk 4 of 4"),
    ],
)
def test_inconsistent_files_fail_checkpoint(inconsistent: CheckpointWritten, text: str) -> None:
    harness = service()
    harness.publish(steps(0, 19), written("r1-1", 0, "a"), inconsistent)
    assert [text in f.reason for f in harness.failures()] == [True]
    assert harness.state.pending is None
    harness.write_all("r1-1")
    assert harness.commits() == []


def test_checkpoint_is_requested_again_when_writer_dies() -> None:
    harness = service()
    harness.publish(steps(0, 21), written("r1-1", -1, "a"), written("r1-1", 0, "a"))
    harness.publish(world(2, member("a"), member("c"), removed=("b",)))
    assert [(f.checkpoint, f.lost, f.superseded) for f in harness.failures()] == [("r1-1", ("b",), False)]
    harness.tick(1)
    assert [(r.checkpoint, r.at_step) for r in harness.requests()[1:]] == [("r1-2", 22)]
    harness.write_all("r1-2", 23, writers="ac")
    assert [c.worker for c in harness.commits()[0].chunks] == ["a", "a", "c", "c"]


def test_checkpoint_is_requested_again_after_pause_when_writer_loss_pauses_job() -> None:
    harness = service()
    harness.publish(steps(0, 21), written("r1-1", 0, "a"))
    harness.publish(world(2, member("a"), member("c"), status="paused", removed=("b",)))
    harness.tick(1)
    assert [(f.lost, f.superseded) for f in harness.failures()] == [(("b",), False)]
    assert len(harness.requests()) == 1
    harness.publish(world(3, member("a"), member("b", 2), member("c")))
    assert [(r.checkpoint, r.at_step) for r in harness.requests()[1:]] == [("r1-2", 22)]


def test_evaluated_checkpoint_is_not_requested_again_when_writer_dies() -> None:
    harness = service(checkpoint_every_steps=0)
    harness.publish(steps(0, 21), written(measured_checkpoint_id("r1", 20, 1), 0, "a"))
    harness.publish(world(2, member("a"), member("c"), removed=("b",)))
    assert ([f.lost for f in harness.failures()], harness.requests()) == ([("b",)], [])


def test_evaluated_checkpoint_fails_when_two_others_are_in_progress() -> None:
    """After early stopping, the workers wait for the outcome of this checkpoint."""
    harness = service(checkpoint_every_steps=0)
    evaluated = [measured_checkpoint_id("r1", step, 1) for step in (18, 19, 20)]
    harness.publish(steps(0, 21))
    for step, checkpoint in zip((18, 19, 20), evaluated, strict=True):
        harness.publish(msgspec.structs.replace(written(checkpoint, 0, "a"), step=step))
    assert [failure.checkpoint for failure in harness.failures()] == evaluated[2:]


def test_checkpoint_continues_when_writer_dies_after_its_last_file() -> None:
    harness = service()
    harness.publish(steps(0, 19), written("r1-1", 2, "b"), world(2, member("a"), member("c"), removed=("b",)))
    harness.write_all("r1-1")
    assert (harness.failures(), len(harness.commits())) == ([], 1)


@pytest.mark.parametrize("held_first", [True, False])
def test_loss_of_only_writer_is_noticed_before_its_first_report(held_first: bool) -> None:
    harness = service()
    harness.publish(steps(0, 21))
    held = [
        CheckpointHeld(checkpoint="r1-1", step=20, worker=w, chunks=1, generation=1, chain=7, writers=("a", "b", "c"))
        for w in "bc"
    ]
    death = world(2, member("b"), member("c"), removed=("a",))
    for event in (held[0], death, held[1]) if held_first else (death, *held):
        harness.publish(event)
    assert [f.lost for f in harness.failures()] == [("a",)]


def test_checkpoint_fails_when_writer_dies_before_first_chunk() -> None:
    harness = service()
    harness.publish(steps(0, 19), world(2, member("a"), member("b"), removed=("c",)))
    assert len(harness.requests()) == 1
    harness.publish(written("r1-1", 0, "a"))
    assert [f.lost for f in harness.failures()] == [("c",)]


def test_restarted_writer_counts_as_lost() -> None:
    harness = service()
    harness.publish(steps(0, 19), written("r1-1", 0, "a"))
    harness.publish(world(2, member("a"), member("b", 2), member("c")))
    assert [f.lost for f in harness.failures()] == [("b",)]


def test_writer_counts_as_lost_when_it_is_replaced_before_first_report() -> None:
    """The ring stalls after the snapshot, so the replacement joins before the other writers can report."""
    harness = service()
    survivors = member("b"), member("c")
    harness.publish(steps(0, 19), world(2, *survivors, removed=("a",)), world(3, member("a", 2), *survivors))
    harness.publish(written("r1-1", 2, "b"))
    assert [f.lost for f in harness.failures()] == [("a",)]


def test_checkpoint_is_not_replaced_when_all_writers_are_lost() -> None:
    harness = service()
    harness.publish(steps(0, 19), written("r1-1", 0, "a"), world(2, status="paused", removed=("a", "b", "c")))
    (failure,) = harness.failures()
    assert failure.reason.startswith("lost a, b, c during the write; missing: the index and chunk 1 from a")
    assert not failure.superseded
    assert not harness.state.retry


def test_worker_loss_after_last_file_does_not_fail_checkpoint() -> None:
    harness = service()
    harness.publish(steps(0, 19))
    harness.write_all("r1-1")
    harness.publish(world(2, status="paused", removed=("a", "b", "c")))
    harness.tick(TIMEOUT * 2, every=10)
    assert harness.failures() == []
    assert len(harness.commits()) == 1


def test_checkpoint_fails_when_all_workers_are_lost_before_snapshot() -> None:
    harness = service()
    harness.publish(steps(0, 19))
    harness.publish(world(2, status="paused"), world(3, member("d")))
    harness.publish(CheckpointRestored(run="r1", checkpoint="", step=0, worker="d", generation=3))
    assert "resuming from step 0" in harness.failures()[0].reason
    assert not harness.failures()[0].superseded
    assert harness.state.step == 0


def test_request_that_overtakes_a_resume_is_not_a_failure() -> None:
    harness = service()
    harness.publish(steps(0, 19))
    harness.publish(CheckpointRestored(run="r1", checkpoint="r0-7", step=20, worker="a", generation=1))
    assert [failure.superseded for failure in harness.failures()] == [True]


def test_checkpoint_that_is_being_written_fails_when_the_run_resumes_from_an_earlier_step() -> None:
    harness = service()
    harness.publish(steps(0, 19), written("r1-1", 0, "a"))
    harness.publish(CheckpointRestored(run="r1", checkpoint="", step=0, worker="a", generation=1))
    assert [failure.superseded for failure in harness.failures()] == [False]


# -------------------------------------------------------------------------------------------------------- timeouts


def test_stalled_checkpoint_times_out_and_lists_missing_files() -> None:
    harness = service()
    harness.publish(steps(0, 19), written("r1-1", 0, "a"))
    harness.tick(TIMEOUT - 1, every=1)
    harness.publish(written("r1-1", 1, "a"))
    harness.tick(TIMEOUT - 1, every=1)
    assert harness.failures() == []
    harness.tick(2, every=1)
    assert harness.failures()[0].reason == (
        "no progress for 60 s; missing: the index from a; chunk 2 from b; chunk 3 from c"
    )


@pytest.mark.parametrize("holders", [(), ("b",), ("b", "c")])
def test_stalled_checkpoint_does_not_block_later_checkpoints(holders: tuple[str, ...]) -> None:
    harness = service()
    harness.publish(steps(0, 19), steps(20, 21))
    for worker in holders:
        held = CheckpointHeld(
            checkpoint="r1-1", step=20, worker=worker, chunks=1, generation=1, writers=("a", "b", "c")
        )
        harness.publish(held)
    harness.tick(TIMEOUT + 5, every=5)
    assert [f.checkpoint for f in harness.failures()] == ["r1-1"]
    harness.publish(steps(22, 40))
    assert [r.checkpoint for r in harness.requests()] == ["r1-1", "r1-2"]
    harness.tick(TIMEOUT * 10, every=5)
    harness.publish(steps(41, 60))
    harness.tick(TIMEOUT + 5, every=5)
    harness.publish(steps(61, 80))
    assert [r.checkpoint for r in harness.requests()] == ["r1-1", "r1-2", "r1-3"]


def test_slow_steps_do_not_cause_timeout() -> None:
    harness = service()
    harness.publish(steps(0, 10))
    harness.tick(TIMEOUT * 10, every=5)
    harness.publish(steps(11, 19))
    harness.tick(TIMEOUT * 10, every=5)
    harness.publish(steps(20, 20))
    harness.tick(TIMEOUT * 10, every=5)
    assert harness.failures() == []
    harness.publish(steps(21, 21))
    harness.tick(TIMEOUT + 5, every=5)
    assert "no worker has written a file" in harness.failures()[0].reason


def test_commit_waits_for_sample_ledger() -> None:
    harness = service()
    harness.publish(steps(0, 15))
    harness.write_all("r1-1", 20, ledger=False)
    harness.tick(1)
    assert harness.commits() == []
    harness.publish(steps(16, 19))
    assert [m.step for m in harness.commits()] == [20]


def test_checkpoint_fails_when_sample_ledger_stays_incomplete() -> None:
    harness = service()
    harness.publish(steps(0, 15))
    harness.write_all("r1-1", 20, ledger=False)
    harness.tick(TIMEOUT + 2, every=1)
    assert "step 20 are written, but the sample ledger ends at step 16" in harness.failures()[0].reason


def test_paused_job_does_not_cause_timeout() -> None:
    harness = service()
    harness.publish(steps(0, 25), world(2, status="paused", removed=("a",)))
    harness.tick(TIMEOUT * 10, every=5)
    assert harness.failures() == []


def test_timeout_is_shorter_after_run_ends() -> None:
    harness = service()
    harness.publish(steps(0, 19), written("r1-1", 0, "a"), JobFinished(run="r1", outcome="completed"))
    harness.tick(TIMEOUT_AFTER_END + 1, every=1)
    assert len(harness.failures()) == 1
    harness.publish(steps(20, 90))
    harness.tick(5)
    assert len(harness.requests()) == 1


@pytest.mark.parametrize("trigger", ["membership change", "agent report", "node loss"])
def test_final_checkpoint_is_written_by_survivors_when_writer_dies_at_end_of_run(trigger: str) -> None:
    """Once the first worker has finished, a worker failure no longer causes a membership change."""
    harness = service(checkpoint_every_steps=0)
    harness.publish(world(2, *(member(worker, node=worker) for worker in "abc")), steps(0, 19))
    last = last_checkpoint_id("r1", 20, 1)
    harness.publish(written(last, 2, "b"), written(last, 3, "c"))
    loss_events = {
        "membership change": world(3, member("b", node="b"), member("c", node="c")),
        "agent report": WorkerDying(worker="a", incarnation=1, node="a", pid=1),
        "node loss": AgentLeft(node="a", swept=True),
    }
    harness.publish(loss_events[trigger])
    assert [(f.checkpoint, f.lost) for f in harness.failures()] == [(last, ("a",))]
    again = last_checkpoint_id("r1", 20, 1, attempt=1)
    harness.write_all(again, writers="bc")
    assert ([m.checkpoint for m in harness.commits()], harness.requests()) == ([again], [])


def test_worker_restarted_before_final_checkpoint_counts_as_lost() -> None:
    harness = service(checkpoint_every_steps=0)
    harness.publish(
        steps(0, 19), world(2, member("a"), member("b")), world(3, member("a"), member("b"), member("c", 2))
    )
    last = last_checkpoint_id("r1", 20, 1)
    harness.publish(written(last, 2, "b"))
    assert [f.lost for f in harness.failures()] == [("c",)]


def test_final_checkpoint_has_new_id_when_run_finishes_again() -> None:
    """All workers are lost while writing the final checkpoint, so the run rolls back and finishes again."""
    harness = service(checkpoint_every_steps=0)
    harness.publish(steps(0, 19))
    first, second = last_checkpoint_id("r1", 20, 1), last_checkpoint_id("r1", 20, 2)
    harness.publish(written(first, 2, "b"), CheckpointFailed(checkpoint=first, reason="all workers were lost"))
    harness.publish(world(2, *(member(worker, 2) for worker in "abc")))
    harness.publish(
        *(
            msgspec.structs.replace(written(second, n, w), generation=2)
            for n, w in zip((-1, 0, 1, 2, 3), "aaabc", strict=True)
        )
    )
    assert [m.checkpoint for m in harness.commits()] == [second]


def test_end_of_other_run_is_ignored() -> None:
    harness = service()
    harness.publish(JobFinished(run="r0", outcome="stopped"))
    assert not harness.state.over


def test_worker_failure_report_aborts_checkpoint() -> None:
    harness = service()
    harness.publish(steps(0, 19), written("r1-1", 0, "a"))
    harness.publish(CheckpointFailed(checkpoint="r1-1", reason="b cannot write: No space left on device", worker="b"))
    assert harness.state.pending is None
    sweeps = [action for action in harness.done if isinstance(action, Cleanup)]
    assert sweeps[-1].aborted == ("r1-1",)
    harness.publish(written("r1-1", 1, "a"))
    assert harness.state.pending is None


# --------------------------------------------------------------------------------------------------- miscellaneous


def test_manual_request_is_rejected_only_while_another_is_pending() -> None:
    harness = service(checkpoint_every_steps=0)
    harness.publish(steps(0, 3), CheckpointRequested(checkpoint="mine", at_step=0, reason="asked"))
    harness.publish(CheckpointRequested(checkpoint="other", at_step=0, reason="asked"))
    assert [(f.checkpoint, f.reason) for f in harness.failures()] == [("other", "another checkpoint is being written")]
    harness.write_all("mine", 5)
    assert [m.checkpoint for m in harness.commits()] == ["mine"]


def test_retention_runs_at_startup_and_after_each_commit() -> None:
    harness = service(checkpoint_keep=2)
    assert [a.after for a in harness.done if isinstance(a, Cleanup)] == ["start"]
    harness.publish(steps(0, 19))
    harness.commit("r1-1", 20)
    harness.publish(CheckpointDeleted(checkpoint="r1-1"))
    harness.publish(steps(20, 39))
    harness.commit("r1-2", 40)
    sweeps = [a for a in harness.done if isinstance(a, Cleanup)]
    assert [(s.after, s.keep, s.kept) for s in sweeps[1:]] == [("r1-1", 2, ("r1-1",)), ("r1-2", 2, ("r1-2",))]
    assert len({hash(s) for s in sweeps}) == 3


def test_new_run_resets_state_and_cleans_up_previous_run() -> None:
    harness = service()
    harness.publish(steps(0, 19), written("r1-1", 0, "a"), JobFinished(run="r1", outcome="failed"))
    harness.publish(JobSubmitted(run="r2", script="s", checkpoint_dir="/ck", checkpoint_every_steps=20))
    assert harness.state.pending is None
    assert harness.state.aborted == ("r1-1",)
    assert (harness.state.step, harness.state.request_count) == (0, 0)
    harness.publish(JobSubmitted(run="r3", script="s"))
    assert harness.state.spec is not None
    assert harness.state.spec.run == "r2", "a submission must be ignored while a run is active"


def test_missing_file_list_is_abbreviated() -> None:
    pending = PendingCheckpoint("c", step=1, chunks=9, owners=dict.fromkeys(range(-1, 9), "w"))
    assert describe_missing(pending) == "missing: the index and chunks 0, 1, 2, 3 and 5 more from w"


def test_non_finite_flag_is_recorded_before_upload() -> None:
    harness = service()
    harness.publish(steps(0, 19), msgspec.structs.replace(written("r1-1", -1, "a"), waits=True, finite=False))
    assert harness.state.pending is not None
    assert not harness.state.pending.finite


@pytest.mark.parametrize(("inherited", "first", "verified"), [(10, 10, 20), (10, 12, 10), (4, 10, 4), (0, 10, 0)])
def test_manifest_counts_verified_steps_up_to_first_gap(inherited: int, first: int, verified: int) -> None:
    harness = service()
    restored = CheckpointRestored(
        run="r1", checkpoint="r0-7", step=10, worker="a", generation=1, verified_steps=inherited
    )
    harness.publish(restored, steps(first, 19))
    harness.write_all("r1-1", 20)
    assert harness.commits()[0].verified_steps == verified


def test_late_record_of_discarded_steps_is_not_counted_as_verified() -> None:
    harness = service()
    restored = CheckpointRestored(run="r1", checkpoint="r0-7", step=10, worker="a", generation=2, verified_steps=10)
    harness.publish(restored, steps(10, 19))  # The record is from generation 1.
    assert harness.state.verified_steps == 10


def test_verified_steps_do_not_apply_when_batches_differ() -> None:
    harness = service()
    harness.publish(steps(0, 19))
    harness.write_all("r1-1", 20)
    (manifest,) = harness.commits()
    assert manifest.verified_steps_for(msgspec.structs.replace(TERMS, epochs=3)) == 20
    assert manifest.verified_steps_for(msgspec.structs.replace(TERMS, micro_batch=10)) == 0
