"""Process groups on processors: what `--transport nccl` does from GPU to GPU, done over gloo."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import Store

from reknit.worker.collective import group_transport, transport
from support import cases

LINGERS = 5.0
"""Seconds that gloo waits for a member: nothing ends it before, so what a ring has left behind lasts so long."""


class Backend:
    """A gloo backend with the calls of NCCL's that the product uses.

    Args:
        store, rank, size: as for torch's backends.
        tick: called before each exchange with its number since the group was made.
        arrived: called with each tensor that was received.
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
        options._timeout = timedelta(seconds=LINGERS)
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
        """Gloo has no way to end what is under way; it ends by itself (see `LINGERS`)."""


def train(ring: Any, gate: Any, **options: Any) -> Any:
    """`cases.train`, for a crew whose transport is nccl: it works in this process from now on, whatever is here."""
    made = []

    def make(store: Store, rank: int, size: int) -> Backend:
        made.append(size)
        return Backend(store, rank, size)

    transport.TRANSPORTS["nccl"] = transport.TransportSpec(
        lambda device, interrupted: group_transport.GroupTransport(device, make, interrupted)
    )
    return cases.train(ring, gate, **options) | {"groups": made}
