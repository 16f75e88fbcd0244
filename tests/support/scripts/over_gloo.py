"""Runs the code path of `--transport nccl` on CPUs by substituting gloo for NCCL."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import Store

from reknit.worker.collective import group_transport, transport
from support import cases

GLOO_TIMEOUT = 5.0
"""The gloo timeout in seconds. Operations cannot be aborted, so those of a broken ring last this long."""


class Backend:
    """A gloo backend that implements the NCCL backend methods that reknit uses.

    Args:
        store, rank, size: The same as for PyTorch's backends.
        tick: Called before each exchange with the number of previous exchanges in this group.
        arrived: Called with each received tensor.
    """

    def __init__(
        self,
        store: Store,
        rank: int,
        size: int,
        *,
        tick: Callable[[int], None] = lambda number: None,
        arrived: Callable[[torch.Tensor], None] = lambda tensor: None,
    ) -> None:
        kind: Any = dist.ProcessGroupGloo
        options = kind._Options()
        options._devices = [kind.create_device(hostname="127.0.0.1", lazy_init=False)]
        options._timeout = timedelta(seconds=GLOO_TIMEOUT)
        options._threads = 1
        self._gloo = kind(store, rank, size, options)
        self._tick, self._arrived, self._ticks = tick, arrived, 0

    def _start_coalescing(self) -> None:
        self._tick(self._ticks)
        self._ticks += 1
        self._works: list[Any] = []
        self._received: list[torch.Tensor] = []

    def send(self, tensors: list[torch.Tensor], to: int, tag: int) -> None:
        self._works.append(self._gloo.send(tensors, to, tag))

    def recv(self, tensors: list[torch.Tensor], of: int, tag: int) -> None:
        self._works.append(self._gloo.recv(tensors, of, tag))
        self._received += tensors

    def _end_coalescing(self) -> Backend:
        return self

    def synchronize(self) -> None:
        for work in self._works:
            work.wait()
        for tensor in self._received:
            self._arrived(tensor)

    def abort(self) -> None:
        """Do nothing. Gloo cannot abort pending operations, which fail after `GLOO_TIMEOUT` instead."""


def train(ring: Any, gate: Any, **options: Any) -> Any:
    """Replace the nccl transport with gloo in this process, and run `cases.train`."""
    group_sizes = []

    def make(store: Store, rank: int, size: int) -> Backend:
        group_sizes.append(size)
        return Backend(store, rank, size)

    transport.TRANSPORTS["nccl"] = transport.TransportSpec(
        lambda device, interrupted: group_transport.GroupTransport(device, make, interrupted)
    )
    return cases.train(ring, gate, **options) | {"groups": group_sizes}
