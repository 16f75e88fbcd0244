"""Tests for the loaders and schedulers whose position `State` converts after a resize."""

from __future__ import annotations

import itertools
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler
from tqdm import tqdm

import reknit
from reknit.runtime.errors import UsageError
from reknit.worker.state.loops.wrapped_loaders import WrappedLoader, find
from reknit.worker.state.prepared_schedulers import convert

SAMPLES: Any = range(100)


def create_loader() -> DataLoader[Any]:
    return DataLoader(SAMPLES, 4, sampler=DistributedSampler(SAMPLES, 3, 0))


def test_loader_is_found_in_wrappers_without_drawing_random_numbers() -> None:
    loader = create_loader()
    wrappers = [enumerate(loader, 1), tqdm(loader, disable=True), enumerate(tqdm(loader, disable=True))]
    before = torch.get_rng_state()
    assert list(map(find, wrappers)) == [WrappedLoader(12, 9)] * 3
    assert torch.equal(torch.get_rng_state(), before)


def test_wrapper_with_another_position_is_not_redistributed() -> None:
    loader = create_loader()
    started = enumerate(loader)
    next(started)
    filtered = (batch for batch in loader if batch[0])
    unsharded = enumerate(DataLoader(SAMPLES, 4))
    assert not any(map(find, [started, filtered, unsharded, itertools.islice(loader, 2, None)]))


def linear_decay(total: int, steps: int) -> Any:
    optimizer = torch.optim.SGD([torch.zeros(1)], 1.0)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / total)
    for _ in range(steps):
        optimizer.step()
        scheduler.step()
    return scheduler


@pytest.mark.parametrize(("total", "is_converted", "position"), [(30, True, 12), (20, False, 8)])
def test_scheduler_is_converted_only_if_its_rate_stays(total: int, is_converted: bool, position: int) -> None:
    scheduler = linear_decay(total, 0)
    scheduler.load_state_dict(linear_decay(20, 8).state_dict())
    assert (convert(scheduler, 2, 3), scheduler.last_epoch) == (is_converted, position)


def test_unusable_size_raises_error_without_launcher(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WORLD_SIZE", "5")
    with pytest.raises(UsageError, match="world size 5"):
        reknit.accumulation_steps(global_batch_size=48, micro_batch_size=4)
