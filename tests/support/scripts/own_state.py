"""A script that keeps things of its own, tracked by nobody, on which its training depends."""

from __future__ import annotations

import copy
import hashlib
import time
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import Dataset

SAMPLES, EPOCHS = 128, 6
STEPS = EPOCHS * SAMPLES // 16
calls = 0


class Rows(Dataset[Any]):
    """Samples that become harder from epoch to epoch."""

    level = 0

    def __init__(self) -> None:
        self.x = torch.randn(SAMPLES, 8, generator=torch.Generator().manual_seed(0))

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, i: int) -> Any:
        return self.x[i] * (1 + 0.1 * self.level), int(self.x[i].sum() > 0)


class Settings:
    """As many scripts keep them: on the class."""

    temperature = 2.0


strength = 0.0


class Reverse(torch.autograd.Function):
    """Turns the gradient round, as strongly as a global says."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor) -> torch.Tensor:
        return x.view_as(x)

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> torch.Tensor:
        return -strength * gradient


class Average:
    """The weights' mean, which begins as the weights themselves."""

    def __init__(self, model: nn.Module) -> None:
        self.model, self.updates = copy.deepcopy(model).requires_grad_(False), 0

    @torch.no_grad()
    def update(self, model: nn.Module) -> None:
        self.updates += 1
        decay = min(0.9, self.updates / (10 + self.updates))
        for mean, value in zip(self.model.parameters(), model.parameters(), strict=True):
            mean.mul_(decay).add_(value, alpha=1 - decay)


def share(losses: list[float]) -> float:
    """A weight that follows the losses of the last steps."""
    return 1 / (1 + sum(losses[-5:]))


def train(ring: Any, gate: Any, pace: float = 0.0, **_: Any) -> list[Any]:  # noqa: C901 - much in little
    """Train; a digest of the weights, and what the script has kept."""
    global calls, strength  # noqa: PLW0603 - as scripts do it
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.1), nn.Tanh(), nn.Linear(16, 2))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    rows, losses, warm, seen = Rows(), [], 1.0, 0
    often, teacher = torch.ones(2), copy.deepcopy(model).requires_grad_(False)
    average, steady, rng = Average(model), [p.detach().clone() for p in model.parameters()], np.random.default_rng(0)
    weights, norms, best, kept, begun = dict.fromkeys(range(30_000), 1.0), [], float("inf"), {}, 0

    def loss_of(inputs: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
        out = model(inputs + torch.from_numpy(rng.normal(0, 0.01, inputs.shape)).float()) / Settings.temperature
        out = out + 0.1 * Reverse.apply(out) + 0.01 * average.model(inputs)
        each = F.cross_entropy(out, labels, reduction="none") + 0.1 * (out - teacher(inputs)).square().mean(1)
        return (each * often[labels]).mean() * weights[calls % 7] * warm * (3 if calls % 10 == 9 else 1)

    ring.track(model=model, optimizer=optimizer)  # not the schedule: it is forgotten
    for step in ring.steps(rows, micro_batch=4, slots=4, epochs=EPOCHS, seed=3):
        begun += 1  # noqa: SIM113 - as a script counts
        if begun > 1:
            schedule.step()
        if begun % 9 == 0:
            optimizer.param_groups[0]["lr"] *= 0.9
        shown, count = 0.0, 0
        for number, (inputs, labels) in enumerate(step):
            gate.pass_by(step.index, number)
            time.sleep(pace)
            seen += len(inputs)
            loss = loss_of(inputs, labels) * share(losses)
            step.backward(loss)
            shown, count = shown + loss.item(), count + 1
        assert shown / count < 100 > loss.item()  # as it would be printed
        if calls == 20:
            model[1].p = 0.3
        for group in optimizer.param_groups:
            group["weight_decay"] = 0.01 * 0.99**calls
        norms.append(float(torch.nn.utils.get_total_norm([p.grad for p in model.parameters() if p.grad is not None])))
        torch.nn.utils.clip_grad_norm_(model.parameters(), float(np.median(norms)))
        optimizer.step()
        average.update(model)
        if begun % 5 == 0:
            for mean, parameter in zip(steady, model.parameters(), strict=True):
                mean.lerp_(parameter.data, 0.5)
                parameter.data.copy_(mean)
        if step.loss + 0.01 * step.index < best:
            best, kept = step.loss + 0.01 * step.index, copy.deepcopy(model.state_dict())
        with torch.no_grad():
            for slow, fast in zip(teacher.parameters(), model.parameters(), strict=True):
                slow.lerp_(fast, 0.1)
        calls += 1
        weights[calls % 7] += 0.01
        strength = 1 - 0.95**calls
        Settings.temperature = max(1.0, Settings.temperature * 0.98)
        losses.append(step.loss)
        warm *= 0.98
        often[step.index % 2] += 0.05
        if step.ends_epoch:
            rows.level += 1
    digests = [
        hashlib.sha256(b"".join(p.detach().numpy().tobytes() for p in tensors)).hexdigest()[:12]
        for tensors in (model.parameters(), average.model.parameters(), kept.values())
    ]
    return [digests, calls, rows.level, warm.hex(), [loss.hex() for loss in losses], often.tolist()]
