"""A script that records its use of process groups."""

from __future__ import annotations

from typing import Any

import torch
from torch.distributed import Store

from reknit.worker.ring.transports.group import GROUPS, GlooGroup
from support import cases


def train(ring: Any, gate: Any, **options: Any) -> Any:
    """Run `cases.train`, and add the sizes of the process groups that were created to its
    result.
    """
    group_sizes = []

    class RecordedGroup(GlooGroup):
        def __init__(self, store: Store, rank: int, size: int, device: torch.device) -> None:
            group_sizes.append(size)
            super().__init__(store, rank, size, device)

    GROUPS["gloo"] = RecordedGroup
    return cases.train(ring, gate, **options) | {"groups": group_sizes}
