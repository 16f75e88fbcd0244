"""The summary finds the model that a Trainer has saved."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from reknit.events import JobSubmitted, TrainerOutput
from reknit.launcher.trainer_result import find_result, has_incomplete_copy

CHECKPOINTS = ["checkpoint-8/model.safetensors", "checkpoint-12/model.safetensors"]


@pytest.mark.parametrize(
    ("files", "best", "model"),
    [
        (["adapter_model.safetensors", *CHECKPOINTS], "out/checkpoint-8", "."),
        (["final/model-00001-of-00002.safetensors", *CHECKPOINTS], "", "final"),
        (CHECKPOINTS, "out/checkpoint-8", "checkpoint-8"),
        (CHECKPOINTS, "", "checkpoint-12"),
        (["config.json"], "", None),
    ],
)
def test_model_of_this_run_is_found(
    tmp_path: Path, files: list[str], best: str, model: str | None
) -> None:
    for name in (*files, "pytorch_model.bin"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    os.utime(tmp_path / "pytorch_model.bin", (1, 1))  # An earlier run has left it.
    spec = JobSubmitted(run="r", script="train.py", checkpoint_dir=str(tmp_path / "runs"))
    result = find_result(spec, "j", TrainerOutput("r", "a", str(tmp_path), best), since=2)
    assert (result.model, result.is_visible) == (model, True)


@pytest.mark.parametrize("is_copied", [False, True])
def test_unreadable_storage_matters_only_to_a_run_with_a_copy(
    tmp_path: Path, is_copied: bool
) -> None:
    (tmp_path / "runs").symlink_to("runs")
    spec = JobSubmitted(run="r", script="train.py", checkpoint_dir=str(tmp_path / "runs"))
    output = TrainerOutput("r", "a", str(tmp_path), is_copied=is_copied)
    assert has_incomplete_copy(spec, "j", output) == is_copied
