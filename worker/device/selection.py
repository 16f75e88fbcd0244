"""Selects the device of a process, without importing torch.

A ring worker's *lease* is an index into the visible devices. It wraps around if the node has more
workers than devices.
"""

from __future__ import annotations

import functools
import importlib
import os
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any


def make_current(lease: int) -> None:
    """Make the leased device the current one, so that ``.cuda()`` uses it.

    This takes effect once torch is imported.
    """
    _when_torch_is_imported(functools.partial(_make_current, lease))


def hide_other_gpus(lease: int) -> None:
    """Make the leased GPU the only visible one. This takes effect once torch is imported.

    Some libraries ignore the current device, and use either the first visible GPU or all of them.
    """
    _when_torch_is_imported(functools.partial(_hide_other_gpus, lease))


def _when_torch_is_imported(hook: Callable[[ModuleType], object]) -> None:
    if (torch := sys.modules.get("torch")) is not None:
        hook(torch)
    else:
        # wrapt is imported late, because the agent and the ranks of restart mode also import this
        # module.
        importlib.import_module("wrapt").register_post_import_hook(hook, "torch")


def _make_current(lease: int, torch: ModuleType) -> None:
    count = torch.accelerator.device_count()
    # A single device is already current, and stays uninitialized.
    if count > 1 and torch.accelerator.is_available():
        torch.accelerator.set_device_index(lease % count)


def _hide_other_gpus(lease: int, torch: ModuleType) -> None:
    if torch.version.xpu:
        backend, variables = torch.xpu, ["ZE_AFFINITY_MASK"]
    elif torch.version.hip:  # Both index into ROCR_VISIBLE_DEVICES, and the first has precedence.
        backend, variables = torch.cuda, ["HIP_VISIBLE_DEVICES", "CUDA_VISIBLE_DEVICES"]
    else:
        backend, variables = torch.cuda, ["CUDA_VISIBLE_DEVICES"]
    visible = next(filter(None, map(os.environ.get, variables)), "")
    if visible.startswith("MIG-"):
        # To count MIG instances, torch initializes the driver, which then keeps the first one.
        gpus = visible.replace(",", " ").split()
    else:
        count = backend.device_count()  # This call queries a management library, such as NVML.
        gpus = visible.split(",")[:count] if visible else [str(index) for index in range(count)]
    if len(gpus) < 2 or backend.is_initialized():
        return
    os.environ.update(dict.fromkeys(variables, gpus[lease % len(gpus)].strip()))


def is_ambiguous(device: Any, local_workers: int) -> bool:
    """Return whether a node's workers would share a device that a library has selected itself."""
    torch = sys.modules["torch"]
    return local_workers > 1 and device.type != "cpu" and torch.accelerator.device_count() > 1


def has_initialized_cuda() -> bool:
    """Return whether the script has used a GPU."""
    is_initialized = getattr(sys.modules.get("torch.cuda"), "is_initialized", None)
    return bool(is_initialized and is_initialized())
