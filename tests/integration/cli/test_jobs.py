"""Tests for selecting, measuring and deleting jobs."""

from __future__ import annotations

import itertools
import json
import os
import shutil
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from reknit._utils.errors import UsageError
from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.manifest import MANIFEST, PIN
from reknit.cli.app import application
from reknit.config.child_process_env import Endpoint
from reknit.config.home import Home, NodeRun, ProcessId
from reknit.deploy.job_reader import _resolve_on_broker, local_job_directory
from reknit.events import JobFinished, JobSubmitted
from reknit.job.run.terms import LauncherLease
from support.buses import joined
from support.checkpoints import save


def start(home: Home, name: str) -> None:
    home.job(name).make()
    run = NodeRun(node="n", run="r", launcher=ProcessId.of(os.getpid()))
    home.job(name).record_node(run, str(home.root / "saved"))


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Home:
    """A state directory with the finished job `job`, whose checkpoint directory is `saved`."""
    monkeypatch.setenv("REKNIT_HOME", str(tmp_path))
    home = Home(tmp_path)
    start(home, "job")
    home.job("job").remove_node("n", ended="completed")
    return home


def call(command: str, *, answer: str = "", code: int = 0) -> str:
    result = CliRunner().invoke(application(), command, input=answer)
    assert result.exit_code == code, f"{result.output} {result.exception!r}"
    return result.output


@pytest.mark.parametrize(
    "command",
    [
        "stop",
        "restart",
        "scale 2",
        "drain n",
        "checkpoints save",
        "checkpoints pin",
        "checkpoints rm 1",
        "checkpoints export --to m.pt",
    ],
)
def test_command_refuses_two_running_jobs(home: Home, command: str) -> None:
    start(home, "first")
    start(home, "second")
    error = call(command, code=2)
    assert all(word in error for word in ("ambiguous", "first", "second")), error


def test_running_job_is_selected_among_finished_jobs(home: Home) -> None:
    start(home, "other")
    assert local_job_directory(home, "", strict=True).name == "other"
    home.job("other").remove_node("n")
    with pytest.raises(UsageError, match="ambiguous"):
        local_job_directory(home, "", strict=True)


async def test_job_on_broker_is_selected_when_no_other_is_running(endpoint: Endpoint) -> None:
    async with joined(endpoint) as bus:
        for job in ("a", "b"):
            await bus.publish(job, JobSubmitted(run=job, script="s.py"))
        with pytest.raises(UsageError, match="ambiguous"):
            await _resolve_on_broker(bus, "", "*", strict=True)
        await bus.publish("b", JobFinished(run="b", outcome="completed"))
        assert await _resolve_on_broker(bus, "", "*", strict=True) == "a"


def test_size_includes_checkpoint_directory(home: Home) -> None:
    save(home.root / "saved", 1)
    [row] = json.loads(call("status --all --json"))
    files = [path for path in home.root.rglob("*") if path.is_file()]
    assert row["bytes"] == sum(file.stat().st_size for file in files)


def test_rm_deletes_all_runs_after_confirmation(home: Home) -> None:
    root = home.root / "saved"
    checkpoint = save(root, 1)
    (save(root, 2, run="interrupted") / MANIFEST).unlink()
    save(home.job("job").checkpoints, 3)
    RunRecords(root, "job").mark("r")
    RunRecords(root, "job").claim(JobSubmitted(run="r", script="s.py", term=1), "log")
    for answer in ("", "n"):
        call("rm job", answer=answer, code=1)
    assert checkpoint.exists()
    call("rm job", answer="y")
    assert not home.jobs()
    assert not list(root.iterdir())


def test_rm_keeps_files_of_user_and_linked_checkpoints(home: Home) -> None:
    checkpoint = save(home.root / "saved", 1)
    linked = save(home.root / "elsewhere", 2)
    (checkpoint.parent / linked.name).symlink_to(linked)
    files = [path / "model.pt" for path in (checkpoint, checkpoint.parent, home.job("job").path)]
    for file in files:
        file.touch()
    assert "kept" in call("rm job --yes")
    assert all(file.exists() for file in (*files, linked / MANIFEST))
    assert not (checkpoint / MANIFEST).exists()


def test_rm_keeps_renamed_copy_and_deletes_damaged_checkpoint(home: Home) -> None:
    checkpoint = save(home.root / "saved", 1)
    backup = shutil.copytree(checkpoint, f"{checkpoint}-best")
    (checkpoint / MANIFEST).write_text("damaged")
    call("rm job --yes")
    assert Path(backup, MANIFEST).exists()
    assert not checkpoint.exists()


def test_rm_keeps_copy_and_linked_records_of_another_job(home: Home) -> None:
    root = home.root / "saved"
    checkpoint = save(root, 1)
    RunRecords(root, "job").mark("r")
    copy = shutil.copytree(checkpoint, root / "branch" / checkpoint.name)
    (root / "branch" / "run-records").symlink_to(root / "job" / "run-records")
    start(home, "branch")
    home.job("branch").remove_node("n")
    call("rm branch --yes")
    assert (copy / MANIFEST).exists()
    assert list(root.glob("job/run-records/marks/*"))


def test_rm_deletes_checkpoints_when_checkpoint_dir_is_a_link(home: Home) -> None:
    checkpoint = save(home.root / "scratch", 1)
    (home.root / "saved").symlink_to("scratch")
    call("rm job --yes")
    assert not checkpoint.exists()


def test_checkpoints_rm_deletes_only_the_link(home: Home) -> None:
    archived = save(home.root / "archive", 1)
    link = save(home.root / "saved", 2).with_name(archived.name)
    link.symlink_to(archived)
    call(f"checkpoints rm --last {link}/")
    assert not link.is_symlink()
    assert (archived / MANIFEST).exists()


def test_rm_refuses_running_job_and_pinned_checkpoint(home: Home) -> None:
    checkpoint = save(home.root / "saved", 1)
    with home.job("job").lock_node_name("n"):
        assert "it is running" in call("rm job --yes", code=2)
    (checkpoint / PIN).touch()
    assert "unpin" in call("rm job --yes", code=2)
    assert (checkpoint / MANIFEST).exists()


def test_rm_refuses_a_job_that_runs_on_another_machine(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    checkpoint = save(home.root / "saved", 1)
    renewals = itertools.count()

    def renew(_seconds: float = 0.0) -> None:
        lease = LauncherLease(node="far", renewals=next(renewals), state="running", broker="b")
        RunRecords(home.root / "saved", "job").renew(1, "far", lease)

    renew()
    clock = SimpleNamespace(monotonic=time.monotonic, sleep=renew)
    monkeypatch.setattr("reknit.launcher.term_lease.time", clock)
    assert "it is running" in call("rm job --yes", code=2)
    assert (checkpoint / MANIFEST).exists()


def test_rm_removes_a_job_that_could_not_save(home: Home) -> None:
    job = home.job("job")
    RunRecords.at(str(job.records), "job").mark("r")
    call("rm job --yes")
    assert not home.jobs()
