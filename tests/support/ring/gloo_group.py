"""Runs the code of `--transport nccl` without GPUs, by replacing NCCL with gloo."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch import Tensor
from torch.distributed import Store

from reknit.worker.ring.transports import group


class GlooGroup:
    """A process group with the interface of `NcclGroup`, for the CPU or the fake device."""

    device_type = "cpu"

    def __init__(self, rank: int, size: int) -> None:
        self._rank = rank
        self._size = size

    def connect(self, store: Store) -> None:
        """Wait until all ranks have joined the group."""
        backend_class: Any = dist.ProcessGroupGloo
        timeout = timedelta(seconds=group.EXCHANGE_TIMEOUT)
        self._backend = backend_class(store, self._rank, self._size, timeout)

    def exchange(self, out: list[Tensor], to: int, into: list[Tensor], source: int) -> None:
        """Send to one rank and receive from another."""
        # Like NCCL, it transfers the fake device's tensors without a counted copy to the host.
        out, into = ([getattr(tensor, "host", tensor) for tensor in each] for each in (out, into))
        receiving = [self._backend.recv([tensor], source, tag) for tag, tensor in enumerate(into)]
        sending = [self._backend.send([tensor], to, tag) for tag, tensor in enumerate(out)]
        for work in receiving + sending:
            work.wait()

    def synchronize(self) -> None:
        """Do nothing, because `exchange` waits for its transfers."""

    def abort(self) -> None:
        """Do nothing, because gloo cannot cancel operations. They fail or time out."""


def use_gloo(replace: Callable[[object, str, object], None] = setattr) -> None:
    """Make this process use `GlooGroup`. In pytest's own process, pass `monkeypatch.setattr`."""
    replace(group, "NcclGroup", GlooGroup)
    replace(group, "check_machine", lambda: None)
