"""Tests for the records from which a launcher learns the job's latest run."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import fsspec
import pytest

from reknit.checkpoint.object_store import storage_path
from reknit.events import JobSubmitted
from reknit.launcher.run_record import read_record, record_completion, record_start
from reknit.run.resume import RunRecord


class Job:
    """A job's checkpoint directory, and the latest run in its event log."""

    def __init__(self, checkpoint_dir: str) -> None:
        self.checkpoint_dir = checkpoint_dir
        self.run = ""

    def spec(self, run: str) -> JobSubmitted:
        return JobSubmitted(run=run, script="train.py", checkpoint_dir=self.checkpoint_dir)

    async def latest_run(self) -> str:
        return self.run

    async def submit(self, run: str) -> None:
        self.run = run
        await record_start(self.spec(run), "job", self.latest_run)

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


async def test_record_of_an_earlier_version_is_used_until_a_new_run_starts(job: Job) -> None:
    (storage_path(job.checkpoint_dir) / "job" / "run.json").write_bytes(b'{"run": "old", "script": "train.py"}')
    assert job.record() == RunRecord.of(job.spec("old"))
    await job.submit("new")
    assert job.record() == RunRecord.of(job.spec("new"))
