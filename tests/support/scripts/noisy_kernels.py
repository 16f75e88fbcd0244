"""A training script with a kernel that flips the last bit of a gradient, as nondeterministic GPU
kernels do.
"""

from __future__ import annotations

import importlib
import itertools
from typing import Any

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

from support.cases import sha
from support.worker.declaration import declare

FAULT_STEP = 4
"""A step with redundant computation.

It follows the first steps, in which a noisy run is marked as inexact.
"""


class FlipLastBit(torch.autograd.Function):
    """The identity.

    Its backward pass flips the last bit of one element of the gradient, unless `index` is None.
    """

    @staticmethod
    def forward(ctx: Any, tensor: torch.Tensor, index: int | None) -> torch.Tensor:
        ctx.index = index
        return tensor.clone()

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, None]:
        if ctx.index is None:
            return gradient, None
        flipped = gradient.cpu().clone(memory_format=torch.contiguous_format)
        flipped.view(-1).view(torch.int32)[ctx.index] ^= 1
        return flipped.to(gradient.device), None


def train(
    ring: Any,
    _gate: Any,
    *,
    noise: str,
    device: str = "fake",
    deterministic: bool = False,
    benchmark: bool = False,
    fault: str = "",
    **_: Any,
) -> str:
    """Train on the workers w0, w1 and so on, and return a hash of the weights.

    Args:
        noise: "always" flips a different bit in each call. "rarely" flips a bit on w1 in step 2
            only. "per process" flips the same bit in each call on the workers with odd numbers.
        fault: What goes wrong on w1 from `FAULT_STEP` on: its "data" changes, it must "skip" its
            micro-batches, or its "optimizer" computes a different update.
    """
    # The import registers the device for the whole process, so only workers may perform it.
    if device == "fake":
        importlib.import_module("support.fake_device")
    torch.use_deterministic_algorithms(deterministic)
    torch.backends.cudnn.benchmark = benchmark
    torch.manual_seed(0)
    features = torch.randn(120, 32)
    data = TensorDataset(features, torch.randn(120, 32))
    model = nn.Linear(32, 32).to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, foreach=False)
    declare(ring, model=model, optimizer=optimizer)
    number = int(ring.id[1:])
    calls = itertools.count(200 * number)
    for step in ring.steps(data, micro_batch=2, slots=6, epochs=1, seed=0):
        active_fault = fault if number == 1 and step.index >= FAULT_STEP else ""
        if active_fault == "data" and step.index == FAULT_STEP:
            features += 1
        for x, y in step:
            index = {
                "always": next(calls),
                "rarely": 0 if (number, step.index) == (1, 2) else None,
                "per process": 0 if number % 2 else None,
            }[noise]
            try:
                if active_fault == "skip":
                    raise MemoryError("no memory here")
                output = F.linear(x.to(device), FlipLastBit.apply(model.weight, index), model.bias)
                step.backward((output - y.to(device)).square().mean())
            except MemoryError:
                step.skip()
        if active_fault == "optimizer":
            optimizer.param_groups[0]["lr"] = 0.1001
        optimizer.step()
    return sha([{name: value.cpu() for name, value in model.state_dict().items()}])
