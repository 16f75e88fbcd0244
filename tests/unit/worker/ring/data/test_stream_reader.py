"""Tests reading the micro-batch at a position of an iterable dataset."""

from __future__ import annotations

from collections import UserDict
from collections.abc import Iterator

import pytest
from torch.utils.data import IterableDataset, get_worker_info

from reknit._utils.errors import UsageError
from reknit.job.sampling.stream_position import StreamLayout
from reknit.worker.ring.data.partitions import Partitioner
from reknit.worker.ring.data.prefetch import BatchKey, BatchRequest
from reknit.worker.ring.data.stream import BatchLocation, StreamReader


class Uneven(IterableDataset):
    """Has six samples. If it is split, the first partition has two of them."""

    def __iter__(self) -> Iterator[int]:
        info = get_worker_info()
        if info is None or info.num_workers == 1:
            return iter(range(6))
        return iter([range(2), range(2, 6)][info.id])


@pytest.mark.parametrize(("lanes", "sizes"), [(1, [2, 0]), (2, [0, 2])])
def test_guessed_step_is_rejected_only_if_all_slots_are_empty(lanes: int, sizes: list[int]) -> None:
    partitioner = Partitioner(Uneven(), lanes, lambda _: None)
    layout = StreamLayout(slots=2, size=2, lanes=lanes)
    reader = StreamReader(partitioner, layout, None, is_batched=False, seed=0)

    def size(step: int, slot: int) -> int:
        position = BatchLocation(0, step, slot, is_last_epoch=True, is_guessed=True)
        start, end, _ = reader(BatchRequest(BatchKey(0, step, slot), 0, position)).metadata
        return int(end - start)

    assert [size(1, 0), size(1, 1)] == sizes
    with pytest.raises(UsageError, match="the stream ends before"):
        size(2, 0)


class CustomSamples(IterableDataset):
    def __iter__(self) -> Iterator[UserDict]:
        return (UserDict(label=label) for label in range(4))


def test_reread_custom_samples_are_unmodified() -> None:
    labels = []

    def collate(samples: list[UserDict]) -> None:
        labels.append([sample.pop("label") for sample in samples])

    partitioner = Partitioner(CustomSamples(), 1, lambda _: None)
    layout = StreamLayout(slots=1, size=2, lanes=1)
    reader = StreamReader(partitioner, layout, collate, is_batched=False, seed=0)
    request = BatchRequest(BatchKey(0, 0, 0), 0, BatchLocation(0, 0, 0, is_last_epoch=True))
    reader(request)
    reader(request)
    assert labels == [[0, 1], [0, 1]]


class Generators(IterableDataset):
    def __iter__(self) -> Iterator[Iterator[int]]:
        return ((token for token in range(length)) for length in range(4))


def test_sample_that_cannot_be_copied_causes_one_warning(capfd: pytest.CaptureFixture[str]) -> None:
    partitioner = Partitioner(Generators(), 1, lambda _: None)
    layout = StreamLayout(slots=1, size=2, lanes=1)
    reader = StreamReader(partitioner, layout, list, is_batched=False, seed=0)
    reader(BatchRequest(BatchKey(0, 0, 0), 0, BatchLocation(0, 0, 0, is_last_epoch=True)))
    assert capfd.readouterr().err.count("a generator, which cannot be copied") == 1
