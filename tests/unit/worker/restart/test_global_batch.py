"""Tests for the division of the global batch, and for its comparison across a resize."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable

import pytest

from reknit._utils.errors import UsageError
from reknit.worker.restart.resizing import BatchMeter, ChangedBatch, ShortUpdate, Update
from reknit.worker.state.batch_plan import GlobalBatch


def test_only_data_parallel_ranks_divide_batch() -> None:
    assert GlobalBatch(48, 4).world_sizes() == (1, 2, 3, 4, 6, 12)
    batch = GlobalBatch(48, 4, model_parallel_size=8)
    assert [batch.accumulation_steps(size) for size in (4, 8, 12, 24, 40, 96)] == [
        None,
        12,
        None,
        4,
        None,
        1,
    ]


@pytest.mark.parametrize("sizes", [(48, 5), (48, 0), (48.0, 4), (48, 4, -1)])
def test_invalid_sizes_are_rejected(sizes: tuple[int, ...]) -> None:
    with pytest.raises(UsageError):
        GlobalBatch(*sizes)


def resized(world_size: int, declared_size: int | None = None) -> BatchMeter:
    meter = BatchMeter(world_size)
    meter.resume(Update(6, 8, 2), is_resized=True, declared_size=declared_size)
    return meter


def train(
    meter: BatchMeter, samples: int | None, lengths: list[int], *, is_irregular: bool = False
) -> list[object]:
    findings = [
        meter.on_iteration_end(samples, has_stepped=index == length, is_irregular=is_irregular)
        for length in lengths
        for index in range(1, length + 1)
    ]
    return [finding for found in findings for finding in found]


@pytest.mark.parametrize(
    ("world_size", "samples", "lengths", "expected"),
    [
        pytest.param(3, 12, [4, 4, 4], [], id="derived accumulation"),
        pytest.param(4, 8, [6, 6, 6], [], id="derived micro-batch"),
        pytest.param(3, 12, [8, 4, 4], [], id="skipped optimizer step"),
        pytest.param(3, 12, [6, 6, 6], [ChangedBatch(48, 72)], id="growing batch"),
        pytest.param(1, 4, [6, 6, 6], [ChangedBatch(48, 24)], id="shrinking batch"),
        pytest.param(3, 12, [2, 4, 4], [ShortUpdate(2, 4)], id="running counter"),
        pytest.param(3, None, [2, 4, 4], [ShortUpdate(2, 4)], id="running counter with a stream"),
        pytest.param(3, 12, [1, 2, 3, 1, 2, 3], [], id="varying lengths"),
    ],
)
def test_resize_is_judged_by_optimizer_steps(
    world_size: int, samples: int, lengths: list[int], expected: list
) -> None:
    meter = resized(world_size)
    assert train(meter, samples, lengths) == expected
    assert not meter.is_unconfirmed


@pytest.mark.parametrize("divide", [math.floor, math.ceil])
@pytest.mark.parametrize("target", [32, 48, 100])
def test_running_counter_is_reported_when_script_rounds(
    divide: Callable[[float], int], target: int
) -> None:
    for old_size, new_size in itertools.permutations(range(1, 7), 2):
        before = Update(divide(target / (4 * old_size)), 4 * old_size, old_size)
        after = Update(divide(target / (4 * new_size)), 4 * new_size, new_size)
        assert before.samples is not None
        assert after.samples is not None
        for first in range(1, after.iterations + 1):
            expected: list[object] = []
            if before.samples != after.samples:
                expected.append(ChangedBatch(before.samples, after.samples))
            if first < after.iterations:
                has_other_samples = first * 4 * new_size != before.samples
                expected.append(ShortUpdate(first, after.iterations, can_discard=has_other_samples))
            meter = BatchMeter(new_size)
            meter.resume(before, is_resized=True, declared_size=None)
            assert (
                train(meter, 4 * new_size, [first, after.iterations, after.iterations]) == expected
            )
            assert not meter.is_unconfirmed


def test_comparison_continues_after_saving_has_resumed() -> None:
    assert train(resized(3), 12, [2, 9, 9]) == [
        ChangedBatch(48, 108),
        ShortUpdate(2, 9, can_discard=False),
    ]
    assert train(resized(3), 12, [2, 8, 4, 4]) == [ShortUpdate(2, 4, can_discard=False)]


def test_declared_batch_reveals_short_update_at_next_update() -> None:
    assert train(resized(3, declared_size=48), 12, [2, 4]) == [ShortUpdate(2, 4)]


@pytest.mark.parametrize("declared_size", [48, None])
def test_last_update_may_be_short_when_epoch_has_unknown_length(declared_size: int | None) -> None:
    meter = resized(3, declared_size)
    assert train(meter, 12, [2]) == []
    meter.on_loop_start(is_accumulating=False)
    assert not meter.is_unconfirmed
    assert train(meter, 12, [4, 4, 4]) == []


def test_last_update_of_epoch_may_be_short() -> None:
    meter = resized(3, declared_size=48)
    assert train(meter, 12, [2], is_irregular=True) + train(meter, 12, [4, 4]) == []


def test_possibly_short_update_delays_saving_for_limited_time() -> None:
    meter = resized(3)
    train(meter, 12, [2])
    assert meter.is_unconfirmed
    for _ in range(6):
        meter.on_iteration_end(12, has_stepped=False, is_irregular=False)
    assert not meter.is_unconfirmed
