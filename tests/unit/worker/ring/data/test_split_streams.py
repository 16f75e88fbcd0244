"""A hand-written ring reads the samples of a split stream, and seeds a late generator."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from reknit.worker.ring.data.inputs import batches_of

STREAMS: list[Any] = []


class Wrapper(IterableDataset[Any]):
    def __init__(self, inner: Any) -> None:
        self.inner = inner

    def __iter__(self) -> Iterator[Any]:
        yield from self.inner


class GlobalWrapper(IterableDataset[Any]):
    def __iter__(self) -> Iterator[Any]:
        yield from STREAMS[-1]


def numbers(shards: list[int]) -> Iterator[dict[str, int]]:
    for shard in shards:
        yield from ({"n": number} for number in range(shard * 48, shard * 48 + 48))


def stream_of(kind: str) -> Any:
    import datasets

    whole = datasets.IterableDataset.from_generator(numbers, gen_kwargs={"shards": [0, 1, 2, 3]})
    STREAMS[:] = [whole.skip(32)]
    return {
        "skip": whole.skip(32),
        "take": whole.take(160),
        "mapped": whole.skip(32).map(lambda row: row).filter(lambda row: row["n"] % 5),
        "shuffled before": whole.shuffle(seed=1, buffer_size=20).skip(32),
        "shuffled after": whole.skip(32).shuffle(seed=1, buffer_size=20),
        "by index": whole.filter(lambda _, index: index % 10 > 0, with_indices=True),
        "wrapper": Wrapper(whole.skip(32)),
        "global": GlobalWrapper(),
    }[kind]


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind",
    [
        "skip",
        "take",
        "mapped",
        "shuffled before",
        "shuffled after",
        "by index",
        "wrapper",
        "global",
    ],
)
def test_each_epoch_has_the_samples_of_a_plain_loop(kind: str) -> None:
    expected = sorted(row["n"] for row in stream_of(kind))
    batches = batches_of(stream_of(kind), micro_batch=2, slots=4, epochs=2, seed=0)
    epochs: list[list[int]] = [[], []]
    step = 0
    while not batches.is_exhausted():
        fetched = [batches.fetch(step, slot) for slot in range(4)]
        for each in fetched:
            epochs[batches.epoch_of(step)] += each.batch["n"].tolist() if each.size else []
        notes = [(slot, each.note) for slot, each in enumerate(fetched) if each.note]
        batches.advance_after_commit(step, notes)
        step += 1
    assert list(map(sorted, epochs)) == [expected, expected]


class LazyCollator:
    generator: torch.Generator | None = None

    def __call__(self, samples: list[int]) -> torch.Tensor:
        self.generator = self.generator or torch.Generator().manual_seed(42)
        return torch.rand(len(samples), generator=self.generator)


@pytest.mark.parametrize("kind", ["dataset", "loader", "stream"])
def test_micro_batch_is_the_same_as_the_first_one_of_a_process(kind: str) -> None:
    def source() -> Any:
        rows = list(range(40))
        options: dict[str, Any] = {"slots": 4, "epochs": 1, "seed": 0}
        if kind == "loader":
            return batches_of(DataLoader(rows, 2, collate_fn=LazyCollator()), **options)
        data = Wrapper(rows) if kind == "stream" else rows
        return batches_of(data, micro_batch=2, collate=LazyCollator(), **options)

    survivor = source()
    earlier = survivor.fetch(0, 0).batch
    assert torch.equal(source().fetch(1, 2).batch, survivor.fetch(1, 2).batch)
    assert not torch.equal(source().fetch(1, 2).batch, earlier)
