"""Tests that a ring stops instead of losing its checkpoints or resuming with a wrong schedule."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.utils import parametrizations, prune
from torch.optim import lr_scheduler

from reknit._utils.errors import StateError
from reknit.worker.ring.script.structure import Structure
from reknit.worker.ring.tracked import Tracked
from reknit.worker.state.checks.settings import EditWatch, find_edits, read_settings
from reknit.worker.state.items.items import Items
from reknit.worker.state.items.schedulers import Schedulers
from support.worker.sent_state import send

CHANGES: dict[str, tuple[Callable[[Any], object], str]] = {
    "pruned": (lambda m: prune.random_unstructured(m[0], "weight", 0.5), "0.weight was removed"),
    "pruned bias": (lambda m: prune.random_unstructured(m[0], "bias", 0.5), "0.bias was removed"),
    "parametrized": (lambda m: parametrizations.weight_norm(m[0]), "0.weight was removed"),
    "appended": (lambda m: m.append(nn.Linear(4, 4)), "3.bias was added"),
    "resized": (lambda m: setattr(m[0].bias, "data", torch.zeros(5)), "0.bias has changed"),
    "cast": (lambda m: m[0].double(), "0.bias has changed"),
    "tied": (lambda m: setattr(m[2], "weight", m[0].weight), "weight was removed"),
    "fewer buffers": (lambda m: delattr(m[1], "running_mean"), "1.running_mean was removed"),
    "statistics": (lambda m: m.append(nn.BatchNorm1d(4, affine=False)), "model.3 was added"),
    "more buffers": (lambda m: m[0].register_buffer("mask", torch.ones(4)), ""),
    "same shape": (lambda m: m.__setitem__(2, nn.Linear(4, 4)), ""),
    "frozen": (lambda m: m[0].requires_grad_(False), ""),
    "activation": (lambda m: m.append(nn.ReLU()), ""),
}


def model() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 4))


@pytest.mark.parametrize("case", CHANGES)
def test_change_is_found_exactly_if_a_new_process_cannot_load_the_state(case: str) -> None:
    change, expected = CHANGES[case]
    tracked = Tracked(model=model())
    structure = Structure(tracked)
    change(tracked.modules["model"])
    if expected:
        assert expected in structure.find_change()
        with pytest.raises(StateError):
            send(tracked, Tracked(model=model()))
    else:
        assert not structure.find_change()
        send(tracked, Tracked(model=model()))


SCHEDULERS: dict[str, Callable[[Any, int], Any]] = {
    "milestones": lambda o, n: lr_scheduler.MultiStepLR(o, [n // 2]),
    "sequential": lambda o, n: lr_scheduler.SequentialLR(
        o, [lr_scheduler.LinearLR(o), lr_scheduler.CosineAnnealingLR(o, n)], [2]
    ),
    "switch": lambda o, n: lr_scheduler.SequentialLR(
        o, [lr_scheduler.LinearLR(o), lr_scheduler.ExponentialLR(o, 0.9)], [n]
    ),
    "chained": lambda o, n: lr_scheduler.ChainedScheduler(
        [lr_scheduler.LinearLR(o), lr_scheduler.CosineAnnealingLR(o, n)]
    ),
}


@pytest.mark.parametrize("length", [10, 20])
@pytest.mark.parametrize("kind", SCHEDULERS)
def test_edited_length_of_a_composed_schedule_is_found(kind: str, length: int) -> None:
    def start(steps: int) -> tuple[Items, dict[str, str]]:
        optimizer = torch.optim.SGD(model().parameters(), lr=0.1)
        items = Items({"optimizer": optimizer, "scheduler": SCHEDULERS[kind](optimizer, steps)})
        items.start_training()
        return items, read_settings(items, {}, Schedulers(items))

    (saved, settings), (resumed, new_settings) = start(10), start(length)
    for _ in range(4):
        saved.values["optimizer"].step()
        saved.values["scheduler"].step()
    resumed.values["scheduler"].load_state_dict(saved.values["scheduler"].state_dict())
    watch = EditWatch(find_edits(settings, new_settings), resumed, Schedulers(resumed))
    assert bool(watch.find_problem(1, is_deliberate=True)) == (length != 10)
