"""Tests the memory usage and the NaN check of `SlotSums`."""

from __future__ import annotations

import math
import threading
import weakref
from unittest import mock

import numpy as np
import pytest
import torch

from reknit.network.reduction.block_sum import Blocks
from reknit.worker.process.accelerator import Downloads
from reknit.worker.reduction.flat_layout import Shape
from reknit.worker.ring.gradients.flat_buffer import FlatPacker
from reknit.worker.ring.gradients.slot_sums import GradientBuffer, SlotSums
from reknit.worker.ring.replica.tracked import Tracked
from reknit.worker.ring.runtime.buffer_pool import BufferPool


@pytest.mark.parametrize("keep_on_device", [False, True])
@pytest.mark.parametrize(("block_size", "buffers"), [(1, 1), (4, 2)])
def test_worker_needs_at_most_two_buffers_when_it_owns_all_slots(
    monkeypatch: pytest.MonkeyPatch, block_size: int, buffers: int, keep_on_device: bool
) -> None:
    model = torch.nn.Linear(4, 4)
    flat = FlatPacker(Tracked(model=model))
    pool = BufferPool(flat.shape, threading.Condition())
    sums = SlotSums(flat, pool, Downloads(), keep_on_device=keep_on_device)
    allocate = sums.allocate
    allocated: list[weakref.ref[torch.Tensor]] = []
    live: list[int] = []

    def allocate_and_count(shape: Shape) -> GradientBuffer:
        buffer = allocate(shape)
        allocated.append(weakref.ref(buffer.gradients))
        live.append(len({id(reference()) for reference in allocated if reference() is not None}))
        return buffer

    monkeypatch.setattr(sums, "allocate", allocate_and_count)
    with mock.patch.object(
        Shape, "empty", autospec=True, side_effect=Shape.empty
    ) as allocate_on_host:
        for slot in range(32):
            model(torch.ones(4)).sum().backward()
            sums.add(slot, Blocks(block_size, 32), flat.shape, 1.0)
    assert max(live) == buffers
    assert allocate_on_host.call_count == buffers


def test_open_block_is_continued_when_a_recovery_adds_earlier_slots() -> None:
    model = torch.nn.Linear(4, 4)
    flat = FlatPacker(Tracked(model=model))
    sums = SlotSums(
        flat, BufferPool(flat.shape, threading.Condition()), Downloads(), keep_on_device=False
    )
    blocks = Blocks(4, 8)
    for slot in (4, 5, 0, 1, 2, 3, 6, 7):
        model(torch.ones(4)).sum().backward()
        sums.add(slot, blocks, flat.shape, 1.0)
        sums.set_trailer(slot, np.zeros(flat.shape.nbytes - flat.shape.gradient_bytes, np.uint8))
    (total,) = sums.finish(blocks, flat.shape)
    assert total.slots == range(8)
    assert (total.buffer[: flat.shape.gradient_bytes].view("f4") == 8).all()


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
@pytest.mark.parametrize(
    "values", [(1.0, math.nan, 1.0), (-math.inf, 1.0, math.inf), (3e38, 3e38, 1.0)]
)
def test_only_a_slot_with_a_nonfinite_gradient_is_reported(
    dtype: torch.dtype, values: tuple[float, ...]
) -> None:
    model = torch.nn.Linear(4, 4, dtype=dtype)
    flat = FlatPacker(Tracked(model=model))
    sums = SlotSums(
        flat, BufferPool(flat.shape, threading.Condition()), Downloads(), keep_on_device=False
    )
    for slot, value in enumerate(values):
        model.bias.grad = torch.full_like(model.bias, value)
        is_finite = sums.add(slot, Blocks(), flat.shape, 1.0)
        assert is_finite() == math.isfinite(value)
