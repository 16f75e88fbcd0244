"""Settings of modules that a script changes in mid run, and those that forward keeps for itself."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from reknit.worker.state.module_settings import ModuleSettings


class Own(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.heat, self.calls, self.longest, self.name = 1.0, 0, 4, "own"

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.calls += 1
        self.longest = max(self.longest, len(x))
        return x * self.heat


class Masked(Own):
    def __init__(self) -> None:
        super().__init__()
        self.mask = torch.ones(4, 4)


def made(kind: type[nn.Module] = Own) -> tuple[nn.Module, ModuleSettings]:
    model = nn.Sequential(nn.Dropout(0.1), kind(), nn.BatchNorm1d(3))
    settings = ModuleSettings(lambda: {"model": model}, lambda: 1, set())
    settings.begin()
    return model, settings


def step(model: Any, settings: ModuleSettings, rows: int = 5) -> None:
    settings.before_micro_batches()
    model(torch.zeros(rows, 3))
    settings.after_micro_batches()


def test_what_the_script_has_changed_travels_and_what_forward_changes_stays() -> None:
    model, settings = made()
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
    newcomer, its_own = made()
    its_own.take(settings.changed())
    assert (newcomer[0].p, newcomer[1].heat, newcomer[1].calls, newcomer[2].training) == (0.5, 2.0, 0, False)
    assert its_own.changed() == settings.changed(), "it teaches others"


def test_what_was_put_back_is_put_back_also_where_it_was_changed_before() -> None:
    model, settings = made()
    frozen, its_own = made()
    frozen[0].p = 0.9
    its_own.take(settings.changed())
    assert frozen[0].p == model[0].p == 0.1


def test_a_script_that_begins_otherwise_means_it() -> None:
    model, settings = made()
    model[0].p = 0.5
    changed = settings.changed()
    other, its_own = made()
    other[0].p = 0.2
    its_own.begin()
    its_own.take(changed)
    assert other[0].p == 0.2


def test_numbers_beside_a_tensor_that_is_kept_describe_it() -> None:
    """An evaluation with longer texts makes a longer mask: its length alone would be wrong elsewhere."""
    model, settings = made(Masked)
    model(torch.zeros(9, 3))
    assert settings.changed() == {}


def test_an_attribute_that_comes_later_travels_too() -> None:
    model, settings = made()
    step(model, settings)
    model[1].sharp = True
    assert settings.changed() == {"model.1": {"sharp": (None, True)}}
    newcomer, its_own = made()
    its_own.take(settings.changed())
    assert newcomer[1].sharp is True
