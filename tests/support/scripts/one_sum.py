"""A ring mode script whose gradients are integers, so that any order of additions is exact."""

from __future__ import annotations

import importlib
from typing import Any

import torch
from torch import nn

from reknit.worker.ring import transports
from reknit.worker.ring.transports import group, tcp
from support.ring.gloo_group import GlooGroup, use_gloo
from support.scripts.on_device import select_device
from support.worker.declaration import declare

EPOCHS = 3
DATA = torch.randint(-99, 99, (64, 40_000), generator=torch.Generator().manual_seed(0)).float()
EXPECTED = (-EPOCHS * DATA.sum(0) / 16).tolist()
"""The final weights, if each sample is used once per epoch."""


def train(ring: Any, gate: Any, *, device: str, nccl: str = "", **_: Any) -> dict[str, Any]:
    """Train with default kernels. With `nccl`, gloo acts as an NCCL that "works" or "fails"."""
    importlib.import_module("harness.script_modules.shared_gpu")
    target = select_device(device, ring.id)
    torch.use_deterministic_algorithms(False)
    if nccl:
        use_gloo()
        transports.gpu_uuid = lambda _: ring.id
        group.DIAGNOSIS_TIMEOUT = 0.05
    if nccl == "fails":
        GlooGroup.connect = _fail

    sums = []
    ordered_sum = tcp.ordered_sum

    def record(links: Any, work: Any, digest: Any, start: int = 0) -> int:
        if gate.wanted("sum") and work.step == 5:
            gate.hold("sum")
        sums.append((len(work.terms), "device" if start else "host"))
        return ordered_sum(links, work, digest, start)

    tcp.ordered_sum = record
    model = nn.Linear(DATA.shape[1], 1, bias=False)
    nn.init.zeros_(model.weight)
    model.to(target)
    optimizer = torch.optim.SGD(model.parameters(), lr=1, foreach=False)
    declare(ring, model=model, optimizer=optimizer)
    for step in ring.steps(DATA, micro_batch=2, slots=8, epochs=EPOCHS):
        for number, batch in enumerate(step):
            gate.hold_if_requested(step.index, number)
            step.backward(model(batch.to(target)).mean())
        optimizer.step()
    return {"is_exact": model.weight[0].cpu().tolist() == EXPECTED, "sums": sums}


def _fail(*_: Any) -> None:
    raise RuntimeError("no response")
