"""A ring mode script for any type of device, and a plain loop that computes what its weights must
be.
"""

from __future__ import annotations

import functools
import importlib
import os
from typing import Any

import torch
from torch import nn
from torch.utils.data import TensorDataset

from reknit.job.sampling.sample_order import IndexedSchedule
from support.cases import sha
from support.ring.gloo_group import GlooGroup
from support.worker.declaration import declare

SCHEDULE = IndexedSchedule(slots=8, micro_batch=4, samples=117, epochs=4, seed=0)
"""The last step of an epoch has six micro-batches, of which the last has one sample."""


def select_device(kind: str, worker: str = "0") -> torch.device:
    """Return a worker's device. The last digit of its name selects the GPU."""
    if kind == "fake":
        importlib.import_module("support.fake_device")
        GlooGroup.device_type = "fake"
    if kind != "cuda":
        return torch.device(kind)
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    torch.use_deterministic_algorithms(True)
    return torch.device(kind, int(worker[-1]) % torch.accelerator.device_count())


def build(device: torch.device) -> tuple[TensorDataset, nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    data = TensorDataset(torch.randn(SCHEDULE.samples, 8), torch.randn(SCHEDULE.samples, 1))
    model = nn.Sequential(
        nn.Linear(8, 384), nn.Tanh(), nn.Linear(384, 385), nn.Tanh(), nn.Linear(385, 1)
    ).to(device)
    return data, model, torch.optim.AdamW(model.parameters(), lr=0.01, foreach=False)


def weights_hash(model: nn.Module) -> str:
    return sha([{name: value.cpu() for name, value in model.state_dict().items()}])


def train(
    ring: Any, gate: Any, *, device: str, block_size: int, may_share_gpu: bool = True, **_: Any
) -> dict[str, str]:
    """Train, and return a hash of the weights after each step."""
    if may_share_gpu:  # The module changes the environment, so only workers import it.
        importlib.import_module("harness.script_modules.shared_gpu")
    target = select_device(device, ring.id)
    data, model, optimizer = build(target)
    declare(ring, model=model, optimizer=optimizer)
    trail = {}
    options = {
        "micro_batch": SCHEDULE.micro_batch,
        "slots": SCHEDULE.slots,
        "epochs": SCHEDULE.epochs,
    }
    for step in ring.steps(data, block_size=block_size, **options):
        for number, (x, y) in enumerate(step):
            gate.hold_if_requested(step.index, number)
            step.backward(nn.functional.mse_loss(model(x.to(target)), y.to(target)))
        optimizer.step()
        trail[str(step.index)] = weights_hash(model)
    return trail


@functools.cache
def plain_loop(device: str, block_size: int, dtype: torch.dtype = torch.float32) -> dict[str, str]:
    """Return the hashes of a loop that adds the gradients in blocks.

    The fake device computes as the CPU does.
    """
    target = select_device("cpu" if device == "fake" else device)
    data, model, optimizer = build(target)
    parameters, trail, threads = list(model.parameters()), {}, torch.get_num_threads()
    torch.set_num_threads(1)
    for step in range(SCHEDULE.steps):
        batches = [
            SCHEDULE.slot_samples(step, slot).tolist() for slot in range(SCHEDULE.used_slots(step))
        ]
        slots = []
        for ids in batches:
            x, y = (tensor.to(target) for tensor in data[ids])
            gradients = torch.autograd.grad(nn.functional.mse_loss(model(x), y), parameters)
            slots.append(
                [gradient.to(dtype) * (len(ids) / SCHEDULE.micro_batch) for gradient in gradients]
            )
        count = torch.tensor(sum(map(len, batches)) / SCHEDULE.micro_batch, device=target)
        for parameter, terms in zip(parameters, zip(*slots, strict=True), strict=True):
            blocks = [
                functools.reduce(torch.add, terms[n : n + block_size])
                for n in range(0, len(terms), block_size)
            ]
            parameter.grad = functools.reduce(torch.add, blocks).float() / count
        optimizer.step()
        trail[str(step)] = weights_hash(model)
    torch.set_num_threads(threads)
    return trail
