"""Tests reading the micro-batch at a position of an iterable dataset."""

from __future__ import annotations

from collections import UserDict
from collections.abc import Iterator

import pytest
from torch.utils.data import IterableDataset, get_worker_info

from reknit._utils.errors import UsageError
from reknit.worker.ring.data.inputs import batches_of


class Uneven(IterableDataset):
    """Has six samples. If it is split, the first partition has two of them."""

    def __iter__(self) -> Iterator[int]:
        info = get_worker_info()
        if info is None or info.num_workers == 1:
            return iter(range(6))
        return iter([range(2), range(2, 6)][info.id])


@pytest.mark.parametrize(("lanes", "sizes"), [(1, [2, 0]), (2, [0, 2])])
def test_guessed_step_is_rejected_only_if_all_slots_are_empty(lanes: int, sizes: list[int]) -> None:
    stream = Uneven() if lanes > 1 else dict.fromkeys(range(6)).keys()
    batches = batches_of(stream, micro_batch=2, slots=2, epochs=1, seed=0)

    def size(step: int, slot: int) -> int:
        batches.restore(None, step)
        return batches.fetch(step, slot).size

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

    batches = batches_of(CustomSamples(), micro_batch=2, slots=1, epochs=1, seed=0, collate=collate)
    batches.fetch(0, 0)
    batches.fetch(0, 0)
    assert labels == [[0, 1], [0, 1]]


class Generators(IterableDataset):
    def __iter__(self) -> Iterator[Iterator[int]]:
        return ((token for token in range(length)) for length in range(4))


def test_sample_that_cannot_be_copied_causes_one_warning(capfd: pytest.CaptureFixture[str]) -> None:
    batches_of(Generators(), micro_batch=2, slots=1, epochs=1, seed=0, collate=list).fetch(0, 0)
    assert capfd.readouterr().err.count("a generator, which cannot be copied") == 1
