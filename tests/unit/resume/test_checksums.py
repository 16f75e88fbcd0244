"""The checksum for accelerators, which also runs on the CPU."""

from __future__ import annotations

import pytest
import torch

from reknit.worker.state import checksums as module
from reknit.worker.state.checksums import device_checksums

SIZE = 4 * 4096  # Four rows of 32-bit words.


def changed(tensor: torch.Tensor, index: int) -> torch.Tensor:
    result = tensor.clone()
    result.view(torch.int32)[index] ^= -(2**31)
    return result


def test_regular_changes_give_different_checksums() -> None:
    """Plain sums of rows and columns miss several of these."""
    base = torch.randn(SIZE, generator=torch.Generator().manual_seed(0))
    variants = [
        base,
        -base,
        base.flip(0),
        base.roll(4096),
        base.view(4, -1).roll(1, 1),
        *(changed(base, index) for index in (0, 4096, SIZE - 1)),
        changed(changed(base, 0), 4096),
        *(torch.full((SIZE,), value) for value in (0.0, -0.0, 1.0, 2.0)),
    ]
    assert len(set(device_checksums(variants))) == len(variants)


@pytest.mark.parametrize("block_rows", [1, 3, 1024])
def test_checksum_depends_only_on_the_bytes_of_its_tensor(block_rows: int, monkeypatch: pytest.MonkeyPatch) -> None:
    data = torch.randint(256, (5 * SIZE,), dtype=torch.uint8, generator=torch.Generator().manual_seed(0))
    tensors = [data[1:2], data[3:], data[:SIZE].view(torch.bfloat16), data.view(5, -1).T, torch.tensor(3.0)]
    alone = [device_checksums([tensor.contiguous().reshape(-1).view(torch.uint8).clone()])[0] for tensor in tensors]
    monkeypatch.setattr(module, "_BLOCK_BYTES", block_rows * SIZE)
    assert device_checksums(tensors) == alone
