"""Tests that a stream partition yields the same samples wherever it is opened, even if its saved
state is wrong.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from reknit._utils.errors import UsageError
from reknit._utils.msgpack_codec import pack
from reknit.job.sampling.sample_order import SampleSchedule
from reknit.worker.ring.data.inputs import batches_of
from reknit.worker.ring.data.stream import LaneReader, Opened, StreamReader
from support.loader_datasets import START_METHODS, RangeDataset, share


class Numbers:
    """A stream of numbers with noise. Its saved states are incorrect when it shuffles."""

    def __init__(self, length: int, *, shuffles: bool = False) -> None:
        self.length, self.shuffles, self.opened = length, shuffles, 0

    def open(self, state: Any) -> Opened:
        self.opened += 1
        at = [state or 0]

        def read() -> Iterator[Any]:
            buffer: list[int] = []
            while at[0] < self.length or buffer:
                while self.shuffles and len(buffer) < 8 and at[0] < self.length:
                    buffer.append(at[0])
                    at[0] += 1
                if buffer:
                    yield buffer.pop(random.randrange(len(buffer))), random.random()
                else:
                    at[0] += 1
                    yield at[0] - 1, random.random()

        return read(), lambda: at[0]


def part(
    numbers: Numbers, marked: Callable[[int], bool] = lambda place: place % 5 == 0
) -> LaneReader:
    return LaneReader(numbers.open, random.seed, marked)


@given(
    st.lists(st.tuples(st.integers(0, 40), st.integers(1, 9)), min_size=1, max_size=8),
    st.booleans(),
)
def test_any_range_can_be_read_in_any_order(
    requested: list[tuple[int, int]], shuffles: bool
) -> None:
    expected = part(Numbers(33, shuffles=shuffles)).samples(0, 50)
    assert sorted(number for number, _ in expected) == list(range(33))
    one = part(Numbers(33, shuffles=shuffles))
    for begin, size in requested:
        assert one.samples(begin, begin + size, keep_from=begin) == expected[begin : begin + size]


@pytest.mark.parametrize("shuffles", [False, True])
def test_partition_resumes_from_saved_state(*, shuffles: bool) -> None:
    expected = part(Numbers(60, shuffles=shuffles)).samples(0, 60)
    owner = part(Numbers(60, shuffles=shuffles))
    owner.samples(0, 25)
    owner.samples(20, 27)
    mark = owner.resume_point_at(20, 5)
    assert mark
    numbers = Numbers(60, shuffles=shuffles)
    successor = part(numbers)
    assert successor.samples(30, 35, mark) == expected[30:35]
    assert numbers.opened == 1 + shuffles, (
        "a stream that resumes incorrectly must be reread from the start"
    )
    assert successor.samples(36, 40, pack([35, 5, 1, "nonsense"])) == expected[36:40], (
        "a sequential read must ignore the mark"
    )


def test_unusable_resume_point_does_not_reopen_the_partition() -> None:
    numbers = Numbers(60)
    reader = part(numbers)
    reader.samples(10, 15, pack([10, 5, 1, 10]))
    opened = numbers.opened
    samples = reader.samples(40, 45, pack([40, 5, 1, 40]))
    assert samples == part(Numbers(60)).samples(40, 45)
    assert numbers.opened == opened


def reader_of(stream: Any) -> StreamReader:
    return StreamReader(DataLoader(stream), SampleSchedule(1, 1, slots=4, epochs=1, seed=0))


class Files(IterableDataset[Any]):
    """An iterable dataset that optionally splits itself by `get_worker_info`, as in the PyTorch
    documentation.
    """

    def __init__(self, *, splits: bool) -> None:
        self.splits = splits

    def __iter__(self) -> Iterator[int]:
        info = get_worker_info()
        if not self.splits or info is None:
            return iter(range(23))
        return itertools.islice(range(23), info.id, None, info.num_workers)


@pytest.mark.parametrize("splits", [True, False])
def test_stream_is_partitioned_only_if_it_splits_itself(*, splits: bool) -> None:
    reader = reader_of(Files(splits=splits))
    assert reader.layout.lanes == (4 if splits else 1)
    found = [
        sample
        for number in range(reader.layout.lanes)
        for sample in reader.open_lane(0, number).samples(0, 50)
    ]
    assert sorted(found) == list(range(23))
    assert get_worker_info() is None


@pytest.mark.parametrize("start_method", [None, *START_METHODS])
def test_stream_can_be_split_by_worker_init_fn(start_method: str | None) -> None:
    processes: dict[str, Any] = (
        {"num_workers": 2, "multiprocessing_context": start_method} if start_method else {}
    )
    loader = DataLoader(RangeDataset(), batch_size=2, worker_init_fn=share, **processes)
    batches = batches_of(loader, micro_batch=None, slots=4, epochs=1, seed=0, collate=None)
    try:
        found = [batches.fetch(step, slot).batch for step in range(3) for slot in range(4)]
    finally:
        batches.close()
    assert sorted(
        sample for batch in found if batch is not None for sample in batch.tolist()
    ) == list(range(3, 26))


def test_split_that_ignores_num_workers_is_rejected() -> None:
    def third(number: int) -> None:
        data: Any = get_worker_info().dataset  # type: ignore[union-attr]
        data.start += 8 * number

    loader = DataLoader(RangeDataset(), batch_size=2, worker_init_fn=third)
    with pytest.raises(UsageError, match="number of loader workers"):
        batches_of(loader, micro_batch=None, slots=4, epochs=1, seed=0, collate=None)


def test_one_shot_iterator_and_empty_stream_are_rejected() -> None:
    for stream, why in ((iter([1, 2]), "own iterator"), (dict[int, int]().keys(), "is empty")):
        with pytest.raises(UsageError, match=why):
            batches_of(stream, micro_batch=1, slots=2, epochs=1, seed=0, collate=None)


@pytest.mark.slow
def test_hugging_face_stream_is_partitioned_and_resumed() -> None:
    datasets = pytest.importorskip("datasets")
    rows = datasets.Dataset.from_dict({"n": list(range(40))}).to_iterable_dataset(num_shards=4)
    shuffled = rows.shuffle(seed=1, buffer_size=6)
    for stream in (
        rows,
        shuffled,
        rows.map(lambda row: {"n": row["n"] + 100}),
    ):
        reader = reader_of(stream)
        expected = [reader.open_lane(0, lane).samples(0, 50) for lane in range(4)]
        assert len({row["n"] for one in expected for row in one}) == 40
        assert reader.can_resume == (stream is not shuffled)
        owner = reader.open_lane(0, 2)
        owner.saves_state_at = lambda offset: offset % 2 == 0
        owner.samples(2, 8)
        mark = owner.resume_point_at(4, 2)
        assert mark
        assert reader.open_lane(0, 2).samples(6, 9, mark) == expected[2][6:9]


class Resumable(IterableDataset[Any]):
    def __init__(self, *, shuffles: bool) -> None:
        self.shuffles, self.state = shuffles, None

    def load_state_dict(self, state: Any) -> None:
        self.state = state

    def __iter__(self) -> Iterator[Any]:
        iterator, self.state_dict = Numbers(1000, shuffles=self.shuffles).open(self.state)
        return iterator


@pytest.mark.parametrize("shuffles", [False, True])
def test_late_steps_are_audited_only_if_the_stream_resumes_exactly(*, shuffles: bool) -> None:
    batches = batches_of(Resumable(shuffles=shuffles), micro_batch=2, slots=1, epochs=1, seed=0)
    for step in range(40):
        *_, note = batches.fetch(step, 0)
        batches.advance_after_commit(step, [(0, note)] if note else [])
    assert batches.auditable(40) is not shuffles
    assert batches.can_seek != shuffles
