"""`reknit checkpoints …` on checkpoints that lie in a folder."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from typer.testing import CliRunner, Result

from reknit.cli.app import application
from reknit.worker.state.tracked import Tracked
from support.checkpoints import save


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Three checkpoints of one job, of steps 1 to 3; another run's one of step 2."""
    monkeypatch.setenv("REKNIT_HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    model = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    parent = ""
    for step in (1, 2, 3):
        with torch.no_grad():
            model.weight.fill_(step)
        save(tmp_path / "saved", step, parent=parent, tracked=Tracked(model=model, optimizer=optimizer))
        parent = f"run-a-{step}"
    save(tmp_path / "saved", 2, run="run-b")
    return tmp_path


def call(*args: str, code: int = 0) -> Result:
    result = CliRunner().invoke(application("checkpoints"), ["checkpoints", *args])
    assert result.exit_code == code, f"{result.output}\n{result.exception!r}"
    return result


def of_job(*args: str, code: int = 0) -> Result:
    return call(*args, "--checkpoint-dir", "saved", "--job", "job", code=code)


def asked(*args: str, code: int = 0) -> Any:
    return json.loads(of_job(*args, "--json", code=code).stdout)


def ids() -> list[str]:
    return [row["id"] for row in asked("ls")]


def test_what_is_in_one_and_whether_it_is_whole(root: Path) -> None:
    shown = asked("show", "run-a-3")
    assert (shown["step"], shown["run"]) == (3, "run-a")
    [model] = shown["objects"]
    assert (model["object"], model["tensors"], model["elements"], model["types"]) == ("model", 2, 6, ["float32"])
    assert "model" in of_job("show", "3").stdout
    assert "all as they were written" in of_job("verify", "1").stdout
    chunk = next(root.glob("saved/job/*-run-a-1/chunk-*"))
    chunk.write_bytes(b"x" * chunk.stat().st_size)
    assert "is damaged" in of_job("verify", "1", code=1).stderr


def test_a_model_for_others(root: Path) -> None:
    written = asked("export", "run-a-2", "--to", "out/model.safetensors")
    assert (written["step"], written["left_out"]) == (2, ["optimizer"])
    assert load_file("out/model.safetensors")["weight"].eq(2).all()
    # a path says which job is meant
    folder = next(root.glob("saved/job/*-run-a-1"))
    said = call("export", str(folder), "--to", "one.pt", "--what", "all")
    assert "all of step 1 is in one.pt" in said.stderr
    assert torch.load("one.pt", weights_only=True)["reknit"]["step"] == 1
    assert "is there already" in call("export", str(folder), "--to", "one.pt", code=2).stderr
    assert "no form" not in of_job("export", "1", "--to", "x", "--format", "onnx", code=2).stderr
    assert call("diff", str(folder), "out/model.safetensors", code=1)
    assert of_job("diff", "run-a-2", "out/model.safetensors").stderr.endswith("equal\n")


def test_in_what_two_differ(root: Path) -> None:
    found = asked("diff", "run-a-1", "run-a-3", code=1)
    [weight] = found["differences"]
    assert (weight["name"], weight["changed"], weight["largest"], weight["relative"]) == ("model.weight", 4, 2.0, 2.0)
    assert "4 of 4" in of_job("diff", "1", "3", code=1).stdout
    assert asked("diff", "3", "3")["equal"]


def test_which_one_is_meant(root: Path) -> None:
    assert "2 checkpoints '2'" in of_job("show", "2", code=2).stderr
    assert "run-b-2" in of_job("show", "2", code=2).stderr
    assert "no checkpoint '9'" in of_job("show", "9", code=2).stderr
    assert "there is no folder" in of_job("show", "else/where", code=2).stderr
    assert asked("show")["checkpoint"] == "run-b-2", "committed last"


def test_kept_and_removed_by_hand(root: Path) -> None:
    of_job("pin", "1")
    assert [row["id"] for row in asked("ls") if row["pinned"]] == ["run-a-1"]
    assert "unpin run-a-1" in of_job("rm", "1", code=2).stderr
    of_job("unpin", "1")
    of_job("rm", "1")
    of_job("rm", "3")
    assert ids() == ["run-b-2", "run-a-2"]
    assert "only sound checkpoint" in of_job("rm", "run-a-2", code=2).stderr
    of_job("rm", "run-a-2", "--last")
    assert ids() == ["run-b-2"]
    assert [path.name for path in root.glob("saved/job/*")] == ["step-00000002-run-b-2"]


def test_what_is_damaged_can_go_and_what_is_foreign_stays(root: Path) -> None:
    damaged = next(root.glob("saved/job/*-run-a-1"))
    (damaged / "manifest.json").write_text("{}")
    (damaged / "notes.txt").write_text("mine")
    of_job("rm", "run-a-1")
    assert [path.name for path in damaged.iterdir()] == ["notes.txt"]
    site = root / "site"
    site.mkdir()
    (site / "manifest.json").write_text("{}")
    assert "it stays" in call("rm", str(site), code=2).stderr
    moved = root / "saved" / "other"
    moved.mkdir()
    foreign = next(root.glob("saved/job/*-run-a-3")).rename(moved / "step-00000003-run-a-3")
    assert "it stays" in call("rm", str(foreign), code=2).stderr
    assert (site / "manifest.json").exists()
    assert (foreign / "manifest.json").exists()
