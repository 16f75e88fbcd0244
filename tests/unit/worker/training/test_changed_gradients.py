"""A script changes gradients that were copied during backward: the ring never sums the old ones."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from reknit.worker.links.link import LinkBroken
from support.worker.hooked_model import LEARNING, WIDTH, Desk, expected, plain, tower, twice


@pytest.fixture(autouse=True)
def one_thread():
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


def clipped(model: nn.Module, step: int) -> None:
    plain(model, step)
    nn.utils.clip_grad_norm_(model.parameters(), 1e-3)


def scaled_behind_the_back(model: nn.Module, step: int) -> None:
    plain(model, step)
    model[2].weight.grad.data.mul_(0.5)  # bumps no version counter


def one_bit(model: nn.Module, step: int) -> None:
    plain(model, step)
    model[0].weight.grad.data.view(torch.int32)[3, 3] ^= 1


def dropped(model: nn.Module, step: int) -> None:
    plain(model, step)
    model[5].bias.grad = None


def replaced(model: nn.Module, step: int) -> None:
    plain(model, step)
    model[1].weight.grad = torch.zeros_like(model[1].weight)


def unscaled(model: nn.Module, step: int) -> None:
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scaler.scale(model(torch.randn(4, WIDTH)).square().mean()).backward()
    scaler.unscale_(optimizer)


def double(parameter: torch.Tensor) -> None:
    parameter.grad.mul_(2)


def hooked(model: nn.Module, step: int) -> None:
    if not hasattr(model, "hooked"):
        model.hooked = [p.register_post_accumulate_grad_hook(double) for p in model.parameters()]
    plain(model, step)


def negative_zero(model: nn.Module, step: int) -> None:
    plain(model, step)
    model[3].bias.grad.zero_().neg_()


CHANGES = [clipped, scaled_behind_the_back, one_bit, dropped, replaced, unscaled, negative_zero]


@pytest.mark.parametrize("script", [*CHANGES, hooked], ids=lambda script: script.__name__)
def test_a_script_that_changes_gradients_in_every_slot_is_found_out_in_the_dry_runs(script):
    steps = LEARNING + 2
    desk = Desk(tower())
    for right in expected(tower(), script, steps):
        desk.begin()
        assert desk.slot(script).tobytes() == right
    assert desk.given == [0] * steps
    assert not desk.overlap.enabled
    (said,) = desk.said
    assert "after backward has finished it" in said
    assert desk.broken == []


@pytest.mark.parametrize("script", [*CHANGES, twice], ids=lambda script: script.__name__)
def test_a_change_after_pieces_were_given_breaks_the_ring_and_ends_overlap(script):
    steps = LEARNING + 4
    changed = LEARNING + 1

    def sometimes(model: nn.Module, step: int) -> None:
        if step == changed:
            desk_looks.append(True)
            script(model, step)
        else:
            plain(model, step)

    desk_looks: list[bool] = []
    desk = Desk(tower())
    for step, right in enumerate(expected(tower(), sometimes, steps)):
        desk.begin()
        if step != changed:
            assert desk.slot(sometimes).tobytes() == right
            continue
        # the engine takes its pieces during the backward, as soon as they are there
        hook = desk.model[0].weight.register_post_accumulate_grad_hook(desk.look)
        held = desk.shared.partial_slot._buffer
        submitted = desk.slot(sometimes)
        hook.remove()
        assert submitted is not held
        assert submitted.tobytes() == right, "what is reduced again is right"
        assert desk.broken == [7], "the links of that reduction's generation"
        assert "after backward has finished it" in desk.shared.partial_slot.invalidated
        with pytest.raises(LinkBroken, match="reduced again without"):
            desk.shared.partial_slot.ready(0)
    assert desk.given[LEARNING] > 0
    assert desk.given[changed + 1 :] == [0] * (steps - changed - 1)
    assert not desk.overlap.enabled
    assert len(desk.said) == 1


def test_a_change_before_any_piece_was_taken_breaks_nothing():
    desk = Desk(tower())
    rights = expected(tower(), lambda model, step: (clipped if step == LEARNING else plain)(model, step), LEARNING + 2)
    desk.looked = lambda: 0  # the engine is busy elsewhere
    for step, right in enumerate(rights):
        desk.begin()
        assert desk.slot(clipped if step == LEARNING else plain).tobytes() == right
    assert desk.broken == []
    assert desk.shared.partial_slot.invalidated == ""
    assert not desk.overlap.enabled
