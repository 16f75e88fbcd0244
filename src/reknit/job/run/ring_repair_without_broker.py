"""Decides which dead workers the all-reduce ring may bypass while the control plane is unavailable.

The repaired ring keeps its generation number and omits only workers whose exit was confirmed in
that generation. All other workers must participate. The repaired ring can therefore commit a step
only if the original ring could have, which prevents split brain. See docs/design/membership.md for
details, and tests/simulation/test_ring_repair.py for the tests.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection

import xxhash

from reknit.events import WorldChanged

PURPOSE = "deaths"  # The purpose of the connection over which an agent reports deaths to a worker.


@dataclasses.dataclass(frozen=True, slots=True)
class ConfirmedExit:
    """An agent's confirmation that a worker process has exited."""

    worker: str
    pid: int
    # The last generation whose ring the worker started to connect; 0 if there is none.
    generation: int


def bypassed_members(
    world: WorldChanged, deaths: Collection[ConfirmedExit], min_nodes: int
) -> tuple[str, ...]:
    """Return the dead workers that the ring may bypass without waiting for the control plane.

    The result is in ring order. It is empty if fewer than `min_nodes` nodes would remain.
    """
    # A worker counts for only one generation. Otherwise two generations could both continue without
    # it.
    ended = {(death.worker, death.pid) for death in deaths if death.generation == world.generation}
    dead = tuple(member.worker for member in world.members if (member.worker, member.pid) in ended)
    remaining_nodes = {member.node for member in world.members if member.worker not in dead}
    return dead if len(remaining_nodes) >= min_nodes else ()


def name_in_ring(worker: str, without: tuple[str, ...]) -> str:
    """Return the name that a worker presents to its neighbors in a ring without dead workers.

    The name includes a hash of the dead workers, so that only workers that agree on them can
    connect.
    """
    if not without:
        return worker
    digest = xxhash.xxh3_64_hexdigest(" ".join(without).encode())
    return f"{worker}/{digest}"
