"""Tests that changing PyTorch's default dtype or device at any time does not affect the results."""

from __future__ import annotations

import contextlib

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

import reknit


@pytest.fixture(autouse=True)
def restore_defaults():
    dtype = torch.get_default_dtype()
    yield
    torch.set_default_dtype(dtype)


def train(*, dtype: torch.dtype | None, device: str | None, at: int) -> list[torch.Tensor]:
    """Train and return the weights and moments.

    The defaults change at step `at`, or before `join` if it is -1.
    """
    torch.manual_seed(0)
    x, held = torch.randn(64, 8), contextlib.ExitStack()
    data = TensorDataset(x, (x.sum(1) > 0).long())
    model = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 2))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)

    def change() -> None:
        torch.set_default_dtype(dtype or torch.float32)
        if device:
            held.enter_context(torch.device(device))

    with held:
        if at < 0:
            change()
        with reknit.join(reknit.State(model=model, optimizer=optimizer)) as ring:
            for step in ring.steps(data, micro_batch=4, slots=4, epochs=2, seed=1):
                if step.index == at:
                    change()
                for inputs, labels in step:
                    step.backward(F.cross_entropy(model(inputs), labels))
                ring.clip_grad_norm_(0.5)
                optimizer.step()
    torch.set_default_dtype(torch.float32)
    state = [s["momentum_buffer"] for s in optimizer.state.values()]
    return [*(t.clone() for t in model.state_dict().values()), *state]


@pytest.mark.parametrize("at", [-1, 3])
@pytest.mark.parametrize(
    ("dtype", "device"), [(torch.float64, None), (torch.bfloat16, None), (None, "meta")]
)
def test_changing_defaults_does_not_change_results(dtype, device, at):
    usual = train(dtype=None, device=None, at=-1)
    other = train(dtype=dtype, device=device, at=at)
    assert all(torch.equal(a, b) for a, b in zip(usual, other, strict=True))
