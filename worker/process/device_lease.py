"""Puts a ring worker on the device that its agent has leased to it.

This module does not import torch.

A lease is an index into the visible devices. It wraps around if the node has more workers than
devices.
"""

from __future__ import annotations

import functools
import importlib
import os
import sys
from collections.abc import Callable
from types import ModuleType

_VISIBLE_GPUS = "CUDA_VISIBLE_DEVICES"


def make_current(lease: int) -> None:
    """Make the leased device the current one, so that ``.cuda()`` uses it.

    This takes effect once torch is imported.
    """
    _when_torch_is_imported(functools.partial(_make_current, lease))


def hide_other_gpus(lease: int) -> None:
    """Make the leased GPU the only one that CUDA sees. This takes effect once torch is imported.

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
    count = torch.cuda.device_count()  # This call queries NVML and does not initialize CUDA.
    if count < 2 or torch.cuda.is_initialized():
        return
    gpus = [str(index) for index in range(count)]
    if visible := os.environ.get(_VISIBLE_GPUS):
        gpus = visible.split(",")[:count]
    os.environ[_VISIBLE_GPUS] = gpus[lease % len(gpus)].strip()
