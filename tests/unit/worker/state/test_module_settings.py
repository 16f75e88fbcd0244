"""Tests for transferring module attributes that the script changes, but not those that forward changes."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from reknit.worker.ring.training.module_settings import ModuleSettings


class Custom(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.heat, self.calls, self.longest, self.name = 1.0, 0, 4, "own"

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.calls += 1
        self.longest = max(self.longest, len(x))
        return x * self.heat


class Masked(Custom):
    def __init__(self) -> None:
        super().__init__()
        self.mask = torch.ones(4, 4)


def make_model(kind: type[nn.Module] = Custom) -> tuple[nn.Module, ModuleSettings]:
    model = nn.Sequential(nn.Dropout(0.1), kind(), nn.BatchNorm1d(3))
    settings = ModuleSettings(lambda: {"model": model}, lambda: 1, set())
    settings.begin()
    return model, settings


def step(model: Any, settings: ModuleSettings, rows: int = 5) -> None:
    settings.before_micro_batches()
    model(torch.zeros(rows, 3))
    settings.after_micro_batches()


def test_script_changes_are_transferred_and_forward_changes_are_not() -> None:
    model, settings = make_model()
    step(model, settings)
    assert settings.changed() == {}
    model[0].p, model[1].heat = 0.5, 2.0
    model[2].eval()
    step(model, settings, 9)
    assert settings.changed() == {
        "model.0": {"p": (0.1, 0.5)},
        "model.1": {"heat": (1.0, 2.0)},
        "model.2": {"training": (True, False)},
    }
    receiver, receiver_settings = make_model()
    receiver_settings.take(settings.changed())
    assert (receiver[0].p, receiver[1].heat, receiver[1].calls, receiver[2].training) == (0.5, 2.0, 0, False)
    assert receiver_settings.changed() == settings.changed(), "the receiver must pass the changes on"


def test_loading_resets_attributes_that_source_has_not_changed() -> None:
    model, settings = make_model()
    frozen, receiver_settings = make_model()
    frozen[0].p = 0.9
    receiver_settings.take(settings.changed())
    assert frozen[0].p == model[0].p == 0.1


def test_different_initial_value_is_kept() -> None:
    model, settings = make_model()
    model[0].p = 0.5
    changed = settings.changed()
    other, receiver_settings = make_model()
    other[0].p = 0.2
    receiver_settings.begin()
    receiver_settings.take(changed)
    assert other[0].p == 0.2


def test_numbers_beside_cached_tensor_are_not_transferred() -> None:
    """A length attribute may describe a cached mask, and would be wrong on a worker without that mask."""
    model, settings = make_model(Masked)
    model(torch.zeros(9, 3))
    assert settings.changed() == {}


def test_attribute_added_later_is_transferred() -> None:
    model, settings = make_model()
    step(model, settings)
    model[1].sharp = True
    assert settings.changed() == {"model.1": {"sharp": (None, True)}}
    receiver, receiver_settings = make_model()
    receiver_settings.take(settings.changed())
    assert receiver[1].sharp is True
