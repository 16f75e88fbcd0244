"""Tests of the strategies that combine the values of a module buffer."""

import pytest
import torch

from reknit._utils.errors import UnsupportedInRingMode
from reknit.worker.ring.gradients.buffer_strategies import CustomMerge, Form, MustNotChange, Reduced
from reknit.worker.ring.gradients.module_buffers import ModuleBuffers, _assign
from reknit.worker.ring.replica.tracked import Tracked


def test_complex_buffer_can_be_merged() -> None:
    form = Form(torch.complex64, (3,))
    strategy = CustomMerge("phase", form, lambda _, values: values[0] * values[1], slots=2)
    values = torch.tensor([[1j, 2, 3 + 1j], [4, 5j, 6 - 2j]])
    [cell] = strategy.cells()
    memory = torch.empty(2, cell.length)
    for slot, value in enumerate(values):
        strategy.write_unweighted(strategy.view([memory[slot]]), value, slot)

    merged = strategy.combine(Reduced(strategy.view([memory.sum(0)]), None, used_slots=2, weight=2))
    assert torch.equal(torch.view_as_complex(merged), values[0] * values[1])


def test_merge_rejects_integers_that_would_be_rounded() -> None:
    strategy = CustomMerge("hash", Form(torch.int64, (1,)), lambda _, values: values[0], slots=1)
    views = strategy.view([torch.empty(1, dtype=torch.float64)])
    strategy.write_unweighted(views, torch.tensor([2**53]), 0)
    with pytest.raises(UnsupportedInRingMode, match="53 bits"):
        strategy.write_unweighted(views, torch.tensor([2**53 + 1]), 0)


def test_constant_buffer_with_nan_needs_no_declaration() -> None:
    strategy = MustNotChange("mask", Form(torch.float32, (2,)))
    views = strategy.view([torch.ones(2), torch.ones(2)])
    mask = torch.tensor([3.0, torch.nan])
    changed = not torch.equal(mask.clone(), mask)
    strategy.write(views, mask.clone(), mask, changed)
    combined = strategy.combine(Reduced(views, mask, used_slots=1, weight=1))
    torch.testing.assert_close(combined, mask, equal_nan=True)

    with pytest.raises(UnsupportedInRingMode, match="has not declared"):
        strategy.write(views, mask + 1, mask, changed)


def test_buffer_of_a_module_without_parameters_is_created_on_the_device_of_the_model() -> None:
    norm = torch.nn.BatchNorm1d(2, affine=False)
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), norm)
    tracked = Tracked(model=model)
    entry = ModuleBuffers(tracked, slots=1).entries[0]
    model.to("meta")
    norm.running_mean = None
    _assign(entry, torch.ones(2), tracked)
    assert norm.running_mean.is_meta
