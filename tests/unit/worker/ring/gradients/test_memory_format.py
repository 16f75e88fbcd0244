"""Tests that weights, gradients and optimizer state keep the same memory format, which fused
optimizers require.
"""

from __future__ import annotations

import torch

from reknit.worker.ring.tracked import Tracked
from support.worker.gradients import compute, gradients_of, sum_and_apply
from support.worker.sent_state import send


def built() -> tuple[torch.nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    model = torch.nn.Conv2d(3, 4, 2).to(memory_format=torch.channels_last)
    return model, torch.optim.AdamW(model.parameters(), 0.1, fused=True)


def backward(model: torch.nn.Module) -> None:
    model.zero_grad()
    model(torch.linspace(-1, 2, 48).view(1, 3, 4, 4)).sin().sum().backward()


def test_step_through_flat_buffer_matches_plain_step() -> None:
    (plain, plain_optimizer), (model, optimizer) = built(), built()
    gradients = gradients_of(model, 1)
    backward(plain)
    compute(gradients, [0], lambda _: backward(model))
    sum_and_apply(gradients)
    plain_optimizer.step()
    optimizer.step()
    assert torch.equal(model.weight, plain.weight)


def test_receiver_of_state_steps_identically_to_source() -> None:
    both = built(), built()
    backward(both[0][0])
    both[0][1].step()
    send(*(Tracked(model=model, optimizer=optimizer) for model, optimizer in both))
    for model, optimizer in both:
        backward(model)
        optimizer.step()
    assert torch.equal(both[0][0].weight, both[1][0].weight)


def test_gradient_digest_ignores_the_stride_of_a_single_element() -> None:
    parameter = torch.nn.Parameter(torch.ones(1))
    gradients = gradients_of(torch.nn.ParameterList([parameter]), 1)
    parameter.grad = torch.ones(1)
    expected = gradients.slot_digest(1.0)
    parameter.grad = torch.arange(3.0)[1::2]
    assert gradients.slot_digest(1.0) == expected
