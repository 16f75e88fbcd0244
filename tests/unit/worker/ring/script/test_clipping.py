"""Tests for where `ring.clip_grad_norm_` may be called and that it behaves like PyTorch's
function.
"""

from __future__ import annotations

import math

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import reknit
from reknit._utils.errors import NotFinite, UsageError


def norm_of(model: nn.Module) -> float:
    return float(nn.utils.get_total_norm([p.grad for p in model.parameters()]))


def test_clipping_is_allowed_only_after_micro_batch_loop() -> None:
    model = nn.Linear(3, 1)
    other = nn.Linear(3, 1)
    data = TensorDataset(torch.ones(8, 3))
    state = reknit.State()
    with reknit.join(state) as ring:
        with pytest.raises(UsageError, match="no gradient to clip"):
            ring.clip_grad_norm_(1.0)
        state.model, state.other = model, other
        for step in ring.steps(data, micro_batch=2, slots=4):
            with pytest.raises(UsageError, match="not available yet"):
                ring.clip_grad_norm_(1.0)
            for (x,) in step:
                step.backward(model(x).sum() + 10 * other(x).sum())
                with pytest.raises(UsageError, match="not available yet"):
                    ring.clip_grad_norm_(1.0)
            whole = ring.clip_grad_norm_(1e9)
            assert ring.clip_grad_norm_(0.5, parameters=model.parameters()) < whole
            assert norm_of(model) == pytest.approx(0.5, rel=1e-5)
            assert norm_of(other) > 0.5
            assert ring.clip_grad_norm_(1.0, parameters=[nn.Parameter(torch.ones(1))]) == 0.0


def test_error_if_nonfinite_leaves_gradients_unchanged() -> None:
    model = nn.Linear(1, 1)
    state = reknit.State(model=model)
    with reknit.join(state) as ring:
        for step in ring.steps(TensorDataset(torch.full((2, 1), math.inf)), micro_batch=2, slots=1):
            for (x,) in step:
                step.backward(model(x).square().sum())
            before = [p.grad.clone() for p in model.parameters()]
            with pytest.raises(NotFinite, match=r"norm of order 2 is (nan|inf)"):
                ring.clip_grad_norm_(1.0, error_if_nonfinite=True)
            torch.testing.assert_close([p.grad for p in model.parameters()], before, equal_nan=True)


def test_clipping_accepts_single_tensor() -> None:
    model = nn.Linear(4, 1, bias=False)
    with reknit.join(reknit.State(model=model)) as ring:
        for step in ring.steps(torch.ones(1, 4), micro_batch=1, slots=1):
            for x in step:
                step.backward(model(x).mean())
            assert ring.clip_grad_norm_(0.5, parameters=model.weight) == pytest.approx(2.0)
            assert norm_of(model) == pytest.approx(0.5, rel=1e-5)
