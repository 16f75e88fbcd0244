"""A restore keeps the script's tensors, unless writing into them would change something else."""

from __future__ import annotations

import copy
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from msgspec.structs import replace
from torch import nn

from reknit.worker.state.items.capture import capture
from reknit.worker.state.items.items import Items
from reknit.worker.state.items.restore import Restorer


class Record(SimpleNamespace):
    """An object that saves its attributes, and keeps the tensors that it loads."""

    def state_dict(self) -> dict[str, Any]:
        return dict(vars(self))

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        vars(self).update(saved)


class CopyingRecord(Record):
    def state_dict(self) -> dict[str, Any]:
        return copy.deepcopy(vars(self))

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        vars(self).update(copy.deepcopy(saved))


class WithExtraState(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.scale = torch.ones(2)

    def get_extra_state(self) -> torch.Tensor:
        return self.scale

    def set_extra_state(self, scale: torch.Tensor) -> None:
        self.scale = scale


def started(**values: Any) -> Items:
    items = Items(values)
    items.start_training()
    items.start_loop(0)
    return items


def restorer(source: Items, target: Items, **fields: Any) -> Restorer:
    captured = capture(source, source.values)
    tensors = dict(zip(captured.description.tensors, captured.tensors, strict=True))
    saved: Any = SimpleNamespace(
        description=replace(captured.description, **fields),
        resized=False,
        read_into=lambda stored, tensor: tensor.detach().copy_(tensors[stored]),
        read_all=lambda targets: [saved.read_into(*pair) for pair in targets],
    )
    return Restorer(target, saved)


def restore(source: Items, target: Items, **fields: Any) -> None:
    restorer(source, target, **fields).restore(list(source.values), is_true_on_all=bool)


def warmed_up() -> tuple[Items, Callable[[], list[torch.Tensor]]]:
    """Return items of all kinds, and a function that returns their current tensors."""
    model = nn.Sequential(nn.Conv2d(2, 2, 2), nn.Conv2d(2, 2, 1), WithExtraState())
    model.to(memory_format=torch.channels_last)
    flat = torch.zeros(4)
    model[0].bias.grad, model[1].bias.grad = flat.split(2)
    temperature = nn.Parameter(torch.ones(()))
    optimizer = torch.optim.Adam(
        [{"params": model.parameters()}, {"params": [temperature]}],
        lr=torch.tensor(0.1),
        betas=(torch.tensor(0.9), torch.tensor(0.99)),
    )
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _: 1.0)
    (model[:2](torch.ones(1, 2, 2, 2)).sum() * temperature).backward()
    optimizer.step()
    keeping, copying = (kind(rows=({"a": torch.ones(2)},)) for kind in (Record, CopyingRecord))
    items = Items({"model": model, "optimizer": optimizer, "scheduler": scheduler})
    items.declared.update(temperature=temperature, objects=[keeping, copying])
    items.declared.update(total=torch.ones(2), sums={"loss": torch.ones(2)})
    items.start_training()
    items.start_loop(0)

    def tensors() -> list[torch.Tensor]:
        found = [model[2].scale, *scheduler.base_lrs, items.values["total"]]
        found += keeping.rows[0]["a"], copying.rows[0]["a"], items.values["sums"]["loss"]
        for group in optimizer.param_groups:
            found += group["lr"], *group["betas"]
            for weight in group["params"]:
                found += weight, weight.grad, *optimizer.state[weight].values()
        return found

    return items, tensors


@pytest.mark.parametrize("loops", [1, 2])
def test_restore_writes_into_the_existing_tensors_of_each_kind(loops: int) -> None:
    (source, saved), (target, current) = warmed_up(), warmed_up()
    for tensor in saved():
        tensor.detach().uniform_()
    before = current()
    loading = restorer(source, target)
    for depth in range(loops):
        for tensor in before:
            tensor.detach().zero_()
        loading.restore(list(source.values), depth=depth)
        assert list(map(id, current())) == list(map(id, before))
        torch.testing.assert_close(before, saved(), rtol=0, atol=0)


def with_constant() -> tuple[Items, torch.Tensor]:
    """Return items that all start with memory of an undeclared tensor."""
    constant = torch.ones(6)
    weight = nn.Parameter(torch.ones(1))
    weight.grad = constant[0:1]
    optimizer = torch.optim.SGD([weight], lr=constant[1])
    optimizer.state[weight]["momentum_buffer"] = constant[2:3]
    items = Items({"weight": weight, "optimizer": optimizer, "average": Record(mean=constant[3])})
    items.declared.update(value=constant[4])
    items.start_training()
    items.start_loop(0)
    return items, constant


def replace_tensors(items: Items) -> None:
    weight, optimizer = items.values["weight"], items.values["optimizer"]
    weight.grad = weight.grad + 1
    optimizer.param_groups[0]["lr"] = optimizer.param_groups[0]["lr"] + 1
    optimizer.state[weight]["momentum_buffer"] = torch.full((1,), 2.0)
    items.values["average"].mean = torch.tensor(2.0)
    items.replace("value", torch.tensor(2.0))


def test_restore_spares_a_tensor_that_the_training_has_replaced() -> None:
    (source, _), (target, constant) = with_constant(), with_constant()
    replace_tensors(source)
    for _ in range(2):  # The resumed process must pass that knowledge on.
        restore(source, target)
        assert constant.tolist() == [1] * 6
        assert target.values["average"].mean == target.values["value"] == 2
        source, (target, constant) = target, with_constant()


def test_state_of_version_0_7_keeps_only_the_optimizer_and_the_gradients() -> None:
    (source, _), (target, constant) = with_constant(), with_constant()
    replace_tensors(source)
    restore(source, target, replaced=None)
    assert constant.tolist() == [2, 2, 2, 1, 1, 1]
    assert capture(target, target.values).description.replaced == ((),)


@pytest.mark.parametrize("value", [None, [torch.ones(2)]])
def test_parameter_that_the_training_has_dropped_stays_unchanged(value: object) -> None:
    def create() -> Items:
        items = Items({})
        items.assign("scale", nn.Parameter(torch.zeros(2)), in_loop=False)
        items.start_loop(0)
        return items

    source, target = create(), create()
    parameter = target.values["scale"]
    source.assign("scale", value, in_loop=True)
    restore(source, target)
    torch.testing.assert_close(target.values["scale"], value)
    assert not parameter.any()


def test_inner_loop_keeps_a_tensor_that_its_epoch_has_created() -> None:
    def start_epoch(items: Items) -> torch.Tensor:
        items.values["average"].mean = torch.zeros(())
        items.start_loop(1)
        return items.values["average"].mean

    (source, _), (target, constant) = with_constant(), with_constant()
    start_epoch(source).fill_(5)
    loading = restorer(source, target)
    loading.restore(["average"])
    mean = start_epoch(target)
    loading.restore(["average"], depth=1, is_true_on_all=bool)
    assert target.values["average"].mean is mean
    assert (mean, constant[3]) == (5, 1)


def test_tensors_with_common_memory_are_separated_when_their_saved_values_differ() -> None:
    model, zeros = nn.Linear(2, 2, bias=False), torch.zeros(2)
    saved = Record(row=torch.full((2,), 3.0), first=torch.ones(2), second=torch.full((2,), 2.0))
    source = started(model=nn.Linear(2, 2, bias=False), record=saved)
    record = Record(row=model.weight.detach()[1], first=zeros, second=zeros)
    restore(source, started(model=model, record=record))
    assert torch.equal(model.weight, source.values["model"].weight)
    torch.testing.assert_close(vars(record), vars(saved))


def test_view_of_a_weight_still_follows_it() -> None:
    def create() -> Items:
        model = nn.Linear(2, 2)
        return started(model=model, record=Record(row=model.weight.detach()[1]))

    target = create()
    restore(create(), target)
    target.values["model"].weight.detach().zero_()
    assert target.values["record"].row.tolist() == [0, 0]


def test_tensors_that_were_saved_as_one_stay_tied() -> None:
    ones, record = torch.ones(2), Record(first=torch.zeros(2), second=torch.zeros(2))
    restore(started(record=Record(first=ones, second=ones)), started(record=record))
    assert record.first is record.second


def test_load_may_exchange_its_tensors() -> None:
    class Exchanging(Record):
        def load_state_dict(self, saved: dict[str, Any]) -> None:
            self.first, self.second = self.second.copy_(saved["first"]), self.first
            self.second.copy_(saved["second"])

    record = Exchanging(first=torch.zeros(()), second=torch.zeros(()))
    saved = Record(first=torch.tensor(1.0), second=torch.tensor(2.0))
    restore(started(record=saved), started(record=record))
    assert (record.first, record.second) == (1, 2)


@pytest.mark.parametrize(
    "live", [torch.zeros(3), torch.zeros(2).double(), torch.zeros(()).expand(2)]
)
def test_tensor_that_cannot_hold_the_saved_one_is_replaced(live: torch.Tensor) -> None:
    record = Record(mean=live)
    restore(started(record=Record(mean=torch.arange(2.0))), started(record=record))
    torch.testing.assert_close(record.mean, torch.arange(2.0))
    assert not live.any()


def test_nested_optimizer_state_keeps_its_dtype() -> None:
    def create() -> Items:
        weight = nn.Parameter(torch.ones(2, dtype=torch.bfloat16))
        return started(weight=weight, optimizer=torch.optim.SGD([weight]))

    source, target = create(), create()
    factors = [torch.rand(2)]
    source.values["optimizer"].state[source.values["weight"]]["factors"] = factors
    restore(source, target)
    restored = target.values["optimizer"].state[target.values["weight"]]["factors"]
    torch.testing.assert_close(restored, factors, rtol=0, atol=0)
