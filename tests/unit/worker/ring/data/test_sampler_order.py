"""Tests that the sample order follows the loader's sampler, is the same for any start epoch, and
matches torchrun.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    RandomSampler,
    Sampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from reknit._utils.errors import UsageError
from reknit.worker.ring.data.batches import Batches
from reknit.worker.ring.data.inputs import batches_of

ROWS = list(range(37))


def make_batches(
    loader: DataLoader[Any], slots: int = 4, epochs: int = 3, seed: int = 0
) -> Batches:
    return batches_of(loader, slots=slots, epochs=epochs, seed=seed)


def slots_of(batches: Batches, epoch: int) -> list[tuple[int, ...]]:
    schedule = batches.schedule
    steps = range(epoch * schedule.steps_per_epoch, (epoch + 1) * schedule.steps_per_epoch)
    for step in steps:
        batches.start(step)
    return [
        batches.samples(step, slot) for step in steps for slot in range(schedule.used_slots(step))
    ]


class Buckets(Sampler[list[int]]):
    """A batch sampler that groups samples of similar length and shuffles its order in place."""

    def __init__(self) -> None:
        self.lengths = [1 + i * 7 % 9 for i in ROWS]
        self.order = list(ROWS)

    def __iter__(self) -> Iterator[list[int]]:
        random.shuffle(self.order)
        batch: list[int] = []
        for i in sorted(self.order, key=lambda i: self.lengths[i] // 3):
            if batch and sum(self.lengths[j] for j in batch) + self.lengths[
                i
            ] > 20 + random.randrange(5):
                yield batch
                batch = []
            batch.append(i)
        yield batch

    def __len__(self) -> int:
        return 9


class OwnGenerator(Sampler[int]):
    """A sampler with its own random generator."""

    def __init__(self) -> None:
        self.rng = np.random.default_rng(3)

    def __iter__(self) -> Iterator[int]:
        return iter(self.rng.permutation(len(ROWS)))

    def __len__(self) -> int:
        return len(ROWS)


SAMPLERS: dict[str, dict[str, Any]] = {
    "shuffled": {"batch_size": 5, "shuffle": True},
    "buckets": {"batch_sampler": Buckets()},
    "own generator": {"batch_size": 5, "sampler": OwnGenerator()},
    "subset": {"batch_size": 5, "sampler": SubsetRandomSampler(ROWS)},
    "distributed": {"batch_size": 5, "sampler": DistributedSampler(ROWS, num_replicas=4, rank=2)},  # type: ignore[arg-type]
    "batch sampler": {"batch_sampler": BatchSampler(RandomSampler(ROWS), 4, drop_last=False)},
}


@pytest.mark.parametrize("kind", SAMPLERS)
def test_each_sample_appears_once_and_order_is_independent_of_start_epoch(kind: str) -> None:
    one, late = (
        make_batches(DataLoader(ROWS, **SAMPLERS[kind])),
        make_batches(DataLoader(ROWS, **SAMPLERS[kind])),
    )  # type: ignore[arg-type]
    epochs = [slots_of(one, epoch) for epoch in range(3)]
    random.seed(5)
    assert slots_of(late, 2) == epochs[2], (
        "the order must not depend on iterating over earlier epochs"
    )
    assert epochs[0] != epochs[1] != epochs[2]
    for epoch in epochs:
        assert sorted(itertools.chain(*epoch)) == ROWS


def test_sequential_sampler_with_drop_last() -> None:
    assert slots_of(make_batches(DataLoader(ROWS, batch_size=6, drop_last=True)), 1) == [  # type: ignore[arg-type]
        tuple(range(begin, begin + 6)) for begin in range(0, 36, 6)
    ]


def test_weighted_sampler_repeats_samples() -> None:
    batches = make_batches(
        DataLoader(ROWS, batch_size=8, sampler=WeightedRandomSampler([1.0, 9.0] + 35 * [0.0], 40))
    )  # type: ignore[arg-type]
    assert set(itertools.chain(*slots_of(batches, 0))) == {0, 1}
    drawn = batches.epoch_order(0)
    assert drawn is not None
    assert (drawn.samples, drawn.distinct) == (40, 2)


@pytest.mark.parametrize(("samples", "shuffle"), [(37, True), (40, False), (33, True)])
def test_step_has_same_samples_as_under_torchrun(samples: int, *, shuffle: bool) -> None:
    rows = list(range(samples))

    def loader(rank: int) -> DataLoader[Any]:
        sampler = DistributedSampler(rows, num_replicas=4, rank=rank, shuffle=shuffle, seed=3)  # type: ignore[arg-type]
        sampler.set_epoch(1)
        return DataLoader(rows, batch_size=3, sampler=sampler)  # type: ignore[arg-type]

    batches = make_batches(loader(1))
    ours = slots_of(batches, 1)
    theirs = list(zip(*(loader(rank) for rank in range(4)), strict=True))
    full = samples // 12
    assert ours[: 4 * full] == [tuple(batch.tolist()) for step in theirs[:full] for batch in step]
    assert sorted(itertools.chain(*ours)) == rows


class Endless(Sampler[int]):
    """An infinite shuffling sampler in which each rank takes every n-th sample."""

    def __init__(self, num_replicas: int, rank: int) -> None:
        self.num_replicas, self.rank = num_replicas, rank

    def __iter__(self) -> Iterator[int]:
        rng, number = np.random.RandomState(7), 0
        while True:
            for sample in rng.permutation(len(ROWS)).tolist():
                if number % self.num_replicas == self.rank:
                    yield sample
                number += 1


@pytest.mark.parametrize("processes", [1, 3])
def test_infinite_sampler_requires_step_count(processes: int) -> None:
    loader = DataLoader(ROWS, batch_size=5, sampler=Endless(processes, 0))  # type: ignore[arg-type]
    with pytest.raises(UsageError, match="is infinite"):
        make_batches(loader)
    one, late = (batches_of(loader, slots=3, epochs=1, seed=0, steps=11) for _ in range(2))
    assert one.schedule.steps == 11
    epochs = [slots_of(one, epoch) for epoch in range(3)]
    assert slots_of(late, 2) == epochs[2]
    plain = [itertools.islice(Endless(processes, rank), 60) for rank in range(processes)]
    batches = [list(iter(lambda it=it: tuple(itertools.islice(it, 5)), ())) for it in plain]  # type: ignore[misc]
    assert (
        list(itertools.chain(*epochs))[:12]
        == [batch for step in zip(*batches, strict=True) for batch in step][:12]
    )


def test_sampler_changes_take_effect_in_next_epoch() -> None:
    sampler = SubsetRandomSampler(list(range(20)))
    batches = make_batches(DataLoader(ROWS, batch_size=5, sampler=sampler))  # type: ignore[arg-type]
    assert sorted(itertools.chain(*slots_of(batches, 0))) == ROWS[:20]
    sampler.indices = list(range(10, 37))
    later = slots_of(batches, 1)
    assert sorted(itertools.chain(*later)) == ROWS[10:]
    assert len(later) == 4, "the number of steps per epoch must stay constant"
    sampler.indices = [0, 1, 2]
    with pytest.raises(UsageError, match="cannot split 3 samples into 4 batches"):
        slots_of(batches, 2)


def test_global_rng_state_is_unchanged() -> None:
    torch.manual_seed(1)
    before = torch.get_rng_state()
    make_batches(DataLoader(ROWS, batch_size=5, sampler=SubsetRandomSampler(ROWS)))  # type: ignore[arg-type]
    assert torch.equal(before, torch.get_rng_state())


def test_empty_sampler_is_rejected() -> None:
    with pytest.raises(UsageError, match="yields no samples"):
        make_batches(DataLoader(ROWS, batch_size=5, sampler=SubsetRandomSampler([])))  # type: ignore[arg-type]


class Repeated(Sampler[int]):
    """A sampler that repeats each sample three times, like repeated augmentation in DeiT."""

    def __init__(self, ranks: int) -> None:
        self.num_replicas, self.rank = ranks, 0

    def __len__(self) -> int:
        return 36 // self.num_replicas

    def __iter__(self) -> Iterator[int]:
        return iter([i // 3 for i in range(108)][self.rank :: self.num_replicas][: len(self)])


class ShardedInConstructor(Repeated):
    def __iter__(self) -> Iterator[int]:
        return iter(range(len(self)))


class ShuffledByRank(Repeated):
    def __iter__(self) -> Iterator[int]:
        return iter(random.Random(self.rank).sample(range(len(self)), len(self)))


@pytest.mark.parametrize("ranks", [1, 2, 4, 6])
def test_ranks_may_share_samples_deliberately(ranks: int) -> None:
    batches = make_batches(DataLoader(ROWS, batch_size=3, sampler=Repeated(ranks)), slots=ranks)
    assert sorted(itertools.chain(*slots_of(batches, 0))) == [i // 3 for i in range(36)]


@pytest.mark.parametrize("kind", [ShardedInConstructor, ShuffledByRank, Repeated])
def test_sampler_that_ignores_rank_attribute_is_rejected(kind: type[Repeated]) -> None:
    with pytest.raises(UsageError, match="same samples for every value of its rank"):
        make_batches(DataLoader(ROWS, batch_size=3, sampler=kind(3)), slots=3)


def test_infinite_batch_sampler_covers_all_ranks_of_its_sampler() -> None:
    class CustomBatches(BatchSampler):
        pass

    loader = DataLoader(ROWS, batch_sampler=CustomBatches(Endless(2, 0), 5, drop_last=False))
    batches = batches_of(loader, slots=len(ROWS), epochs=1, seed=0, steps=3).epoch_order(0).batches
    assert batches[:2] == [list(itertools.islice(Endless(2, rank), 5)) for rank in range(2)]


def test_infinite_sampler_keeps_the_seed_of_its_generator() -> None:
    class Seeded(Sampler[int]):
        def __init__(self) -> None:
            self.rng = random.Random(3)

        def __iter__(self) -> Iterator[int]:
            while True:
                yield self.rng.choice(ROWS)

    order = batches_of(
        DataLoader(ROWS, sampler=Seeded()), slots=len(ROWS), epochs=1, seed=0, steps=3
    )
    assert order.epoch_order(0).batches == [
        [index] for index in itertools.islice(Seeded(), len(ROWS))
    ]


def test_joining_worker_advances_an_infinite_sampler_in_advance() -> None:
    drawn = []

    class Counting(Sampler[int]):
        def __iter__(self) -> Iterator[int]:
            while True:
                drawn.append(random.randrange(len(ROWS)))
                yield drawn[-1]

    loader = DataLoader(ROWS, sampler=Counting())
    member, joining = (
        batches_of(loader, slots=len(ROWS), epochs=1, seed=0, steps=9) for _ in range(2)
    )
    expected = [member.epoch_order(step) for step in range(9)]
    list(joining.prepare(7, pytest.fail))
    drawn.clear()
    assert joining.epoch_order(8) == expected[8]
    assert len(drawn) == 2 * len(ROWS)
    assert joining.epoch_order(3) == expected[3], "the run may return to an earlier state"


def test_infinite_sampler_that_shuffles_eagerly_has_the_same_order_on_a_joining_worker() -> None:
    class Eager(Sampler[int]):
        def __iter__(self) -> Iterator[int]:
            return itertools.cycle(torch.randperm(len(ROWS)).tolist())

    loader = DataLoader(ROWS, sampler=Eager())
    member = batches_of(loader, slots=len(ROWS), epochs=1, seed=0, steps=3)
    member.epoch_order(1)
    torch.rand(1)
    joining = batches_of(loader, slots=len(ROWS), epochs=1, seed=0, steps=3)
    assert joining.epoch_order(2).batches == member.epoch_order(2).batches
