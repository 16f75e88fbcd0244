"""The device to which a saved tensor returns."""

from __future__ import annotations

import pytest
import torch

from reknit.checkpoint.description import StoredTensor
from reknit.worker.state.tensors.dtensors import device_offset, resolve_device


@pytest.mark.parametrize(
    ("saved", "old_accelerator", "new_accelerator", "expected"),
    [
        ("cpu", "cuda:1", "cuda:2", "cpu"),
        ("cuda:1", "cuda:1", "cuda:2", "cuda:2"),
        ("cuda:3", "cuda:2", "cuda:0", "cuda:1"),
        ("cuda:0", "cuda:3", "cuda:3", "cuda:0"),
        ("cuda:1", "cuda:0", "cuda:3", "cuda:0"),
    ],
)
def test_device_is_relative_to_the_accelerator_of_the_rank(
    saved: str,
    old_accelerator: str,
    new_accelerator: str,
    expected: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 4)
    device = torch.device(saved)
    offset = device_offset(device, torch.device(old_accelerator))
    stored = StoredTensor("tensor", "float32", (), device.type, 4, device_offset=offset)
    assert resolve_device(stored, torch.device(new_accelerator)) == torch.device(expected)
