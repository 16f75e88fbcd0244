"""Tests that the pipelined reduction of a process group gives the canonical sum for any assignment
of slots.
"""

from __future__ import annotations

import functools
import itertools
import queue
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import numpy as np
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from reknit.network.reduction.block_sum import Blocks, SlotSum
from reknit.worker.reduction.flat_layout import Section, Shape
from reknit.worker.ring.collective import ordered_reduce
from reknit.worker.ring.collective.all_reduce import (
    ControlCallbacks,
    Reduction,
    ReductionBuffers,
    RingRoute,
)
from reknit.worker.ring.collective.local_gradients import LocalGradients
from reknit.worker.ring.collective.ordered_reduce import OrderedReduce, outgoing_buckets
from reknit.worker.ring.collective.step_agreement import StepDecision, StepRequests

SHAPE = Shape(
    (
        Section("f4", 0, 400, gradients=True),
        Section("f8", 400, 448, gradients=True),
        Section("f8", 448, 472),
    )
)


def gradients(slot: int) -> tuple[np.ndarray, np.ndarray]:
    rng = np.random.default_rng(slot)
    return (rng.standard_normal(100) * 10.0 ** rng.integers(-3, 3, 100)).astype(
        np.float32
    ), rng.standard_normal(6)


def canonical_sum(slots: int, size: int) -> bytes:
    def total(section: int) -> bytes:
        values = [gradients(slot)[section] for slot in range(slots)]
        blocks = [
            functools.reduce(np.add, values[first : first + size])
            for first in range(0, slots, size)
        ]
        return functools.reduce(np.add, blocks).tobytes()

    return total(0) + total(1)


def reduce_in_ring(owned: Sequence[int], size: int, block_size: int) -> list[OrderedReduce]:
    """Reduce in a ring of `size` threads, of which thread i owns `owned[i]` slots."""
    inboxes: list[queue.Queue[list[torch.Tensor]]] = [queue.Queue() for _ in range(size)]

    def member(rank: int) -> OrderedReduce:
        before, count = sum(owned[:rank]), owned[rank] if rank < len(owned) else 0
        own = [
            SlotSum(
                n,
                n + 1,
                SHAPE.empty(),
                torch.from_numpy(np.concatenate([g.view(np.uint8) for g in gradients(n)])),
            )
            for n in range(before, before + count)
        ]
        work = Reduction(
            step=0,
            slots=sum(owned),
            route=RingRoute(rank, len(owned) - 1, size, before, count),
            previous=None,
            following=None,
            chain=0,
            blocks=Blocks(block_size, sum(owned)),
            gradients=LocalGradients(wait_for_sums=lambda: own),
            control=ControlCallbacks(
                requests=StepRequests, decide=lambda _requests: StepDecision(())
            ),
            buffers=ReductionBuffers(SHAPE, size),
        )

        def exchange(out: Sequence[torch.Tensor], into: Sequence[torch.Tensor]) -> None:
            if out:
                inboxes[(rank + 1) % size].put([tensor.clone() for tensor in out])
            if into:
                for target, tensor in zip(into, inboxes[rank].get(timeout=60), strict=True):
                    target.copy_(tensor)

        reduction = OrderedReduce(work, torch.device("cpu"))
        reduction.run(exchange)
        return reduction

    with ThreadPoolExecutor(size) as threads:
        return list(threads.map(member, range(size)))


@settings(max_examples=60)
@given(
    owned=st.lists(st.integers(1, 3), min_size=1, max_size=5),
    spares=st.integers(0, 3),
    bucket=st.sampled_from([64, 136, 4096]),
    block_size=st.integers(1, 5),
)
def test_result_is_the_canonical_sum(
    owned: list[int], spares: int, bucket: int, block_size: int
) -> None:
    with mock.patch.object(ordered_reduce, "BUCKET_BYTES", bucket):
        members = reduce_in_ring(owned, len(owned) + spares, block_size)
    assert {member.total.numpy().tobytes() for member in members} == {
        canonical_sum(sum(owned), block_size)
    }
    for sender, receiver in itertools.pairwise(members[: len(owned)]):
        assert sender.sent_checksums == receiver.received_checksums != []


@given(last=st.integers(0, 6), spares=st.integers(0, 4), count=st.integers(1, 9))
def test_each_bucket_crosses_each_link_once_per_phase(last: int, spares: int, count: int) -> None:
    size = last + 1 + spares
    where = RingRoute(0, last, size, 0, 1)
    ticks = range(count + 2 * size)
    sent = [
        (n, tick - n)
        for tick in ticks
        for at in range(size)
        for n in outgoing_buckets(tick, at, where, count)
    ]
    assert sorted(sent) == [(n, way) for n in range(count) for way in range(last + size - 1)]
