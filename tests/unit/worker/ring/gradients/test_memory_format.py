"""Tests that weights, gradients and optimizer state keep the same memory format, which fused
optimizers require.
"""

from __future__ import annotations

import threading

import torch

from reknit.network.reduction.block_sum import Blocks, SlotSum
from reknit.worker.process.accelerator import Downloads
from reknit.worker.ring.gradients.flat_buffer import FlatPacker
from reknit.worker.ring.gradients.gradient_layout import GradientLayout
from reknit.worker.ring.gradients.slot_gradients import gradient_digest
from reknit.worker.ring.gradients.slot_sums import SlotSums
from reknit.worker.ring.replica.tracked import Tracked
from reknit.worker.ring.runtime.buffer_pool import BufferPool
from support.worker.sent_state import send


def collect(flat: FlatPacker) -> SlotSum:
    """Move the gradients of one micro-batch with 4 samples into a flat buffer."""
    pool = BufferPool(flat.shape, threading.Condition())
    sums = SlotSums(flat, pool, Downloads(), keep_on_device=False)
    values, has_gradients = flat.buffers.download(Downloads()), flat.has_gradients()
    sums.add(0, Blocks(), flat.shape, 1.0)
    trailer = flat.make_trailer(
        values, has_gradients, slot=0, buffer_scale=1.0, loss=1.5, slot_weight=4
    )
    sums.set_trailer(0, trailer)
    (total,) = sums.finish(Blocks(), flat.shape)
    return total


def built() -> tuple[torch.nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    model = torch.nn.Conv2d(3, 4, 2).to(memory_format=torch.channels_last)
    return model, torch.optim.AdamW(model.parameters(), 0.1, fused=True)


def backward(model: torch.nn.Module) -> None:
    model.zero_grad()
    model(torch.linspace(-1, 2, 48).view(1, 3, 4, 4)).sin().sum().backward()


def test_step_through_flat_buffer_matches_plain_step() -> None:
    (plain, plain_optimizer), (model, optimizer) = built(), built()
    flat = FlatPacker(Tracked(model=model))
    backward(plain)
    backward(model)
    flat.apply(collect(flat).buffer, samples=4, micro_batch=4, used_slots=1)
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
    layout = GradientLayout([parameter], "fp32")
    parameter.grad = torch.ones(1)
    expected = gradient_digest(layout, 1.0)
    parameter.grad = torch.arange(3.0)[1::2]
    assert gradient_digest(layout, 1.0) == expected
