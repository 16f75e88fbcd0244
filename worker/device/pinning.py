"""Page-locks host memory, which lets a device copy from and to it asynchronously."""

from __future__ import annotations

import os
import weakref
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import torch

from reknit._utils import log
from reknit._utils.large_buffers import Buffer

from .inventory import HOST

_PORTABLE = 1  # cudaHostRegisterPortable, which pins the memory for all CUDA contexts.
_log = log.get("state")


def allocate_pinned(size: int) -> Buffer:
    """Return pinned memory from torch's cache, or raise ``NotImplementedError``."""
    return torch.empty(size, dtype=torch.uint8, device=HOST, pin_memory=True).numpy()


def pinning_device(tensors: Iterable[torch.Tensor]) -> torch.device | None:
    """Return a CUDA device that holds one of the tensors and thus has a context, or None."""
    return next((tensor.device for tensor in tensors if tensor.is_cuda), None)


def pin(data: Buffer, device: torch.device) -> None:
    """Page-lock an array until it is deleted. Without that, copies are merely slower.

    Both CUDA calls would create a context on the current device, which is GPU 0 in a thread that
    has not selected one.
    """
    runtime = torch.cuda.cudart()
    address = data.ctypes.data
    owner = os.getpid()
    # CUDA keeps the last error for each thread. On the training thread, the next kernel launch
    # would raise it.
    with ThreadPoolExecutor(1, initializer=torch.cuda.set_device, initargs=(device,)) as thread:
        error = thread.submit(runtime.cudaHostRegister, address, data.nbytes, _PORTABLE).result()
    if int(error):
        _log.warning(
            "failed to pin the memory for snapshots", reason=runtime.cudaGetErrorString(error)
        )
        return

    def unpin() -> None:
        if os.getpid() == owner:  # A forked loader must not call CUDA.
            # After a device fault, every CUDA call fails, and a finalizer cannot handle that.
            with suppress(torch.AcceleratorError), torch.cuda.device(device):
                runtime.cudaHostUnregister(address)

    weakref.finalize(data, unpin).atexit = False
