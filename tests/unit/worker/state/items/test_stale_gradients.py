"""When ``State`` advises a script to clear its gradients earlier."""

from __future__ import annotations

import pytest
import torch

from reknit.worker.state.items.capture import capture, describe_stale
from reknit.worker.state.items.items import Items, OptimizerSteps


def advice(
    calls: str, *, width: int = 512, frozen: int = 0, has_second_optimizer: bool = False
) -> str | None:
    model = torch.nn.Linear(width, width)
    optimizer = torch.optim.AdamW(model.parameters())
    values = {"model": model, "optimizer": optimizer, "frozen": torch.empty(frozen)}
    if has_second_optimizer:
        values["second"] = torch.optim.SGD(model.parameters())
    items = Items(values)
    steps = OptimizerSteps()
    steps.observe(items, 0)
    for call in calls.split():
        if call == "backward":
            model(torch.ones(width)).sum().backward()
        else:
            getattr(optimizer, call)()
    steps.observe(items, 1)
    return describe_stale(steps.applied_gradients(items), capture(items, values))


def test_applied_gradients_are_reported_with_their_share() -> None:
    message = advice("zero_grad backward step")
    assert "25 %" in message
    assert "optimizer.zero_grad()" in message


@pytest.mark.parametrize(
    "calls",
    [
        "backward step zero_grad",
        "backward",
        "backward step zero_grad backward",
        "backward step backward",
    ],
)
def test_cleared_or_accumulated_gradients_are_not_reported(calls: str) -> None:
    assert advice(calls) is None


def test_gradients_are_not_reported_when_another_optimizer_needs_them() -> None:
    assert advice("backward step", has_second_optimizer=True) is None


def test_small_gradients_are_not_reported() -> None:
    assert advice("backward step", width=8) is None
    assert advice("backward step", frozen=10**7) is None
