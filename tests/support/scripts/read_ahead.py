"""Ways to request a micro-batch before the previous one was processed, and training scripts that
use them.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
import torch.nn.functional as F

from support.scripts.passes import ROWS, net
from support.worker.declaration import declare


def one_ahead(step: Any) -> Iterator[Any]:
    """Hold the following micro-batch while the script processes the current one, as a CUDA
    prefetcher does.
    """
    batches = iter(step)
    current = next(batches, None)
    while current is not None:
        following = next(batches, None)
        yield current
        current = following


READERS: dict[str, Callable[[Any], Iterable[Any]]] = {
    "list": list,
    "one_ahead": one_ahead,
    "pairwise": lambda step: (first for first, _ in itertools.pairwise(step)),
}


def train(ring: Any, _gate: Any, reader: str, slots: int, plain_backward: bool, **_: Any) -> None:
    """Train on the micro-batches that the named reader yields."""
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    declare(ring, model=model, optimizer=optimizer)
    for step in ring.steps(ROWS, micro_batch=8, slots=slots):
        for x, y in READERS[reader](step):
            loss = F.cross_entropy(model(x), y)
            if plain_backward:
                loss.backward()
            else:
                step.backward(loss)
        optimizer.step()


def continue_on_one_worker(ring: Any, _gate: Any, **_: Any) -> list[str]:
    """Train and return the weight sums.

    In step 1, w1 leaves out its micro-batches without `step.skip`.
    """
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    declare(ring, model=model, optimizer=optimizer)
    for step in ring.steps(ROWS, micro_batch=8, slots=4):
        for x, y in step:
            if (ring.id, step.index) == ("w1", 1):
                continue
            step.backward(F.cross_entropy(model(x), y))
        optimizer.step()
    return [float(p.double().sum()).hex() for p in model.parameters()]
