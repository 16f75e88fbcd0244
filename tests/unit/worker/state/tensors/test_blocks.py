"""The geometry of blocks, compared with torch's indexing and `torch.chunk`."""

from __future__ import annotations

import pytest
import torch

from reknit.checkpoint.description import ShardGrid
from reknit.worker.state.tensors.dtensors import Block, expected_holders


@pytest.mark.parametrize("shape", [(), (7,), (5, 3), (1, 9), (2, 1, 3, 5)])
@pytest.mark.parametrize("limit", [1, 4, 16])
def test_pieces_are_bounded_and_consecutive(shape: tuple[int, ...], limit: int) -> None:
    block = Block((3,) * len(shape), shape)
    tensor = torch.arange(block.numel).view(shape)
    pieces = [tensor[piece.within(block)].flatten() for piece in block.split(limit)]
    assert max(map(len, pieces)) <= limit
    assert torch.equal(torch.cat(pieces), tensor.flatten())


@pytest.mark.parametrize("rows", [1, 5, 12, 29])
@pytest.mark.parametrize("inner_dim", [0, 1])
def test_expected_holders_match_nested_chunks(rows: int, inner_dim: int) -> None:
    grid = ShardGrid(((0, 3), (inner_dim, 4)), tuple(reversed(range(12))))
    holders = torch.empty(rows, 6, dtype=torch.int64)
    for outer, chunk in enumerate(holders.chunk(3)):
        for inner, shard in enumerate(chunk.chunk(4, inner_dim)):
            shard.fill_(grid.ranks[4 * outer + inner])
    for start in range(rows):
        wanted = Block.whole((rows, 6)).narrow(0, start, 3).narrow(1, 1, 2)
        assert (
            sorted(expected_holders(grid, (rows, 6), wanted))
            == holders[start : start + 3, 1:3].unique().tolist()
        )
