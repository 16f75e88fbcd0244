"""Tests which samples a loader requests, and from which of its processes."""

import itertools
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, RandomSampler, TensorDataset

from reknit._utils.errors import UsageError
from reknit.worker.ring.data.batches import Fetched
from reknit.worker.ring.data.loader import batches_of_loader
from reknit.worker.ring.data.prefetch import BatchKey, BatchRequest, LoaderFetch

DATASET = TensorDataset(torch.arange(8))


def test_loader_process_keeps_its_turn_when_nothing_is_requested() -> None:
    upcoming: list[BatchKey] = []
    fetch = LoaderFetch(
        DataLoader(DATASET, num_workers=2),
        lambda _request: Fetched(None, 0),
        BatchRequest,
        lambda _key: upcoming,
        process_of=lambda key: key.slot,
    )
    with pytest.raises(StopIteration):
        fetch.next_request()
    upcoming.extend([BatchKey(0, 1, 0), BatchKey(0, 1, 1)])
    assert [fetch.next_request().key for _ in upcoming] == upcoming


def test_random_sampler_stays_within_its_data_source() -> None:
    loader = DataLoader(DATASET, batch_size=8, sampler=RandomSampler(range(2), num_samples=8))
    batches = batches_of_loader(loader, slots=1, epochs=1, seed=1)
    assert set(batches.samples(0, 0)) == {0, 1}


def test_error_names_the_infinite_batch_sampler() -> None:
    class Endless:
        def __iter__(self) -> Any:
            return itertools.repeat([0, 1])

    with pytest.raises(UsageError, match="Endless is infinite"):
        batches_of_loader(DataLoader(DATASET, batch_sampler=Endless()), slots=1, epochs=1, seed=1)
