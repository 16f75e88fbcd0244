"""Datasets for tests with loader processes, which can only unpickle them from an importable
module.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

import pytest
import torch
from torch.utils.data import Dataset, IterableDataset, get_worker_info

START_METHODS = ["fork", pytest.param("forkserver", marks=pytest.mark.slow)]
"""The default start methods of `multiprocessing`, before and since Python 3.14."""


class Noisy(Dataset[Any]):
    """A dataset that returns deterministic values, random noise, and the PID of the fetching
    process.
    """

    level = 1.0
    bad = -1

    def __len__(self) -> int:
        return 48

    def __getitem__(self, sample: int) -> Any:
        if sample == self.bad:
            raise OSError(f"sample {sample} cannot be read")
        return torch.tensor([sample, self.level]), torch.rand(2), os.getpid()


def raise_level(number: int) -> None:
    info = get_worker_info()
    assert info is not None
    info.dataset.level = 10.0 + number  # type: ignore[attr-defined]


class RangeDataset(IterableDataset[Any]):
    """An iterable dataset that is split by `worker_init_fn`, as in the PyTorch documentation."""

    def __init__(self) -> None:
        self.start, self.end = 3, 26

    def __iter__(self) -> Iterator[int]:
        return iter(range(self.start, self.end))


def share(_number: int) -> None:
    info = get_worker_info()
    assert info is not None
    data: Any = info.dataset
    each = -(-(data.end - data.start) // info.num_workers)
    data.start, data.end = (
        data.start + info.id * each,
        min(data.start + (info.id + 1) * each, data.end),
    )
