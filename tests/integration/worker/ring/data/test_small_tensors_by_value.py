"""Tests that loader processes send small tensors by value without altering them."""

from __future__ import annotations

import os
from functools import partial

import torch
from torch.utils.data import DataLoader

from reknit.worker.ring.data.loader_processes import init_process


def batch_of(_items: object) -> list[torch.Tensor]:
    tokens = torch.arange(12).reshape(3, 4)
    return [
        tokens,
        tokens[:, 1:].T,
        tokens.bfloat16(),
        tokens > 3,
        torch.empty(0),
        torch.ones(1 << 16),
    ]


def test_values_strides_and_views_are_preserved() -> None:
    init = partial(init_process, os.getpid(), [0], None)
    [got] = DataLoader(
        [0], num_workers=1, collate_fn=batch_of, worker_init_fn=init, multiprocessing_context="fork"
    )
    torch.testing.assert_close(got, batch_of(None), rtol=0, atol=0, check_stride=True)
    assert (got[0].is_shared(), got[-1].is_shared()) == (False, True)
    got[0].zero_()
    assert not got[1].any()
