"""How the ranks divide the tensors of a snapshot among themselves and among the files of a
checkpoint.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import pytest
import xxhash
from hypothesis import given
from hypothesis import strategies as st

from reknit.checkpoint.description import Segments, StoredTensor, pieces_of
from reknit.worker.restart.snapshots.sharing import find_holders, make_buckets
from reknit.worker.state.snapshots.contents import place
from reknit.worker.state.snapshots.parts import Part


def describe(path: str, size: int, checksum: int) -> StoredTensor:
    return StoredTensor(path, "uint8", (size,), "cpu", size, checksum)


def divide(ranks: Sequence[Sequence[StoredTensor]]) -> tuple[list[list[StoredTensor]], list[Part]]:
    buckets = [make_buckets(tensors) for tensors in ranks]
    keys = [[bucket.key for bucket in own] for own in buckets]
    placed = [
        place(tensors, buckets[rank], find_holders(buckets[rank], keys, rank), rank)
        for rank, tensors in enumerate(ranks)
    ]
    parts = [
        Part(
            step=1,
            rank=rank,
            world_size=len(ranks),
            slices=tuple(slices),
            size=sum(one.size for one in slices),
        )
        for rank, (_, slices) in enumerate(placed)
    ]
    return [tensors for tensors, _ in placed], parts


def test_replicated_state_is_divided_evenly_even_if_one_tensor_dominates() -> None:
    sizes = [150_000_000, *[1_000_000] * 100]
    _, parts = divide(
        [[describe(f"model.{index}", size, index) for index, size in enumerate(sizes)]] * 64
    )
    assert sum(part.size for part in parts) == sum(sizes)
    assert max(part.size for part in parts) <= 1.01 * sum(sizes) / 64


def test_slices_do_not_depend_on_local_page_size(monkeypatch: pytest.MonkeyPatch) -> None:
    ranks = [[describe("model.weight", 100_000, 1)]] * 2
    monkeypatch.setattr("mmap.PAGESIZE", 4096)
    with_small_pages = divide(ranks)
    monkeypatch.setattr("mmap.PAGESIZE", 65536)
    assert divide(ranks) == with_small_pages


def test_tensor_that_differs_duplicates_only_its_bucket() -> None:
    ranks = [
        [describe(f"model.{i}", 2**20, i or 1000 + rank) for i in range(320)] for rank in range(2)
    ]
    assert sum(part.size for part in divide(ranks)[1]) == 330 * 2**20


@given(
    sizes=st.lists(st.sampled_from([0, 1, 100, 5000, 20_000]), min_size=1, max_size=6),
    variants=st.lists(
        st.lists(st.sampled_from([None, 0, 0, 0, 1]), min_size=6, max_size=6),
        min_size=1,
        max_size=4,
    ),
)
def test_every_rank_finds_its_own_bytes_in_the_checkpoint(
    sizes: list[int], variants: list[list[int | None]]
) -> None:
    """Each rank lacks a tensor, or has one of two variants of it."""
    states = [
        {
            f"item{index % 2}.{index}": np.random.default_rng([index, variant]).integers(
                256, size=size, dtype=np.uint8
            )
            for index, (size, variant) in enumerate(zip(sizes, own, strict=False))
            if variant is not None
        }
        for own in variants
    ]
    placed, parts = divide(
        [
            [
                describe(path, len(data), xxhash.xxh3_64_intdigest(data))
                for path, data in one.items()
            ]
            for one in states
        ]
    )
    buffers = []
    for state, tensors, part in zip(states, placed, parts, strict=True):
        buffer = np.zeros(part.size, np.uint8)
        for piece in pieces_of(tensors, part.slices):
            buffer[piece.offset :][: piece.size] = state[tensors[piece.tensor].path][piece.start :][
                : piece.size
            ]
        buffers.append(buffer)
    stored = np.concatenate(buffers)
    segments = Segments(parts)
    slices = zip(segments.stored_at, np.diff(segments.bounds), strict=True)
    checkpoint = np.concatenate([stored[at : at + size] for at, size in slices])
    for state, tensors in zip(states, placed, strict=True):
        for one in (tensor for tensor in tensors if tensor.size):
            assert np.array_equal(
                checkpoint[segments.starts[one.segment] + one.offset :][: one.size], state[one.path]
            )
