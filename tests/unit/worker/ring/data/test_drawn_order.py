"""Tests that splitting a sampler's order into micro-batches preserves the samples and the number of
steps.
"""

from __future__ import annotations

import collections

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from reknit._utils.errors import UsageError
from reknit.events.common import Order
from reknit.job.sampling.sample_order import IndexedSchedule, SampleSchedule
from reknit.worker.ring.data.sampler_order import interleave, rebatch, split_batches, split_by_rank


def flat(batches: list[list[int]]) -> list[int]:
    return [sample for batch in batches for sample in batch]


@given(st.integers(0, 60), st.integers(1, 9))
def test_cut_preserves_order_and_avoids_single_sample_batches(samples: int, size: int) -> None:
    batches = split_batches(list(range(samples)), size)
    assert flat(batches) == list(range(samples))
    assert {len(batch) for batch in batches[:-1]} <= {size}
    assert not batches or size == 1 or samples == 1 or len(batches[-1]) in range(2, size + 2)


@given(st.integers(0, 60), st.integers(1, 9))
def test_drop_last_leaves_full_batches(samples: int, size: int) -> None:
    assert flat(split_batches(list(range(samples)), size, drop_last=True)) == list(
        range(samples - samples % size)
    )


@given(st.integers(1, 80), st.integers(1, 6), st.integers(1, 7))
@example(37, 4, 8)
def test_steps_match_distributed_sampler_without_padding(
    samples: int, ranks: int, size: int
) -> None:
    each = -(-samples // ranks)
    padding = each * ranks - samples
    order = list(range(samples))
    padded = (order + order * padding)[: each * ranks]
    batches = split_by_rank(padded, ranks, size, padding=padding)
    assert sorted(flat(batches)) == order
    schedule = SampleSchedule(
        samples, size, ranks, 1, 0, order=Order.CUSTOM_SAMPLER, batches=len(batches)
    )
    steps = [
        flat(batches[schedule.first_batch(step) :][: schedule.used_slots(step)])
        for step in range(schedule.steps)
    ]
    torchrun = [
        {
            padded[i * ranks + rank]
            for rank in range(ranks)
            for i in range(begin, min(begin + size, each))
        }
        for begin in range(0, each, size)
    ]
    assert len(steps) == len(torchrun)
    for ours, theirs in zip(steps[:-1], torchrun, strict=False):
        assert set(ours) == theirs
    assert set(steps[-1]) <= torchrun[-1], "the last step must omit the padding"


def test_each_slot_corresponds_to_one_rank() -> None:
    assert split_by_rank(list(range(12)), 3, 2) == [
        [0, 3],
        [1, 4],
        [2, 5],
        [6, 9],
        [7, 10],
        [8, 11],
    ]


def test_per_rank_batches_are_interleaved() -> None:
    assert interleave([[[1], [2]], [[3]], [[4], [5]]]) == [[1], [3], [4], [2], [5]]


@given(
    st.lists(st.lists(st.integers(0, 99), min_size=1, max_size=5), min_size=1, max_size=12),
    st.integers(1, 14),
)
def test_fit_rebatches_epoch_to_given_batch_count(batches: list[list[int]], count: int) -> None:
    count = min(count, sum(map(len, batches)))
    fitted = rebatch(batches, count)
    assert len(fitted) == count
    assert all(fitted)
    assert collections.Counter(flat(fitted)) == collections.Counter(flat(batches))


@given(st.integers(1, 40), st.integers(1, 9), st.integers(1, 3))
def test_schedule_covers_all_sampler_batches(batches: int, slots: int, epochs: int) -> None:
    schedule = SampleSchedule(1, 4, slots, epochs, 0, order=Order.CUSTOM_SAMPLER, batches=batches)
    taken = [
        schedule.first_batch(step) + n
        for step in range(schedule.steps_per_epoch)
        for n in range(schedule.used_slots(step))
    ]
    assert taken == list(range(batches))
    assert all(1 <= schedule.used_slots(step) <= slots for step in range(schedule.steps))


def test_sampler_order_resumes_with_different_slots_only_at_epoch_boundary() -> None:
    schedule = SampleSchedule(40, 4, 2, 3, 0, order=Order.CUSTOM_SAMPLER, batches=10)
    other = SampleSchedule(40, 4, 5, 3, 0, order=Order.CUSTOM_SAMPLER, batches=10)
    assert schedule.resume_step(schedule, 7) == 7
    assert other.resume_step(schedule, 10) == 4, "step 10 is the end of the second epoch"
    with pytest.raises(UsageError, match="in the middle of epoch 2"):
        other.resume_step(schedule, 7)


def test_sequential_order_with_drop_last() -> None:
    schedule = IndexedSchedule(11, 3, 2, 1, 0, order=Order.SEQUENTIAL, dropped_samples=2)
    slots = [
        schedule.slot_samples(step, slot).tolist()
        for step in range(schedule.steps)
        for slot in range(2)
    ]
    assert slots == [[0, 1, 2], [3, 4, 5], [6, 7, 8], []]
    with pytest.raises(UsageError, match="drop_last drops all samples"):
        IndexedSchedule(2, 3, 2, 1, 0, dropped_samples=2)
