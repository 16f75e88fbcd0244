"""Records the device of a tensor relative to its rank's accelerator, because a restart can give a rank other GPUs."""

from __future__ import annotations

import torch

from reknit.checkpoint.description import StoredTensor


def offset(device: torch.device, accelerator: torch.device | None) -> int:
    """Return the value of ``StoredTensor.device_offset`` for a tensor on ``device``."""
    return 0 if device.type == "cpu" else _index(device) - _index(accelerator)


def resolve(stored: StoredTensor, accelerator: torch.device | None) -> torch.device:
    """Return the device to which a rank with the given accelerator restores a saved tensor."""
    if stored.device == "cpu":
        return torch.device("cpu")
    base = accelerator or torch.device(stored.device)
    if not stored.device_offset:
        return base
    count = max(1, torch.get_device_module(base).device_count())
    return torch.device(base.type, (_index(base) + stored.device_offset) % count)


def _index(device: torch.device | None) -> int:
    return 0 if device is None else device.index or 0
