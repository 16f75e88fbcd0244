"""Which non-finite values are computed again, reach the script, or stop the run."""

from __future__ import annotations

import contextlib
import math
from typing import Any

import pytest
import torch
from torch import nn

import reknit
from reknit.errors import NotFinite


def train(*, faulty_call: int | None, accumulate: int, scale: float | None) -> dict[str, Any]:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Dropout())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001, momentum=0.9)
    scaler = torch.amp.GradScaler("cpu", init_scale=scale or 1.0, enabled=scale is not None)
    history = []
    calls = 0
    with reknit.join(reknit.State(model=model, optimizer=optimizer, scaler=scaler)) as ring:
        for step in ring.steps(None, slots=3, steps=4, accumulate=accumulate):
            for _ in step:
                calls += 1
                inputs = torch.randn(8, 4) * (math.nan if calls == faulty_call else 1)
                loss = model(inputs).square().mean()
                step.backward(loss, scaler=scaler)
                step.log(error=loss)
            scaler.step(optimizer)
            scaler.update()
            history.append((step.loss, step.metrics, len(step.nonfinite), scaler.get_scale()))
    return {"history": history, **model.state_dict()}


@pytest.mark.parametrize(("accumulate", "scale"), [(1, None), (2, None), (1, 1024.0)])
def test_transient_nan_leaves_no_trace(accumulate: int, scale: float | None) -> None:
    expected = train(faulty_call=None, accumulate=accumulate, scale=scale)
    actual = train(faulty_call=5, accumulate=accumulate, scale=scale)
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


def test_overflow_lowers_the_scale_once_and_a_mask_does_not_stop_the_run() -> None:
    model = nn.Linear(1, 2)
    model.bias.data[1] = -math.inf
    optimizer = torch.optim.SGD(model.parameters())
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**127)
    history = []
    with reknit.join(reknit.State(model=model, optimizer=optimizer, scaler=scaler)) as ring:
        for step in ring.steps(None, slots=1, steps=3):
            calls = 0
            for _ in step:
                calls += 1
                step.backward(model(torch.tensor([4.0]))[0], scaler=scaler)
            scaler.step(optimizer)
            scaler.update()
            history.append((calls, len(step.nonfinite), math.log2(scaler.get_scale())))
    assert history == [(2, 1, 126), (2, 1, 125), (1, 0, 125)]


def test_nan_in_the_weights_stops_the_next_step() -> None:
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())

    def run() -> None:
        with reknit.join(reknit.State(model=model, optimizer=optimizer)) as ring:
            for step in ring.steps(None, slots=2, steps=9):
                for _ in step:
                    step.backward(model(torch.tensor([math.nan if step.index == 3 else 1.0])))
                optimizer.step()

    with pytest.raises(NotFinite, match=r"model\.weight contains NaN or Inf before step 4"):
        run()


@pytest.mark.parametrize("is_mask", [False, True])
def test_weight_that_becomes_infinite_stops_only_a_run_that_it_breaks(is_mask: bool) -> None:
    model = nn.Linear(1, 2)
    optimizer = torch.optim.SGD(model.parameters())
    stops = pytest.raises(NotFinite, match=r"model\.bias contains NaN or Inf before step 2")
    state = reknit.State(model=model, optimizer=optimizer)
    with contextlib.nullcontext() if is_mask else stops, reknit.join(state) as ring:
        for step in ring.steps(None, slots=1, steps=4):
            for _ in step:
                step.backward(model(torch.ones(1))[0])
            if not step.nonfinite:
                optimizer.step()
            model.bias.data[1 if is_mask else 0] = -math.inf
