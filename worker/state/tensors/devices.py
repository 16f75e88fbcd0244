"""Records the device of a tensor relative to its rank's accelerator.

An absolute index would be wrong after a restart that gives the rank other GPUs. For example, a rank
whose accelerator (its main device) is ``cuda:2`` saves a tensor on ``cuda:3`` with the offset 1. If
the rank restarts on ``cuda:0``, it restores that tensor to ``cuda:1``.
"""

from __future__ import annotations

import torch

from reknit.checkpoint.description import StoredTensor


def offset(device: torch.device, accelerator: torch.device | None) -> int:
    """Return the index of ``device`` relative to ``accelerator``, or 0 for the CPU.

    The result may be negative, and is saved as ``StoredTensor.device_offset``. A missing
    accelerator or device index counts as index 0.
    """
    if device.type == "cpu":
        return 0
    return _index(device) - _index(accelerator)


def resolve(stored: StoredTensor, accelerator: torch.device | None) -> torch.device:
    """Return the device to which a rank restores a saved tensor.

    A CPU tensor remains on the CPU. For other tensors, the index wraps around, so that the state
    also loads on a node with fewer devices.

    Args:
        stored: The saved device type and :func:`offset` of the tensor.
        accelerator: The rank's main device, whose type overrides the saved one. With None, the
            saved type is used, without a check that it is available.
    """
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
