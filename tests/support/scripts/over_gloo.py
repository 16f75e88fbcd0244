"""A script that records its use of process groups."""

from __future__ import annotations

from typing import Any

from reknit.worker.ring.transports import group
from support import cases
from support.ring.gloo_group import GlooGroup


def train(ring: Any, gate: Any, **options: Any) -> Any:
    """Run `cases.train`, and add the sizes of the process groups that were created to its
    result.
    """
    group_sizes = []

    class RecordedGroup(GlooGroup):
        def __init__(self, rank: int, size: int) -> None:
            group_sizes.append(size)
            super().__init__(rank, size)

    group.NcclGroup = RecordedGroup
    return cases.train(ring, gate, **options) | {"groups": group_sizes}
