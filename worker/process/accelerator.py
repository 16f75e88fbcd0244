"""Reads values through ``torch.accelerator`` with few synchronizations and little traffic.

All functions also accept CPU tensors, so that callers have one code path for all devices.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Sequence

import torch
import xxhash

HOST = torch.device("cpu")


def common_device(tensors: Iterable[torch.Tensor]) -> torch.device:
    """Return the device that holds all of the tensors, or the CPU if their devices differ."""
    devices = {tensor.device for tensor in tensors}
    return devices.pop() if len(devices) == 1 else HOST


class Downloads:
    """Asynchronous copies from accelerators to the host, which all share one synchronization.

    Example::

        loss = downloads.start(loss)
        downloads.then(lambda: print(float(loss)))
        downloads.wait()
    """

    def __init__(self) -> None:
        self._devices: set[torch.device] = set()
        self._callbacks: list[Callable[[], None]] = []

    def start(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return a copy on the host that is valid after :meth:`wait`.

        A CPU tensor is returned without a copy.
        """
        if tensor.device == HOST:
            return tensor
        self._devices.add(tensor.device)
        return tensor.to(HOST, non_blocking=True)

    def start_into(self, out: torch.Tensor, tensor: torch.Tensor) -> None:
        """Start to copy a device tensor into ``out``, which is valid after :meth:`wait`."""
        self._devices.add(tensor.device)
        out.copy_(tensor, non_blocking=True)

    def snapshot(self, tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Return the current values of tensors that may change, for the next :meth:`then`."""
        copies = [self.start(tensor) for tensor in tensors]
        if not self._devices:
            return copies
        # The callback will be deferred, and `start` has not copied the CPU tensors.
        for index, tensor in enumerate(tensors):
            if tensor.device == HOST:
                copies[index] = tensor.clone()
        return copies

    def then(self, callback: Callable[[], None]) -> None:
        """Call a function in :meth:`wait`, or immediately if no copies are pending."""
        if self._devices:
            self._callbacks.append(callback)
        else:
            callback()

    def wait(self) -> None:
        """Wait for all copies, and call the pending callbacks in order."""
        while self._devices:
            torch.accelerator.current_stream(self._devices.pop()).synchronize()
        callbacks = self._callbacks
        self._callbacks = []
        for callback in callbacks:
            callback()


def hash_bytes(parts: Iterable[torch.Tensor]) -> int:
    """Return a nonzero hash of contiguous integer tensors.

    Those on accelerators share one synchronization.
    """
    downloads = Downloads()
    hasher = xxhash.xxh3_64()

    def update(part: torch.Tensor) -> None:
        hasher.update(part.numpy().data)

    for part in parts:
        downloads.then(functools.partial(update, downloads.start(part)))
    downloads.wait()
    return hasher.intdigest() or 1
