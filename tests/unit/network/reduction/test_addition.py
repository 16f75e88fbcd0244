"""Tests that the addition on byte buffers rounds as torch does."""

from __future__ import annotations

import numpy as np
import torch

from reknit.network.reduction.block_sum import add
from reknit.worker.ring.transports.tcp import adder


def test_bf16_addition_matches_torch_for_every_value() -> None:
    left = torch.arange(-(1 << 15), 1 << 15).to(torch.int16).view(torch.bfloat16)
    for seed in range(8):
        # Nearby values exercise the rounding, and random ones overflow, subnormal numbers and NaN.
        right = (
            left[torch.randperm(len(left), generator=torch.Generator().manual_seed(seed))]
            if seed
            else left.roll(3)
        )
        actual = torch.empty_like(left)
        with np.errstate(invalid="ignore", over="ignore"):
            add("bf16", *(values.view(torch.uint8).numpy() for values in (left, right, actual)))
        expected = left + right
        assert torch.equal(actual.isnan(), expected.isnan())
        assert torch.equal(
            *(values[~expected.isnan()].view(torch.int16) for values in (actual, expected))
        )


def test_workers_and_servers_compute_the_same_bf16_bits() -> None:
    values = np.arange(1 << 16, dtype=np.uint16)
    for others in (np.roll(values, 3), np.random.default_rng(0).permutation(values)):
        # Only some of these chunks contain a NaN.
        for left, right in np.stack([values, others]).reshape(2, -1, 64).swapaxes(0, 1).view("u1"):
            with np.errstate(invalid="ignore", over="ignore"):
                expected = add("bf16", left, right, np.empty_like(left))
                adder("bf16", left, right)(left, right, "total")
            assert np.array_equal(left, expected)
