"""Tests for the `reknit checkpoints` commands on a local checkpoint directory."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from typer.testing import CliRunner, Result

from reknit.cli.app import application
from reknit.worker.ring.tracked import Tracked
from support.checkpoints import save


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A directory with checkpoints at steps 1 to 3 of one run, and at step 2 of a second run."""
    monkeypatch.setenv("REKNIT_HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    model = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    parent = ""
    for step in (1, 2, 3):
        with torch.no_grad():
            model.weight.fill_(step)
        save(
            tmp_path / "saved",
            step,
            parent=parent,
            tracked=Tracked(model=model, optimizer=optimizer),
        )
        parent = f"run-a-{step}"
    save(tmp_path / "saved", 2, run="run-b")
    return tmp_path


def call(*args: str, code: int = 0) -> Result:
    result = CliRunner().invoke(application("checkpoints"), ["checkpoints", *args])
    assert result.exit_code == code, f"{result.output}\n{result.exception!r}"
    return result


def call_for_job(*args: str, code: int = 0) -> Result:
    return call(*args, "--checkpoint-dir", "saved", "--job", "job", code=code)


def call_json(*args: str, code: int = 0) -> Any:
    return json.loads(call_for_job(*args, "--json", code=code).stdout)


def ids() -> list[str]:
    return [row["id"] for row in call_json("ls")]


def test_show_and_verify(root: Path) -> None:
    shown = call_json("show", "run-a-3")
    assert (shown["step"], shown["run"]) == (3, "run-a")
    [model] = shown["objects"]
    assert (model["object"], model["tensors"], model["elements"], model["types"]) == (
        "model",
        2,
        6,
        ["float32"],
    )
    text = call_for_job("show", "3").stdout
    assert "model" in text
    assert "3 steps and 0 full epochs completed" in text
    assert "all hashes match" in call_for_job("verify", "1").stdout
    chunk = next(root.glob("saved/job/*-run-a-1/chunk-*"))
    chunk.write_bytes(b"x" * chunk.stat().st_size)
    assert "is damaged" in call_for_job("verify", "1", code=1).stderr


def test_export_writes_model_files(root: Path) -> None:
    written = call_json("export", "run-a-2", "--to", "out/model.safetensors")
    assert (written["step"], written["left_out"]) == (2, ["optimizer"])
    assert load_file("out/model.safetensors")["weight"].eq(2).all()
    # The job is inferred from the path.
    directory = next(root.glob("saved/job/*-run-a-1"))
    result = call("export", str(directory), "--to", "one.pt", "--what", "all")
    assert "exported all at step 1 to one.pt" in result.stderr
    assert torch.load("one.pt", weights_only=True)["reknit"]["step"] == 1
    assert "already exists" in call("export", str(directory), "--to", "one.pt", code=2).stderr
    assert (
        "unsupported export format"
        in call_for_job("export", "1", "--to", "x", "--format", "onnx", code=2).stderr
    )


def test_checkpoint_argument_is_resolved_or_rejected(root: Path) -> None:
    assert "2 checkpoints matching '2'" in call_for_job("show", "2", code=2).stderr
    assert "run-b-2" in call_for_job("show", "2", code=2).stderr
    assert "no checkpoint matching '9'" in call_for_job("show", "9", code=2).stderr
    assert "no such directory" in call_for_job("show", "else/where", code=2).stderr
    save(root / "saved", 3, run="run-b")
    assert call_json("show")["checkpoint"] == "run-b-3", (
        "the default must be the last checkpoint committed"
    )


def test_pin_unpin_and_rm(root: Path) -> None:
    call_for_job("pin", "1")
    assert [row["id"] for row in call_json("ls") if row["pinned"]] == ["run-a-1"]
    assert "unpin run-a-1" in call_for_job("rm", "1", code=2).stderr
    call_for_job("unpin", "1")
    call_for_job("rm", "1")
    call_for_job("rm", "3")
    assert ids() == ["run-b-2", "run-a-2"]
    assert "could not resume without" in call_for_job("rm", "run-a-2", code=2).stderr
    call_for_job("rm", "run-a-2", "--last")
    assert ids() == ["run-b-2"]
    assert [path.name for path in root.glob("saved/job/*")] == ["step-00000002-run-b-2"]


def test_several_jobs_are_deleted_unless_one_is_refused(root: Path) -> None:
    def remove(*names: str, answer: str = "y") -> int:
        return CliRunner().invoke(application("rm"), ["rm", *names], input=answer).exit_code

    for name in "abc":
        (root / "home/jobs" / name / "logs").mkdir(parents=True)
    refusal = CliRunner().invoke(application("rm"), ["rm", "a", "mistyped"])
    assert (refusal.exit_code, "no job was deleted" in refusal.stderr) == (2, True)
    assert remove("a", "b", answer="n") == 1
    assert len([*root.glob("home/jobs/[abc]")]) == 3
    assert remove("a", "b", "a") == 0
    assert [path.name for path in root.glob("home/jobs/[abc]")] == ["c"]


def test_job_of_other_machines_is_deleted_only_with_the_flag(root: Path) -> None:
    def remove(*flags: str, **env: str) -> int:
        return CliRunner().invoke(application("rm"), ["rm", "job", "-y", *flags], env=env).exit_code

    assert remove(REKNIT_CHECKPOINT_DIR="saved") == remove("--checkpoint-dir=mistyped") == 2
    assert len(ids()) == 4
    (root / "home/jobs/job/broker-before-20270101-000000").mkdir(parents=True)
    assert remove("--checkpoint-dir=saved") == 0
    assert not [*root.glob("saved/*"), *root.glob("home/jobs/*")]

    save(root / "saved", 1)
    assert remove("--checkpoint-dir=saved") == 0
    assert not [*root.glob("saved/*"), *root.glob("home/jobs/*")]


def test_rm_deletes_corrupt_checkpoint_but_not_foreign_files(root: Path) -> None:
    damaged = next(root.glob("saved/job/*-run-a-1"))
    (damaged / "manifest.json").write_text("{}")
    (damaged / "notes.txt").write_text("mine")
    call_for_job("rm", "run-a-1")
    assert [path.name for path in damaged.iterdir()] == ["notes.txt"]
    site = root / "site"
    site.mkdir()
    (site / "manifest.json").write_text("{}")
    assert "cannot delete" in call("rm", str(site), code=2).stderr
    moved = root / "saved" / "other"
    moved.mkdir()
    foreign = next(root.glob("saved/job/*-run-a-3")).rename(moved / "step-00000003-run-a-3")
    assert "could not resume" in call("rm", str(foreign), code=2).stderr
    assert (site / "manifest.json").exists()
    assert (foreign / "manifest.json").exists()


def test_damaged_checkpoint_can_be_unpinned_and_deleted(root: Path) -> None:
    call_for_job("pin", "1")
    next(root.glob("saved/job/*-run-a-1/manifest.json")).write_text("{}")
    call_for_job("unpin", "1")
    call_for_job("rm", "1")


def test_pin_and_unpin_name_their_action_when_checkpoint_is_damaged(root: Path) -> None:
    next(root.glob("saved/job/*-run-a-1/manifest.json")).write_text("{}")
    assert "cannot protect" in call_for_job("pin", "1", code=2).stderr
    assert "cannot unpin" in call_for_job("unpin", "1", code=2).stderr


def test_lookup_ignores_unreadable_directory(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # Permissions do not apply to root. A lookup that reads the directory finds a second job.
    (root / "saved" / "lost+found" / "step-00000002-run-a-2").mkdir(parents=True)
    monkeypatch.setattr(os, "access", lambda path, _mode: Path(path).name != "lost+found")
    save(root / "saved", 3, run="run-b")
    call("show", "saved")


def test_lookup_accepts_parent_directory(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(next(root.glob("saved/job/*-run-a-1")))
    save(root / "saved", 3, run="run-b")
    call("show", "..")
    call("rm", "../step-00000002-run-a-2")


def test_export_of_file_rejects_empty_directory(root: Path) -> None:
    (root / "out.pt").mkdir()
    assert "already exists" in call_for_job("export", "1", "--to", "out.pt", code=2).stderr


@pytest.mark.parametrize("command", ["export --to m.pt", "pin", "rm latest"])
def test_latest_is_refused_when_earlier_run_trained_further(root: Path, command: str) -> None:
    error = call_for_job(*command.split(), code=2).stderr
    assert "run-a-3" in error
    assert "run-b-2" in error
