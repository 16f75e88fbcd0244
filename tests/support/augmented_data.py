"""Datasets and samplers that draw from the global generators.

Worker processes of any start method can import them.
"""

from __future__ import annotations

import multiprocessing
import random
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils.data import Dataset, get_worker_info


class Sample(NamedTuple):
    position: int
    noise: torch.Tensor
    worker: int
    seed: int


class Augmented(Dataset):
    """Counts the samples that all processes have loaded."""

    def __init__(self, size: int = 22, broken: int = -1) -> None:
        self.size, self.broken, self.offset = size, broken, 0.0
        self.loaded = multiprocessing.get_context("spawn").Value("q", 0)

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, index: int) -> Sample:
        with self.loaded.get_lock():
            self.loaded.value += 1
        if index == self.broken:
            raise KeyError(index)
        info = get_worker_info()
        assert info is not None
        assert info.dataset is self
        noise = torch.tensor(
            [torch.rand(()), np.random.standard_normal(), random.gauss(), self.offset]
        )
        return Sample(int(index), noise, info.id, info.seed)


def draw_offset(worker: int) -> None:
    """A `worker_init_fn` whose effect depends on the worker's original seed."""
    info: Any = get_worker_info()
    info.dataset.offset = worker + random.random()


class LazyBatches:
    """Draws each batch from torch's global generator when the loader prefetches it."""

    def __init__(self, convert: Any) -> None:
        self.convert = convert

    def __iter__(self) -> Iterator[Any]:
        return (self.convert(torch.randint(22, (2,))) for _ in range(11))


class EagerSampler:
    """Draws its order as soon as `iter()` is called, which a loader does twice when it starts
    workers.
    """

    def __iter__(self) -> Iterator[int]:
        return iter(torch.randperm(22).tolist())
