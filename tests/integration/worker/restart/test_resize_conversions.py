"""Tests for the loaders and schedulers whose position `State` converts after a resize."""

from __future__ import annotations

import dataclasses
import functools
import itertools
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler
from tqdm import tqdm

import reknit
from reknit._utils.errors import UsageError
from reknit.worker.restart.resizing import BatchWatcher, convert
from reknit.worker.state.group import Group
from reknit.worker.state.items.items import Items, OptimizerSteps
from reknit.worker.state.loaders import WrappedLoader, find_wrapped
from support.loops import create_session

SAMPLES: Any = range(100)


def create_loader() -> DataLoader[Any]:
    return DataLoader(SAMPLES, 4, sampler=DistributedSampler(SAMPLES, 3, 0))


def test_loader_is_found_in_wrappers_without_drawing_random_numbers() -> None:
    loader = create_loader()
    wrappers = [
        enumerate(loader, 1),
        tqdm(loader, disable=True),
        enumerate(tqdm(loader, disable=True)),
    ]
    before = torch.get_rng_state()
    assert list(map(find_wrapped, wrappers)) == [WrappedLoader(12, 9)] * 3
    assert torch.equal(torch.get_rng_state(), before)


def test_wrapper_with_another_position_is_not_redistributed() -> None:
    loader = create_loader()
    started = enumerate(loader)
    next(started)
    filtered = (batch for batch in loader if batch[0])
    unsharded = enumerate(DataLoader(SAMPLES, 4))
    assert not any(
        map(find_wrapped, [started, filtered, unsharded, itertools.islice(loader, 2, None)])
    )


@dataclasses.dataclass
class Reversed:
    loader: Any

    def __len__(self) -> int:
        return len(self.loader)

    def __iter__(self) -> Any:
        yield from reversed(list(self.loader))


def test_unknown_wrapper_may_reorder_batches() -> None:
    wrapper = Reversed(create_loader())
    wrappers = [wrapper, enumerate(wrapper), tqdm(wrapper, disable=True)]
    assert list(map(find_wrapped, wrappers)) == [WrappedLoader(12, 9, may_reorder=True)] * 3


@pytest.mark.parametrize("form", ["restarted index", "restored index", "running counter"])
@pytest.mark.usefixtures("local_ranks")
def test_missed_last_update_is_reported_only_when_index_restarts(form: str) -> None:
    """The first of four epochs resumes after 4 of its 10 batches."""
    weight = torch.zeros(1, requires_grad=True)
    optimizer = torch.optim.SGD([weight], 1.0)
    check = create_session().resume_check
    differences: list[str] = []
    check.report_difference = lambda *texts: differences.extend(texts)
    watcher = BatchWatcher(Items({"optimizer": optimizer}), OptimizerSteps(), Group(), check)
    step = 4
    for start in (4, 0, 0, 0):
        watcher.loop_starts(step, is_inside_epoch=bool(start))
        for position in range(start + 1, 11):
            step += 1
            count = {
                "restarted index": position - start,
                "restored index": position,
                "running counter": step,
            }[form]
            weight.sum().backward()
            if count % 4 == 0 or (count == 10 and form != "running counter"):
                optimizer.step()
                optimizer.zero_grad()
            watcher.iteration_completed(step, 4, is_last=position == 10, is_skipped=False)
    assert ("did not in a resumed epoch" in "".join(differences)) == (form == "restarted index")


def linear_decay(total: int, steps: int) -> Any:
    optimizer = torch.optim.SGD([torch.zeros(1)], 1.0)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / total)
    for _ in range(steps):
        optimizer.step()
        scheduler.step()
    return scheduler


@pytest.mark.parametrize(("total", "is_converted", "position"), [(30, True, 12), (20, False, 8)])
def test_scheduler_is_converted_only_if_its_rate_stays(
    total: int, is_converted: bool, position: int
) -> None:
    scheduler = linear_decay(total, 0)
    scheduler.load_state_dict(linear_decay(20, 8).state_dict())
    assert (convert(scheduler, 2, 3), scheduler.last_epoch) == (is_converted, position)


@dataclasses.dataclass
class Drop:
    at_step: int

    def __call__(self, step: int) -> float:
        return 1.0 if step < self.at_step else 0.1


def test_scheduler_is_not_converted_when_its_state_contains_lengths() -> None:
    optimizer = torch.optim.SGD([torch.zeros(1)], 1.0)
    assert not convert(torch.optim.lr_scheduler.LambdaLR(optimizer, Drop(20)), 2, 3)
    assert convert(torch.optim.lr_scheduler.LambdaLR(optimizer, functools.partial(Drop(20))), 2, 3)


def test_unusable_size_raises_error_without_launcher(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WORLD_SIZE", "5")
    with pytest.raises(UsageError, match="world size 5"):
        reknit.accumulation_steps(global_batch_size=48, micro_batch_size=4)
