"""A ring mode script that measures the traffic between the fake device and the host."""

from __future__ import annotations

import statistics
from typing import Any

from torch import nn

from support.scripts.on_device import SCHEDULE, build, select_device
from support.worker.declaration import declare


def train(ring: Any, _gate: Any, **_: Any) -> dict[str, float]:
    """Train, and return the traffic in each direction in gradient sizes per step.

    The result is the median over the steps, because five steps include redundant computation.
    """
    device = select_device("fake")
    # The import registers the device, so only workers may perform it.
    from support.fake_device import counters

    data, model, optimizer = build(device)
    gradient_bytes = sum(parameter.nbytes for parameter in model.parameters())
    declare(ring, model=model, optimizer=optimizer)
    traffic: dict[str, list[float]] = {"to_host": [], "to_device": []}
    options = {
        "micro_batch": SCHEDULE.micro_batch,
        "slots": SCHEDULE.slots,
        "epochs": SCHEDULE.epochs,
    }
    for step in ring.steps(data, block_size=4, **options):
        for x, y in step:
            step.backward(nn.functional.mse_loss(model(x.to(device)), y.to(device)))
        optimizer.step()
        for direction, sizes in traffic.items():
            sizes.append(counters.pop(direction, 0) / gradient_bytes)
    return {direction: statistics.median(sizes) for direction, sizes in traffic.items()}
