"""Tests for the records from which a launcher learns the job's latest run."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import fsspec
import msgspec
import pytest

from reknit.checkpoint.commit import commit
from reknit.checkpoint.manifest import INDEX_NUMBER, Manifest, StoredFile, chunk_file
from reknit.checkpoint.object_store import storage_path
from reknit.checkpoint.run_record import is_fenced, read_record, record_completion, record_start
from reknit.events import JobSubmitted
from reknit.run.resume import RunRecord, run_to_resume
from reknit.runtime.errors import CheckpointError, UsageError


class Job:
    """A job's checkpoint directory, and the latest run in its event log."""

    def __init__(self, checkpoint_dir: str) -> None:
        self.checkpoint_dir = checkpoint_dir
        self.run = ""

    def spec(self, run: str) -> JobSubmitted:
        return JobSubmitted(run=run, script="train.py", checkpoint_dir=self.checkpoint_dir)

    async def latest_run(self) -> str:
        return self.run

    async def submit(self, run: str, event_log: str = "", *, resumes: str = "") -> None:
        self.run = run
        await record_start(
            msgspec.structs.replace(self.spec(run), first_run=resumes), "job", self.latest_run, event_log
        )

    def is_fenced(self, run: str, event_log: str) -> bool:
        return is_fenced(storage_path(self.checkpoint_dir), "job", run, event_log)

    def record(self) -> RunRecord | None:
        return read_record(self.spec(""), "job")


@pytest.fixture(params=["disk", "object store"])
def job(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Job]:
    if request.param == "disk":
        (tmp_path / "job").mkdir()
        yield Job(str(tmp_path))
    else:
        yield Job("memory://run-record-tests")
        fsspec.filesystem("memory").rm("/run-record-tests", recursive=True)


async def test_replaced_run_is_not_recorded(job: Job) -> None:
    await job.submit("new")
    await record_start(job.spec("old"), "job", job.latest_run)
    assert job.record() == RunRecord.of(job.spec("new"))


@pytest.mark.parametrize(("delayed", "other"), [("old", "new"), ("new", "old")])
async def test_later_run_has_the_latest_record_when_a_write_is_delayed(job: Job, delayed: str, other: str) -> None:
    """Another run takes the chosen number after the launcher has read the event log, and before its write arrives."""

    async def latest_run() -> str:
        if job.run:
            return "new"
        await job.submit(other)
        return delayed

    await record_start(job.spec(delayed), "job", latest_run)
    assert job.record() == RunRecord.of(job.spec("new"))


async def test_run_stays_completed_when_another_launcher_records_its_start(job: Job) -> None:
    await job.submit("run")
    record_completion(job.spec("run"), "job")
    await job.submit("run")
    assert job.record() == RunRecord(run="run", script="train.py", completed=True)


async def test_event_log_is_fenced_once_its_run_has_moved_to_another_one(job: Job) -> None:
    await job.submit("run", "old")
    assert not job.is_fenced("run", "old")
    await job.submit("run", "new")
    assert [job.is_fenced("run", event_log) for event_log in ("old", "new", "recreated")] == [True, False, False]


async def test_unrelated_run_does_not_lift_the_fence(job: Job) -> None:
    for run, event_log in (("run", "old"), ("run", "new"), ("unrelated", "third")):
        await job.submit(run, event_log)
    assert [job.is_fenced("run", event_log) for event_log in ("old", "new")] == [True, False]


async def test_read_error_does_not_lift_the_fence(tmp_path: Path) -> None:
    job = Job(str(tmp_path))
    await job.submit("run", "old")
    (tmp_path / "job/run-records/00000002.json").mkdir()
    with pytest.raises(CheckpointError, match="Is a directory"):
        job.is_fenced("run", "old")
    with pytest.raises(CheckpointError, match="Is a directory"):
        await job.submit("run", "old")
    assert not (tmp_path / "job/run-records/00000003.json").exists()


async def test_fenced_side_does_not_complete_the_run(job: Job) -> None:
    await job.submit("run", "old")
    await job.submit("run", "new")
    record_completion(job.spec("run"), "job", "old")
    assert job.record() == RunRecord(run="run", script="train.py", event_log="new")


async def test_fenced_event_log_cannot_take_the_run_back(job: Job) -> None:
    for event_log in ("old", "new", "old"):
        await job.submit("run", event_log)
    assert [job.is_fenced("run", event_log) for event_log in ("old", "new")] == [True, False]


@pytest.mark.parametrize("resumes", ["first", ""])
async def test_run_is_fenced_only_by_a_checkpoint_of_a_run_that_resumes_it(job: Job, resumes: str) -> None:
    await job.submit("first", "old")
    await job.submit("second", "new", resumes=resumes)
    assert not job.is_fenced("first", "old")
    root = storage_path(job.checkpoint_dir)
    index, chunk = (StoredFile(number=n, file=chunk_file(n, "w"), bytes=0, hash="") for n in (INDEX_NUMBER, 0))
    draft = Manifest(checkpoint="second-1", number=0, job="job", run="second", step=1, index=index, chunks=(chunk,))
    if isinstance(directory := root / "job" / draft.directory, Path):
        directory.mkdir()
    for stored in draft.files:
        (directory / stored.file).write_bytes(b"")
    commit(root, draft)
    assert job.is_fenced("first", "old") == bool(resumes)


async def test_record_hides_the_arguments_but_recognizes_them(job: Job) -> None:
    spec = msgspec.structs.replace(job.spec("run"), args=("--password", "hunter2", "\udcff"))
    await record_start(spec, "job", lambda: asyncio.sleep(0, "run"))
    stored = storage_path(job.checkpoint_dir) / "job" / "run-records" / "00000001.json"
    assert b"hunter2" not in stored.read_bytes()

    for record in (job.record(), RunRecord.of(spec)):  # The event log provides the second form.
        assert run_to_resume("job", spec, record, {"run"}) == "run"
        for args in ((), ("--password", "other", "\udcff"), ("--passwordhunter2", "\udcff")):
            with pytest.raises(UsageError, match="script argument"):
                run_to_resume("job", msgspec.structs.replace(spec, args=args), record, {"run"})
