"""A Trainer's files survive a repeated setup that deletes or overwrites them."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from reknit._utils.kept_output import KeptOutput


@pytest.fixture
def weights(tmp_path: Path) -> Path:
    weights = tmp_path / "out" / "checkpoint-4" / "weights"
    weights.parent.mkdir(parents=True)
    weights.write_text("best")
    return weights


def test_files_are_restored_when_a_successor_restarts_during_the_setup(tmp_path, weights) -> None:
    output = tmp_path / "out"
    kept = KeptOutput(output, "run")
    kept.keep()
    kept.keep()
    shutil.rmtree(output)
    kept.keep()
    output.mkdir()
    kept.keep()
    kept.restore()
    assert sorted(tmp_path.rglob("*")) == [output, weights.parent, weights]
    assert weights.read_text() == "best"


def test_checkpoint_that_the_setup_has_pruned_stays_deleted(tmp_path, weights) -> None:
    older = shutil.copytree(weights.parent, tmp_path / "out" / "checkpoint-2")
    kept = KeptOutput(tmp_path / "out", "run")
    kept.keep()
    shutil.rmtree(older)
    kept.restore()
    assert not older.exists()


@pytest.mark.parametrize(("end", "expected"), [("undo", "old"), ("restore", "new")])
def test_overwritten_file_returns_only_after_a_refusal(tmp_path, weights, end, expected) -> None:
    config = tmp_path / "out" / "config.json"
    config.write_text("old")
    kept = KeptOutput(tmp_path / "out", "run")
    kept.keep()
    config.write_text("new")
    shutil.rmtree(weights.parent)
    getattr(kept, end)()
    assert (config.read_text(), weights.read_text()) == (expected, "best")
    assert list(tmp_path.iterdir()) == [tmp_path / "out"]
