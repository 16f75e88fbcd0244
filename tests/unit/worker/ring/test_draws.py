"""Tests for steps without a dataset, where each slot receives its own random generators."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn

import reknit
from reknit._utils.errors import UsageError
from reknit.events.common import Order
from reknit.job.sampling.sample_order import IndexedSchedule


def test_each_draw_occurs_once_with_distinct_random_numbers() -> None:
    drawn: list[Any] = []
    model = nn.Linear(2, 1)
    state = reknit.State(
        model=model, optimizer=(optimizer := torch.optim.SGD(model.parameters(), lr=0.1))
    )
    with reknit.join(state) as ring:
        for step in ring.steps(None, steps=3, slots=2, seed=4):
            for draw in step:
                batch = torch.randn(5, 2)
                same = torch.equal(
                    torch.randn(3, generator=draw.generator),
                    torch.randn(3, generator=draw.generator),
                )
                drawn.append((draw.number, draw.seed, float(batch.sum()), draw.rng.random(), same))
                step.backward(model(batch).mean())
            optimizer.step()
    numbers, *rest, same = zip(*drawn, strict=True)
    assert numbers == tuple(range(6))
    assert all(len(set(values)) == 6 for values in rest)
    assert all(same)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, "number of steps"),
        ({"steps": 3, "epochs": 2}, "does not accept epochs"),
        ({"steps": 3, "micro_batch": 2}, "without a dataset"),
        ({"steps": 0}, "must be at least 1"),
    ],
)
def test_invalid_options_without_dataset_are_rejected(
    options: dict[str, Any], message: str
) -> None:
    state = reknit.State(model=nn.Linear(1, 1))
    with reknit.join(state) as ring, pytest.raises(UsageError, match=message):
        ring.steps(None, **options)


def test_steps_limit_can_end_run_mid_epoch() -> None:
    seen = []
    state = reknit.State(model=nn.Linear(1, 1))
    with reknit.join(state) as ring:
        for step in ring.steps(range(10), micro_batch=2, slots=2, steps=5, seed=1):
            for batch in step:
                seen += batch.tolist()
                step.skip()
    assert (step.index, step.epoch) == (4, 1)
    assert sorted(seen[:10]) == list(range(10))
    assert len(set(seen[10:])) == len(seen[10:]) == 8


def test_run_without_dataset_can_be_extended() -> None:
    earlier, longer = (
        IndexedSchedule(steps * 4, 1, 4, 1, 0, order=Order.GENERATED) for steps in (10, 20)
    )
    assert longer.resume_step(earlier, 10) == 10
