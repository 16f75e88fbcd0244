"""Tests of `bench/adopt.py`, with the one script that needs no cloned repository."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import adopt
import pytest
import torch

from support.saved_files import saved_files

OUTCOME = adopt.Outcome(results=["loss 0.5"], file_names={"model.pt"}, tensors={("model.pt", "/w"): "a"}, seconds=1.0)


@pytest.mark.parametrize(
    ("actual", "comparison"),
    [
        (replace(OUTCOME, results=["loss 0.6"]), "same_results"),
        (replace(OUTCOME, file_names={"model.pt", "other.pt"}), "same_file_names"),
        (replace(OUTCOME, tensors={("model.pt", "/w"): "b"}), "same_tensors"),
    ],
)
def test_benchmark_fails_when_outcomes_differ(actual: adopt.Outcome, comparison: str) -> None:
    assert adopt.misses({"script": adopt.compare(OUTCOME, OUTCOME)}) == []
    assert adopt.misses({"script": adopt.compare(actual, OUTCOME)}) == [f"script: {comparison} is false"]


def test_benchmark_fails_when_script_cannot_run() -> None:
    assert adopt.misses({"script": {"error": "the script needs timm"}}) == ["script: the script needs timm"]


def test_saved_files_differ_when_one_bit_of_nested_tensor_differs(tmp_path: Path) -> None:
    torch.save({"optimizer": [torch.tensor(0.0)]}, tmp_path / "state.pt")
    before = saved_files(tmp_path)
    torch.save({"optimizer": [torch.tensor(-0.0)]}, tmp_path / "state.pt")
    assert saved_files(tmp_path) != before


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_trainer_script_matches_torchrun(tmp_path: Path) -> None:
    assert adopt.misses({"trainer": adopt.measure("trainer", tmp_path)}) == []
