from __future__ import annotations

import pytest
import torch

from reknit.worker.process.accelerator import checksum


def random_bytes(size: int) -> torch.Tensor:
    return torch.randint(0, 256, (size,), dtype=torch.uint8, generator=torch.Generator().manual_seed(0))


@pytest.mark.parametrize("size", [1, 1024, 2048, 5003])
def test_checksum_changes_when_any_byte_changes(size: int) -> None:
    data = random_bytes(size)
    expected = checksum(data)
    for index in {*range(0, size, 37), size - 1}:
        data[index] ^= 0x80
        assert not torch.equal(checksum(data), expected), index
        data[index] ^= 0x80


def test_checksum_changes_when_two_values_are_swapped() -> None:
    data = random_bytes(8192)
    for other in (1, 256):
        swapped = data.clone().view(torch.int32)
        swapped[[0, other]] = swapped[[other, 0]]
        assert not torch.equal(checksum(swapped.view(torch.uint8)), checksum(data))


def test_checksum_is_small_and_independent_of_alignment() -> None:
    data = random_bytes(1 << 20)[1:]
    assert torch.equal(checksum(data), checksum(data.clone()))
    assert len(checksum(data)) < 0.006 * len(data)
