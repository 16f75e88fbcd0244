"""Tests that the pipeline of a process group gives the canonical sum for any owners."""

from __future__ import annotations

import queue
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import torch
from hypothesis import given
from hypothesis import strategies as st

from reknit.worker.ring.gradients.layout import Section, Shape
from reknit.worker.ring.transports import group
from support.ring.summing import random_sum

SHAPE = Shape(
    [
        Section("f4", 0, 400, gradients=True),
        Section("f8", 400, 448, gradients=True),
        Section("f8", 448, 472),
    ]
)


@given(
    owned=st.lists(st.integers(0, 3), min_size=1, max_size=7).filter(any),
    bucket=st.sampled_from([64, 136, 4096]),
    block_size=st.integers(1, 5),
)
def test_result_is_the_canonical_sum(owned: list[int], bucket: int, block_size: int) -> None:
    size = len(owned)
    works, expected = random_sum(SHAPE, owned, block_size)
    with mock.patch.object(group, "BUCKET_BYTES", bucket):
        members = [group.Pipeline(works[rank], rank, torch.device("cpu")) for rank in range(size)]
    outboxes: list[queue.Queue[list[torch.Tensor]]] = [queue.Queue() for _ in owned]

    def run(rank: int) -> int:
        sent_bytes = 0
        for out, into in members[rank].run():
            sent_bytes += sum(tensor.nbytes for tensor in out)
            if out:
                outboxes[rank].put([tensor.clone() for tensor in out])
            if into:
                for target, tensor in zip(into, outboxes[rank - 1].get(timeout=60), strict=True):
                    target.copy_(tensor)
        return sent_bytes

    with ThreadPoolExecutor(size) as threads:
        traffic = sum(threads.map(run, range(size)))

    assert {member.total.numpy().tobytes() for member in members} == {expected[:448]}
    _, sent, received = zip(*(member.download_checksums() for member in members), strict=True)
    assert sent == received[1:] + received[:1]
    owners = [rank for rank in range(size) if owned[rank]]
    assert all(sent[owners[0] : owners[-1]])
    if block_size == 1:  # Each bucket crosses each link at most once per phase.
        assert traffic == (owners[-1] - owners[0] + size - 1) * SHAPE.gradient_bytes
