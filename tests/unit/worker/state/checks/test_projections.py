"""Projections estimate the distances that torch computes from the whole tensors."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest
import torch

from reknit.worker.state.checks.projections import encode, perturb, project

SHAPES: dict[str, Callable[[], torch.Tensor]] = {
    "dense": lambda: torch.randn(1024, 1024),
    "rank_one": lambda: torch.randn(1024, 1) * torch.randn(1024),
    "one_column": lambda: torch.randn(16384, 1) * (torch.arange(64) == 3),
    "few_rows": lambda: torch.randn(4096, 256) * (torch.rand(4096, 1) < 0.02),
    "transposed": lambda: torch.randn(512, 1024).T,
    "bf16": lambda: torch.randn(1000).bfloat16(),
    "complex": lambda: torch.randn(1000, dtype=torch.complex64),
    "scalar": lambda: torch.tensor(3.0),
}


@pytest.mark.parametrize("sampled", [False, True])
@pytest.mark.parametrize("shape", SHAPES)
def test_projection_keeps_the_norm(shape: str, sampled: bool) -> None:
    torch.manual_seed(0)
    tensor = SHAPES[shape]()
    estimate = np.linalg.norm(project([None, tensor], sampled=sampled))
    assert estimate == pytest.approx(float(tensor.norm()), rel=0.3)


def test_equal_tensors_neither_cancel_nor_reinforce() -> None:
    torch.manual_seed(0)
    tensor = torch.randn(1000)
    estimate = np.linalg.norm(project([tensor, tensor]))
    assert estimate == pytest.approx(2**0.5 * float(tensor.norm()), rel=0.25)


def test_difference_of_two_projections_shows_a_tiny_update() -> None:
    torch.manual_seed(0)
    before = torch.randn(1024, 1024)
    after = before + 1e-7 * torch.randn(1024, 1024)
    np.testing.assert_allclose(
        project([after]) - project([before]), project([after.double() - before]), atol=1e-9
    )


def test_projections_of_existing_checkpoints_stay_valid() -> None:
    tensors = [torch.arange(600_000.0).view(-1, 100) % 7, torch.ones(5)]
    assert project(tensors, sampled=True)[:3] == pytest.approx(
        [185.3294, 240.023, 304.1089], abs=1e-3
    )


def test_overflowed_gradient_has_no_projection() -> None:
    assert encode(project([torch.tensor([torch.inf, 1.0]), torch.tensor([-torch.inf])])) == b""


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.bfloat16, torch.float16])
def test_perturbation_is_small_and_exactly_reversible(dtype: torch.dtype) -> None:
    torch.manual_seed(0)
    values = [torch.randn(300, 200).T, torch.zeros(3), torch.tensor(-1.0)]
    weights = [torch.nn.Parameter(value.to(dtype)) for value in values]
    originals = [weight.detach().clone() for weight in weights]

    perturb(weights, 3)
    assert 0 < (weights[0] - originals[0]).norm() < 1e-3 * originals[0].norm()
    perturb(weights, -3)
    torch.testing.assert_close(weights, originals, rtol=0, atol=0)


def test_perturbation_reaches_a_computation_in_bf16() -> None:
    torch.manual_seed(0)
    weight = torch.randn(256, 256)
    before = weight.bfloat16()
    perturb([weight], 1)
    assert not weight.bfloat16().equal(before)
