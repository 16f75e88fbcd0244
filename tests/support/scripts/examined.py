"""A training script that evaluates within a step, between steps, twice in a row, on a tiny dataset
and at the end.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable
from typing import Any

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

from support.worker.declaration import declare

SAMPLES, MICRO = 50, 4
DATA = TensorDataset(torch.arange(float(SAMPLES)).unsqueeze(1))


def train(ring: Any, gate: Any, slow: float = 0.0, stop: bool = False, **_: Any) -> dict[str, Any]:
    """Train briefly, and return the exact results of each evaluation.

    Each evaluated micro-batch appends this worker's name to the file `scored`.
    """
    torch.manual_seed(0)
    model = nn.Sequential(nn.BatchNorm1d(1), nn.Linear(1, 8), nn.Dropout(0.5), nn.Linear(8, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
    declare(ring, model=model, optimizer=optimizer)
    found: dict[str, Any] = {}

    def measure(batch: Any) -> dict[str, Any]:
        (x,) = batch
        with (gate.directory / "scored").open("a") as file:
            file.write(f"{ring.id}\n")
        time.sleep(slow)
        # The model is in training mode, so dropout and batch norm are active.
        loss = F.mse_loss(model(x), x)
        return {"loss": loss, "large": ((x > 30).sum(), len(x))} | (
            {"rare": x.max()} if float(x[0]) < 9 else {}
        )

    def holding(point: str, at: int) -> Callable[[Any], dict[str, Any]]:
        """Return a metric function that the test can block in its `at`-th call."""
        calls = itertools.count(1)

        def held(batch: Any) -> dict[str, Any]:
            if next(calls) == at and gate.wanted(point):
                gate.hold(point)
            return measure(batch)

        return held

    def record(key: str, means: dict[str, float]) -> None:
        found[key] = {name: value.hex() for name, value in means.items()}

    for step in ring.steps(DATA, micro_batch=4, slots=4, epochs=2, seed=1):
        if step.index == 2:
            record("before 2", ring.evaluate(DATA, measure, micro_batch=MICRO))
        for number, (x,) in enumerate(step):
            gate.hold_if_requested(step.index, number)
            step.backward(F.mse_loss(model(x), x))
        optimizer.step()
        if step.index == 3:
            record(
                "middle",
                ring.evaluate(DATA, holding("middle", 3), micro_batch=MICRO, name="middle"),
            )
            if gate.wanted("after middle"):
                gate.hold("after middle")
            record("again", ring.evaluate(DATA, measure, micro_batch=MICRO, name="middle"))
            if stop:
                break
            record(
                "tiny",
                ring.evaluate(
                    TensorDataset(torch.ones(2, 1)), measure, micro_batch=2, name="tiny\nüß/"
                ),
            )
    record("end", ring.evaluate(DATA, holding("end", 2), micro_batch=MICRO, name="end"))
    return found
