"""Gradients copied during backward: the same bytes as after it for awkward models, and never trusted too early."""

from __future__ import annotations

import copy
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

from reknit.worker.state.tracked import Tracked
from reknit.worker.training.flat_buffer import FlatLayout
from reknit.worker.training.overlap import STABLE_SLOTS
from support.worker.hooked_model import LEARNING, WIDTH, Desk, expected, plain, tower, twice


@pytest.fixture(autouse=True)
def one_thread():
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


class Tied(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(4)
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(5))
        self.layers[3].weight = self.layers[1].weight
        self.layers[2].requires_grad_(False)
        self.unused = nn.Parameter(torch.ones(100_000))

    def forward(self, x):
        for layer in self.layers:
            x = torch.tanh(layer(x))
        return x


class Complicated(nn.Module):
    """Complex, double and half parameters, buffers, an embedding."""

    def __init__(self, *, sparse: bool) -> None:
        super().__init__()
        torch.manual_seed(5)
        self.embedding = nn.Embedding(1000, WIDTH, sparse=sparse)
        self.norm = nn.BatchNorm1d(WIDTH)
        self.wave = nn.Parameter(torch.randn(WIDTH, WIDTH, dtype=torch.complex64))
        self.wide = nn.Linear(WIDTH, WIDTH, dtype=torch.float64)
        self.short = nn.Linear(WIDTH, WIDTH, dtype=torch.bfloat16)
        self.head = nn.Linear(WIDTH, WIDTH)

    def forward(self, x):
        ids = (x.abs()[:, :3] * 300).long() % 1000
        x = self.norm(x + self.embedding(ids).sum(1))
        x = (x.to(torch.complex64) @ self.wave).abs()
        x = self.wide(x.double()).to(torch.bfloat16)
        return self.head(self.short(x).float())


class Scarce(nn.Module):
    """One of its layers, in the middle, is used now and then."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(6)
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(5))
        self.used = 0

    def forward(self, x):
        for number, layer in enumerate(self.layers):
            if number != 2 or self.used:
                x = layer(x)
        return x


def nan(model: nn.Module, step: int) -> None:
    x = torch.randn(4, WIDTH)
    x[0, 0] = torch.nan
    model(x).square().mean().backward()


@pytest.mark.parametrize(
    ("make", "script", "early"),
    [
        (tower, plain, 3),
        (partial(tower, torch.bfloat16), plain, 3),
        (partial(tower, torch.complex64), plain, 6),
        (partial(tower, torch.float64), plain, 0),
        (tower, twice, 3),
        (tower, nan, 3),
        (Tied, plain, 3),
        (partial(Complicated, sparse=False), plain, 5),
        (partial(Complicated, sparse=True), plain, 1),
        (partial(nn.Linear, WIDTH, WIDTH), plain, 0),
    ],
    ids=["float", "bfloat16", "complex", "double", "two-backwards", "nan", "tied", "mixed", "sparse", "small"],
)
@pytest.mark.filterwarnings("ignore:Complex modules")
def test_the_same_bytes_and_many_pieces_early(make, script, early):
    steps = LEARNING + 3
    torch.manual_seed(2)
    model = make()
    desk = Desk(copy.deepcopy(model))
    for step, right in enumerate(expected(model, script, steps)):
        desk.begin()
        assert desk.slot(script).tobytes() == right, step
    assert desk.given[:LEARNING] == [0] * LEARNING, "nothing before it was learned and verified"
    assert desk.given[LEARNING:] == [early] * 3
    assert all(given < len(desk.cut) for given in desk.given), "the last ones only when the slot was handed in"
    assert desk.broken == []


def test_only_the_last_of_several_slots_goes_early():
    desk = Desk(tower(), slots=3)
    for _ in range(LEARNING + 2):
        desk.begin()
        for slot in range(3):
            desk.slot(plain, slot)
    assert desk.given[-3:-1] == [0, 0]
    assert desk.given[-1] > 0


def test_the_last_slot_is_the_last_to_be_computed():
    """After a death slots come in another order: what counts is that all others are there."""
    desk = Desk(tower(), slots=3)
    for _ in range(LEARNING):
        desk.begin()
        for slot in range(3):
            desk.slot(plain, slot)
    desk.begin()
    desk.slot(plain, 1)
    desk.slot(plain, 2)
    desk.slot(plain, 0)
    assert desk.given[-3:-1] == [0, 0]
    assert desk.given[-1] > 0


def test_a_slot_of_an_uneven_tail_is_weighted_and_does_not_go_early():
    desk = Desk(tower())
    model = copy.deepcopy(desk.model)
    for _ in range(LEARNING + 1):
        desk.begin()
        desk.slot(plain)
    assert desk.given[-1] > 0
    desk.begin()
    submitted = desk.slot(plain, full=False)
    assert desk.given[-1] == 0
    flat = FlatLayout(Tracked(model=model))
    torch.manual_seed(1000 * desk.step)
    flat.begin_slot()
    plain(model, 0)
    out = np.zeros(flat.shape.nbytes, np.uint8)
    flat.collect(out, weight=0.5, scale=0.5, loss=1.5, counts=4)
    assert submitted.tobytes() == out.tobytes()


def test_gradients_that_come_now_and_then_are_not_given():
    def script(model: nn.Module, step: int) -> None:
        model.used = step % 3 == 0
        plain(model, step)

    steps = 3 * LEARNING
    desk = Desk(Scarce())
    for right in expected(Scarce(), script, steps):
        desk.begin()
        assert desk.slot(script).tobytes() == right
    assert desk.given == [0] * steps
    assert desk.overlap.enabled, "it may become steady yet"


def test_a_gradient_that_stays_away_for_once_holds_up_its_piece_and_what_follows():
    def script(model: nn.Module, step: int) -> None:
        model.used = step != LEARNING + 1
        plain(model, step)

    steps = 2 * LEARNING + 4
    desk = Desk(Scarce())
    for right in expected(Scarce(), script, steps):
        desk.begin()
        assert desk.slot(script).tobytes() == right
    usual = desk.given[LEARNING]
    assert 0 < desk.given[LEARNING + 1] < usual
    assert desk.given[LEARNING + 2 : LEARNING + 1 + STABLE_SLOTS] == [0] * (STABLE_SLOTS - 1), "learned anew"
    assert desk.given[-1] == usual
    assert desk.broken == []


def test_one_that_never_came_and_comes_is_noticed():
    def script(model: nn.Module, step: int) -> None:
        model.used = step == LEARNING + 1
        plain(model, step)

    desk = Desk(Scarce())
    rights = expected(Scarce(), script, LEARNING + 3)
    for step, right in enumerate(rights):
        desk.begin()
        if step == LEARNING + 1:
            desk.model.layers[0].weight.register_post_accumulate_grad_hook(desk.look)
        assert desk.slot(script).tobytes() == right
    assert desk.broken == [7]
    assert not desk.overlap.enabled


def test_no_hook_is_left_and_none_is_there_without_need():
    desk = Desk(tower(), enabled=False)
    desk.begin()
    desk.slot(plain)
    assert not desk.overlap._hooks
    desk = Desk(tower())
    desk.begin()
    desk.slot(plain)
    assert len(desk.overlap._hooks) == 12
    parameter = desk.model[0].weight
    assert parameter._post_accumulate_grad_hooks
    desk.overlap.close()
    assert not parameter._post_accumulate_grad_hooks


@pytest.mark.parametrize("inside", [False, True])
def test_a_parameter_frozen_meanwhile_is_no_trouble(inside):
    def script(model: nn.Module, step: int) -> None:
        model[3].requires_grad_(step < LEARNING + 1)
        plain(model, step)

    steps = 2 * LEARNING + 4
    desk = Desk(tower())
    for step, right in enumerate(expected(tower(), script, steps)):
        desk.begin()
        if not inside:
            desk.model[3].requires_grad_(step < LEARNING + 1)
        assert desk.slot(script).tobytes() == right
    assert len(desk.broken) == inside  # frozen in the middle of a slot: what was given of that slot is void
    assert desk.given[-1] > 0
