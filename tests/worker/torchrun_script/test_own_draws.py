"""Batches that a script makes itself: each process has its own, whoever makes them, and however late."""

from __future__ import annotations

import types
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch

from reknit.core.errors import UsageError
from reknit.worker.torchrun_script.batches.recreate_batch_sources import Sources
from reknit.worker.torchrun_script.distributed_model import SteeredModel
from reknit.worker.torchrun_script.script_made_batches import DrawPlace

SIZE = 3
RANK = [0]
TEXT = torch.arange(1000)


class Positions:
    """Begins at its process's place, and goes on by what all have read."""

    def __init__(self) -> None:
        self.position = 4 * RANK[0]

    def next_batch(self) -> torch.Tensor:
        batch = TEXT[self.position : self.position + 4]
        self.position += 4 * SIZE
        return batch


def numbers() -> Iterator[tuple[torch.Tensor, int]]:
    for n in range(100):
        yield torch.tensor([RANK[0], n]), n


def as_process(rank: int, call: Callable[[], Any], *, everywhere: bool = False) -> Any:
    before, RANK[0] = RANK[0], rank
    try:
        return call()
    finally:
        RANK[0] = before


@pytest.fixture(autouse=True)
def model(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SteeredModel, "made", [types.SimpleNamespace(seed=7)])


def place_of(source: Any, draw: Callable[[Any], Any], sources: Sources, seen: int = 1) -> DrawPlace:
    """After the script's first step in process 0, for which it has made some batches."""
    place = DrawPlace("train.py:5", sources, number=0, size=SIZE, stands_for=as_process)
    place.source, place.draw = source, draw
    for _ in range(seen):
        place.value = draw(source)
        place.plain()
        place.pulls += 1
    return place


def test_a_batch_of_random_numbers_depends_on_process_and_number_alone() -> None:
    def draw(_: Any) -> torch.Tensor:
        return TEXT[torch.randint(900, (4,))]

    places = [place_of(None, draw, Sources()) for _ in range(2)]
    for place in places:
        place.steps_of(1)
    first = [places[0].batch(rank, number).tolist() for number in range(3) for rank in range(SIZE)]
    torch.rand(5)
    last = [places[1].batch(rank, number).tolist() for number in range(3) for rank in range(SIZE)]
    assert first == last
    assert len({tuple(batch) for batch in first}) == 9


@pytest.mark.parametrize("peeked", [0, 2])
def test_what_goes_on_from_batch_to_batch_does_so_for_each_process(peeked: int) -> None:
    sources = Sources()
    source = sources.note(Positions)
    for _ in range(peeked):
        source.next_batch()
    place = place_of(source, lambda it: it.next_batch(), sources, seen=2)
    batches = place.steps_of(2).batches(size=SIZE, epochs=1)
    for step in (0, 1, 7, 7, 0):  # also for who comes late, and again
        for slot in range(SIZE):
            found = torch.cat([one.batch for one in batches.fetch(step, slot).batches]).tolist()
            numbers_of = [peeked + 2 * step, peeked + 2 * step + 1]
            assert found == [4 * (slot + SIZE * n) + i for n in numbers_of for i in range(4)]
    assert [batches.samples(1, slot) for slot in range(SIZE)] == [(6, 7), (8, 9), (10, 11)]


def test_a_generator_is_begun_for_each_process() -> None:
    sources = Sources()
    place = place_of(sources.note(numbers), next, sources)
    place.steps_of(1)
    assert [place.batch(rank, 4)[0].tolist() for rank in range(SIZE)] == [[0, 4], [1, 4], [2, 4]]


def test_what_cannot_be_made_again_is_refused() -> None:
    with pytest.raises(UsageError, match="it isn't known how they began"):
        place_of(numbers(), next, Sources()).steps_of(1)
    sources, began = Sources(), iter(range(0, 100, 10))

    def other() -> Iterator[int]:
        yield from range(next(began), 100)

    with pytest.raises(UsageError, match="came out differently"):
        place_of(sources.note(other), next, sources).steps_of(1)


def test_what_each_process_would_do_alike_is_refused() -> None:
    sources = Sources()
    source = sources.note(lambda: iter(TEXT.split(4)))
    with pytest.raises(UsageError, match="are the same in each process"):
        place_of(source, next, sources).steps_of(1)


def test_a_position_that_the_script_sets_back_is_refused() -> None:
    sources = Sources()
    source = sources.note(Positions)
    place = place_of(source, lambda it: it.next_batch(), sources)
    batches = place.steps_of(1).batches(size=SIZE, epochs=1)
    batches.fetch(0, 0)
    place.show()
    batches.fetch(1, 0)
    place.show()
    source.position = 0
    with pytest.raises(UsageError, match="position of what gives the batches"):
        batches.fetch(2, 0)


def test_draws_from_what_the_run_changes_are_refused() -> None:
    memory = [1, 2]
    place = place_of(None, lambda _: torch.randint(100, (4,)) * memory[0], Sources())
    batches = place.steps_of(1).batches(size=SIZE, epochs=1)
    batches.fetch(0, 0)
    memory[0] = 5
    with pytest.raises(UsageError, match="depend on something that changes in the run"):
        batches.fetch(1, 0)
