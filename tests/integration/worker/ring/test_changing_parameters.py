"""Tests for runs whose trainable parameters change, and for buffers that cannot be averaged."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.ao.nn import qat
from torch.ao.quantization import get_default_qat_qconfig
from torch.utils.data import TensorDataset

import reknit
from reknit._utils.errors import UsageError
from reknit.config.child_process_env import Endpoint
from reknit.events import WorkerFailed, WorkerRefused
from reknit.worker.ring.gradients.buffers import UndeclaredBufferError
from support.scripts.changing import CHANGES, train
from support.worker_group import WorkerGroup, alone

SCRIPT = f"{train.__module__}:{train.__name__}"


CASES = ["unfrozen", "buffers", "replaced", "counter"]
MORE_CASES = ["in turns", "two halves", "pruned", "masked", "settings", "teacher"]
REFUSED = {
    "replaced": r"model\.(first|second)",  # w3's script has not created these layers.
    "pruned": r"model\.second.*prune\.identity",
}


@pytest.mark.parametrize("case", [*CASES, *MORE_CASES])
@pytest.mark.slow
def test_result_matches_single_worker_after_death_and_join(
    case: str, endpoint: Endpoint, tmp_path: Path
) -> None:
    expected = alone(SCRIPT, tmp_path, case=case)
    with WorkerGroup(endpoint, tmp_path, SCRIPT, case=case, pace=0.005) as group:
        group.verifies = case in {"settings", "counter", "teacher", "masked"}
        group.start("w0", "w1", "w2", hold={"w1": (CHANGES + 1, 0), "w2": (CHANGES + 2, 0)})
        group.world("w0", "w1", "w2")
        group.held("w1")
        group.kill("w1")
        group.world("w0", "w2")
        group.held("w2")
        group.start("w3")
        group.world("w0", "w2", "w3", planned=True)
        group.go("w2")
        if case in REFUSED:
            group.until(lambda: group.of(WorkerRefused))
            (refused,) = group.of(WorkerRefused)
            assert refused.worker == "w3"
            assert re.search(REFUSED[case], refused.reason)
            group.world("w0", "w2")
            assert group.finish("w0", "w2") == {"w0": expected, "w2": expected}
            return
        assert group.finish("w0", "w2", "w3") == dict.fromkeys(("w0", "w2", "w3"), expected)


@pytest.mark.slow
def test_worker_fails_if_it_joins_in_step_that_adds_parameter_group_too_early(
    endpoint: Endpoint, tmp_path: Path
) -> None:
    """The script adds the group before the inner loop, so the joining worker's optimizer already
    has it.
    """
    expected = alone(SCRIPT, tmp_path, case="unfrozen too early")
    with WorkerGroup(endpoint, tmp_path, SCRIPT, case="unfrozen too early", pace=0.005) as group:
        group.start("w0", "w1", hold={"w1": (2 * CHANGES, 0)})
        group.world("w0", "w1")
        group.held("w1")
        group.start("w2")
        group.kill("w1")
        group.world("w0", "w2")
        group.until(lambda: group.of(WorkerFailed))
        (failed,) = group.of(WorkerFailed)
        assert failed.worker == "w2"
        assert "more than one parameter group" in failed.error
        group.world("w0")
        assert group.finish("w0") == {"w0": expected}


# Single worker


def rows() -> TensorDataset:
    x = torch.randn(96, 8, generator=torch.Generator().manual_seed(0))
    return TensorDataset(x, (x.sum(1) > 0).long())


def test_unfreezing_matches_zero_learning_rate() -> None:
    def run(*, frozen: bool) -> list[torch.Tensor]:
        torch.manual_seed(1)
        body, head = nn.Linear(8, 16), nn.Linear(16, 2)
        model = nn.Sequential(body, nn.Tanh(), head)
        body.requires_grad_(not frozen)
        groups = [
            {"params": body.parameters(), "lr": 0.0 if not frozen else 0.1},
            {"params": head.parameters()},
        ]
        optimizer = torch.optim.SGD(groups, lr=0.1)
        state = reknit.State(model=model, optimizer=optimizer)
        with reknit.join(state) as ring:
            for step in ring.steps(rows(), micro_batch=4, slots=4, epochs=2, seed=0):
                if step.epoch == 1:
                    body.requires_grad_(True)
                    optimizer.param_groups[0]["lr"] = 0.1
                for inputs, labels in step:
                    step.backward(F.cross_entropy(model(inputs), labels))
                optimizer.step()
        return [p.detach().clone() for p in model.parameters()]

    assert all(torch.equal(a, b) for a, b in zip(run(frozen=True), run(frozen=False), strict=True))


class Growing(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("bank", torch.zeros(0, 8))

    def forward(self, x: torch.Tensor) -> None:
        self.bank = torch.cat([self.bank, x[: 1 + int(x[0, 0] > 0)]])


class Queue(nn.Module):
    """A key queue as in Momentum Contrast: keys are stored in columns at a moving pointer."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("keys", torch.randn(8, 64, generator=torch.Generator().manual_seed(4)))
        self.register_buffer("at", torch.zeros(1, dtype=torch.long))

    def forward(self, x: torch.Tensor) -> None:
        at = int(self.at)
        self.keys[:, at : at + len(x)] = x.T
        self.at[0] = (at + len(x)) % 64


class Stack(nn.Module):
    """A buffer that keeps the latest entries first."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("keys", torch.zeros(64, 8))

    def forward(self, x: torch.Tensor) -> None:
        self.keys = torch.cat([x, self.keys])[:64]


@pytest.mark.parametrize(("kind", "name"), [(Growing, "bank"), (Queue, "keys"), (Stack, "keys")])
def test_buffer_that_cannot_be_averaged_is_named_in_error(kind: type[nn.Module], name: str) -> None:
    def run() -> None:
        odd, model = kind(), nn.Linear(8, 2)
        state = reknit.State(odd=odd, model=model)
        with reknit.join(state) as ring:
            for step in ring.steps(rows(), micro_batch=4, slots=4, epochs=2, seed=0):
                for inputs, labels in step:
                    odd(inputs)
                    step.backward(F.cross_entropy(model(inputs), labels))
                assert step.index < 3

    with pytest.raises(UsageError, match=rf"odd\.{name}") as caught:
        run()
    assert caught.value.hint


class RunningMean(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("mean", torch.zeros(8))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.mean.lerp_(x.detach().mean(0), 0.1)
        return x


def train_first_layer(layer: nn.Module, *, slots: int = 4, declare: bool = False) -> None:
    model = nn.Sequential(layer, nn.Linear(8, 2))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    state = reknit.State(model=model, optimizer=optimizer)
    with reknit.join(state) as ring:
        if declare:
            ring.merge("*.mean", "mean")
        for step in ring.steps(rows(), micro_batch=4, slots=slots, seed=0):
            for inputs, labels in step:
                step.backward(F.cross_entropy(model(inputs), labels))
            optimizer.step()


def test_changing_buffer_of_custom_module_must_be_declared() -> None:
    with pytest.raises(UndeclaredBufferError) as caught:
        train_first_layer(RunningMean())
    assert "the buffer model.0.mean changes" in str(caught.value)


@pytest.mark.parametrize(("slots", "declare"), [(4, True), (1, False)])
def test_custom_buffer_is_updated_when_declared_or_with_one_slot(slots: int, declare: bool) -> None:
    layer = RunningMean()
    train_first_layer(layer, slots=slots, declare=declare)
    assert layer.mean.all()


@pytest.mark.parametrize("wrap", [nn.utils.spectral_norm, nn.utils.parametrizations.spectral_norm])
def test_buffers_of_torch_layers_need_no_declaration(
    wrap: Callable[[nn.Module], nn.Module],
) -> None:
    layer = wrap(nn.Linear(8, 8))
    before = next(layer.buffers()).clone()
    train_first_layer(layer)
    assert not torch.equal(next(layer.buffers()), before)


def per_channel_layer(*, fused: bool) -> nn.Module:
    qconfig = get_default_qat_qconfig("x86", version=int(fused))
    return qat.Linear(8, 8, qconfig=qconfig)


@pytest.mark.parametrize("fused", [False, True])
def test_per_channel_observer_is_named_in_error_when_first_step_resizes_it(fused: bool) -> None:
    with pytest.raises(
        UsageError, match=r"model\.0\.weight_fake_quant\.scale changes its shape"
    ) as caught:
        train_first_layer(per_channel_layer(fused=fused))
    assert "forward pass before ring.steps" in caught.value.hint


@pytest.mark.parametrize("fused", [False, True])
def test_per_channel_observer_is_updated_when_forward_pass_precedes_tracking(fused: bool) -> None:
    layer = per_channel_layer(fused=fused)
    layer(torch.zeros(1, 8))
    before = layer.get_buffer("weight_fake_quant.scale").clone()
    train_first_layer(layer)
    assert not torch.equal(layer.get_buffer("weight_fake_quant.scale"), before)


def test_merge_rejects_unknown_buffer_and_method() -> None:
    state = reknit.State(model=nn.BatchNorm1d(3))
    with reknit.join(state) as ring:
        with pytest.raises(UsageError, match=r"a buffer model\.running_man") as caught:
            ring.merge("model.running_man", "sum")
        assert "model.running_mean" in caught.value.hint
        with pytest.raises(UsageError, match="invalid merge method 'median'"):
            ring.merge("model.running_mean", "median")


@pytest.mark.parametrize(
    ("momentum", "again", "warning"), [(0.0, False, ""), (0.9, False, ""), (0.0, True, "SGD")]
)
def test_optimizer_created_mid_run_triggers_warning(
    momentum: float, again: bool, warning: str, capfd: pytest.CaptureFixture[str]
) -> None:
    model = nn.Linear(8, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=momentum)
    state = reknit.State(model=model, optimizer=optimizer)
    with reknit.join(state) as ring:
        for step in ring.steps(rows(), micro_batch=4, slots=4, seed=0):
            for inputs, labels in step:
                step.backward(F.cross_entropy(model(inputs), labels))
            optimizer.step()
            if again and step.index == 2:
                optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    stderr = capfd.readouterr().err
    assert stderr.count("is not tracked") == bool(warning)
    assert warning in stderr


def test_untracked_loss_with_parameters_is_rejected() -> None:
    """The loss module's last parameter has no gradient, but the others do."""
    model, kept = nn.Linear(8, 2), SimpleNamespace(center=nn.Linear(2, 2))
    kept.center.bias.requires_grad_(False)
    kept.optimizer = torch.optim.SGD(kept.center.parameters(), lr=0.1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def run() -> None:
        state = reknit.State(model=model, optimizer=optimizer)
        with reknit.join(state) as ring:
            for step in ring.steps(rows(), micro_batch=4, slots=4, seed=0):
                for inputs, labels in step:
                    step.backward(F.cross_entropy(kept.center(model(inputs)), labels))
                optimizer.step()
                kept.optimizer.step()

    with pytest.raises(
        UsageError, match=r"^parameter 0 of the SGD is trained but belongs to no tracked"
    ):
        run()
