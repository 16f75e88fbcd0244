"""Tests which samples a loader requests, and from which of its processes."""

import itertools
import os
from typing import Any

import pytest
import torch
from torch.utils.data import (
    DataLoader,
    IterableDataset,
    RandomSampler,
    TensorDataset,
    get_worker_info,
)

from reknit._utils.errors import UsageError
from reknit.worker.ring.data.inputs import batches_of

DATASET = TensorDataset(torch.arange(8))


class ProcessIds(IterableDataset[tuple[int, int]]):
    def __iter__(self) -> Any:
        info: Any = get_worker_info()
        while True:
            yield info.id % info.num_workers, os.getpid()


def test_lane_stays_in_one_process_when_requests_pause() -> None:
    # Python 3.14 starts processes with a forkserver by default, which cannot import this module.
    loader = DataLoader(ProcessIds(), num_workers=2, multiprocessing_context="fork")
    batches = batches_of(loader, slots=2, epochs=1, seed=0)
    seen = set()
    batches.expected_slots = lambda later: [0, 1] if later == 4 else []
    try:
        for step, slot in enumerate([1, 1, 0, 0, 1, 0, 1, 1, 0]):
            seen.add(tuple(map(int, batches.fetch(step, slot).batch)))
    finally:
        batches.close()
    assert len(seen) == len({pid for _, pid in seen}) == 2


def test_random_sampler_stays_within_its_data_source() -> None:
    loader = DataLoader(DATASET, batch_size=8, sampler=RandomSampler(range(2), num_samples=8))
    batches = batches_of(loader, slots=1, epochs=1, seed=1)
    assert set(batches.samples(0, 0)) == {0, 1}


def test_error_names_the_infinite_batch_sampler() -> None:
    class Endless:
        def __iter__(self) -> Any:
            return itertools.repeat([0, 1])

    with pytest.raises(UsageError, match="Endless is infinite"):
        batches_of(DataLoader(DATASET, batch_sampler=Endless()), slots=1, epochs=1, seed=1)
