"""Records the device of a tensor relative to its rank's accelerator.

An absolute index would be wrong after a restart that gives the rank other GPUs.
"""

from __future__ import annotations

import torch

from reknit.checkpoint.description import StoredTensor


def offset(device: torch.device, accelerator: torch.device | None) -> int:
    """Return the value of ``StoredTensor.device_offset`` for a tensor on ``device``."""
    if device.type == "cpu":
        return 0
    return _index(device) - _index(accelerator)


def resolve(stored: StoredTensor, accelerator: torch.device | None) -> torch.device:
    """Return the device to which a rank with the given accelerator restores a saved tensor."""
    if stored.device == "cpu":
        return torch.device("cpu")
    if accelerator is None:
        accelerator = torch.device(stored.device)
    if not stored.device_offset:
        return accelerator

    count = max(1, torch.get_device_module(accelerator).device_count())
    index = (_index(accelerator) + stored.device_offset) % count
    return torch.device(accelerator.type, index)


def _index(device: torch.device | None) -> int:
    if device is None or device.index is None:
        return 0
    return device.index
