"""Tests the sums of a worker's slots: their order, their memory and their layout."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch
from torch import nn

from reknit._utils.errors import StateError, UnsupportedInRingMode
from reknit.network.reduction.block_sum import ANY_ORDER
from reknit.worker.ring.gradients.step_gradients import SchemaMismatch
from support.worker.gradients import compute, gradients_of, sum_and_apply

INPUTS = torch.randn(32, 33, generator=torch.Generator().manual_seed(0))


class Model(nn.Linear):
    """The weight's gradient in a slot is that row of `INPUTS`."""

    def __init__(self) -> None:
        super().__init__(33, 1)

    def run(self, slot: int) -> None:
        self(INPUTS[slot]).backward()


@pytest.mark.parametrize("uses_host", [False, True])
@pytest.mark.parametrize(("block_size", "buffers"), [(1, 1), (4, 2)])
def test_owner_of_all_slots_needs_two_buffers_including_the_total(
    block_size: int, buffers: int, uses_host: bool
) -> None:
    allocated = []

    def allocate(size: int) -> np.ndarray:
        allocated.append(size)
        return np.empty(size, np.uint8)

    model = Model()
    gradients = gradients_of(
        model, 32, block_size=block_size, allocate=allocate, uses_host=lambda: uses_host
    )
    for step in range(3):
        gradients.begin_step(step, 32)
        compute(gradients, range(32), model.run)
        assert len(allocated) == (2 if step else buffers)
        sum_and_apply(gradients)


@pytest.mark.parametrize("block_size", [1, 3, 4])
@pytest.mark.parametrize("before", [range(3), range(4, 6), range(2, 7), range(8)])
@pytest.mark.parametrize("split", [0, 2, 5])
def test_sum_has_the_canonical_order_after_a_reassignment(
    block_size: int, before: range, split: int
) -> None:
    models = Model(), Model()
    peer, survivor = (gradients_of(model, 8, block_size=block_size) for model in models)
    compute(survivor, before, models[1].run)
    survivor.prepare_sum(0, []).total.buffer[:] = 255

    survivor.keep(range(split, 8))
    compute(survivor, sorted(set(range(split, 8)) - survivor.computed), models[1].run)
    compute(peer, range(split), models[0].run)

    assert sum_and_apply(peer, survivor) == [(1.5, 8)] * 2
    expected = sum(sum(block) for block in INPUTS[:8].split(block_size)) / 8
    assert all(torch.equal(model.weight.grad[0], expected) for model in models)


@pytest.mark.parametrize("before", [range(3), range(4, 6), range(2, 7), range(8)])
@pytest.mark.parametrize("split", [0, 2, 5])
def test_one_sum_has_each_slot_once_after_a_reassignment(before: range, split: int) -> None:
    models = Model(), Model()
    peer, survivor = (gradients_of(model, 8, block_size=ANY_ORDER) for model in models)
    compute(survivor, before, models[1].run)
    survivor.keep(range(split, 8))
    assert survivor.computed == (set(before) if before.start >= split else set())
    compute(survivor, sorted(set(range(split, 8)) - survivor.computed), models[1].run)
    compute(peer, range(split), models[0].run)

    assert [term.slots for term in survivor.prepare_sum(0, []).terms] == [range(split, 8)]
    assert sum_and_apply(peer, survivor) == [(1.5, 8)] * 2
    torch.testing.assert_close(models[1].weight.grad[0], INPUTS[:8].mean(0))


def test_open_block_is_continued_when_a_recovery_adds_earlier_slots() -> None:
    model = Model()
    gradients = gradients_of(model, 8, block_size=4)
    compute(gradients, (4, 5, 0, 1, 2, 3, 6, 7), model.run)
    assert [term.slots for term in gradients.prepare_sum(0, []).terms] == [range(8)]


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
@pytest.mark.parametrize(
    "values", [(1.0, math.nan, 1.0), (-math.inf, 1.0, math.inf), (3e38, 3e38, 1.0)]
)
def test_only_a_slot_with_a_nonfinite_gradient_is_reported(
    dtype: torch.dtype, values: tuple[float, ...]
) -> None:
    model = nn.Linear(4, 4, dtype=dtype)

    def run(slot: int) -> None:
        model.weight.grad = torch.ones_like(model.weight)
        model.bias.grad = torch.tensor([1, values[slot], 2, 3], dtype=dtype)

    expected = [slot for slot, value in enumerate(values) if not math.isfinite(value)]
    assert compute(gradients_of(model, 3), range(3), run) == expected


def test_spare_keeps_an_adopted_layout() -> None:
    models = Model(), Model()
    worker, spare = (gradients_of(model, 1) for model in models)
    models[0].bias.requires_grad_(False)
    models[1].bias.grad = torch.ones(1)
    compute(worker, [0], models[0].run)
    with pytest.raises(SchemaMismatch, match="bias is trained by the other workers"):
        worker.adopt_layout(spare.shape.schema)

    spare.adopt_layout(worker.shape.schema)
    sum_and_apply(worker, spare)
    spare.begin_step(1, 1)

    assert models[1].bias.grad is None
    assert spare.shape.digest == worker.shape.digest


def test_layer_can_be_replaced_with_an_equal_one_on_a_spare() -> None:
    models = [nn.Sequential(nn.BatchNorm1d(33)) for _ in range(2)]
    members = [gradients_of(model, 2) for model in models]
    for model, member in zip(models, members, strict=True):
        model[0] = nn.BatchNorm1d(33)
        member.begin_step(0, 2)
    compute(members[0], range(2), lambda _: models[0](INPUTS).sum().backward())
    sum_and_apply(*members)
    for (norm,) in models:
        assert (norm.bias.grad == len(INPUTS)).all()
        assert norm.num_batches_tracked == 1


def test_layout_with_an_unknown_parameter_is_rejected() -> None:
    with pytest.raises(StateError, match=r"model\.bias is trained by the other workers"):
        gradients_of(nn.Linear(33, 1, bias=False), 1).adopt_layout(
            gradients_of(Model(), 1).shape.schema
        )


def test_layout_must_not_change_within_a_step() -> None:
    model = Model()
    gradients = gradients_of(model, 2)
    compute(gradients, [0], model.run)
    model.bias.requires_grad_(False)
    with pytest.raises(UnsupportedInRingMode, match="micro-batches of step 0 differ"):
        compute(gradients, [1], model.run)


def test_parameter_without_elements_gets_a_gradient() -> None:
    model = nn.ParameterList([torch.ones(0, dtype=torch.float64), torch.ones(1)])
    gradients = gradients_of(model, 2)
    compute(gradients, range(2), lambda _: (model[0].sum() + model[1]).backward())
    sum_and_apply(gradients)
    assert [parameter.grad.tolist() for parameter in model] == [[], [1]]
