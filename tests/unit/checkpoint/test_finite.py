"""Tests that a checkpoint with NaN or Inf weights never replaces a valid checkpoint."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest
import torch

from reknit.checkpoint.directory import read_manifest, write_manifest
from reknit.worker.ring.replica.flat_state import weights_are_finite
from support.checkpoints import JOB, Model, latest_verified, save, snapshot


class Masked(Model):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("mask", torch.full((4,), float("-inf")))


@pytest.mark.parametrize(
    ("tensor", "value", "finite"),
    [
        ("weight", 1.0, True),
        ("weight", float("nan"), False),
        ("weight", float("inf"), False),
        ("mask", float("inf"), True),
        ("mask", float("nan"), False),
    ],
)
def test_parameters_must_be_finite_and_buffers_not_nan(
    tensor: str, value: float, finite: bool
) -> None:
    model = Masked()
    with torch.no_grad():
        getattr(model, tensor)[3] = value
    copied = snapshot(0, model=model)
    assert weights_are_finite(copied.layout, copied.memory, {"model.weight"}) is finite


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16, torch.complex64])
def test_large_values_are_finite_even_if_their_sum_overflows(dtype: torch.dtype) -> None:
    model = torch.nn.Module()
    model.weight = torch.nn.Parameter(
        torch.full((1000,), 6e4 if dtype == torch.float16 else 3e38, dtype=dtype)
    )
    copied = snapshot(0, model=model)  # type: ignore[arg-type]
    assert weights_are_finite(copied.layout, copied.memory, {"model.weight"})
    with torch.no_grad():
        model.weight[7] = float("nan")
    copied = snapshot(0, model=model)  # type: ignore[arg-type]
    assert not weights_are_finite(copied.layout, copied.memory, {"model.weight"})


def test_resume_skips_non_finite_checkpoint(tmp_path: Path) -> None:
    save(tmp_path, 10)
    save(tmp_path, 20)
    non_finite = save(tmp_path, 30)
    write_manifest(non_finite, msgspec.structs.replace(read_manifest(non_finite), finite=False))
    found, skipped = latest_verified(tmp_path, JOB)
    assert found is not None
    assert found.step == 20
    assert skipped == (f"{non_finite.name}: the weights contain NaN or Inf",)
