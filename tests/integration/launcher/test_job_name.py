"""Tests for the records from which a repeated command finds its job."""

from __future__ import annotations

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from reknit.checkpoint.directory import write_manifest
from reknit.checkpoint.manifest import Manifest, StoredFile
from reknit.config.home import Home
from reknit.config.resolve import resolve
from reknit.config.torchrun_flags import interpret
from reknit.errors import UnsupportedFormat
from reknit.launcher.job_name import JobNamer
from reknit.launcher.preflight import Script


@pytest.fixture(autouse=True)
def batch_job(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", None)
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.delenv("SLURM_RESTART_COUNT", raising=False)


def namer(home: Path, *args: str, **flags: str) -> JobNamer:
    settings = resolve(flags, {}, home)
    script = Script(Path("/train.py"), "", args, "train.py")
    return JobNamer(settings, interpret(settings, unique_id="id"), script, Home(home))


@pytest.mark.parametrize("scheme", ["", "memory:/"])
def test_requeued_job_keeps_its_name_with_another_host_id_and_state_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, scheme: str
) -> None:
    monkeypatch.setattr("reknit.checkpoint.storage._EXTRAS", {"memory": ""})
    flags = {"nnodes": "2", "checkpoint_dir": f"{scheme}{tmp_path}/saved"}
    first, second = (
        namer(tmp_path / host, rdzv_endpoint=host, rdzv_id=host, **flags) for host in "ab"
    )
    name, resumes = first.reserve()
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    assert namer(tmp_path, "--other", rdzv_endpoint="b", **flags).reserve()[0] != name
    assert not resumes
    assert second.reserve() == (name, True)


def test_resume_reports_changed_variables_but_not_changed_endpoints(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    for requeues, host in enumerate("ab"):
        monkeypatch.setenv("SLURM_RESTART_COUNT", str(requeues))
        monkeypatch.setenv("SEED", host)
        namer(tmp_path, nnodes="2", rdzv_endpoint=host, rdzv_id=host).reserve()
    assert "differs in SEED;" in capfd.readouterr().err


def test_claim_of_a_later_release_is_refused(tmp_path: Path) -> None:
    namer(tmp_path).reserve()
    (claim,) = tmp_path.rglob("1.json")
    claim.write_text('{"format": 2}')
    with pytest.raises(UnsupportedFormat, match="has format 2"):
        namer(tmp_path).reserve()


def test_further_claims_reveal_nothing_more_about_a_secret(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PASSWORD", "hunter2")
    for job_id in "12":
        monkeypatch.setenv("SLURM_JOB_ID", job_id)
        namer(tmp_path).reserve()
    first, second = (
        json.loads(path.read_bytes())["invocation"]["variables"]
        for path in tmp_path.rglob("1.json")
    )
    assert first["PASSWORD"] == second["PASSWORD"]


def test_concurrent_commands_receive_different_names(tmp_path: Path) -> None:
    with ThreadPoolExecutor(4) as pool:
        assert (
            len(
                set(
                    pool.map(
                        lambda each: each.reserve()[0],
                        [namer(tmp_path, node=node) for node in "abcd"],
                    )
                )
            )
            == 4
        )


def test_unfinished_run_is_reported_until_it_completes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    def notice(*args: str) -> str:
        namer(tmp_path, *args).reserve()
        return capfd.readouterr().err

    monkeypatch.delenv("SLURM_JOB_ID")
    first = namer(tmp_path)
    job = Home(tmp_path).job("earlier")
    job.make()
    first.record_start(job)
    assert not notice(), "the run has no checkpoint"
    chunk = StoredFile(0, 0, "", "w")
    manifest = Manifest("r-1", 1, job.name, "r", 134, StoredFile(-1, 0, "", "w"), (chunk,))
    path = job.checkpoints / job.name / manifest.directory
    path.mkdir(parents=True)
    write_manifest(path, manifest)
    with job.lock_node_name("node"):
        assert not notice(), "the job is running"
    first.record_exit(job, 143, left_loop_early=False)
    assert "step 134; to resume that run, add --job earlier" in notice()
    assert not notice("--other")
    first.record_exit(job, 0, left_loop_early=True)
    assert "add --job earlier" in notice()
    first.record_exit(job, 0, left_loop_early=False)
    assert not notice()


def test_command_at_a_terminal_makes_no_claim(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(isatty=lambda: True))
    namer(tmp_path).reserve()
    assert not list(tmp_path.rglob("1.json"))
