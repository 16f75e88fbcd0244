"""Tests that the pipelined ordered reduction is bitwise identical to a sequential sum for any slot assignment."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Sequence

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from reknit.worker.collective import flat_layout, group_transport
from reknit.worker.collective.all_reduce import Route
from reknit.worker.collective.flat_layout import Section, Shape
from reknit.worker.collective.group_transport import OrderedReduce, ReduceSummary, outgoing_chunks

SHAPE = Shape((Section("f4", 0, 400, gradients=360), Section("f8", 400, 448, gradients=16), Section("raw", 448, 464)))
HOST = torch.device("cpu")


class Lockstep:
    """A fake process group whose members are threads that exchange tensors in lockstep."""

    def __init__(self, size: int) -> None:
        self.boxes: list[list[list[torch.Tensor]]] = [[] for _ in range(size)]
        self.filled = [threading.Semaphore(0) for _ in range(size)]

    def member(self, rank: int) -> Member:
        return Member(self, rank)


class Member:
    def __init__(self, all_: Lockstep, rank: int) -> None:
        self.all, self.rank = all_, rank

    def exchange(self, out: Sequence[torch.Tensor], into: Sequence[torch.Tensor]) -> Callable[[], None]:
        following = (self.rank + 1) % len(self.all.boxes)
        if out:
            self.all.boxes[following].append([tensor.clone() for tensor in out])
            self.all.filled[following].release()

        def finish() -> None:
            if into:
                assert self.all.filled[self.rank].acquire(timeout=20)
                for place, tensor in zip(into, self.all.boxes[self.rank].pop(0), strict=True):
                    place.copy_(tensor)

        return finish


def slot(number: int, *, special: float = 0.0) -> np.ndarray:
    rng = np.random.default_rng(number)
    made = np.zeros(SHAPE.nbytes, np.uint8)
    made[:400].view(np.float32)[:] = rng.standard_normal(100) * 10.0 ** rng.integers(-9, 9, 100)
    made[400:448].view(np.float64)[:] = rng.standard_normal(6)
    made[448:] = number + 1
    if special:
        made[:400].view(np.float32)[number] = special
    return made


def sequential_sum(slots: Sequence[np.ndarray]) -> bytes:
    """Return the sequential sum in slot order, as specified in docs/design/ring-worker.md."""
    result = SHAPE.empty()
    for piece in SHAPE.chunks():
        flat_layout.add_in_order(slots[0][piece.start : piece.end], slots[1:], piece, result[piece.start : piece.end])
    return result.tobytes()


def reduce_in_ring(
    owned: Sequence[int], size: int, slots: Sequence[np.ndarray]
) -> tuple[set[bytes], list[ReduceSummary]]:
    """Reduce in a ring of `size` where rank i owns `owned[i]` slots. Return the distinct results and summaries."""
    group, results, summaries = (
        Lockstep(size),
        [SHAPE.empty() for _ in range(size)],
        [ReduceSummary(b"", b"", True)] * size,
    )

    def one(rank: int) -> None:
        before = sum(owned[:rank])
        own = slots[before : before + owned[rank]] if rank < len(owned) else []
        where = Route(rank, len(owned) - 1, size, before, len(own))
        todo = OrderedReduce(where, SHAPE, own, results[rank], device=HOST)
        summaries[rank] = todo.run(group.member(rank) if size > 1 else None)

    threads = [threading.Thread(target=one, args=(rank,), daemon=True) for rank in range(size)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
        assert not thread.is_alive()
    return {result.tobytes() for result in results}, summaries


@settings(max_examples=60, deadline=None)
@given(
    owned=st.lists(st.integers(1, 3), min_size=1, max_size=5),
    spares=st.integers(0, 3),
    piece=st.sampled_from([16, 64, 136, 4096]),
)
def test_result_matches_sequential_sum(owned: list[int], spares: int, piece: int) -> None:
    slots = [slot(number) for number in range(sum(owned))]
    before, group_transport.CHUNK_BYTES = group_transport.CHUNK_BYTES, piece
    try:
        results, summaries = reduce_in_ring(owned, len(owned) + spares, slots)
    finally:
        group_transport.CHUNK_BYTES = before
    assert results == {sequential_sum(slots)}
    for one, other in itertools.pairwise(summaries[: len(owned)]):
        assert one.sent == other.received
        assert len(one.sent) > 8
    assert all(one.finite for one in summaries)


@pytest.mark.parametrize("special", [np.nan, np.inf])
def test_nonfinite_partial_sum_is_flagged_by_later_ranks(special: float) -> None:
    slots = [slot(0), slot(1, special=special), slot(2)]
    _, summaries = reduce_in_ring([1, 1, 1], 4, slots)
    assert [one.finite for one in summaries] == [True, False, False, True]


@given(last=st.integers(0, 6), spares=st.integers(0, 4), count=st.integers(1, 9))
def test_each_chunk_crosses_each_link_once_per_phase(last: int, spares: int, count: int) -> None:
    size = last + 1 + spares
    where = Route(0, last, size, 0, 1)
    ticks = range(count + 2 * size)
    sent = [(n, tick - n) for tick in ticks for at in range(size) for n in outgoing_chunks(tick, at, where, count)]
    assert sorted(sent) == [(n, way) for n in range(count) for way in range(last + size - 1)]
