"""Reads values through ``torch.accelerator`` with few synchronizations and little traffic.

All functions also accept CPU tensors, so that callers have one code path for all devices.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
import torch.distributed as dist
import xxhash

from reknit._compat import torch_internals
from reknit._compat.torch_features import COLLECTIVE_ERRORS

from .script_misuse import warn_once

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


def check_process_groups(device: torch.device | None) -> None:
    """Raise ``DistBackendError`` if a collective has failed in any process group.

    A failed NCCL collective raises nothing, and blocks its stream until the communicator is
    aborted. The kernels behind it then run on incomplete data. torch records the failure before the
    abort, so values are valid if this check passes *after* they were read from the device.
    """
    try:
        for name, backend in torch_internals.accelerator_backends():
            _check_backend(backend, device, f"process group {name}")
    except (AttributeError, TypeError) as error:
        feature = COLLECTIVE_ERRORS
        warn_once(
            feature.name, f"warning: {feature.name} failed ({error!r}), so {feature.without_it}"
        )


def _check_backend(backend: Any, device: torch.device | None, name: str) -> None:
    """Raise ``DistBackendError`` if a collective of one backend has failed.

    This does not wait for the device.
    """
    is_nccl = dist.is_nccl_available() and isinstance(backend, dist.ProcessGroupNCCL)
    watchdog_only_logs = is_nccl and os.environ.get("TORCH_NCCL_ASYNC_ERROR_HANDLING") == "0"
    error = torch_internals.backend_error(backend)
    if invalidates_results(error, watchdog_only_logs=watchdog_only_logs):
        cause = error
    elif is_nccl and torch_internals.is_nccl_aborted(backend, device):
        # A blocking wait aborts without the watchdog.
        cause = "its communicator was aborted"
    else:
        return
    raise dist.DistBackendError(
        f"a collective of {name} has failed ({cause}), so reknit discards the steps after it"
    )


def invalidates_results(error: str | None, *, watchdog_only_logs: bool) -> bool:
    """Return whether kernels may have run on incomplete data, given a backend's ``ErrorType``."""
    if watchdog_only_logs:
        # After a timeout, the collective still succeeds when the late rank arrives.
        return error == "COMM_ERROR"
    return error is not None
