"""A script for tests of joins, in which the joining worker can fail."""

from __future__ import annotations

import resource
from typing import Any

import psutil
import torch

from support.scripts.leavers import digest
from support.scripts.passes import ROWS, backward, net
from support.worker.declaration import declare

STEPS = 12
SLOTS = 4


def train(
    ring: Any,
    gate: Any,
    *,
    steps: int = STEPS,
    decays: bool = False,
    evaluates: bool = False,
    table_bytes: int = 0,
    free_bytes: int | None = None,
    raises: str = "",
    raises_from: int = 0,
    **_: Any,
) -> dict[str, Any]:
    """Train, and return the final state, the completed steps and the number of micro-batches.

    Args:
        decays: Whether each step changes the state before its micro-batch loop.
        evaluates: Whether evaluations before and after some micro-batch loops affect the state.
        table_bytes: The size of a further tensor in the state.
        free_bytes: How much the address space may grow after this worker has registered.
        raises: Raise an exception "before" or "after" the micro-batch loop.
    """
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    table = torch.zeros(table_bytes, dtype=torch.uint8)
    state = declare(ring, model=model, optimizer=optimizer, table=table, begun=0, score=0.0)
    loop = ring.steps(ROWS, micro_batch=8, slots=SLOTS, steps=steps)
    if free_bytes is not None:
        limit = psutil.Process().memory_info().vms + free_bytes
        resource.setrlimit(resource.RLIMIT_AS, (limit, limit))

    def fail_if_requested(place: str, index: int) -> None:
        if place == raises and index >= raises_from:
            raise ValueError(f"in step {index}")

    def evaluate() -> float:
        means = ring.evaluate(ROWS, lambda batch: {"x": model(batch[0]).mean()}, micro_batch=24)
        return means["x"]

    completed = []
    computed = 0
    for step in loop:
        fail_if_requested("before", step.index)
        if decays:
            state.begun += 1
            optimizer.param_groups[0]["lr"] *= 0.9
            with torch.no_grad():
                model[0].weight.mul_(0.99)
        score = evaluate() if evaluates and step.index % 2 else 0.0
        for number, batch in enumerate(step):
            gate.hold_if_requested(step.index, number)
            backward(step, model, batch)
            computed += 1
        fail_if_requested("after", step.index)
        optimizer.step()
        state.score += score + (evaluate() if evaluates and step.index % 3 else 0.0)
        completed.append(step.index)
    final = [digest(model), state.begun, state.score, optimizer.param_groups[0]["lr"]]
    return {"final": final, "completed": completed, "computed": computed}
