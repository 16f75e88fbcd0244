"""A gloo process group with hooks for fault injection, and a script that records its use of process
groups.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.distributed import Store

from reknit.worker.ring.collective import transport
from reknit.worker.ring.collective.process_groups import GlooGroup
from support import cases


class Backend(GlooGroup):
    """A gloo group that calls `tick` with the number of earlier exchanges, and `arrived` with each
    received tensor.
    """

    def __init__(
        self,
        store: Store,
        rank: int,
        size: int,
        device: torch.device,
        *,
        tick: Callable[[int], None] = lambda number: None,
        arrived: Callable[[torch.Tensor], None] = lambda tensor: None,
    ) -> None:
        super().__init__(store, rank, size, device)
        self._tick, self._arrived, self._ticks = tick, arrived, 0

    def exchange(self, out: Sequence[torch.Tensor], into: Sequence[torch.Tensor]) -> None:
        self._tick(self._ticks)
        self._ticks += 1
        super().exchange(out, into)
        for tensor in into:
            self._arrived(tensor.view(torch.uint8))


def train(ring: Any, gate: Any, **options: Any) -> Any:
    """Run `cases.train`, and add the sizes of the process groups that were created to its
    result.
    """
    group_sizes = []

    def make(store: Store, rank: int, size: int, device: torch.device) -> GlooGroup:
        group_sizes.append(size)
        return GlooGroup(store, rank, size, device)

    transport.TRANSPORTS["gloo"] = transport.process_group_transport("gloo", "cpu", make)
    return cases.train(ring, gate, **options) | {"groups": group_sizes}
