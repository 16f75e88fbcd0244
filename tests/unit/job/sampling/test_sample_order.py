"""Tests for the sample schedule: each sample is used once per epoch, regardless of which worker
computes it.
"""

from __future__ import annotations

import dataclasses

import numpy as np
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from reknit._utils.errors import UsageError
from reknit.job.sampling.sample_order import IndexedSchedule, permute, slot_seed

schedules = st.builds(
    IndexedSchedule,
    samples=st.integers(1, 120),
    micro_batch=st.integers(1, 17),
    slots=st.integers(1, 9),
    epochs=st.integers(1, 4),
    seed=st.integers(0, 2**64),
)


@given(st.integers(1, 3000), st.integers(0, 2**64), st.integers(0, 100))
@example(1, 0, 0)
@example(2, 0, 0)
@example(3, 0, 0)
@example(1024, 0, 0)
@example(1025, 7, 3)
def test_epoch_order_is_permutation(samples: int, seed: int, epoch: int) -> None:
    order = permute(np.arange(samples, dtype=np.uint64), samples, seed, epoch)
    assert order.dtype == np.int64
    assert np.array_equal(np.sort(order), np.arange(samples))


@given(schedules)
def test_every_epoch_has_every_sample_once(schedule: IndexedSchedule) -> None:
    for epoch in range(schedule.epochs):
        steps = [s for s in range(schedule.steps) if schedule.epoch_of(s) == epoch]
        assert len(steps) == schedule.steps_per_epoch
        ids = np.concatenate(
            [schedule.slot_samples(s, slot) for s in steps for slot in range(schedule.slots)]
        )
        assert np.array_equal(np.sort(ids), np.arange(schedule.samples))


@given(schedules)
def test_slots_are_contiguous_and_uneven_only_at_end_of_epoch(schedule: IndexedSchedule) -> None:
    for step in range(schedule.steps_per_epoch):
        first, end = schedule.span(step)
        full = end - first == schedule.global_batch_size
        lends = (
            step == schedule.steps_per_epoch - 2 and end - first == schedule.global_batch_size - 1
        )
        assert full or lends or step == schedule.steps_per_epoch - 1
        at, sizes = first, []
        for slot in range(schedule.slots):
            begin, stop = schedule.slot_span(step, slot)
            assert begin == at
            at = stop
            sizes.append(stop - begin)
        assert at == end
        assert max(sizes) <= max(schedule.micro_batch, 3 if schedule.micro_batch == 2 else 0)
        if full:
            assert set(sizes) == {schedule.micro_batch}
        used = [size for size in sizes if size]
        assert sizes[: len(used)] == used  # Empty slots come last.
        assert max(used) - min(used) <= 1
        assert len(used) == schedule.used_slots(step)
        assert len(used) in (
            -(-(end - first) // schedule.micro_batch),
            (end - first) // schedule.micro_batch,
        )


@given(schedules)
@example(IndexedSchedule(samples=17, micro_batch=4, slots=2, epochs=1, seed=0))
@example(IndexedSchedule(samples=9, micro_batch=2, slots=4, epochs=1, seed=0))
@example(IndexedSchedule(samples=3, micro_batch=2, slots=2, epochs=1, seed=0))
def test_no_micro_batch_has_single_sample(schedule: IndexedSchedule) -> None:
    """Batch normalization raises an error on a batch of one sample, which would fail the run after
    one epoch.
    """
    if schedule.micro_batch == 1 or schedule.samples == 1 or schedule.global_batch_size == 2:
        return  # Single-sample micro-batches were requested or cannot be avoided.
    for step in range(schedule.steps_per_epoch):
        spans = [schedule.slot_span(step, slot) for slot in range(schedule.used_slots(step))]
        assert min(end - first for first, end in spans) > 1


@given(schedules, st.data())
def test_slot_samples_depend_only_on_schedule_parameters(
    schedule: IndexedSchedule, data: st.DataObject
) -> None:
    """A worker that joins or takes over a slot builds its own schedule and must get the same
    samples.
    """
    step = data.draw(st.integers(0, schedule.steps - 1))
    slot = data.draw(st.integers(0, schedule.slots - 1))
    again = IndexedSchedule(
        samples=schedule.samples,
        micro_batch=schedule.micro_batch,
        slots=schedule.slots,
        epochs=schedule.epochs,
        seed=schedule.seed,
    )
    assert np.array_equal(schedule.slot_samples(step, slot), again.slot_samples(step, slot))


def test_epochs_and_seeds_differ_and_the_order_is_pinned() -> None:
    """The order is compared with fixed values, because changing it would break resuming from
    existing checkpoints.
    """
    schedule = IndexedSchedule(samples=1000, micro_batch=4, slots=2, epochs=2, seed=0)
    orders = {
        (seed, epoch): permute(np.arange(1000, dtype=np.uint64), 1000, seed, epoch).tolist()
        for seed in (0, 1)
        for epoch in (0, 1)
    }
    assert len({tuple(order) for order in orders.values()}) == 4
    for order in orders.values():
        in_place = sum(i == x for i, x in enumerate(order))
        assert in_place < 10
    assert schedule.slot_samples(0, 0).tolist() == orders[0, 0][:4] == PINNED
    assert schedule.slot_samples(schedule.steps_per_epoch, 1).tolist() == orders[0, 1][4:8]


PINNED = [406, 883, 30, 178]


def test_large_dataset_needs_no_index_table() -> None:
    schedule = IndexedSchedule(samples=10**12, micro_batch=8, slots=8, epochs=1, seed=5)
    ids = np.concatenate([schedule.slot_samples(10**9, slot) for slot in range(8)])
    assert len(set(ids.tolist())) == 64
    assert ids.min() >= 0
    assert ids.max() < 10**12


def test_adjacent_samples_are_spread_apart() -> None:
    """This is a sanity check on the shuffle, not a statistical test of randomness."""
    order = permute(np.arange(10_000, dtype=np.uint64), 10_000, 0, 0)
    gaps = np.abs(np.diff(order))
    assert 2800 < gaps.mean() < 3900  # The mean gap in a random permutation is a third of its size.


@given(st.integers(0, 2**63), st.integers(0, 10**6), st.integers(0, 1000))
def test_slot_seeds_are_63_bits(seed: int, step: int, slot: int) -> None:
    assert 0 <= slot_seed(seed, step, slot) < 2**63


def test_slot_seeds_differ() -> None:
    seeds = {slot_seed(s, t, v) for s in range(3) for t in range(100) for v in range(8)}
    assert len(seeds) == 3 * 100 * 8


@pytest.mark.parametrize("field", ["samples", "micro_batch", "slots", "epochs"])
@pytest.mark.parametrize("value", [0, -1])
def test_non_positive_parameter_is_rejected(field: str, value: int) -> None:
    numbers = {"samples": 1, "micro_batch": 1, "slots": 1, "epochs": 1, "seed": 0, field: value}
    with pytest.raises(UsageError, match=rf"{field} must be at least 1, but got {value}"):
        IndexedSchedule(**numbers)


@given(schedules, st.data())
def test_position_maps_to_different_batch_size_or_is_rejected(
    schedule: IndexedSchedule, data: st.DataObject
) -> None:
    """The mapped step has consumed the same set of samples, so each sample is still used once per
    epoch.
    """
    other = dataclasses.replace(
        schedule,
        micro_batch=data.draw(st.integers(1, 17)),
        slots=data.draw(st.integers(1, 9)),
        epochs=9,
    )
    step = data.draw(st.integers(0, schedule.steps))
    epoch, steps = divmod(step, schedule.steps_per_epoch)
    used = steps * schedule.global_batch_size
    try:
        mapped_step = other.resume_step(schedule, step)
    except UsageError as error:
        assert (
            used % other.global_batch_size
            or other.span(used // other.global_batch_size)[0] != schedule.span(steps)[0]
        )
        assert f"batch size is {other.global_batch_size} (" in str(error)  # noqa: PT017
        assert f"but was {schedule.global_batch_size} (" in str(error)  # noqa: PT017
        return
    assert other.epoch_of(mapped_step) == epoch
    assert other.span(mapped_step)[0] == schedule.span(step)[0]


def test_resume_is_rejected_when_last_step_borrows_consumed_sample() -> None:
    schedule = IndexedSchedule(samples=49, micro_batch=1, slots=16, epochs=2, seed=1)
    with pytest.raises(UsageError, match="step boundary"):
        dataclasses.replace(schedule, micro_batch=2, slots=8).resume_step(schedule, 3)


@pytest.mark.parametrize(
    ("change", "expected"),
    [({"samples": 50}, "50 samples, but had 40"), ({"seed": 2}, "the seed is 2")],
)
def test_different_size_or_seed_is_rejected(change: dict[str, int], expected: str) -> None:
    schedule = IndexedSchedule(samples=40, micro_batch=5, slots=2, epochs=2, seed=1)
    with pytest.raises(UsageError, match=expected):
        dataclasses.replace(schedule, **change).resume_step(schedule, 4)


def test_run_with_a_step_limit_is_not_open_ended() -> None:
    schedule = IndexedSchedule(samples=4, micro_batch=2, slots=2, epochs=1, seed=0)
    assert not schedule.of_steps(2_000_000).open_ended
