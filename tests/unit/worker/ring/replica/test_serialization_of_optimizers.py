"""Tests that optimizers, schedulers and scalers continue bitwise identically after a state
transfer.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler

from reknit._utils.errors import StateError
from reknit.worker.ring.replica.replica import ReceivedState
from reknit.worker.ring.tracked import Tracked
from support.worker.sent_state import (
    digest,
    pieces_of,
    replica_of,
    send,
    small,
    train,
    two_groups,
)

OPTIMIZERS: dict[str, Callable[[nn.Module], torch.optim.Optimizer]] = {
    "sgd": lambda m: torch.optim.SGD(m.parameters(), lr=0.1),
    "momentum": lambda m: torch.optim.SGD(m.parameters(), lr=0.1, momentum=0.9, nesterov=True),
    "adamw-2-groups": two_groups,
    "adamw-amsgrad": lambda m: two_groups(m, amsgrad=True),
    "adamw-foreach": lambda m: two_groups(m, foreach=True),
    "adam-tensor-lr": lambda m: torch.optim.Adam(m.parameters(), lr=torch.tensor(0.01)),
    "lbfgs": lambda m: torch.optim.LBFGS(m.parameters(), lr=0.5, max_iter=3, history_size=4),
    "rmsprop": lambda m: torch.optim.RMSprop(m.parameters(), lr=0.01, momentum=0.5, centered=True),
    "adagrad": lambda m: torch.optim.Adagrad(m.parameters(), lr=0.01),
    "adadelta": lambda m: torch.optim.Adadelta(m.parameters()),
    "adamax": lambda m: torch.optim.Adamax(m.parameters()),
    "nadam": lambda m: torch.optim.NAdam(m.parameters()),
    "radam": lambda m: torch.optim.RAdam(m.parameters()),
    "asgd": lambda m: torch.optim.ASGD(m.parameters()),
    "rprop": lambda m: torch.optim.Rprop(m.parameters()),
    "adafactor": lambda m: torch.optim.Adafactor(m.parameters()),
}


def test_receiver_keeps_the_tensors_of_its_optimizer() -> None:
    def tensors(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
        moments = (tensor for state in optimizer.state.values() for tensor in state.values())
        return [optimizer.param_groups[0]["lr"], *moments]

    donor, receiver = small(1), small(2)
    theirs, ours = (OPTIMIZERS["adam-tensor-lr"](model) for model in (donor, receiver))
    train(donor, theirs, 5)
    train(receiver, ours, 3)
    before = tensors(ours)
    send(Tracked(model=donor, optimizer=theirs), Tracked(model=receiver, optimizer=ours))
    assert list(map(id, tensors(ours))) == list(map(id, before))
    torch.testing.assert_close(before, tensors(theirs), rtol=0, atol=0)


@pytest.mark.parametrize(("steps", "receiver_steps"), [(0, 3), (1, 0), (10, 3)])
@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.slow
def test_training_continues_identically_after_transfer(
    name: str, steps: int, receiver_steps: int
) -> None:
    donor, receiver = small(1), small(2)
    theirs, ours = OPTIMIZERS[name](donor), OPTIMIZERS[name](receiver)
    train(donor, theirs, steps)
    train(receiver, ours, receiver_steps, seed=5)
    a, b = Tracked(model=donor, optimizer=theirs), Tracked(model=receiver, optimizer=ours)
    untouched = pieces_of(a)
    assert digest(a) != digest(b)
    send(a, b)
    assert digest(a) == digest(b)
    assert pieces_of(a) == untouched
    assert pieces_of(b) == untouched
    for _ in range(2):
        train(donor, theirs, 2, seed=9)
        train(receiver, ours, 2, seed=9)
        assert pieces_of(a)[2:] == pieces_of(b)[2:]
        assert digest(a) == digest(b)


def test_parameter_group_options_are_transferred() -> None:
    donor, receiver = small(1), small(1)
    theirs, ours = two_groups(donor), two_groups(receiver)
    theirs.param_groups[0].update(lr=0.3, weight_decay=0.7, betas=(0.1, 0.2))
    send(Tracked(m=donor, o=theirs), Tracked(m=receiver, o=ours))
    assert ours.state_dict()["param_groups"] == theirs.state_dict()["param_groups"]


def test_fp32_state_of_half_precision_parameters_is_preserved() -> None:
    def build(seed: int) -> tuple[nn.Module, torch.optim.Optimizer]:
        torch.manual_seed(seed)
        model = nn.Linear(4, 4).bfloat16()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        for parameter in model.parameters():
            optimizer.state[parameter] = {"master": torch.randn(parameter.shape), "count": 3}
        return model, optimizer

    (donor, theirs), (receiver, ours) = build(1), build(2)
    send(Tracked(m=donor, o=theirs), Tracked(m=receiver, o=ours))
    for a, b in zip(donor.parameters(), receiver.parameters(), strict=True):
        assert ours.state[b]["master"].dtype == torch.float32
        assert torch.equal(ours.state[b]["master"], theirs.state[a]["master"])


def test_loaded_optimizer_state_does_not_alias_source_memory() -> None:
    donor, receiver = small(1), small(2)
    theirs, ours = two_groups(donor), two_groups(receiver)
    train(donor, theirs, 2)
    a, b = Tracked(m=donor, o=theirs), Tracked(m=receiver, o=ours)
    received = ReceivedState(iter(pieces_of(a)).__next__)
    replica_of(b).load(received)
    received._memory[:] = 0
    assert digest(a) == digest(b)


def test_repeated_load_replaces_only_the_tensors_that_have_changed() -> None:
    model = small(1)
    optimizer = two_groups(model)
    train(model, optimizer, 2)
    tracked = Tracked(m=model, o=optimizer)
    replica, expected = replica_of(tracked), digest(tracked)
    saved = replica.copy_state()
    state = optimizer.state[model[0].weight]
    untouched = state["exp_avg_sq"]
    state["exp_avg"].numpy()[0] += 1
    model[3].bias.data.zero_()
    del optimizer.state[model[0].bias]

    replica.load(saved, is_repeated=True)
    assert digest(tracked) == expected
    assert optimizer.state[model[0].weight]["exp_avg_sq"] is untouched


@pytest.mark.parametrize("further_bytes", [0, 2**22])
def test_reserved_memory_need_not_suffice(further_bytes: int) -> None:
    models = small(1), small(2)
    theirs, ours = map(two_groups, models)
    train(models[0], theirs, 2)
    donor = Tracked(m=models[0], o=theirs, values=[torch.ones(further_bytes // 4)])
    receiver = Tracked(m=models[1], o=ours, values=[])
    replica, initial = replica_of(receiver), digest(receiver)
    replica.reserve_memory()
    assert digest(receiver) == initial
    replica.load_state(iter(pieces_of(donor)).__next__, compare=False)
    assert digest(receiver) == digest(donor)


@pytest.mark.parametrize("steps", [0, 2])
def test_moments_are_loaded_into_reserved_memory(steps: int) -> None:
    """New pages would be faulted in while the ring waits. An unused parameter gets no state."""
    models = small(1), small(2)
    for model in models:
        model[1].unused = nn.Parameter(torch.ones(3))
    theirs, ours = map(two_groups, models)
    train(models[0], theirs, steps)
    donor, receiver = Tracked(m=models[0], o=theirs), Tracked(m=models[1], o=ours)
    replica = replica_of(receiver)
    replica.reserve_memory()
    reserved = {weight: dict(tensors) for _, weight, tensors in replica._reserved_moments}
    assert not ours.state

    replica.load_state(iter(pieces_of(donor)).__next__, compare=False)
    assert len(ours.state) == len(theirs.state)
    assert all(ours.state[each]["exp_avg"] is reserved[each]["exp_avg"] for each in ours.state)
    for model, optimizer in zip(models, (theirs, ours), strict=True):
        train(model, optimizer, 1)
    assert digest(receiver) == digest(donor)


def test_optimizer_with_different_groups_is_rejected() -> None:
    donor, receiver = small(1), small(2)
    with pytest.raises(StateError, match="failed to restore o"):
        send(
            Tracked(m=donor, o=two_groups(donor)),
            Tracked(m=receiver, o=torch.optim.AdamW(receiver.parameters())),
        )


def test_plateau_scheduler_and_scaler_are_transferred() -> None:
    donor, receiver = small(1), small(1)
    theirs, ours = two_groups(donor), two_groups(receiver)
    plateau, other = (
        lr_scheduler.ReduceLROnPlateau(theirs, patience=1),
        lr_scheduler.ReduceLROnPlateau(ours),
    )
    for loss in (3.0, 2.0, 2.5, 2.5, 2.5):
        plateau.step(loss)
    scaler, other_scaler = (
        torch.amp.GradScaler("cpu", init_scale=512.0),
        torch.amp.GradScaler("cpu"),
    )
    disabled = torch.amp.GradScaler("cpu", enabled=False)
    send(
        Tracked(m=donor, o=theirs, p=plateau, g=scaler, d=disabled),
        Tracked(m=receiver, o=ours, p=other, g=other_scaler, d=disabled),
    )
    assert other.state_dict() == plateau.state_dict()
    assert other_scaler.get_scale() == 512.0


def test_averaged_model_is_transferred() -> None:
    def build(seed: int) -> tuple[nn.Module, torch.optim.swa_utils.AveragedModel]:
        model = small(seed)
        return model, torch.optim.swa_utils.AveragedModel(
            model, multi_avg_fn=torch.optim.swa_utils.get_ema_multi_avg_fn(0.9), use_buffers=True
        )

    (donor, theirs), (receiver, ours) = build(1), build(2)
    for i in range(4):
        with torch.no_grad():
            for parameter in donor.parameters():
                parameter.add_(i)
        theirs.update_parameters(donor)
    a, b = Tracked(m=donor, ema=theirs), Tracked(m=receiver, ema=ours)
    send(a, b)
    theirs.update_parameters(donor)
    ours.update_parameters(receiver)
    assert digest(a) == digest(b)


def with_parameter_order(seed: int, order: list[int]) -> tuple[nn.Module, torch.optim.Optimizer]:
    """Create an optimizer with the given parameter order, as if it were built from a set."""
    torch.manual_seed(seed)
    model = nn.Sequential(*(nn.Linear(3, 3, bias=False) for _ in range(4)))
    parameters = list(model.parameters())
    return model, torch.optim.AdamW([parameters[n] for n in order], lr=0.1)


def test_moments_follow_parameters_regardless_of_optimizer_order() -> None:
    made = [with_parameter_order(0, [2, 0, 3, 1]), with_parameter_order(1, [1, 3, 0, 2])]
    tracked = [Tracked(model=model, optimizer=optimizer) for model, optimizer in made]
    for one in tracked:
        one.record_initial_setup()
    train(*made[0], 3)
    send(*tracked)
    for model, optimizer in made:
        train(model, optimizer, 3)
    assert digest(tracked[0]) == digest(tracked[1])


def test_different_parameter_order_is_rejected_when_not_normalized() -> None:
    donor, receiver = with_parameter_order(0, [2, 0, 3, 1]), with_parameter_order(1, [1, 3, 0, 2])
    train(*donor, 3)
    with pytest.raises(StateError, match=r"different order .*: found model\.1\.weight"):
        send(*(Tracked(model=model, optimizer=optimizer) for model, optimizer in (donor, receiver)))
