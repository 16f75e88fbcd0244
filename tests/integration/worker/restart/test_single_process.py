"""`reknit.State` without a launcher, and skipping data, compared with plain loops."""

from __future__ import annotations

import subprocess
import sys
import threading

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, WeightedRandomSampler

import reknit
from reknit._utils.errors import StateError, UsageError
from reknit.worker.state.loaders import rest_of_epoch
from support.loops import start_training


def test_loop_yields_the_items_and_values_are_attributes() -> None:
    state = reknit.State(total=0)
    for outer in state.loop(range(3)):
        for inner in state.loop([1, 2]):
            state.total += outer * inner
    assert state.total == 9
    assert len(state.loop("abc")) == 3
    with pytest.raises(AttributeError, match="no item 'other'"):
        _ = state.other


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ({"lock": threading.Lock()}, r"cannot save extra: extra\.lock is a _thread\.lock"),
        ([torch.nn.Parameter(torch.ones(1))], r"extra\.0 is a parameter in a plain container"),
    ],
)
def test_value_that_cannot_be_saved_is_named_after_the_first_step(
    value: object, message: str
) -> None:
    loop = iter(reknit.State(extra=value).loop(range(3)))
    assert next(loop) == 0
    with pytest.raises(StateError, match=message):
        next(loop)


@pytest.mark.parametrize("arguments", [{"loop": 1}, {"snapshot_every": 0}, {"snapshot_every": 0.5}])
def test_invalid_arguments_are_rejected(arguments: dict) -> None:
    with pytest.raises(UsageError):
        reknit.State(**arguments)


@pytest.mark.slow
def test_importing_reknit_draws_no_random_number() -> None:
    code = (
        "import random, torch; before = random.getstate(); import "
        "reknit.worker.restart.loops.nested_loops;assert random.getstate() == before"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


class Recording:
    def __init__(self) -> None:
        self.loaded: list[int] = []

    def __len__(self) -> int:
        return 23

    def __getitem__(self, index: int) -> torch.Tensor:
        self.loaded.append(index)
        return torch.tensor([index])


@pytest.mark.parametrize(
    "options",
    [
        {"batch_size": 4, "shuffle": True},
        {"batch_size": None, "shuffle": True},
        {"batch_size": 4, "sampler": WeightedRandomSampler([1.0] * 23, 20), "drop_last": True},
    ],
)
@pytest.mark.usefixtures("local_ranks")
def test_batches_are_skipped_without_loading_them(options: dict) -> None:
    loader = DataLoader(dataset := Recording(), **options)
    torch.manual_seed(0)
    expected = torch.cat(list(loader)[2:]).flatten().tolist()
    dataset.loaded.clear()
    loop = start_training().enter(loader)
    loop.frame.started = 2
    torch.manual_seed(0)
    loop.open(loader)
    # The order must be fixed by now, because the saved generator state is restored next.
    torch.manual_seed(1)
    assert torch.cat(list(loop.iterator)).flatten().tolist() == expected == dataset.loaded


@pytest.mark.parametrize("size", [1, 2, 5])
def test_rest_of_epoch_completes_the_samples_of_three_ranks(size: int) -> None:
    def loader(replicas: int, rank: int) -> DataLoader:
        sampler = DistributedSampler(Recording(), replicas, rank, seed=3)
        sampler.set_epoch(2)
        return DataLoader(Recording(), 2, sampler=sampler)

    used = [batch for rank in range(3) for batch in list(loader(3, rank))[:2]]
    rest = [list(rest_of_epoch(loader(size, rank), 12)) for rank in range(size)]
    samples = torch.cat([*used, *(batch for share in rest for batch in share)]).flatten().tolist()
    assert set(samples) == set(range(23))
    assert len(samples) == 23 + -11 % size
    assert len({len(share) for share in rest}) == 1
