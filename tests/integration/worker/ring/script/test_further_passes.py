"""Tests that optimizers that iterate over a step several times match plain PyTorch."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import reknit
from reknit.config.child_process_env import Endpoint
from reknit.worker.process import script_misuse
from support.scripts.passes import ROWS, X, Y, backward, lbfgs, net
from support.worker.loop_bodies import equal, plain, train
from support.worker_group import WorkerGroup


@pytest.fixture(autouse=True)
def no_earlier_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(script_misuse, "_warned", set())


def test_lbfgs_matches_plain_torch() -> None:
    model = net()
    optimizer = torch.optim.LBFGS(model.parameters(), max_iter=6, line_search_fn="strong_wolfe")
    losses = []
    for _ in range(5):
        last = 0.0

        def closure() -> torch.Tensor:
            nonlocal last
            optimizer.zero_grad()
            loss = F.cross_entropy(model(X), Y)
            loss.backward()
            last = loss.item()
            return loss

        optimizer.step(closure)
        losses.append(last)
    assert [float.fromhex(loss) for loss in lbfgs(None)] == pytest.approx(losses, abs=2e-3)
    assert losses[-1] < 0.05


@pytest.mark.slow
def test_lbfgs_result_is_identical_after_worker_death(endpoint: Endpoint, tmp_path: Path) -> None:
    expected = lbfgs(None)
    with WorkerGroup(endpoint, tmp_path, "support.scripts.passes:lbfgs", joins=False) as group:
        group.start("w0", "w1", "w2", hold={"w2": (2, 0)})
        group.world("w0", "w1", "w2")
        group.held("w2")
        group.kill("w2")
        group.world("w0", "w1")
        assert group.finish("w0", "w1") == {"w0": expected, "w1": expected}


def test_second_pass_uses_current_weights() -> None:
    """As in sharpness-aware minimization: perturb the weights, compute the gradient, restore them,
    and step.
    """

    def sharp(step: Any, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        for batch in step:
            backward(step, model, batch)
        assert step.loss == pytest.approx(F.cross_entropy(model(X), Y).item())
        up = [0.05 * p.grad for p in model.parameters() if p.grad is not None]
        with torch.no_grad():
            for p, u in zip(model.parameters(), up, strict=True):
                p.add_(u)
        for batch in step:
            backward(step, model, batch)
        loss = F.cross_entropy(model(X), Y)
        assert step.loss == pytest.approx(loss.item())
        for p, g in zip(
            model.parameters(), torch.autograd.grad(loss, list(model.parameters())), strict=True
        ):
            torch.testing.assert_close(p.grad, g)
        with torch.no_grad():
            for p, u in zip(model.parameters(), up, strict=True):
                p.sub_(u)
        optimizer.step()

    train(sharp, micro_batch=24)


def test_pass_without_backward_keeps_gradient() -> None:
    def inspect_batches(step: Any, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        for batch in step:
            backward(step, model, batch)
        loss = step.loss
        assert sum(len(x) for x, _ in step) == 32
        assert step.loss == loss
        for _ in step:
            break
        optimizer.step()

    assert equal(train(inspect_batches), train(plain))


def test_failure_names_slot_when_script_raises_in_further_pass() -> None:
    def fail_in_third_slot(step: Any) -> None:
        for slot, _ in enumerate(step):
            if slot == 2:
                raise ValueError("bad sample")

    model = net()
    state = reknit.State(model=model)
    with reknit.join(state) as ring:
        for step in ring.steps(ROWS, micro_batch=24, slots=4, epochs=2):
            loop = ring._session.loop
            assert loop.failure_context == (None, ())
            for batch in step:
                backward(step, model, batch)
            with pytest.raises(ValueError, match="bad sample"):
                fail_in_third_slot(step)
            slot, samples = loop.failure_context
            assert (slot, len(samples)) == (2, 24)
