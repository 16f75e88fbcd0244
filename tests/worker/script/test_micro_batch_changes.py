"""What one micro-batch leaves for the next is refused by name; caches and counters are not."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import Dataset, TensorDataset

import reknit
from reknit.runtime.errors import UsageError
from reknit.worker.process import script_misuse
from support.scripts.passes import X, Y, net
from support.worker.small_loop import Loss, run


@pytest.fixture(autouse=True)
def nothing_said(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(script_misuse, "_said", set())


def by_mean() -> Loss:
    mean = 5.0

    def loss_of(model: nn.Module, batch: Any, _: int) -> torch.Tensor | None:
        nonlocal mean
        loss = F.cross_entropy(model(batch[0]), batch[1])
        if loss.item() > 1.3 * mean:
            return None
        mean = 0.9 * mean + 0.1 * loss.item()
        return loss

    return loss_of


def by_last_loss() -> Loss:
    last = torch.ones(len(X))

    def loss_of(model: nn.Module, batch: Any, _: int) -> torch.Tensor:
        each = F.cross_entropy(model(batch[0]), batch[1], reduction="none")
        loss = (each * last[batch[2]]).mean()
        last[batch[2]] = each.detach()
        return loss

    return loss_of


def by_position() -> Loss:
    return lambda model, batch, number: F.cross_entropy(model(batch[0]), batch[1]) * (2 if number == 0 else 1)


def by_hidden_state() -> Loss:
    kept = [torch.zeros(8)]

    def loss_of(model: nn.Module, batch: Any, _: int) -> torch.Tensor:
        inputs = batch[0] + kept[-1]
        kept.append(inputs.mean(0))
        return F.cross_entropy(model(inputs), batch[1])

    return loss_of


@pytest.mark.parametrize(
    ("loss", "name"),
    [(by_mean, "mean"), (by_last_loss, "last"), (by_position, "number"), (by_hidden_state, "kept")],
)
def test_what_another_micro_batch_has_left_is_refused_by_name(loss: Callable[[], Loss], name: str) -> None:
    with pytest.raises(UsageError, match=rf"the (loss|training) depends on \S*{name},") as error:
        run(loss())
    assert error.value.hint


class Cached(Dataset[Any]):
    """Makes each sample once."""

    def __init__(self) -> None:
        self.made: dict[int, Any] = {}
        self.fetched = 0

    def __len__(self) -> int:
        return len(X)

    def __getitem__(self, i: int) -> Any:
        self.fetched += 1
        if i not in self.made:
            self.made[i] = X[i] * 2, int(Y[i])
        return self.made[i]


def test_caches_and_counters_are_no_mistake(capsys: pytest.CaptureFixture[str]) -> None:
    total, seen, longest, mask = 0.0, 0, 0, torch.ones(0)

    def loss_of(model: nn.Module, batch: Any, number: int) -> torch.Tensor | None:
        nonlocal total, seen, longest, mask
        size = 1 + int(batch[1].sum())
        if size > longest:
            longest, mask = size, torch.ones(size)
        loss = F.cross_entropy(model(batch[0] * mask[0]), batch[1])
        total += loss.item()
        seen += 1
        if number % 2 == 0 or seen % 10 == 0:
            loss_now, current = loss.item(), total / seen
            print(f"{loss_now:.3f} {current:.3f}")
        if not torch.isfinite(loss):
            return None
        return loss

    run(loss_of, Cached())
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(("norm", "at"), [([1.0], 0), ({"mean": 1.0}, "mean")], ids=["list", "dict"])
def test_a_hook_on_a_gradient_that_keeps_something_is_refused_by_name(norm: Any, at: Any) -> None:
    """It scales by a running norm: that of the micro-batches which this worker has had."""

    def scaled(gradient: torch.Tensor) -> torch.Tensor:
        norm[at] = 0.9 * norm[at] + 0.1 * float(gradient.norm())
        return gradient / norm[at]

    model = net()
    next(model.parameters()).register_hook(scaled)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def train() -> None:
        with reknit.join() as ring:
            ring.track(model=model, optimizer=optimizer)
            for step in ring.steps(TensorDataset(X, Y), micro_batch=8, slots=4, epochs=6, seed=0):
                for inputs, labels in step:
                    step.backward(F.cross_entropy(model(inputs), labels))
                optimizer.step()

    with pytest.raises(UsageError, match=r"norm, which each micro-batch changes"):
        train()
