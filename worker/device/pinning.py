"""Page-locks host memory, which lets a device copy from and to it asynchronously."""

from __future__ import annotations

import itertools
import os
import weakref
from collections.abc import Iterable, Iterator
from contextlib import suppress

import torch

from reknit._utils import log
from reknit._utils.large_buffers import Buffer

from .inventory import HOST

# The driver may delay other threads' kernel launches while it pins memory, so each call is short.
CHUNK_BYTES = 64 * 2**20
_PORTABLE = 1  # cudaHostRegisterPortable, which pins the memory for all CUDA contexts.
_log = log.get("state")


def allocate_pinned(size: int) -> Buffer:
    """Return pinned memory from torch's cache, or raise ``NotImplementedError``."""
    return torch.empty(size, dtype=torch.uint8, device=HOST, pin_memory=True).numpy()


def pinning_device(tensors: Iterable[torch.Tensor]) -> torch.device | None:
    """Return a CUDA device that holds one of the tensors and thus has a context, or None."""
    return next((tensor.device for tensor in tensors if tensor.is_cuda), None)


def chunks(address: int, size: int) -> Iterator[slice]:
    """Divide the memory at an address where :func:`pin` does. No copy may cross these borders."""
    borders = range(-address % CHUNK_BYTES or CHUNK_BYTES, size, CHUNK_BYTES)
    return itertools.starmap(slice, itertools.pairwise([0, *borders, size]))


def pin(data: Buffer, chunk: slice, device: torch.device) -> bool:
    """Page-lock one of the :func:`chunks` of an array until the array is deleted.

    Call this on a thread of ``streams.start_thread``. CUDA keeps the last error for each thread, so
    on the training thread, the next kernel launch would raise it.

    Returns:
        Whether it has succeeded. If not, copies are merely slower.
    """
    runtime = torch.cuda.cudart()
    address = data.ctypes.data + chunk.start
    owner = os.getpid()
    error = runtime.cudaHostRegister(address, chunk.stop - chunk.start, _PORTABLE)
    if int(error):
        _log.warning("failed to pin host memory", reason=runtime.cudaGetErrorString(error))
        return False

    def unpin() -> None:
        if os.getpid() == owner:  # A forked loader must not call CUDA.
            # After a device fault, every CUDA call fails, and a finalizer cannot handle that.
            with suppress(torch.AcceleratorError), torch.cuda.device(device):
                runtime.cudaHostUnregister(address)

    weakref.finalize(data, unpin).atexit = False
    return True
