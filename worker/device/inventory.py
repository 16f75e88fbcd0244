"""Describes the devices that this process can use, without initializing any of them."""

from __future__ import annotations

from collections.abc import Iterable

import torch

from reknit._compat import torch_internals

HOST = torch.device("cpu")


def common_device(tensors: Iterable[torch.Tensor]) -> torch.device:
    """Return the device that holds all of the tensors, or the CPU if their devices differ."""
    devices = {tensor.device for tensor in tensors}
    return devices.pop() if len(devices) == 1 else HOST


def available_accelerator() -> torch.device | None:
    """Return the kind of accelerator, without an index, if a device of it is usable."""
    return torch.accelerator.current_accelerator(check_available=True)


def has_cuda() -> bool:
    """Return whether a GPU of NVIDIA or AMD is usable."""
    return torch.cuda.is_available()


def device_count(kind: torch.device | str) -> int:
    """Return the number of visible devices of a kind."""
    return int(torch.get_device_module(kind).device_count())


def current_gpu() -> torch.device | None:
    """Return the current CUDA device, or None if the script has not initialized CUDA."""
    if torch.cuda.is_initialized():
        return torch.device("cuda", torch.cuda.current_device())
    return None


def is_unused(device: torch.device) -> bool:
    """Return whether a GPU has no tensors, so that any call could create a needless context."""
    return device.type == "cuda" and torch_internals.reserved_memory(torch.cuda, device.index) == 0


def gpu_uuid(device: torch.device) -> str:
    """Return a name of a GPU that is the same in all processes, or "" for any other device."""
    return str(torch.cuda.get_device_properties(device).uuid) if device.type == "cuda" else ""


def model_name(device: torch.device) -> str:
    """Return the model of an accelerator, or an empty string if it is unknown."""
    accelerator = torch.accelerator.current_accelerator()
    if accelerator is None or device.type != accelerator.type:
        return ""
    # Some backends, such as MPS, lack this function.
    get_name = getattr(torch.get_device_module(device), "get_device_name", None)
    return str(get_name(device)) if get_name else ""
