"""The soak test's reference for restart mode: one plain process computes for all ranks.

The samples of each step come from torch's sampler at a fixed size. Dropout and rounding depend on
the world size, so the weights are computed for each size at which the run has completed the step.
If the run has repeated a step at another size, both results are valid, and the reference continues
from each.

The argument is the directory for records, which contains `HISTORY_FILE`.
"""

from __future__ import annotations

import copy
import dataclasses
import functools
import json
import sys
from collections.abc import Iterator
from pathlib import Path

import torch
from soak_model import build, digest, seed_dropout
from soak_records import EPOCHS, GLOBAL_BATCH, HISTORY_FILE, MICRO_BATCH, STEPS_PER_EPOCH, Recorder
from torch.nn import functional
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, TensorDataset


@dataclasses.dataclass
class Training:
    """The training state between two steps, with the state of each rank's global generator."""

    model: torch.nn.Module
    optimizer: torch.optim.Optimizer
    generators: list[torch.Tensor]


def global_batches(data: TensorDataset) -> Iterator[list[int]]:
    sampler = DistributedSampler(data, num_replicas=1, rank=0)
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        yield from BatchSampler(sampler, GLOBAL_BATCH, drop_last=False)


def train_step(
    before: Training, data: TensorDataset, samples: list[int], step: int, size: int
) -> Training:
    """Return the state after one optimizer step at a world size."""
    model, optimizer = copy.deepcopy((before.model, before.optimizer))
    generators = []
    gradients = []
    for rank in range(size):
        if size == len(before.generators):
            torch.set_rng_state(before.generators[rank])
            if step % STEPS_PER_EPOCH == 0:
                iter(DataLoader(data))  # A loader draws a seed at the start of each epoch.
        else:
            seed_dropout(step, rank)
        optimizer.zero_grad()
        micro_batches = torch.tensor(samples[rank::size]).split(MICRO_BATCH)
        for indices in micro_batches:
            inputs, targets, _ = data[indices]
            (functional.mse_loss(model(inputs), targets) / len(micro_batches)).backward()
        gradients.append([parameter.grad / size for parameter in model.parameters()])
        generators.append(torch.get_rng_state())
    for parameter, *addends in zip(model.parameters(), *gradients, strict=True):
        # The script's communication hook adds in rank order.
        parameter.grad = functools.reduce(torch.add, addends)
    optimizer.step()
    return Training(model, optimizer, generators)


def main(directory: Path) -> None:
    recorder = Recorder(directory)
    history = json.loads((directory / HISTORY_FILE).read_text())
    data, model, optimizer = build()
    states = [Training(model, optimizer, generators=[])]
    for step, (observed, samples) in enumerate(zip(history, global_batches(data), strict=False)):
        recorder.samples(step, samples)
        results = [
            train_step(state, data, samples, step, size)
            for state in states
            for size in observed["sizes"]
        ]
        by_digest = {digest(result.model): result for result in results}
        for value in by_digest:
            recorder.weights(step, value)
        # A rank records each state before it can save it, so the run cannot have continued from any
        # other state.
        states = [result for value, result in by_digest.items() if value in observed["digests"]]


if __name__ == "__main__":
    main(Path(sys.argv[1]))
