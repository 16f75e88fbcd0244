"""Tests the rules that merge the values that a step's slots leave in a module buffer."""

from __future__ import annotations

import math
from typing import Any

import pytest
import torch
from torch import nn
from torch.ao.quantization import MinMaxObserver

from reknit._utils.errors import StateError, UnsupportedInRingMode, UsageError
from reknit.worker.ring.gradients.buffers import UndeclaredBufferError
from support.worker.gradients import compute, gradients_of, sum_and_apply


def holder(value: Any, *, persistent: bool = True) -> nn.Module:
    model = nn.Linear(1, 1)
    model.register_buffer("kept", None if value is None else torch.tensor(value), persistent)
    return model


def merged(how: Any, before: Any, *values: Any) -> Any:
    """Return a buffer after a step whose slots leave ``values``. A spare must get the same."""
    model, idle = holder(before), holder(before)
    rules = {"model.kept": how} if how else {}
    worker, spare = (gradients_of(module, len(values), rules) for module in (model, idle))
    compute(worker, range(len(values)), lambda i: setattr(model, "kept", torch.tensor(values[i])))
    spare.adopt_layout(worker.shape.schema)
    sum_and_apply(worker, spare)
    torch.testing.assert_close(idle.kept, model.kept, rtol=0, atol=0, equal_nan=True)
    return model.kept.tolist()


@pytest.mark.parametrize("number", [int, float])
@pytest.mark.parametrize(
    ("how", "expected"),
    [
        ("mean", [4, 8, 5]),
        ("mean_of_all", [3, 5, 5]),
        ("sum", [4, 8, 8]),
        ("min", [2, 2, 2]),
        ("max", [4, 8, 6]),
        ("first", [4, 2, 4]),
        ("last", [2, 8, 6]),
    ],
)
def test_rule_follows_its_definition(how: str, expected: list[int], number: type) -> None:
    values = [list(map(number, row)) for row in ([2, 2, 2], [4, 2, 4], [2, 8, 6])]
    assert merged(how, *values) == expected


@pytest.mark.parametrize("unused", [0.0, -1.0, math.inf, math.nan])
def test_memory_bank_keeps_what_each_slot_wrote(unused: float) -> None:
    bank = merged("mean", [1.0, unused, unused], [8.0, unused, unused], [1.0, 8.0, unused])
    assert bank == pytest.approx([8, 8, unused], nan_ok=True, abs=0)


def test_large_memory_bank_can_be_written_by_column() -> None:
    banks = [[row] * 40_000 for row in ([1.0, 1.0], [8.0, 1.0], [1.0, 8.0])]
    assert merged("mean", *banks) == [[8, 8]] * 40_000


def test_buffers_of_other_dtypes_are_merged() -> None:
    assert merged("mean", [False] * 2, [True, False], [False, True]) == [True, True]
    assert merged("mean", [1j, 1j], [2 + 0j, 1j], [1j, 3j]) == [2, 3j]
    assert merged(lambda _, values: values[0] * values[1], [0j], [3 + 1j], [2j]) == [-2 + 6j]


@pytest.mark.parametrize("before", [None, []])
def test_buffer_can_be_created_in_the_forward_pass(before: Any) -> None:
    assert merged("mean", before, [0.0, 1.0], [2.0, 3.0]) == [1, 2]


@pytest.mark.parametrize("layer", [nn.Linear, nn.BatchNorm1d, lambda *_: MinMaxObserver()])
@pytest.mark.parametrize("value", [[0.0, 0.0], 0, [False], [0j]])
@pytest.mark.parametrize("persistent", [True, False])
def test_undeclared_buffer_on_a_layer_of_torch_is_rejected(
    layer: Any, value: Any, persistent: bool
) -> None:
    model = layer(1, 1)
    model.register_buffer("queue", torch.tensor(value), persistent)
    with pytest.raises(UndeclaredBufferError, match=r"model\.queue"):
        compute(gradients_of(model, 2), [0], lambda _: model.queue.fill_(1))


def test_error_for_dynamic_rope_does_not_suggest_merging():
    model = nn.Linear(1, 1)
    model.register_buffer("inv_freq", torch.ones(2), persistent=False)
    with pytest.raises(UndeclaredBufferError, match="dynamic RoPE") as raised:
        compute(gradients_of(model, 2), [0], lambda _: model.inv_freq.mul_(0.5))
    assert "merge" not in raised.value.hint


def test_constant_buffer_needs_no_declaration_and_is_not_sent() -> None:
    mask = [3.0, math.nan]
    assert merged(None, mask, mask, mask) == pytest.approx(mask, nan_ok=True)
    assert gradients_of(holder([0.0] * 1000), 2).shape.nbytes < 100


def test_integers_that_would_be_rounded_are_rejected() -> None:
    assert merged("last", 0, 2**53) == 2**53
    with pytest.raises(UnsupportedInRingMode, match="53 bits"):
        merged("last", 0, 2**53 + 1)


def test_wrong_shapes_are_rejected() -> None:
    with pytest.raises(UsageError, match="returned an invalid value"):
        merged(lambda _, values: torch.cat(values), [0], [1], [2])
    with pytest.raises(UnsupportedInRingMode, match="changes its shape"):
        merged("mean", [0], [1, 2])


def test_declared_rule_overrides_the_default_of_an_observer() -> None:
    observer = MinMaxObserver()
    gradients = gradients_of(observer, 2, {"model.min_val": "mean"})
    compute(gradients, range(2), lambda slot: observer(torch.tensor([2.0 * slot])))
    sum_and_apply(gradients)
    assert (observer.min_val, observer.max_val) == (1, 2)


def test_buffer_that_one_worker_resizes_becomes_a_cache_on_all() -> None:
    models = [holder([1.0], persistent=False) for _ in range(2)]
    members = [gradients_of(model, 1) for model in models]
    compute(members[0], [0], lambda _: setattr(models[0], "kept", torch.ones(5)))
    sum_and_apply(*members)
    for member in members:
        member.begin_step(1, 1)
        assert member.buffers.committed == []
    assert members[0].shape.digest == members[1].shape.digest


def test_different_rules_are_named() -> None:
    own, peer = (gradients_of(holder(0.0), 2, {"*": how}) for how in ("mean", "first"))
    with pytest.raises(StateError, match="reduced as 'mean' on this worker, but as 'first'"):
        own.adopt_layout(peer.shape.schema)
