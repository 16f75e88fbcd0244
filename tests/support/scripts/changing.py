"""Training scripts that modify the model during the run or use unusual buffers."""

from __future__ import annotations

import copy
import hashlib
import time
from typing import Any

import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils import parametrizations, prune
from torch.utils.data import TensorDataset

from support.worker.declaration import declare

SAMPLES, MICRO_BATCH, SLOTS, EPOCHS = 200, 4, 4, 5
CHANGES = 5
"""The step before which the first modification happens.

Further modifications follow at the same interval.
"""


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first, self.norm, self.second, self.head = (
            nn.Linear(8, 16),
            nn.BatchNorm1d(16),
            nn.Linear(16, 16),
            nn.Linear(16, 2),
        )
        self.noise, self.sharpness, self.calls = nn.Dropout(0.0), 1.0, 0

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.calls += 1
        hidden = self.noise(torch.tanh(self.second(self.norm(torch.tanh(self.first(x))))))
        return self.head(hidden) * self.sharpness


class Adapted(nn.Module):
    """A frozen linear layer with a low-rank adapter, as in LoRA."""

    def __init__(self, base: nn.Linear) -> None:
        super().__init__()
        self.base = base.requires_grad_(False)
        self.down = nn.Parameter(torch.randn(2, base.in_features) * 0.1)
        self.up = nn.Parameter(torch.zeros(base.out_features, 2))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.base(x) + x @ self.down.T @ self.up.T


class BufferModule(nn.Module):
    """A module with many kinds of buffers, which each micro-batch partially updates."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer(
            "bank", torch.randn(SAMPLES, 3, generator=torch.Generator().manual_seed(2))
        )
        self.register_buffer("lost", torch.zeros(SAMPLES))
        self.register_buffer("labels", torch.full((SAMPLES,), -1))
        self.register_buffer("visited", torch.zeros(SAMPLES, dtype=torch.bool))
        self.register_buffer("seen", torch.tensor(0.0))
        self.register_buffer("counted", torch.tensor(0))
        self.register_buffer("least", torch.full((8,), float("inf")))
        self.register_buffer("most", torch.full((8,), -float("inf")))
        self.register_buffer("scale", None)
        self.register_buffer("mask", torch.ones(2, 2).tril(), persistent=False)
        self.register_buffer("cache", None, persistent=False)

    def forward(self, x: torch.Tensor, ids: torch.Tensor) -> torch.Tensor:
        self.bank[ids] = F.normalize(x[:, :3].detach(), dim=1)
        self.lost[ids] = x.detach().square().mean(1)
        self.labels[ids] = (x.sum(1) > 0).long()
        self.visited[ids] = True
        self.seen += len(x)
        self.counted += len(x)
        self.least = torch.minimum(self.least, x.detach().amin(0))
        self.most = torch.maximum(self.most, x.detach().amax(0))
        if self.scale is None:
            self.scale = x.detach().std(0)  # Initialized lazily from the first micro-batch.
        size = 2 + int(ids.max()) % 7
        if size > len(self.mask):
            self.mask = torch.ones(size, size).tril()
        self.cache = self.mask.to(torch.float64) if size % 2 else self.mask.half()
        return x / (self.scale + 1) * self.mask[0, 0] * self.cache[0, 0].to(x.dtype)


def initial_model(case: str) -> Net:
    """Return the model as the case sets it up before training."""
    model = Net()
    if case.startswith("unfrozen"):
        model.requires_grad_(False)
        model.head.requires_grad_(True)
    if case == "masked":
        prune.identity(model.second, "weight")
    return model


def unfreeze(at: int, model: Any, optimizer: torch.optim.Optimizer) -> None:
    """Change the parameters that are trained from step `at` on."""
    if at == CHANGES:
        model.second.requires_grad_(True)
        optimizer.add_param_group({"params": model.second.parameters(), "lr": 0.02})
    if at == 2 * CHANGES:
        model.first.requires_grad_(True)
        model.norm.requires_grad_(True)
        optimizer.add_param_group({"params": [*model.first.parameters(), *model.norm.parameters()]})
    if at == 3 * CHANGES:
        model.head.requires_grad_(False)


def change(
    case: str, at: int, model: Any, optimizer: torch.optim.Optimizer, criterion: Any
) -> None:
    """Apply the modification that the case makes before the micro-batches of step `at`."""
    if case == "unfrozen too early":
        unfreeze(at, model, optimizer)
    elif case == "settings" and at >= CHANGES:
        # Attributes are not state, so they are set in every step. The training mode is state.
        model.noise.p, model.sharpness, criterion.label_smoothing = 0.3, 0.5, 0.1
        if at == 2 * CHANGES:
            model.norm.eval()
    elif case == "in turns":
        model.first.requires_grad_(at % 3 == 0)
        model.head.requires_grad_(at % 3 != 0)
    elif case == "replaced" and at == CHANGES:
        model.second = Adapted(model.second)
        model.head = nn.Linear(16, 2)
        parametrizations.weight_norm(model.first)
        original = model.first.parametrizations.weight
        new_parameters = [
            model.second.down,
            model.second.up,
            *model.head.parameters(),
            original.original0,
            original.original1,
        ]
        optimizer.add_param_group({"params": new_parameters})
    elif case == "pruned" and at == CHANGES:
        prune.l1_unstructured(model.second, "weight", amount=0.5)
    elif case == "masked" and at in (CHANGES, 6 * CHANGES):
        prune.l1_unstructured(
            model.second, "weight", amount=0.5, importance_scores=model.second.weight_orig.detach()
        )


def train(ring: Any, gate: Any, case: str, pace: float = 0.0, **_: Any) -> list[str]:
    """Train, and return a digest of the parameters and buffers, and the last loss."""
    torch.manual_seed(1)
    x = torch.randn(SAMPLES, 8)
    data = TensorDataset(x, (x.sum(1) > 0).long(), torch.arange(SAMPLES))
    model = initial_model(case)
    keeping = BufferModule() if case == "buffers" else None
    criterion = nn.CrossEntropyLoss()
    teacher = copy.deepcopy(model).requires_grad_(False) if case == "teacher" else None
    optimizer = torch.optim.Adam([p for p in model.parameters() if p.requires_grad], lr=0.01)
    values = declare(ring, model=model, optimizer=optimizer, criterion=criterion, grown=0)
    declare(
        ring,
        **{
            name: one
            for name, one in {"keeping": keeping, "teacher": teacher}.items()
            if one is not None
        },
    )
    if keeping is not None:
        ring.merge("keeping.*", "mean")  # Later declarations take precedence.
        ring.merge("keeping.counted", "sum")
        ring.merge("keeping.seen", "sum")
        ring.merge("keeping.least", "min")
        ring.merge("*.most", "max")
    for step in ring.steps(data, micro_batch=MICRO_BATCH, slots=SLOTS, epochs=EPOCHS, seed=3):
        change(case, step.index, model, optimizer, criterion)
        for number, (inputs, labels, ids) in enumerate(step):
            gate.hold_if_requested(step.index, number)
            time.sleep(pace)
            if case == "two halves":  # GANs alternate between frozen parts in this way.
                model.first.requires_grad_(False)
                step.backward(F.cross_entropy(model(inputs), labels) / 2)
                model.first.requires_grad_(True)
                model.head.requires_grad_(False)
                step.backward(F.cross_entropy(model(inputs), labels) / 2)
                model.head.requires_grad_(True)
                model.first.requires_grad_(False)
            else:
                out = model(inputs if keeping is None else keeping(inputs, ids))
                loss = criterion(out, labels) * (1 + 0.01 * values.grown)
                if teacher is not None:
                    loss = loss + F.mse_loss(out, teacher(inputs).detach())
                step.backward(loss)
        optimizer.step()
        if case == "unfrozen":
            unfreeze(step.index + 1, model, optimizer)
        if case == "counter":
            values.grown += 1
        if teacher is not None:
            with torch.no_grad():
                for mean, now in zip(teacher.parameters(), model.parameters(), strict=True):
                    mean.lerp_(now, 0.1)
    if keeping is not None:
        check(keeping, x)
    return [digest(model, *([keeping] if keeping is not None else [])), step.loss.hex()]


def check(keeping: Any, x: torch.Tensor) -> None:
    """Check the buffers against the values that result from seeing every sample once per epoch."""
    assert torch.allclose(keeping.bank, F.normalize(x[:, :3], dim=1), atol=1e-6)
    assert torch.allclose(keeping.lost, x.square().mean(1))
    assert torch.equal(keeping.labels, (x.sum(1) > 0).long())
    assert keeping.visited.all()
    assert int(keeping.counted) == int(keeping.seen) == SAMPLES * EPOCHS
    assert torch.equal(keeping.least, x.amin(0))
    assert torch.equal(keeping.most, x.amax(0))


def digest(*modules: nn.Module) -> str:
    """Return a digest of all parameters and persistent buffers."""
    hasher = hashlib.sha256()
    for module in modules:
        for name, tensor in module.state_dict().items():
            hasher.update(
                name.encode() + tensor.contiguous().view(-1).view(torch.uint8).numpy().tobytes()
            )
    return hasher.hexdigest()[:16]


def fade(ring: Any, _gate: Any, **_: Any) -> int:
    """Halve the weights before the micro-batches of each step.

    In a consistent snapshot, all weights are equal.
    """
    model = nn.Linear(1, 8_000_000, bias=False)
    nn.init.ones_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    declare(ring, model=model, optimizer=optimizer)
    for step in ring.steps(TensorDataset(torch.ones(60, 1)), micro_batch=1, slots=1, epochs=1):
        with torch.no_grad():
            model.weight.mul_(0.5)
        for (ones,) in step:
            step.backward(model(ones).mean())
        optimizer.step()
    return step.index
