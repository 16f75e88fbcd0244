"""Tests that gradients copied during the backward pass equal those copied afterward and are never
used too early.
"""

from __future__ import annotations

import copy
from functools import partial

import pytest
import torch
from torch import nn

from reknit.worker.ring.gradients.flat_buffer import FlatPacker
from reknit.worker.ring.gradients.overlap import STABLE_SLOTS
from reknit.worker.ring.replica.tracked import Tracked
from support.worker.hooked_model import (
    WARMUP_SLOTS,
    WIDTH,
    OverlapHarness,
    collect,
    expected,
    plain,
    tower,
    twice,
)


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
    """A model with complex, double and half parameters, buffers and an embedding."""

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


class SometimesUsed(nn.Module):
    """A model whose middle layer is used only in some steps."""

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
        (tower, plain, 4),
        (partial(tower, torch.bfloat16), plain, 4),
        (partial(tower, torch.complex64), plain, 7),
        (partial(tower, torch.float64), plain, 0),
        (tower, twice, 4),
        (tower, nan, 4),
        (Tied, plain, 4),
        (partial(Complicated, sparse=False), plain, 6),
        (partial(Complicated, sparse=True), plain, 1),
        (partial(nn.Linear, WIDTH, WIDTH), plain, 1),
    ],
    ids=[
        "float",
        "bfloat16",
        "complex",
        "double",
        "two-backwards",
        "nan",
        "tied",
        "mixed",
        "sparse",
        "small",
    ],
)
@pytest.mark.filterwarnings("ignore:Complex modules")
def test_overlap_gives_identical_bytes_and_early_chunks(make, script, early):
    steps = WARMUP_SLOTS + 3
    torch.manual_seed(2)
    model = make()
    harness = OverlapHarness(copy.deepcopy(model))
    for step, reference in enumerate(expected(model, script, steps)):
        harness.start()
        assert harness.slot(script).tobytes() == reference, step
    assert harness.early_chunks[:WARMUP_SLOTS] == [0] * WARMUP_SLOTS, (
        "no chunk may be early during the warm-up"
    )
    assert harness.early_chunks[WARMUP_SLOTS:] == [early] * 3
    assert all(early_chunks < len(harness.cut) for early_chunks in harness.early_chunks), (
        "the trailer must wait until the slot is submitted"
    )
    assert harness.broken == []


def test_only_last_slot_is_overlapped():
    harness = OverlapHarness(tower(), slots=3)
    for _ in range(WARMUP_SLOTS + 2):
        harness.start()
        for slot in range(3):
            harness.slot(plain, slot)
    assert harness.early_chunks[-3:-1] == [0, 0]
    assert harness.early_chunks[-1] > 0


def test_last_computed_slot_is_overlapped_regardless_of_index():
    """After a failure, slots can be computed out of order."""
    harness = OverlapHarness(tower(), slots=3)
    for _ in range(WARMUP_SLOTS):
        harness.start()
        for slot in range(3):
            harness.slot(plain, slot)
    harness.start()
    harness.slot(plain, 1)
    harness.slot(plain, 2)
    harness.slot(plain, 0)
    assert harness.early_chunks[-3:-1] == [0, 0]
    assert harness.early_chunks[-1] > 0


def test_partial_slot_is_weighted_and_not_overlapped():
    harness = OverlapHarness(tower())
    model = copy.deepcopy(harness.model)
    for _ in range(WARMUP_SLOTS + 1):
        harness.start()
        harness.slot(plain)
    assert harness.early_chunks[-1] > 0
    harness.start()
    submitted = harness.slot(plain, full=False)
    assert harness.early_chunks[-1] == 0
    flat = FlatPacker(Tracked(model=model))
    torch.manual_seed(1000 * harness.step)
    flat.begin_slot()
    plain(model, 0)
    assert submitted.tobytes() == collect(flat, weight=0.5).buffer.tobytes()


def test_intermittent_gradients_prevent_early_chunks():
    def script(model: nn.Module, step: int) -> None:
        model.used = step % 3 == 0
        plain(model, step)

    steps = 3 * WARMUP_SLOTS
    harness = OverlapHarness(SometimesUsed())
    for reference in expected(SometimesUsed(), script, steps):
        harness.start()
        assert harness.slot(script).tobytes() == reference
    assert harness.early_chunks == [0] * steps
    assert harness.overlap.enabled, "overlap must stay enabled, since the pattern may stabilize"


def test_missing_gradient_delays_its_chunk_and_later_ones():
    def script(model: nn.Module, step: int) -> None:
        model.used = step != WARMUP_SLOTS + 1
        plain(model, step)

    steps = 2 * WARMUP_SLOTS + 4
    harness = OverlapHarness(SometimesUsed())
    for reference in expected(SometimesUsed(), script, steps):
        harness.start()
        assert harness.slot(script).tobytes() == reference
    usual = harness.early_chunks[WARMUP_SLOTS]
    assert 0 < harness.early_chunks[WARMUP_SLOTS + 1] < usual
    assert harness.early_chunks[WARMUP_SLOTS + 2 : WARMUP_SLOTS + 1 + STABLE_SLOTS] == [0] * (
        STABLE_SLOTS - 1
    ), "the warm-up must be repeated"
    assert harness.early_chunks[-1] == usual
    assert harness.broken == []


def test_unexpected_gradient_invalidates_early_chunks():
    def script(model: nn.Module, step: int) -> None:
        model.used = step == WARMUP_SLOTS + 1
        plain(model, step)

    harness = OverlapHarness(SometimesUsed())
    references = expected(SometimesUsed(), script, WARMUP_SLOTS + 3)
    for step, reference in enumerate(references):
        harness.start()
        if step == WARMUP_SLOTS + 1:
            harness.model.layers[0].weight.register_post_accumulate_grad_hook(harness.poll_hook)
        assert harness.slot(script).tobytes() == reference
    assert harness.broken == [7]
    assert not harness.overlap.enabled


def test_hooks_are_registered_only_when_enabled_and_removed_on_close():
    harness = OverlapHarness(tower(), enabled=False)
    harness.start()
    harness.slot(plain)
    assert not harness.overlap._hooks
    harness = OverlapHarness(tower())
    harness.start()
    harness.slot(plain)
    assert len(harness.overlap._hooks) == 12
    parameter = harness.model[0].weight
    assert parameter._post_accumulate_grad_hooks
    harness.overlap.close()
    assert not parameter._post_accumulate_grad_hooks


@pytest.mark.parametrize("inside", [False, True])
def test_parameter_can_be_frozen_mid_run(inside):
    def script(model: nn.Module, step: int) -> None:
        model[3].requires_grad_(step < WARMUP_SLOTS + 1)
        plain(model, step)

    steps = 2 * WARMUP_SLOTS + 4
    harness = OverlapHarness(tower())
    for step, reference in enumerate(expected(tower(), script, steps)):
        harness.start()
        if not inside:
            harness.model[3].requires_grad_(step < WARMUP_SLOTS + 1)
        assert harness.slot(script).tobytes() == reference
    # Freezing inside a slot invalidates that slot's early chunks.
    assert len(harness.broken) == inside
    assert harness.early_chunks[-1] > 0
