"""Tests for the terms that decide which run may commit a job's checkpoints."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import fsspec
import msgspec
import pytest

from reknit._utils.errors import CheckpointError, UnsupportedFormat, UsageError
from reknit.checkpoint.commit import Fenced, RunRecords, commit
from reknit.checkpoint.directory import list_manifests, write_manifest
from reknit.checkpoint.lineage import RunSelection, candidates
from reknit.checkpoint.manifest import FORMAT, INDEX_NUMBER, Manifest, StoredFile
from reknit.checkpoint.storage import storage_path
from reknit.events import Continuation, JobSubmitted
from reknit.job.run.inputs import Changes
from reknit.job.run.join_policy import run_to_resume
from reknit.job.run.terms import LauncherLease, RunRecord, decide_registration
from reknit.launcher.starting_point import choose_starting_point
from reknit.services.checkpoint.app import clean_up_checkpoints
from reknit.services.checkpoint.decide import Catalog


class Job:
    """A job's checkpoint directory."""

    def __init__(self, checkpoint_dir: str) -> None:
        self.root = storage_path(checkpoint_dir)
        self.records = RunRecords(self.root, "job")

    def claim(self, term: int, event_log: str, run: str = "run") -> bool:
        continuation = Continuation(generation_base=1) if self.records.is_marked(run) else None
        self.records.mark(run)
        return self.records.claim(
            JobSubmitted(run=run, script="t.py", term=term, continuation=continuation), event_log
        )

    def commit(self, step: int, event_log: str, meanwhile: Callable[[], object] = bool) -> None:
        index, chunk = (
            StoredFile(number=n, bytes=0, hash="", worker="w") for n in (INDEX_NUMBER, 0)
        )
        draft = Manifest(
            checkpoint=f"run-{step}",
            number=0,
            job="job",
            run="run",
            step=step,
            index=index,
            chunks=(chunk,),
        )
        if isinstance(directory := self.root / "job" / draft.directory, Path):
            directory.mkdir(parents=True, exist_ok=True)
        for stored in draft.files:
            (directory / stored.file).write_bytes(b"")
        commit(self.root, draft, event_log, lambda _file: meanwhile())

    def steps(self) -> list[int]:
        return [
            one.manifest.step
            for one in candidates(list_manifests(self.root, "job"), RunSelection("run"))
        ]


@pytest.fixture(params=["disk", "object store"])
def job(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Job]:
    monkeypatch.setattr("reknit.checkpoint.commit._CLAIM_PAUSES", ())
    if request.param == "disk":
        yield Job(str(tmp_path))
    else:
        monkeypatch.setattr("reknit.checkpoint.storage._EXTRAS", {"memory": ""})
        yield Job("memory://run-record-tests")
        fsspec.filesystem("memory").rm("/run-record-tests", recursive=True)


def test_only_one_of_two_submissions_gets_a_term(job: Job) -> None:
    assert [
        job.claim(1, "a", "first"),
        job.claim(1, "b", "second"),
        job.claim(1, "a", "first"),
    ] == [True, False, True]


def test_commit_that_is_overtaken_by_a_claim_fails_and_is_ignored(job: Job) -> None:
    job.claim(1, "old")
    job.commit(10, "old")
    with pytest.raises(Fenced):
        job.commit(30, "old", meanwhile=lambda: job.claim(2, "new"))
    assert len(list_manifests(job.root, "job")) == 2
    assert job.steps() == [10]
    job.commit(20, "new")
    job.claim(3, "third")
    assert job.steps() == [20, 10]
    job.commit(30, "third")
    assert job.steps() == [30, 20, 10]


def test_checkpoint_that_is_unreadable_during_a_claim_counts_after_its_repair(job: Job) -> None:
    job.claim(1, "old")
    job.commit(10, "old")
    manifest = list_manifests(job.root, "job")[0].path / "manifest.json"
    intact = manifest.read_bytes()
    manifest.write_bytes(b"{")
    job.claim(2, "new")
    manifest.write_bytes(intact)
    assert job.steps() == [10]


def test_run_whose_first_claim_never_succeeded_can_continue(job: Job) -> None:
    job.claim(1, "first", "predecessor")
    continuation = Continuation(generation_base=1, first_term=2)
    assert job.records.claim(
        JobSubmitted(run="run", script="t.py", term=3, continuation=continuation), "third"
    )


def test_old_term_neither_commits_nor_completes_nor_returns(job: Job) -> None:
    job.claim(1, "old")
    job.claim(2, "new")
    with pytest.raises(Fenced):
        job.commit(1, "old")
    job.records.record_completion("run", "old")
    assert not job.claim(1, "old")
    assert not list_manifests(job.root, "job")
    assert not job.records.latest().completed


def test_only_the_latest_term_deletes_checkpoints(job: Job) -> None:
    job.claim(1, "old")
    job.commit(1, "old")
    job.commit(2, "old")
    job.claim(2, "new")
    with pytest.raises(Fenced):
        clean_up_checkpoints(job.root, "job", "run", keep=1, catalog=Catalog(), event_log="old")
    assert job.steps() == [2, 1]
    clean_up_checkpoints(job.root, "job", "run", keep=1, catalog=Catalog(), event_log="new")
    assert job.steps() == [2]


def test_run_commits_only_after_its_claim_unless_it_has_no_term_in_the_directory(job: Job) -> None:
    job.commit(1, "log")
    job.records.mark("run")
    with pytest.raises(Fenced, match="not been able to record"):
        job.commit(2, "log")


def test_pending_claim_is_not_reported_as_superseded(job: Job) -> None:
    job.claim(1, "log")
    job.records.mark("next")
    with pytest.raises(Fenced, match="not been able to record run next"):
        job.records.held_term("next", "log")


def test_continuation_does_not_overtake_another_submission(job: Job) -> None:
    job.claim(1, "first")
    job.claim(2, "elsewhere", "other")
    assert not job.claim(3, "third")


def test_completed_run_stays_completed(job: Job) -> None:
    job.claim(1, "log")
    job.records.record_completion("run", "log")
    assert job.claim(1, "log")
    assert job.records.latest().completed


def test_survivor_cannot_continue_a_completed_run(job: Job) -> None:
    job.claim(1, "log")
    job.records.record_completion("run", "log")
    assert not job.claim(2, "new")
    assert job.records.latest().completed


def test_only_the_same_command_resumes_a_run_that_left_its_loop_early(job: Job) -> None:
    job.claim(1, "log")
    job.records.record_completion("run", "log", left_loop_early=True)
    assert not job.claim(2, "new"), "a survivor must not continue the run"
    record = job.records.latest()
    command = JobSubmitted(run="next", script=record.script)
    assert run_to_resume("j", command, record, {"run"}) == "run"
    other = msgspec.structs.replace(command, args=("--other",))
    assert run_to_resume("j", other, record, {"run"}) == ""
    assert run_to_resume("j", command, record, {"run"}, Changes(code=["train.py"])) == ""


def test_survivor_learns_from_the_records_what_it_has_missed(job: Job) -> None:
    spec = JobSubmitted(run="run", script="t.py", term=1)
    job.claim(1, "first")
    assert decide_registration(job.records.latest_of(spec), spec) == "now"
    job.claim(2, "second")
    assert decide_registration(job.records.latest_of(spec), spec) == "defer"
    job.records.record_completion("run", "second")
    job.claim(3, "third", "resubmission")
    assert decide_registration(job.records.latest_of(spec), spec) == "completed"


def test_late_checkpoint_is_deleted_once_a_later_step_is_saved(job: Job) -> None:
    job.claim(1, "old")
    with pytest.raises(Fenced):
        job.commit(30, "old", meanwhile=lambda: job.claim(2, "new"))
    for step, remaining in ((20, [20, 30]), (40, [40, 20])):
        job.commit(step, "new")
        clean_up_checkpoints(job.root, "job", "run", keep=5, catalog=Catalog(), event_log="new")
        assert [one.manifest.step for one in list_manifests(job.root, "job")] == remaining


def test_inaccessible_checkpoint_does_not_prevent_a_claim(tmp_path: Path) -> None:
    job = Job(str(tmp_path))
    job.claim(1, "old")
    loop = tmp_path / "job/step-00000001-run-1"
    loop.symlink_to(loop)
    assert job.claim(2, "new")
    assert loop.name not in (tmp_path / "job/run-records/00000001.end").read_text()


def test_leases_end_with_their_release_or_their_term(job: Job) -> None:
    lease = LauncherLease(node="a", renewals=1, state="running", broker="b")
    for holder in ("graceful", "crashed"):
        job.records.renew(1, holder, lease)
    job.records.release(1, "graceful")
    assert list(job.records.leases(1).values()) == [lease]
    job.claim(2, "log")
    assert not job.records.leases(1)


def test_read_error_does_not_lift_the_fence(tmp_path: Path) -> None:
    job = Job(str(tmp_path))
    job.claim(1, "old")
    (tmp_path / "job/run-records/00000002.json").mkdir()
    with pytest.raises(CheckpointError, match="Is a directory"):
        job.commit(1, "old")
    assert job.claim(3, "new", "resubmission")


def test_record_hides_the_arguments_but_recognizes_them(job: Job) -> None:
    spec = JobSubmitted(
        run="run", script="train.py", term=1, args=("--password", "hunter2", "\udcff")
    )
    job.records.claim(spec, "log")
    assert b"hunter2" not in (job.root / "job" / "run-records" / "00000001.json").read_bytes()
    record = job.records.latest()
    assert run_to_resume("job", spec, record, {"run"}) == "run"
    for args in ((), ("--password", "other", "\udcff"), ("--passwordhunter2", "\udcff")):
        with pytest.raises(UsageError, match="script argument"):
            run_to_resume("job", msgspec.structs.replace(spec, args=args), record, {"run"})


def test_checkpoint_of_another_format_blocks_only_a_resume_of_its_run(tmp_path: Path) -> None:
    job = Job(str(tmp_path))
    job.commit(20, "log")
    (old,) = list_manifests(job.root, "job")
    path = old.path.rename(old.path.with_name("step-00000020-old-20"))
    write_manifest(path, msgspec.structs.replace(old.manifest, format=FORMAT - 1))
    spec = JobSubmitted(run="run", script="t.py", checkpoint_dir=str(tmp_path))
    for previous in (None, RunRecord(run="old", script="t.py")):
        with pytest.raises(UnsupportedFormat):
            choose_starting_point(spec, "job", previous, automatic=True)
        assert not choose_starting_point(spec, "job", previous, automatic=False)[0].resume
    with pytest.raises(UnsupportedFormat):
        candidates(list_manifests(job.root, "job"))
    assert job.steps() == []
    job.commit(10, "log")
    clean_up_checkpoints(job.root, "job", "run", keep=1, catalog=Catalog(), event_log="log")
    assert (
        choose_starting_point(spec, "job", RunRecord.of(spec), automatic=True)[0].resume_run
        == "run"
    )
    assert path.exists()
