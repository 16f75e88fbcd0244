"""Snapshot files as targets of copies from a device."""

from __future__ import annotations

import pytest
import torch

from reknit._utils import memfd
from reknit.worker.device.pinning import pinning_device
from reknit.worker.state.snapshots.memory import SnapshotFile

pytestmark = pytest.mark.slow

DEVICES = ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)]


@pytest.mark.parametrize("device", DEVICES)
def test_snapshot_memory_is_pinned_for_gpus_and_receives_asynchronous_copies(device: str) -> None:
    """The second size makes the file grow, which unpins the first mapping."""
    file = SnapshotFile(memfd.create("snapshot"))
    for size in (1 << 20, 1 << 24):
        source = torch.randint(256, (size,), dtype=torch.uint8, device=device)
        target = torch.from_numpy(file.allocate(size, pin_for=pinning_device([source])))
        target.copy_(source, non_blocking=True)
        if source.is_cuda:
            torch.cuda.synchronize()
        assert target.is_pinned() == source.is_cuda
        assert torch.equal(target, source.cpu())
        del target
