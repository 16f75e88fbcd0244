"""The functions and modules that a training assigns to attributes survive a restart."""

from __future__ import annotations

import copy
import functools
import os
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel

from reknit.worker.restart.loops.moments import ResumedAttributes
from reknit.worker.state.attributes.descriptions import Describer, Unavailable, pack, unpack
from reknit.worker.state.attributes.owners import Root
from reknit.worker.state.items.held_modules import HeldModules

INPUT = torch.linspace(-1, 1, 6).view(3, 2)


def scale(x, factor=2.0):
    return x * factor


class Keeper:
    def __init__(self, model):
        self.module = copy.deepcopy(model)

    def __call__(self, x):
        return self.module(x)


class Script:
    """A model and a callback, with the items that a Trainer's integration has for them."""

    def __init__(self):
        torch.manual_seed(0)
        self.model: Any = nn.Sequential(nn.Linear(2, 2), nn.Tanh(), nn.Linear(2, 2))
        self.model[2].weight = self.model[0].weight
        self.model[0].register_forward_hook(lambda _module, _input, output: output + 1)
        self.callback: Any = Callback(self.model)
        self.reports: list[str] = []
        roots = {"callback": Root(self.callback), "model": Root(self.model)}
        self.attributes = ResumedAttributes(roots, [self.model], self.reports.append)
        self.attributes.begin("first report")
        self.held = HeldModules(
            {"callback": self.callback},
            {"model": self.model},
            self.reports.append,
            self.reports.append,
            is_saved_elsewhere=self.attributes.saves,
        )

    def step(self, action=lambda _callback, _model: None):
        action(self.callback, self.model)
        self.attributes.step_ended()
        return self

    def restart(self):
        attributes, held = unpack(pack((self.attributes.state_dict(), self.held.state_dict())))
        script = Script()
        script.held.load_state_dict(held)
        script.attributes.load_state_dict(attributes)
        script.attributes.complete_resume()
        return script


class Callback:
    def __init__(self, model):
        self.function: Any = torch.tanh
        self.criterion = nn.LeakyReLU(0.1)
        self.table = {"late": lambda x: x - 1}
        self.keeper = Keeper(model)
        self.best = model
        self.has_swapped = False

    def shift(self, x):
        return x + 3


def drift(module):
    for weight in module.parameters():
        weight.data.add_(0.5)
    return module


def average(model):
    averaged = AveragedModel(model)
    averaged.update_parameters(model)
    return drift(averaged)


SWAPS = {
    "function of the script": ("function", lambda *_: scale),
    "function of torch.nn": ("function", lambda *_: nn.functional.gelu),
    "operator": ("function", lambda *_: torch.sigmoid),
    "partial": ("function", lambda *_: functools.partial(scale, factor=torch.tensor(5.0))),
    "method": ("function", lambda callback, _: callback.shift),
    "lambda of a table": ("function", lambda callback, _: callback.table["late"]),
    "criterion": ("criterion", lambda *_: nn.LeakyReLU(0.7)),
    "criterion with tensors": ("criterion", lambda *_: drift(nn.BatchNorm1d(2)).eval()),
    "copy of the model": ("average", lambda _, model: drift(copy.deepcopy(model))),
    "copy instead of the model": ("best", lambda _, model: drift(copy.deepcopy(model))),
    "averaged model": ("average", lambda _, model: average(model)),
    "new keeper": ("average", lambda _, model: Keeper(drift(copy.deepcopy(model)))),
    "initial keeper": (
        "keeper",
        lambda callback, _: drift(callback.keeper.module) and callback.keeper,
    ),
}


@pytest.mark.parametrize("step", [1, 5])
@pytest.mark.parametrize("kind", SWAPS)
def test_swapped_object_survives_two_restarts(kind, step):
    name, create = SWAPS[kind]
    first = Script()
    for _ in range(step - 1):
        first.step()
    first.step(lambda callback, model: setattr(callback, name, create(callback, model)))
    second = first.restart().step()
    third = second.restart().step()
    expected, found = (getattr(each.callback, name) for each in (first, third))
    assert torch.equal(found(INPUT), expected(INPUT))
    assert torch.equal(third.model(INPUT), Script().model(INPUT))
    assert first.reports == second.reports == third.reports == []


def test_copy_keeps_its_tied_weights_its_later_updates_and_its_flag():
    def start(callback, model):
        callback.average = copy.deepcopy(model).requires_grad_(False)
        callback.has_swapped = True

    first = Script().step(start).step(lambda callback, _: drift(callback.average))
    callback = first.restart().callback
    assert callback.has_swapped
    assert torch.equal(callback.average(INPUT), first.callback.average(INPUT))
    assert callback.average[0].weight is callback.average[2].weight
    assert not callback.average[0].weight.requires_grad


def test_flag_of_the_first_step_is_restored_with_its_baseline():
    first = Script().step(lambda callback, _: vars(callback).update(has_swapped=True, loss=-0.5))
    assert first.restart().callback.has_swapped


def test_replaced_layer_of_the_model_is_restored():
    first = Script().step().step(lambda _, model: model.add_module("1", nn.LeakyReLU(0.3)))
    assert torch.equal(first.restart().model(INPUT), first.model(INPUT))


def test_module_that_is_created_with_an_optimizer_is_left_to_the_new_process():
    def start(callback, _):
        callback.probe = nn.Linear(2, 1)
        callback.optimizer = torch.optim.SGD(callback.probe.parameters())

    first = Script().step(start)
    assert not hasattr(first.restart().callback, "probe")
    assert first.reports[0].startswith("callback.probe is created during training")


@pytest.mark.parametrize("is_assigned_again", [False, True])
def test_closure_is_reported_unless_the_new_process_assigns_it(is_assigned_again):
    def swap(callback, _):
        callback.function = lambda x: -x

    second = Script().step(swap).restart()
    second.step(*[swap] * is_assigned_again)
    assert ["callback.function" in each for each in second.reports] == [True][is_assigned_again:]


@pytest.mark.parametrize("name", [("os", "system"), ("torch", "load"), (__name__, "os.system")])
def test_saved_state_cannot_select_any_function(name):
    assert Describer().describe(os.system) == ("opaque", "resource")
    with pytest.raises(Unavailable):
        Describer().restore(("function", name))
