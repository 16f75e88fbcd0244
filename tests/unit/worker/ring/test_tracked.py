"""Tests that what `Tracked` reuses between its scans follows each change of the modules."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.utils import parametrizations, prune

from reknit.worker.ring.tracked import Tracked


def parameter() -> nn.Parameter:
    return nn.Parameter(torch.ones(4))


def rename(layer: Any) -> None:
    layer.offset = layer.bias
    del layer.bias


def pass_on(model: Any) -> None:
    model[1].bias = model[0].bias
    del model[0].bias


CHANGES: dict[str, Callable[[Any], object]] = {
    "appended": lambda m: m.append(nn.Linear(4, 4)),
    "deleted": lambda m: m.__delitem__(0),
    "replaced layer": lambda m: m.__setitem__(2, nn.Linear(4, 4)),
    "replaced parameter": lambda m: setattr(m[0], "bias", parameter()),
    "first parameter": lambda m: setattr(m[1], "gain", parameter()),
    "first child": lambda m: setattr(m[1], "inner", nn.Linear(4, 4)),
    "unset": lambda m: setattr(m[0], "bias", None),
    "tied": lambda m: setattr(m[2], "weight", m[0].weight),
    "pruned": lambda m: prune.identity(m[0], "weight"),
    "parametrized": lambda m: parametrizations.weight_norm(m[0]),
}
# These keep the sequence of all members, or leave the former dictionaries unchanged.
SUBTLE_CHANGES: dict[str, Callable[[Any], object]] = {
    "renamed": lambda m: rename(m[0]),
    "passed on": pass_on,
    "other dictionary": lambda m: setattr(m[1], "_parameters", {"gain": parameter()}),
}


def create_model() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 4), nn.ReLU(), nn.Linear(4, 4))


@pytest.mark.parametrize("case", CHANGES | SUBTLE_CHANGES)
def test_parameters_are_those_of_torch_after_a_change(case: str) -> None:
    model = create_model()
    tracked = Tracked(model=model)
    (CHANGES | SUBTLE_CHANGES)[case](model)
    expected = [(name, id(weight)) for name, weight in model.named_parameters("model")]
    assert [(name, id(weight)) for name, weight in tracked.parameters()] == expected


@pytest.mark.parametrize("case", CHANGES)
def test_quick_scan_finds_a_change(case: str) -> None:
    model = create_model()
    tracked = Tracked(model=model)
    version = tracked.rescan_modules()
    CHANGES[case](model)
    assert tracked.rescan_modules(quickly=True) > version


@pytest.mark.filterwarnings("ignore:.*torch.jit")
@pytest.mark.parametrize("is_scripted", [False, True])
def test_version_stays_when_only_values_and_buffers_change(is_scripted: bool) -> None:
    model = create_model()
    model[1].register_buffer("seen", torch.zeros(()))
    model = torch.jit.script(model) if is_scripted else model
    tracked = Tracked(model=model)
    version = tracked.rescan_modules()
    first, activation, _ = model.children()
    first.weight.data = torch.ones(4, 4)
    activation.seen = torch.ones(())
    assert tracked.rescan_modules(quickly=True) == tracked.rescan_modules() == version
    assert tracked.buffers() == [("model.1.seen", activation.seen)]
