"""A script that believes in five processes, and measures with collectives: before, between and after its steps."""

from __future__ import annotations

import time
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from reknit.worker.torchrun_script.collectives import process_group
from reknit.worker.torchrun_script.collectives.call_identity import CallsInRing
from reknit.worker.torchrun_script.collectives.functions_run_per_process import CollectiveScope

SIZE = 5
DATA = TensorDataset(torch.arange(48.0).unsqueeze(1))


def number_of(worker: str) -> int:
    """Which process a worker is."""
    return int(worker[1:]) if worker != "solo" else 0


class Script(CallsInRing):
    """The script as its collectives see it."""

    def __init__(self, ring: Any) -> None:
        self.size = SIZE
        self._number = number_of(ring.id)
        session = ring._session
        super().__init__(session, size=SIZE, number=self._number, zero=lambda: session.members[0])

    def rank(self) -> int:
        return self._number

    def own(self, value: int, rank: int) -> int:
        return rank

    def in_step(self) -> bool:
        return False

    def computes(self) -> bool:
        return False

    def exchange_in_step(self, given: Any) -> None:
        return None


def train(ring: Any, gate: Any) -> dict[str, Any]:
    """Train a little; return what each evaluation found, bit for bit."""
    torch.manual_seed(0)
    scope = CollectiveScope()
    scope.join(Script(ring))
    process_group.begin(scope)
    model = nn.Sequential(nn.Linear(1, 8), nn.Tanh(), nn.Linear(8, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
    ring.track(model=model, optimizer=optimizer)
    history: list[float] = []

    @scope.function
    def evaluate(loader: Any, place: str) -> str:
        total, count = torch.zeros(()), torch.zeros(())
        with torch.no_grad():
            for (x,) in loader:
                scope.reads()
                total += F.mse_loss(model(x), x, reduction="sum")
                count += len(x)
        if gate.wanted(f"{place} {int(dist.get_rank())}"):
            gate.hold(f"{place} {int(dist.get_rank())}")
        dist.all_reduce(total)
        history.append(float(total))
        dist.all_reduce(count)
        dist.barrier()
        return f"{float(total / count).hex()} of {int(count)} in {history}"

    run = [str(time.time_ns())]
    dist.broadcast_object_list(run, src=0)
    loader = DataLoader(DATA, 4, sampler=DistributedSampler(DATA, shuffle=False))
    found = {"first": evaluate(loader, "first")}
    for step in ring.steps(DATA, micro_batch=4, slots=SIZE, epochs=2, seed=1):
        for number, (x,) in enumerate(step):
            gate.pass_by(step.index, number)
            step.backward(F.mse_loss(model(x), x))
        optimizer.step()
        if step.index == 1:
            found["middle"] = evaluate(loader, "middle")
    found["end"] = evaluate(loader, "end")
    dist.destroy_process_group()
    return found | ({"run": run[0]} if ring.id != "solo" else {})
