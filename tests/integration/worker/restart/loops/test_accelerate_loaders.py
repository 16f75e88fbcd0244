"""Tests of resuming a loader that Accelerate has prepared."""

import weakref
from collections.abc import Iterator
from typing import Any

import pytest
import torch
from torch.utils.data import Dataset

from reknit.errors import UsageError
from reknit.worker.restart.loops.iterators import AccelerateIterator
from support.loops import start_training


class RandomSamples(Dataset[float]):
    def __len__(self) -> int:
        return 4

    def __getitem__(self, index: int) -> float:
        return index + torch.rand(()).item()


def stateful_loader() -> Any:
    data_loader = pytest.importorskip("accelerate.data_loader")
    return data_loader.DataLoaderShard(RandomSamples(), use_stateful_dataloader=True)


@pytest.mark.parametrize("consumed", [1, 2])
def test_stateful_loader_reproduces_prefetched_batch(consumed: int) -> None:
    torch.manual_seed(0)
    loader = stateful_loader()
    source = loader.base_dataloader
    original = AccelerateIterator(loader, lambda _: iter(source), saved=None)
    for _ in range(consumed):
        next(original)
    position = loader.state_dict()
    saved = original.state_dict()
    expected = next(original)

    torch.manual_seed(0)
    new_loader = stateful_loader()
    new_source = new_loader.base_dataloader
    new_source.load_state_dict(position)
    resumed = AccelerateIterator(new_loader, lambda _: iter(new_source), saved)
    resumed.skip(consumed, lambda: None)

    assert torch.equal(next(resumed), expected)


@pytest.mark.usefixtures("local_ranks")
def test_old_accelerate_is_rejected_only_on_several_ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    loader = stateful_loader()
    monkeypatch.setattr("accelerate.__version__", "1.12.0")
    loops = start_training()
    loop = loops.enter(loader)
    loop.check_iterable()

    loops.session.group.size = 2
    with pytest.raises(UsageError, match="would repeat batches"):
        loop.check_iterable()


def test_release_frees_source_without_garbage_collection() -> None:
    def batches() -> Iterator[int]:
        yield from range(8)

    loader = pytest.importorskip("accelerate.data_loader").DataLoaderShard(range(8))
    sources = [batches()]
    source = weakref.ref(sources[0])
    iterator = AccelerateIterator(loader, lambda _: sources.pop(), saved=None)
    iterator.skip(2, before_prefetch=lambda: None)
    assert source() is not None

    iterator.release()

    assert source() is None
