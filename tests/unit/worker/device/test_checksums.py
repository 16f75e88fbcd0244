"""The checksum for accelerators, which also runs on the CPU."""

from __future__ import annotations

import itertools

import pytest
import torch

from reknit.worker.device import checksums as checksum_module
from reknit.worker.device.checksums import device_checksums, row_sums
from reknit.worker.device.copies import on_device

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
    assert len({tuple(row_sums(variant).tolist()) for variant in variants}) == len(variants)


def test_checksum_equals_that_in_checkpoints_of_version_0_3_0() -> None:
    assert device_checksums([torch.arange(-5000, 5000, dtype=torch.int32)]) == [4873000986570695044]


def test_any_byte_range_of_a_view_equals_that_of_numpy() -> None:
    base = torch.arange(24, dtype=torch.int16).view(2, 3, 4)
    conjugate = torch.tensor([1 + 2j, 3 - 4j]).conj()
    for view in (
        base,
        base.permute(2, 0, 1),
        base[:, :, 1::2],
        base[0, 0].expand(2, 4),
        base[1, 1, 1],
        conjugate,
    ):
        expected = view.numpy(force=True).tobytes()
        for start, stop in itertools.combinations(range(len(expected) + 1), 2):
            assert on_device(view, start, stop).numpy().tobytes() == expected[start:stop]


@pytest.mark.parametrize("block_rows", [1, 3, 1024])
def test_checksum_depends_only_on_the_bytes_of_its_tensor(
    block_rows: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = torch.randint(
        256, (5 * SIZE,), dtype=torch.uint8, generator=torch.Generator().manual_seed(0)
    )
    tensors = [
        data[1:2],
        data[3:],
        data[:SIZE].view(torch.bfloat16),
        data.view(5, -1).T,
        torch.tensor(3.0),
    ]
    alone = [
        device_checksums([tensor.contiguous().reshape(-1).view(torch.uint8).clone()])[0]
        for tensor in tensors
    ]
    monkeypatch.setattr(checksum_module, "_MIN_BLOCK_ROWS", block_rows)
    assert device_checksums(tensors) == alone
    tensors.append(torch.empty(0))
    assert torch.equal(checksum_module._sum_on_device(tensors, 1), row_sums(*tensors))


def test_tensor_of_a_large_state_is_hashed_in_large_blocks() -> None:
    calls = []

    class Recorder(torch.overrides.TorchFunctionMode):
        def __torch_function__(self, function, types, args=(), kwargs=None):
            calls.append(function)
            return function(*args, **kwargs or {})

    with Recorder():
        row_sums(torch.empty(32 << 20, dtype=torch.uint8, device="meta"), has_free_memory=True)
    assert calls.count(torch.Tensor.sum) == 8
