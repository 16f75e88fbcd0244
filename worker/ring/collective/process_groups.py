"""The NCCL and gloo process groups over which `GroupTransport` exchanges gradients.

The groups are not registered with ``torch.distributed``, so they cannot interfere with each other
or with the script's own groups.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch.distributed import Store  # type: ignore[attr-defined]  # It is public, but not in `__all__`.

from reknit._compat import torch_features, torch_internals
from reknit._utils.errors import UnsupportedInRingMode, UsageError
from reknit.worker.process.collective_errors import check_backend

EXCHANGE_TIMEOUT = 60.0
"""Seconds after which the transfer of one bucket times out.

The all-reduce as a whole has no time limit.
"""
_NCCL_ENVIRONMENT = {
    # The watchdog thread would terminate the process when a peer dies.
    "TORCH_NCCL_BLOCKING_WAIT": "1",
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    "TORCH_NCCL_ENABLE_MONITORING": "0",
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
}


class NeighborGroup(Protocol):
    """A process group in which a worker exchanges tensors with its two ring neighbors."""

    def exchange(self, out: Sequence[torch.Tensor], into: Sequence[torch.Tensor]) -> None:
        """Send to the next worker and receive from the previous one, on the current stream."""

    def abort(self) -> None:
        """Cancel all pending operations and release the group's resources. This may block."""

    def check(self) -> None:
        """Raise an error if a transfer for which the device has waited did not succeed."""


GroupFactory = Callable[[Store, int, int, torch.device], NeighborGroup]
"""Creates a process group from a store, a rank, a size and this worker's device. It may block."""


class RendezvousStore(Store):
    """A ``torch.distributed`` store that exchanges its data in one all-gather over the ring.

    Each worker contributes the first value that it sets, or nothing if it reads first. With NCCL,
    rank 0 sets an ID and the other ranks read it. Only workers that are connected in the same ring
    can therefore form a group.

    Args:
        exchange: All-gathers one item from each worker. It may block.
    """

    def __init__(self, exchange: Callable[[Any], Sequence[Any]]) -> None:
        super().__init__()
        self._exchange = exchange
        self._values: Mapping[str, bytes] | None = None

    def _rendezvous(self, *entries: tuple[str, bytes]) -> Mapping[str, bytes]:
        if self._values is None:
            gathered = self._exchange([list(item) for item in entries])
            self._values = {str(key): bytes(value) for items in gathered for key, value in items}
        return self._values

    def set(self, key: str, value: str | bytes) -> None:
        """Share a key and its value with the other workers.

        Only the first value that is set is shared.
        """
        if isinstance(value, str):
            value = value.encode()
        self._rendezvous((key, bytes(value)))

    def get(self, key: str) -> bytes:
        """Return the value that a worker in the process group has set for `key`."""
        return self._rendezvous()[key]

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:  # noqa: ARG002 - `Store` requires it.
        """Wait until the keys are set.

        `timeout` is ignored, because the ring's connections have their own.
        """
        for key in keys:
            self.get(key)


class NcclGroup:
    """A process group with one GPU for each worker.

    The membership service decides which workers have failed, so torch must not terminate the
    process when a group breaks. Environment variables that the user has set take precedence.
    """

    def __init__(self, store: Store, rank: int, size: int, device: torch.device) -> None:
        for name, value in _NCCL_ENVIRONMENT.items():
            os.environ.setdefault(name, value)
        backend_class: Any = dist.ProcessGroupNCCL  # A build without NCCL does not have this class.
        options = backend_class.Options()
        torch_internals.set_backend_timeout(options, timedelta(seconds=EXCHANGE_TIMEOUT))
        self._backend = backend_class(store, rank, size, options)
        self._device = device
        self._previous = (rank - 1) % size
        self._next = (rank + 1) % size
        with torch.accelerator.device_index(device.index):
            self._backend.eager_connect_single_device(device)

    def exchange(self, out: Sequence[torch.Tensor], into: Sequence[torch.Tensor]) -> None:
        """Send to the next worker and receive from the previous one, on the current stream."""
        wait = torch_internals.batch_send_recv(self._backend, out, self._next, into, self._previous)
        wait()

    def abort(self) -> None:
        """Cancel all pending operations and release the group's resources. This may block."""
        self._backend.abort()

    def check(self) -> None:
        """Raise an error if torch's watchdog, which the user can enable, has aborted a transfer."""
        check_backend(self._backend, self._device, "the ring's process group")


class GlooGroup:
    """A process group for CPU tensors. It lets tests run `GroupTransport` without GPUs."""

    def __init__(self, store: Store, rank: int, size: int, _device: torch.device) -> None:
        backend_class: Any = dist.ProcessGroupGloo
        self._backend = backend_class(store, rank, size, timedelta(seconds=EXCHANGE_TIMEOUT))
        self._previous = (rank - 1) % size
        self._next = (rank + 1) % size

    def exchange(self, out: Sequence[torch.Tensor], into: Sequence[torch.Tensor]) -> None:
        """Send tensors to the next worker and receive tensors from the previous one."""
        receiving = [
            self._backend.recv([tensor], self._previous, tag) for tag, tensor in enumerate(into)
        ]
        sending = [self._backend.send([tensor], self._next, tag) for tag, tensor in enumerate(out)]
        for work in (*receiving, *sending):
            work.wait()

    def abort(self) -> None:
        """Do nothing, because gloo cannot cancel operations.

        They fail when the peer exits, or they time out.
        """

    def check(self) -> None:
        """Do nothing, because `exchange` raises gloo's errors."""


def abort_group(group: NeighborGroup) -> threading.Thread:
    """Abort a process group on a new thread, because releasing its resources can be slow."""
    thread = threading.Thread(target=group.abort, name="group-abort", daemon=True)
    thread.start()
    return thread


def check_nccl() -> None:
    """Raise `UsageError` unless this machine can use NCCL."""
    if not torch.cuda.is_available():
        if torch.version.cuda is None:
            reason = "this build of torch has no CUDA support"
        else:
            reason = "torch finds no usable GPU"
        raise UsageError(f"transport nccl needs CUDA, but {reason}", hint="use --transport tcp")
    if not (dist.is_available() and dist.is_nccl_available()):
        raise UsageError(
            "transport nccl: this build of torch has no NCCL", hint="use --transport tcp"
        )
    torch_features.NCCL_TRANSPORT.require()


def check_device(name: str, device_type: str, parameters: Sequence[torch.Tensor]) -> None:
    """Raise `UnsupportedInRingMode` unless all parameters are on one device of the given type."""
    devices = {parameter.device for parameter in parameters}
    if [device.type for device in devices] != [device_type]:
        locations = ", ".join(sorted(map(str, devices))) or "none"
        raise UnsupportedInRingMode(
            f"transport {name} needs all parameters on one {device_type} device, but they are on "
            f"{locations}",
            hint=(
                "move the model before ring.steps, or use --transport tcp, which supports any "
                "combination of devices"
            ),
        )
